//! `client add`, `client remove` and `volume set --allow`: the certificates of clients, and their rights.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_api::health::listed;
use blkrepl_api::issued::Issued;
use blkrepl_api::request::id_in;
use blkrepl_api::request::{ClientAdd, ClientSet};
use blkrepl_api::security::ClientFiles;
use blkrepl_api::security::check_valid;
use blkrepl_api::{Done, Refusal, RefusalKind, remote, word};
use blkrepl_cluster::security::{Access, ClientRecord, ClientRole, Issuer, SecurityOp};
use blkrepl_cluster::{ClusterOp, ClusterState, Level};
use blkrepl_membership::cluster::asker;
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::events::wall_seconds;
use blkrepl_tls::{Key, PublicKey, Subject};

use super::confirm::confirm;
use super::{check_key_unused, failed, secured};
use crate::operations::Operations;

pub(crate) async fn add_client(ops: &Arc<Operations>, new: ClientAdd) -> Result<ClientFiles, Refusal> {
    let ClientAdd { client: name, volumes, valid_s, replace, role, public_key } = new;
    blkrepl_host::config::check_name(&name).map_err(Refusal::invalid)?;
    if name == "none" {
        return Err(Refusal::invalid("`--allow none` means no client; choose another name"));
    }
    valid_s.map_or(Ok(()), check_valid)?;
    let state = secured(ops).await?;
    let security = state.security.as_ref().ok_or_else(|| Refusal::failed("the cluster is not formed yet"))?;
    let held = ops.trust.held().ok_or_else(|| Refusal::failed("this node lacks the authority"))?;
    let authority = held.authority(security.next.unwrap_or(security.authority));
    let authority = authority.ok_or_else(|| {
        Refusal::failed("this node lacks the new authority; repeat `blkrepl secure --rotate`")
    })?;
    // The id of a volume that exists has stayed in the request only beside the volume's name.
    let mut by_id = volumes.keys().filter_map(|text| state.volumes.get(&id_in(text)?));
    if let Some(volume) = by_id.find(|volume| volumes.contains_key(&volume.name)) {
        return Err(Refusal::invalid(format!("volume {} is named twice", volume.name)));
    }
    let ids = volumes.iter().map(|(volume, access)| Ok((find_volume(&state, volume)?.id, *access)));
    let volumes: BTreeMap<_, _> = ids.collect::<Result<_, Refusal>>()?;
    role.map_or(Ok(()), |_| check_level(&state, Level::FLEET, "give a client a role"))?;
    let (key, client_key) = match public_key {
        Some(pem) => (PublicKey::from_pem(&pem).map_err(Refusal::invalid)?, String::new()),
        None => Key::new().map(|key| (key.public(), key.to_pem())).map_err(failed)?,
    };
    check_key_unused(&state, key.fingerprint(), &name)?;
    // The request is repeated, and locks no key out.
    let replace = replace
        || security.clients.get(&name).is_some_and(|old| (old.key, old.role) == (key.fingerprint(), role));
    let mut end = valid_s.map(|seconds| SystemTime::now() + Duration::from_secs(seconds));
    if replace {
        // Require an existing client: a mistyped name would add a new client, and leave the key that was to be replaced
        // valid.
        check_clients(ops, [&name].into_iter()).await?;
        let old = security.clients.get(&name);
        let only_reads = |id| old.and_then(|client| client.volumes.get(id)) == Some(&Access::ReadOnly);
        let promoted = volumes.iter().find(|(id, access)| **access == Access::ReadWrite && only_reads(*id));
        if let Some(volume) = promoted.and_then(|(id, _)| state.volumes.get(id)) {
            return Err(Refusal::invalid(format!(
                "{name} may only read {0}, and --volume would let it write. Leave out --volume: a client keeps its \
                 volumes. `blkrepl volume set {0} --allow` changes its rights",
                volume.name
            )));
        }
        let before = old.and_then(|client| client.expires);
        end = end.or(before.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))));
        if valid_s.is_none() && end.is_some_and(|end| end <= SystemTime::now()) {
            let text = format!("the certificate of {name} has ended; give the new one its time with --valid");
            return Err(Refusal::invalid(text));
        }
    }
    let certificate = authority.certify(Subject::Client(&name), &key, end).map_err(failed)?;
    let expires = end.map(|end| end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    let old = security.clients.get(&name);
    let retires_old =
        old.is_some_and(|old| old.key != key.fingerprint() || role.is_some() && role != old.role);
    let may_revoke = retires_old || old.is_some() && !volumes.is_empty();
    let signed_by = security.signer();
    let client =
        ClientRecord { key: key.fingerprint(), expires, volumes, signed_by, role, issuer: issuer(&state) };
    ops.cluster
        .submit(ClusterOp::Security(SecurityOp::AddClient { name: name.clone(), client, replace }))
        .await?;
    let mut notes = if may_revoke { confirm(ops, |_| true).await } else { Vec::new() };
    if retires_old {
        notes.extend(left_by(ops, &state, &name));
    }
    let nodes = role.map(|_| remote::addresses(&state)).unwrap_or_default();
    Ok(ClientFiles { ca_cert: held.trusted(), client_cert: certificate.to_pem(), client_key, nodes, notes })
}

