//! Admits nodes and hosts, gives the nodes their zones and pools, and forgets the hosts of deleted machines.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use blkrepl_api::request::{
    ClientAdd, ClientRemove, HeardHosts, Intent, NodeAdd, NodeRejoin, NodeSet, PoolAdd,
};
use blkrepl_api::security::ClientRole;
use blkrepl_api::{NodeView, RefusalKind, word};
use blkrepl_cluster::grants::HOST_SUFFIX;
use blkrepl_host::sync::lock;
use serde_json::json;

use super::tasks::{Context, Tasks};
use super::world::World;
use crate::kubernetes::admission::{AGENT, Invitation, NODE, PUBLIC_KEY, REJOIN, open_requests};
use crate::kubernetes::events::About;
use crate::kubernetes::objects::{DATA, Machine, Object, STORAGE_LABEL, SigningRequest, WITNESS, ZONE_LABEL};
use crate::names;

/// The host of a deleted machine is removed, with its grants, after so long without a heartbeat.
const GONE_MS: u64 = 20_000;

pub(super) fn plan(world: &World, hosts: &HeardHosts, tasks: &Tasks) {
    for (account, kind) in [(NODE, "NodeAdmission"), (AGENT, "AgentAdmission")] {
        let all = world.requests.iter().map(Arc::as_ref);
        for (machine, request) in open_requests(all, &tasks.context.kube.namespace, account) {
            let admit = if account == NODE { admit_node } else { admit_host };
            if let Some((machine, request)) =
                world.machines.get("", machine).zip(world.requests.get("", request.name()).cloned())
            {
                tasks.start(kind, machine, move |context, machine| {
                    context.kube.check_current(&*request)?;
                    admit(context, machine, &request)
                });
            }
        }
    }
    tasks.every(2, "StorageSetup", set_up);
    if !gone(world, hosts).is_empty() {
        tasks.every(2, "AgentRemoval", |context| {
            let hosts = context.hosts()?;
            let gone = gone(&lock(&context.world), &hosts);
            Ok(gone.into_iter().try_for_each(|client| context.storage.change(ClientRemove { client }))?)
        });
    }
}

fn gone(world: &World, hosts: &HeardHosts) -> BTreeSet<String> {
    let silent =
        hosts.quiet_ms.iter().filter(|(name, quiet)| name.ends_with(HOST_SUFFIX) && **quiet >= GONE_MS);
    &BTreeSet::from_iter(silent.map(|(name, _)| name.clone()))
        - &world.machines.iter().map(|it| names::host(it.name())).collect()
}

/// Without a key, the answer would hold a secret.
fn public_key(request: &SigningRequest) -> Result<Option<String>> {
    Ok(Some(request.annotation(PUBLIC_KEY).context("the request has no public key")?.into()))
}

fn admit_host(context: &Context, machine: &Machine, request: &SigningRequest) -> Result<()> {
    let client = names::host(machine.name());
    let role = Some(ClientRole::Host);
    let public_key = public_key(request)?;
    let add = ClientAdd { client, volumes: [].into(), valid_s: None, replace: false, role, public_key };
    let files = match context.storage.admin.ask(&add) {
        // The machine was wiped.
        Err(why) if why.kind == RefusalKind::Exists => {
            context.storage.admin.ask(&ClientAdd { replace: true, ..add })
        }
        other => other,
    };
    context.kube.admit(request, &files?)
}

fn admit_node(context: &Context, machine: &Machine, request: &SigningRequest) -> Result<()> {
    let admin = &context.storage.admin;
    let node = names::node(machine.name());
    let public_key = public_key(request)?;
    let status = admin.partial_status(&[])?;
    let volumes = context.storage.volumes()?;
    let known = status.nodes.iter().find(|it| it.name == node);
    let invited = match known {
        Some(known) if known.reachable => {
            return context.kube.answer(request, ("Denied", "NotNeeded"), "its node runs");
        }
        _ if machine.role().is_none() => {
            return context.kube.answer(request, ("Denied", "NotNeeded"), "it stores nothing");
        }
        Some(_) => {
            let is_safe = |copy: &String| status.nodes.iter().any(|it| it.name == *copy && it.reachable);
            let needed =
                volumes.iter().find(|it| it.replicas.contains(&node) && !it.in_sync.iter().any(is_safe));
            ensure!(
                needed.is_none() || machine.annotation(REJOIN).is_some(),
                "its directory is empty, and no other running node has volume {} in sync. Mount the directory, and \
                 delete the pod blkrepl-node there. If its data is lost: kubectl annotate node {} {REJOIN}=true",
                needed.map_or("", |it| &it.name),
                machine.name()
            );
            admin.ask(&NodeRejoin { node, valid_s: None, public_key })?
        }
        None => {
            let witness = machine.role() == Some(WITNESS);
            admin.ask(&NodeAdd { node, witness, vote_only: false, valid_s: None, public_key })?
        }
    };
    context.kube.admit(
        request,
        &Invitation { token: invited.token, feature_level: status.feature_level, is_new: known.is_none() },
    )
}

/// Each node with its machine. A machine that has lost its label gets it back, or its node would never start.
fn members(context: &Context) -> Result<Vec<(NodeView, Arc<Machine>)>> {
    let nodes = context.storage.admin.partial_status(&[])?.nodes;
    let world = lock(&context.world);
    let with_node = |machine: &Arc<Machine>| {
        let name = names::node(machine.name());
        Some((nodes.iter().find(|it| it.name == name)?.clone(), Arc::clone(machine)))
    };
    let members = Vec::from_iter(world.machines.iter().filter_map(with_node));
    drop(world);
    for (node, machine) in members.iter().filter(|(_, machine)| machine.role().is_none()) {
        let text = format!("its node belongs to the cluster; first run `blkrepl node remove {}`", node.name);
        context.kube.warn(&About::of(&**machine), "StorageLabelRestored", &text);
        context.kube.patch(
            &**machine,
            "",
            json!({"metadata": {"labels": {STORAGE_LABEL: word(node.kind)}}}),
        )?;
    }
    Ok(members)
}

/// This may be what brings the quorum back.
pub(super) fn label_members(tasks: &Tasks) {
    tasks.every(2, "StorageSetup", |context| members(context).map(drop));
}

fn set_up(context: &Context) -> Result<()> {
    let pools =
        if context.pools.is_empty() { [].into() } else { context.storage.admin.ask(&Intent {})?.pools };
    for (node, machine) in members(context)? {
        let nodes = vec![node.name.clone()];
        let mut results = Vec::new();
        let zone = machine.label(ZONE_LABEL).filter(|zone| !["", "none"].contains(zone)).map(names::safe);
        if let Some(zone) = zone.filter(|zone| node.zone.as_ref() != Some(zone)) {
            results.push(context.storage.change(NodeSet { nodes: nodes.clone(), zone }));
        }
        if node.reachable && word(node.kind) == DATA {
            for (pool, place) in context.pools.iter() {
                if pools.get(pool).is_none_or(|on| !on.contains_key(&node.name)) {
                    let (dir, lvm) = if place.starts_with('/') {
                        (Some(place.clone()), None)
                    } else {
                        (None, Some(place.clone()))
                    };
                    results.push(context.storage.change(PoolAdd {
                        pool: pool.clone(),
                        nodes: nodes.clone(),
                        dir,
                        lvm,
                        replaced: false,
                    }));
                }
            }
        }
        if let Some(why) = results.into_iter().find_map(Result::err) {
            context.kube.warn(&About::of(&*machine), "StorageSetupFailed", &why.1);
        }
    }
    Ok(())
}
