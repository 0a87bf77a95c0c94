//! Grants follow pods. Kubernetes does not enforce ReadWriteOnce for this driver; the grant does.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use blkrepl_api::changes::VolumeBrief;
use blkrepl_cluster::grants::HOST_SUFFIX;
use blkrepl_host::sync::lock;

use super::claims::sharing;
use super::tasks::{Context, Tasks};
use super::world::{World, is_tainted};
use crate::kubernetes::objects::{Object, Pod, Volume};
use crate::names;
use crate::storage::wish::Sharing;
use crate::storage::{Grant, holders, writers};

/// The label that KubeVirt gives both pods of a migrating virtual machine.
const GUEST_LABEL: &str = "kubevirt.io/created-by";

pub(super) fn plan(world: &World, tasks: &Tasks) {
    // The oldest pod comes first for each of its volumes, so that no two pods get half of them each.
    let mut pods = Vec::from_iter(world.pods.iter().filter(|pod| pod.is_placed()));
    pods.sort_by_key(|pod| &pod.metadata.creation_timestamp);
    let mut users = BTreeMap::<&str, Vec<&Arc<Pod>>>::new();
    for pod in pods {
        world
            .volumes_of(pod)
            .iter()
            .filter_map(|it| it.id())
            .for_each(|id| users.entry(id).or_default().push(pod));
    }
    for (volume, id) in world.volumes.iter().filter_map(|it| Some((it, it.id()?))) {
        let pods = users.get(id).map_or(&[][..], Vec::as_slice);
        match world.stored(volume) {
            Some(stored) => plan_one(world, tasks, (volume, stored), pods),
            None => pods
                .iter()
                .for_each(|pod| hold_up(tasks, pod, format!("blkrepl has no volume with the id {id}"))),
        }
    }
}

fn plan_one(
    world: &World,
    tasks: &Tasks,
    (volume, stored): (&Arc<Volume>, &Arc<VolumeBrief>),
    pods: &[&Arc<Pod>],
) {
    let holders = holders(stored);
    let name = &volume.spec.claim_ref.name;
    let (served, mut waiting): (Vec<&Arc<Pod>>, Vec<_>) =
        pods.iter().partition(|pod| holders.contains(&&*host_of(pod)));
    // A machine gives a volume back after it has unmounted it. Until then it may have unwritten data.
    let is_left = |host: &&&str| {
        host.ends_with(HOST_SUFFIX)
            && stored.attached.as_deref() != Some(host)
            && served.iter().all(|pod| host_of(pod) != **host)
    };
    if let Some(host) = holders.iter().find(is_left).map(|host| (*host).to_owned()) {
        return tasks.start("Grant", volume, move |context, volume| release(context, volume, &host));
    }
    waiting.retain(|pod| {
        !pod.is_deleted() && world.machines.get("", &pod.spec.node_name).is_some_and(|it| !is_tainted(it))
    });
    let sharing = sharing(&volume.spec.access_modes);
    let is_raw = volume.spec.volume_mode == "Block";
    // The first grant for a file system lets a reader write, so that it can replay the journal.
    let replays = !is_raw && stored.grants.is_none();
    for (at, pod) in waiting.into_iter().enumerate() {
        let is_twin =
            |other: &&Arc<Pod>| pod.label(GUEST_LABEL).is_some_and(|it| other.label(GUEST_LABEL) == Some(it));
        let how = match sharing {
            Sharing::Readers if !replays && writers(stored).is_empty() => Grant::Read,
            _ if holders.is_empty() && at == 0 => Grant::Write,
            _ if holders.is_empty() => continue,
            Sharing::Pair
                if is_raw && holders.len() == 1 && !served.is_empty() && served.iter().all(is_twin) =>
            {
                Grant::Also
            }
            // The first reader replays the journal.
            Sharing::Readers => continue,
            _ => {
                let user = served.first().map_or_else(
                    || format!("{}, which has not unmounted it yet", holders[0]),
                    |other| format!("pod {} on {}", other.name(), other.spec.node_name),
                );
                let is_rolled = pod.metadata.owner_references.iter().any(|it| it.kind == "ReplicaSet");
                let hint =
                    if is_rolled { ". A Deployment needs one replica and the strategy Recreate" } else { "" };
                hold_up(
                    tasks,
                    pod,
                    format!("claim {name} is in use by {user}; only one machine may write to it{hint}"),
                );
                continue;
            }
        };
        let stored = Arc::clone(stored);
        tasks.start("Grant", pod, move |context, pod| give(context, &stored, how, pod));
    }
}

fn host_of(pod: &Pod) -> String {
    names::host(&pod.spec.node_name)
}

fn hold_up(tasks: &Tasks, pod: &Arc<Pod>, why: String) {
    tasks.start("VolumeAccess", pod, |_, _| bail!(why));
}

fn give(context: &Context, volume: &VolumeBrief, how: Grant, pod: &Pod) -> Result<()> {
    if let Err(why) = context.storage.grant(volume, how, &host_of(pod)) {
        if context.hosts()?.quiet_ms.contains_key(&host_of(pod)) {
            bail!(why);
        }
        bail!("the pod blkrepl-agent on {} has not joined yet; see that it runs", pod.spec.node_name);
    }
    Ok(())
}

/// Asks both sides again, because a wrong release ends the device of a running pod.
fn release(context: &Context, volume: &Volume, host: &str) -> Result<()> {
    let machine = lock(&context.world).machines.iter().find(|it| names::host(it.name()) == host).cloned();
    let pods =
        machine.map(|it| context.kube.list::<Pod>(&format!("spec.nodeName={}", it.name()))).transpose()?;
    let needs_it = |pod: &Pod| {
        pod.is_placed() && lock(&context.world).volumes_of(pod).iter().any(|it| it.id() == volume.id())
    };
    let stored = context.storage.volume(&volume.spec.csi.volume_handle)?;
    if !pods.iter().flatten().any(needs_it) && stored.attached.as_deref() != Some(host) {
        context.storage.grant(&stored, Grant::Release, host)?;
    }
    Ok(())
}
