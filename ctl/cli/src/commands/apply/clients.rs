//! Plans the steps for the tables `[client.NAME]`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use blkrepl_api::VolumeSpec;
use blkrepl_api::events::wall_ms;
use blkrepl_api::request::{ClientAdd, ClientRemove, ClientSet, VolumeSet};
use blkrepl_api::security::check_valid;
use blkrepl_api::security::{Access, ClientRole};
use blkrepl_cluster::Level;

use super::draft::Draft;
use super::step::Step;
use crate::commands::client::files;
use crate::commands::cluster_file::Client;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let now = &draft.present.setup.clients;
    // The clients that the cluster has before any rights are changed.
    let mut before = now.clone();
    for (name, new) in &draft.wanted.clients {
        new.volumes.keys().for_each(|volume| draft.need_volume(&["client", name, "volumes"], volume));
        let dir = draft.options.client_dir.join(name);
        match now.get(name) {
            None => {
                check_new(draft, name, new, &dir);
                before.insert(name.clone(), new.clone());
            }
            Some(old) => {
                if old.expires != new.expires {
                    draft.plan.report.notes.push(format!(
                        "client {name}: `expires` applies only to a new client; `blkrepl client add {name} --replace \
                         --valid TIME` issues another certificate"
                    ));
                }
                let role = change_role(draft, name, old.role, new.role);
                draft
                    .target
                    .clients
                    .insert(name.clone(), Client { expires: old.expires, role, ..new.clone() });
                if files::unfinished(&dir).is_none() {
                    continue;
                }
            }
        }
        let replace = now.contains_key(name);
        let request = ClientAdd {
            client: name.clone(),
            volumes: if replace { BTreeMap::new() } else { new.volumes.clone() },
            valid_s: if replace { None } else { new.expires.map(|end| end.saturating_sub(wall_ms() / 1000)) },
            replace,
            role: new.role,
            public_key: None,
        };
        draft.plan.report.remark(
            "client",
            name,
            format!("writes its certificate and key to {}", dir.display()),
        );
        draft.step(Step::AddClient(request, dir));
    }
    for name in now.keys() {
        if !draft.target.clients.contains_key(name) {
            before.remove(name);
            draft.step(Step::Change(ClientRemove { client: name.clone() }.into()));
        }
    }
    for volume in draft.target.volumes.keys() {
        let allow = allowed(&draft.target.clients, volume);
        if allow != allowed(&before, volume) {
            let request = VolumeSet {
                volume: volume.clone(),
                spec: VolumeSpec { allow: Some(allow), ..Default::default() },
                dry_run: false,
            };
            draft.plan.steps.push(Step::Change(request.into()));
        }
    }
}

/// Takes the rights away that the file does not name, and returns the role afterwards. A file gives no more rights to a
/// client that exists, because an old file would undo a revocation.
fn change_role(
    draft: &mut Draft<'_>,
    name: &str,
    old: Option<ClientRole>,
    new: Option<ClientRole>,
) -> Option<ClientRole> {
    if old == new {
        return old;
    }
    let command = format!("`blkrepl client add {name} --replace --role ROLE`");
    let has_level = draft.present.status.feature_level >= u32::from(Level::JOBS);
    let note = match (old, new) {
        (Some(old), Some(role)) if old.may_become(role) && has_level => {
            draft.step(Step::Change(ClientSet { client: name.into(), role }.into()));
            return new;
        }
        (Some(old), Some(role)) if !role.includes(old) => {
            format!("client {name} keeps more rights than the file names; {command} takes them away")
        }
        (Some(_), None) => {
            format!("client {name} keeps its role, which the file does not name; {command} changes it")
        }
        _ => format!("client {name} gets no further rights from a file; {command} changes its role"),
    };
    draft.plan.report.notes.push(note);
    old
}

/// A volume that no `owns` names keeps its owner, because a provisioner creates volumes after the file was written.
pub(super) fn give_volumes(draft: &mut Draft<'_>) {
    let mut owners = draft.present.setup.provisioners();
    let mut named = BTreeMap::new();
    for (name, client) in &draft.wanted.clients {
        let path = ["client", name, "owns"];
        if !client.owns.is_empty() && draft.target.clients[name].role != Some(ClientRole::Provisioner) {
            draft.places.wrong(&path, "only a client with the role provisioner owns volumes");
        }
        for volume in &client.owns {
            draft.need_volume(&path, volume);
            if let Some(other) = named.insert(volume, name) {
                draft.places.wrong(&path, format!("{other} owns {volume} too; a volume has one owner"));
            }
            if owners.insert(volume, name) != Some(name.as_str()) {
                let spec = VolumeSpec { owner: Some(name.clone()), ..VolumeSpec::default() };
                draft.step(Step::Change(VolumeSet { volume: volume.clone(), spec, dry_run: false }.into()));
            }
        }
    }
    for (volume, owner) in owners.into_iter().filter(|(volume, _)| draft.target.volumes.contains_key(*volume))
    {
        for (name, client) in &mut draft.target.clients {
            if name == owner {
                client.owns.insert(volume.into());
            } else {
                client.owns.remove(volume);
            }
        }
    }
}

/// The clients that may use a volume.
fn allowed(clients: &BTreeMap<String, Client>, volume: &str) -> BTreeMap<String, Access> {
    clients.iter().filter_map(|(name, client)| Some((name.clone(), *client.volumes.get(volume)?))).collect()
}

fn check_new(draft: &mut Draft<'_>, name: &str, client: &Client, dir: &Path) {
    let status = &draft.present.status;
    let path = ["client", name];
    if !status.tls.on {
        draft.places.wrong(&path, "the cluster does not use TLS; run `blkrepl secure` first");
    }
    if name == "none" || name.parse::<IpAddr>().is_ok() || status.nodes.iter().any(|node| node.name == name) {
        draft.places.wrong(&path, "a client cannot be named like a node, an address or `none`");
    }
    let valid = client.expires.map(|end| end.saturating_sub(wall_ms() / 1000));
    if valid == Some(0) {
        draft.places.wrong(&["client", name, "expires"], "that date has passed; write a later one");
    } else if let Some(Err(why)) = valid.map(check_valid) {
        draft.places.wrong(&["client", name, "expires"], why);
    }
    if files::holds_certificates(dir) {
        let why =
            format!("{} holds certificates already; name another directory with --client-dir", dir.display());
        draft.places.wrong(&path, why);
    }
}
