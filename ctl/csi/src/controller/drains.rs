//! A cordoned machine hands its primaries over. Its *guard*, a pod that no eviction removes, makes `kubectl drain` wait
//! until the machine may stop.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use blkrepl_api::changes::VolumeBrief;
use blkrepl_api::request::{NodeDrain, NodeUndrain};
use blkrepl_api::{NodeView, RefusalKind};
use blkrepl_host::sync::lock;
use serde_json::json;

use super::tasks::{Context, Tasks};
use super::world::{GUARD_LABEL, World};
use crate::kubernetes::events::About;
use crate::kubernetes::objects::{Machine, Object, Pod, PodTemplate};
use crate::names;

const TEMPLATE: &str = "blkrepl-guard";
/// The annotation of a machine whose node this loop has drained. An operator's own drain stays.
const IS_DRAINED: &str = "blkrepl.io/drained";

fn guard_name(machine: &Machine) -> String {
    format!("{TEMPLATE}-{}", names::node(machine.name()))
}

pub(super) fn plan(world: &World, tasks: &Tasks) {
    let namespace = &tasks.context.kube.namespace;
    for guard in
        world.pods.iter().filter(|it| it.metadata.namespace == *namespace && it.label(GUARD_LABEL).is_some())
    {
        if !guard.is_placed()
            || world.machines.get("", &guard.spec.node_name).is_none_or(|it| it.role().is_none())
        {
            tasks.start("Drain", guard, |context, guard| context.kube.delete(guard));
        }
    }
    for machine in world.machines.iter().filter(|it| it.role().is_some()) {
        if machine.spec.unschedulable || machine.annotation(IS_DRAINED).is_some() {
            tasks.every(1, "Drain", drain);
        } else if machine.is_ready() && world.pods.get(namespace, &guard_name(machine)).is_none() {
            tasks.start("Drain", machine, post_guard);
        }
    }
}

fn post_guard(context: &Context, machine: &Machine) -> Result<()> {
    let kube = &context.kube;
    let PodTemplate { metadata, template: mut pod } =
        kube.get(&kube.namespace, TEMPLATE)?.context("the chart is gone")?;
    // kubectl drains no pod without a controller. The owner also takes its guards with it at an uninstall.
    let owner = json!({
        "apiVersion": "v1", "kind": "PodTemplate", "name": TEMPLATE, "uid": metadata.uid, "controller": true,
    });
    pod["metadata"]["ownerReferences"] = json!([owner]);
    pod["metadata"]["name"] = json!(guard_name(machine));
    pod["spec"]["nodeName"] = json!(machine.name());
    kube.create::<Pod>(&kube.namespace, &pod).map(drop)
}

/// What would be lost if the node `name` stopped, together with the nodes that are `leaving`.
fn obstacle(
    name: &str,
    nodes: &[NodeView],
    volumes: &[VolumeBrief],
    leaving: &BTreeSet<String>,
) -> Option<String> {
    let node = nodes.iter().find(|it| it.name == name)?;
    let stays = |other: &String| {
        other != name && !leaving.contains(other) && nodes.iter().any(|it| it.name == *other && it.reachable)
    };
    let voters = || nodes.iter().filter(|it| it.votes);
    if node.votes && voters().filter(|it| stays(&it.name)).count() * 2 <= voters().count() {
        return Some("the quorum".into());
    }
    let is_last = |it: &&VolumeBrief| {
        it.replicas.len() > 1 && it.in_sync.contains(&node.name) && !it.in_sync.iter().any(stays)
    };
    volumes.iter().find(is_last).map(|it| format!("the last copy of volume {} that is in sync", it.name))
}

/// One task judges all machines, so that two of them never leave on each other's account.
fn drain(context: &Context) -> Result<()> {
    let kube = &context.kube;
    let storage = &context.storage;
    let machines =
        Vec::from_iter(lock(&context.world).machines.iter().filter(|it| it.role().is_some()).cloned());
    let nodes = storage.admin.partial_status(&[])?.nodes;
    let volumes = storage.volumes()?;
    let mut cordoned = Vec::<(Arc<Machine>, Option<Pod>)>::new();
    let mut leaving = BTreeSet::new();
    for machine in machines {
        if machine.spec.unschedulable {
            cordoned.push((Arc::clone(&machine), kube.get(&kube.namespace, &guard_name(&machine))?));
        } else if machine.annotation(IS_DRAINED).is_some() {
            let node = names::node(machine.name());
            if nodes.iter().any(|it| it.name == node && it.duty.is_some()) {
                storage.change(NodeUndrain { node })?;
            }
            kube.patch(&*machine, "", json!({"metadata": {"annotations": {IS_DRAINED: null}}}))?;
        }
    }
    cordoned.sort_by_key(|(_, guard)| guard.is_some());
    for (machine, guard) in cordoned {
        let name = names::node(machine.name());
        let node = nodes.iter().find(|it| it.name == name && it.reachable);
        if let Some(what) = node.and_then(|_| obstacle(&name, &nodes, &volumes, &leaving)) {
            let others = String::from_iter(
                leaving.iter().map(|it| format!("; {it} is cordoned too, and counts as stopped")),
            );
            kube.warn(
                &About::of(&*machine),
                "DrainBlocked",
                &format!("stopping this machine would lose {what}{others}"),
            );
            guard.map_or_else(|| post_guard(context, &machine), |_| Ok(()))?;
            continue;
        }
        node.iter().try_for_each(|node| hand_over(context, &machine, node, &volumes))?;
        guard.iter().try_for_each(|guard| kube.delete(guard))?;
        leaving.insert(name);
    }
    Ok(())
}

/// Takes one step of `node drain`.
fn hand_over(context: &Context, machine: &Machine, node: &NodeView, volumes: &[VolumeBrief]) -> Result<()> {
    if node.duty.is_none() && machine.annotation(IS_DRAINED).is_none() {
        context.kube.patch(machine, "", json!({"metadata": {"annotations": {IS_DRAINED: "true"}}}))?;
    }
    let can_move = |it: &VolumeBrief| it.primary.as_ref() == Some(&node.name) && it.in_sync.len() > 1;
    if node.duty.is_none() || volumes.iter().any(can_move) {
        // A node that stops hands over what is left, so a failure here blocks nothing.
        match context.storage.admin.ask(&NodeDrain { node: node.name.clone(), force: true, dry_run: false }) {
            Err(why) if why.kind != RefusalKind::Overtaken => {
                context.kube.warn(&About::of(machine), "DrainFailed", &why.text)
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_may_stop_unless_the_quorum_or_a_replicated_volume_needs_it() {
        let nodes = blkrepl_api::fixture::cluster(0).nodes;
        let of = |replicas: &[&str], in_sync: &[&str], leaving: Option<&str>| {
            let volume = json!({
                "name": "v", "id": "", "size": 0, "labels": {}, "replicas": replicas, "in_sync": in_sync,
            });
            obstacle(
                "n1",
                &nodes,
                &[serde_json::from_value(volume).unwrap()],
                &leaving.map(Into::into).into_iter().collect(),
            )
        };
        let both = ["n1", "n2"];
        assert_eq!(
            [of(&both, &both, None), of(&both, &["n2"], None), of(&["n1"], &["n1"], None)],
            [None, None, None]
        );
        assert!(of(&both, &["n1"], None).unwrap().contains("last copy of volume v"));
        assert_eq!(of(&both, &both, Some("n2")).unwrap(), "the quorum");
    }
}