/// Who asks for a certificate with the present request, if the cluster can record that.
fn issuer(state: &ClusterState) -> Option<Issuer> {
    let issuer = asker::client().map_or(Issuer::Node, |client| Issuer::Client(client.name));
    (state.level >= Level::ISSUERS).then_some(issuer)
}

/// Lines that name what a client leaves behind, now that it has lost the certificate that it had in the state `before`.
fn left_by(ops: &Operations, before: &ClusterState, name: &str) -> Vec<String> {
    let role = before.security.as_ref().and_then(|security| security.clients.get(name)?.role);
    Issued::by(&ops.state(), name, role == Some(ClientRole::Operator), wall_seconds()).lines()
}

/// Fails unless all these clients exist.
pub(crate) async fn check_clients(
    ops: &Operations,
    mut names: impl Iterator<Item = &String>,
) -> Result<(), Refusal> {
    let state = secured(ops).await?;
    let is_known = |name: &String| state.security.as_ref().is_some_and(|all| all.clients.contains_key(name));
    names.find(|name| !is_known(name)).map_or(Ok(()), |name| {
        Err(RefusalKind::NotFound.with(format!("no client is named '{name}'; see `blkrepl client list`")))
    })
}

pub(crate) async fn set_role(ops: &Arc<Operations>, request: &ClientSet) -> Result<Done, Refusal> {
    let ClientSet { client: name, role } = request;
    check_clients(ops, [name].into_iter()).await?;
    let before = ops.state();
    check_level(&before, Level::JOBS, "change the role of a client")?;
    ops.cluster.submit(ClusterOp::Security(SecurityOp::LowerRole(name.clone(), *role))).await?;
    let mut lines = vec![format!("client {name} has the role {}", word(*role))];
    lines.extend(confirm(ops, |_| true).await);
    lines.extend(left_by(ops, &before, name));
    Ok(Done::of_cluster(lines.join("\n")))
}

pub(crate) async fn remove_client(ops: &Arc<Operations>, name: String) -> Result<Done, Refusal> {
    check_clients(ops, [&name].into_iter()).await?;
    let before = ops.state();
    ops.cluster.submit(ClusterOp::Security(SecurityOp::RemoveClient(name.clone()))).await?;
    let mut lines = vec![format!("client {name} is shut out")];
    lines.extend(confirm(ops, |_| true).await);
    lines.extend(left_by(ops, &before, &name));
    let owned = before.volumes.values().filter(|volume| volume.life.owner.as_ref() == Some(&name));
    let owned = Vec::from_iter(owned.map(|volume| volume.name.clone()));
    if !owned.is_empty() {
        lines.push(format!(
            "its volumes stay, without an owner: {}. `blkrepl volume set VOLUME --owner NAME` gives each to a \
             provisioner",
            listed(&owned)
        ));
        if before.level < Level::FORMER_OWNERS {
            lines.push(
                "until then, `blkrepl apply --delete` deletes those that its file does not name".into(),
            );
        }
    }
    Ok(Done::of_cluster(lines.join("\n")))
}
