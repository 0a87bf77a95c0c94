//! Moves the pods of a dead machine. A wrong guess costs a restart and no data, because the next pod gets its volume
//! only after the old machine has lost the grant.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use blkrepl_api::changes::VolumeBrief;
use blkrepl_api::request::HeardHosts;
use blkrepl_api::{StatusView, VolumeView};
use blkrepl_host::sync::lock;
use serde_json::json;

use super::tasks::{Context, Tasks};
use super::world::{TAINT, World, is_tainted};
use crate::kubernetes::events::About;
use crate::kubernetes::objects::{Machine, Object, Pod};
use crate::names;
use crate::storage::{Grant, holders};

/// After so long without a heartbeat, a machine is examined, counts as dead, and counts as cut off although it answers.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(2200);
const DEAD_TIMEOUT: Duration = Duration::from_secs(5);
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// With the value `false`, this annotation keeps a pod on its machine.
const FAILOVER: &str = "blkrepl.io/failover";

/// A pod with the ids of its volumes.
struct User {
    pod: Arc<Pod>,
    volumes: Vec<String>,
    /// Why it is not moved.
    stays: Option<&'static str>,
}

fn quiet(hosts: &HeardHosts, machine: &Machine) -> Option<Duration> {
    hosts.quiet_ms.get(&names::host(machine.name())).copied().map(Duration::from_millis)
}

pub(super) fn plan(world: &World, hosts: &HeardHosts, tasks: &Tasks) {
    let deleted = deleted_machines(world);
    for (machine, quiet) in
        world.machines.iter().chain(&deleted).filter_map(|it| Some((it, quiet(hosts, it)?)))
    {
        if quiet >= SUSPECT_TIMEOUT {
            let (users, volumes) = stake(world, machine);
            if !volumes.is_empty() {
                tasks.start("Failover", machine, move |context, machine| {
                    examine(context, machine, users, &volumes)
                });
            }
        } else if is_tainted(machine) {
            tasks.start("Failover", machine, welcome);
        }
    }
}

/// Stand-ins for the machines that still have pods, but no Node. Kubernetes removes those pods only after a minute.
fn deleted_machines(world: &World) -> Vec<Arc<Machine>> {
    let names =
        BTreeSet::from_iter(world.pods.iter().filter(|pod| pod.is_placed()).map(|pod| &pod.spec.node_name));
    let stand_in = |name: &String| {
        let mut machine = Machine::default();
        machine.metadata.name = name.clone();
        machine.metadata.uid = name.clone();
        Arc::new(machine)
    };
    names.into_iter().filter(|name| world.machines.get("", name).is_none()).map(stand_in).collect()
}

/// The pods on a machine that use blkrepl, and the volumes that they use or that the machine holds.
fn stake(world: &World, machine: &Machine) -> (Vec<User>, Vec<Arc<VolumeBrief>>) {
    let user = |pod: &Arc<Pod>| {
        let all = world.volumes_of(pod);
        let owners = &pod.metadata.owner_references;
        let returns = owners.iter().any(|it| it.controller && !["DaemonSet", "Node"].contains(&&*it.kind));
        let is_bound = all
            .iter()
            .any(|it| it.id().is_none() && it.spec.access_modes.iter().all(|it| it.contains("Once")));
        let reasons = [
            (pod.annotation(FAILOVER) == Some("false"), "it has opted out"),
            (is_bound, "it has an exclusive volume of another driver"),
            (!returns && !pod.is_deleted(), "no controller would start it elsewhere"),
        ];
        let volumes = all.iter().filter_map(|it| Some(it.id()?.into()));
        let stays = reasons.iter().find(|it| it.0);
        User { pod: Arc::clone(pod), volumes: volumes.collect(), stays: stays.map(|it| it.1) }
    };
    let pods = world.pods.iter().filter(|pod| pod.spec.node_name == machine.name() && pod.is_placed());
    let users = Vec::from_iter(pods.map(user).filter(|it| !it.volumes.is_empty()));
    let host = names::host(machine.name());
    let used = BTreeSet::from_iter(users.iter().flat_map(|it| &it.volumes));
    let all = world.storage.iter().flat_map(BTreeMap::values);
    let volumes = all.filter(|it| used.contains(&it.id) || holders(it).contains(&&*host)).cloned().collect();
    (users, volumes)
}

/// Extends `kept` by the volumes of the pods that stay, and lets each pod stay that has a kept volume.
fn spare(users: &mut [User], kept: &mut BTreeSet<String>) {
    let mut why = "one of its volumes is not served, or is still connected";
    loop {
        let before = kept.len();
        for user in users.iter_mut().filter(|it| it.volumes.iter().any(|id| kept.contains(id))) {
            user.stays.get_or_insert(why);
        }
        kept.extend(users.iter().filter(|it| it.stays.is_some()).flat_map(|it| it.volumes.clone()));
        if kept.len() == before {
            return;
        }
        why = "it shares a volume with a pod that stays";
    }
}

/// A refused connection is an answer too: the machine runs, and only its kubelet does not.
fn answers(machine: &Machine) -> bool {
    let status = &machine.status;
    let begun = Instant::now();
    let address =
        status.addresses.iter().filter(|it| it.r#type == "InternalIP").find_map(|it| it.address.parse().ok());
    let Some((address, kubelet)) = address.zip(status.daemon_endpoints.get("kubeletEndpoint")) else {
        return false;
    };
    let error = TcpStream::connect_timeout(&SocketAddr::new(address, kubelet.port), PROBE_TIMEOUT).err();
    let answers = error.is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused);
    if !answers {
        sleep(PROBE_TIMEOUT.saturating_sub(begun.elapsed()));
    }
    answers
}

/// Learns which ports no firewall hides. The silence of a hidden port says nothing.
pub(super) fn probe_new_machines(world: &World, tasks: &Tasks) {
    if world.machines.iter().all(|it| lock(&tasks.context.probed).contains(&it.metadata.uid)) {
        return;
    }
    tasks.every(10, "Probe", |context| {
        let machines = Vec::from_iter(lock(&context.world).machines.iter().cloned());
        let old = lock(&context.probed).clone();
        let new = machines.iter().filter(|it| old.contains(&it.metadata.uid) || answers(it));
        *lock(&context.probed) = new.map(|it| it.metadata.uid.clone()).collect();
        Ok(())
    });
}

/// True if the host has written between two looks at its volumes.
fn has_written(host: &str, before: &StatusView, after: &StatusView) -> bool {
    let writes = |it: &VolumeView, node: &str| it.replicas.iter().find(|it| it.node == node)?.writes_acked;
    after.volumes.iter().filter(|it| it.attached.as_deref() == Some(host)).any(|now| {
        let counts = || {
            Some((
                writes(before.volume(&now.name)?, now.primary.as_ref()?)?,
                writes(now, now.primary.as_ref()?)?,
            ))
        };
        counts().is_some_and(|(then, now)| now > then)
    })
}

fn examine(
    context: &Context,
    machine: &Machine,
    mut users: Vec<User>,
    volumes: &[Arc<VolumeBrief>],
) -> Result<()> {
    let host = names::host(machine.name());
    let names = Vec::from_iter(volumes.iter().map(|it| it.name.as_str()));
    let quiet_now = || Ok::<_, anyhow::Error>(quiet(&context.hosts()?, machine).unwrap_or_default());
    let runs = answers(machine);
    if runs {
        // Most likely, its agent restarts.
        sleep(PROBE_TIMEOUT * 2);
        if quiet_now()? < CUT_OFF_TIMEOUT {
            return Ok(());
        }
    }
    let before = context.storage.admin.partial_status(&names)?;
    let is_steady = answers(machine) == runs;
    let after = context.storage.admin.partial_status(&names)?;
    sleep(DEAD_TIMEOUT.saturating_sub(quiet_now()?.max(SUSPECT_TIMEOUT)));
    if !is_steady || quiet_now()? < DEAD_TIMEOUT || has_written(&host, &before, &after) {
        return Ok(());
    }
    let is_evident = match after.nodes.iter().find(|it| it.name == names::node(machine.name())) {
        Some(node) => !node.reachable,
        None => lock(&context.probed).contains(&machine.metadata.uid) || !machine.is_ready(),
    };
    if !runs && !is_evident {
        return Ok(());
    }
    check_minority(context)?;
    // Only a single writer is attached, so a reader or a pair on a machine that runs may still be connected.
    let is_connected = |it: &VolumeView| {
        it.grants
            .as_ref()
            .is_some_and(|all| all.of(&host).is_some() && (all.writers.len() != 1 || it.attached.is_some()))
    };
    let kept = after.volumes.iter().filter(|it| !it.serving || runs && is_connected(it));
    let mut kept = kept.map(|it| it.id.clone()).collect();
    spare(&mut users, &mut kept);
    move_pods(context, machine, &users, &kept, runs)
}

/// If most hosts are silent, the fault is probably at this end.
fn check_minority(context: &Context) -> Result<()> {
    let hosts = context.hosts()?;
    let all = Vec::from_iter(lock(&context.world).machines.iter().filter_map(|it| quiet(&hosts, it)));
    let silent = all.iter().filter(|quiet| **quiet >= SUSPECT_TIMEOUT).count();
    ensure!(silent * 2 <= all.len(), "{silent} of {} agents are silent, so no pod is moved", all.len());
    Ok(())
}

/// The pods go before the grants. So a controller that dies halfway leaves no pod without its device.
fn move_pods(
    context: &Context,
    machine: &Machine,
    users: &[User],
    kept: &BTreeSet<String>,
    runs: bool,
) -> Result<()> {
    let kube = &context.kube;
    let name = machine.name();
    let host = names::host(machine.name());
    // This fails without a quorum.
    let volumes = context.storage.volumes()?;
    let mut kept = kept.clone();
    let moved = Vec::from_iter(users.iter().filter(|it| it.stays.is_none()));
    if !moved.is_empty() {
        set_taint(context, name, true)?;
    }
    let is_over = |end: &String| humantime::parse_rfc3339(end).is_ok_and(|end| end < SystemTime::now());
    let mut refusal = Ok(());
    for User { pod, volumes, .. } in &moved {
        // A process that waits for its device never ends, so an eviction needs help after the grace period.
        if !runs || pod.metadata.deletion_timestamp.as_ref().is_some_and(is_over) {
            kube.delete(&**pod)?;
        } else {
            kept.extend(volumes.iter().cloned());
            refusal = refusal.and(if pod.is_deleted() { Ok(()) } else { kube.evict(pod) });
        }
    }
    for volume in volumes.iter().filter(|it| !kept.contains(&it.id) && holders(it).contains(&&*host)) {
        context.storage.grant(volume, Grant::Release, &host)?;
    }
    let what = if runs { "cannot reach the storage" } else { "does not answer" };
    for User { pod, stays, .. } in users {
        let fate =
            stays.map_or_else(|| "so the pod is replaced".into(), |why| format!("but the pod stays: {why}"));
        kube.warn(&About::of(&**pod), "MachineLost", &format!("{name} {what}, {fate}"));
    }
    if moved.is_empty() {
        sleep(SUSPECT_TIMEOUT);
    } else {
        kube.warn(
            &About::of(machine),
            "MachineLost",
            &format!("it {what}, and has the taint {TAINT} until it does"),
        );
    }
    refusal
}

/// A new leader takes each host for heard at first, so this waits for a real heartbeat.
fn welcome(context: &Context, machine: &Machine) -> Result<()> {
    sleep(SUSPECT_TIMEOUT);
    if quiet(&context.hosts()?, machine).is_some_and(|quiet| quiet < SUSPECT_TIMEOUT) {
        set_taint(context, machine.name(), false)?;
    }
    Ok(())
}

fn set_taint(context: &Context, name: &str, is_set: bool) -> Result<()> {
    let Some(machine) = context.kube.get::<Machine>("", name)?.filter(|it| is_tainted(it) != is_set) else {
        return Ok(());
    };
    let others = machine.spec.taints.iter().map(|it| json!(it)).filter(|it| it["key"] != TAINT);
    let taints = Vec::from_iter(others.chain(is_set.then(|| json!({"key": TAINT, "effect": "NoSchedule"}))));
    context.kube.patch(&machine, "", json!({"spec": {"taints": taints}})).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_stays_keeps_each_pod_that_depends_on_its_volumes() {
        let user = |(ids, stays): (&str, _)| User {
            pod: Arc::default(),
            volumes: ids.chars().map(Into::into).collect(),
            stays,
        };
        let mut users = [("c", None), ("bc", None), ("ab", Some("")), ("d", None), ("ef", None)].map(user);
        let mut kept = BTreeSet::from(["e".into()]);
        spare(&mut users, &mut kept);
        assert_eq!(users.map(|it| it.stays.is_some()), [true, true, true, false, true]);
        assert_eq!(String::from_iter(kept), "abcef");
    }

    #[test]
    fn only_the_writes_of_the_suspect_show_that_it_lives() {
        let after = |writes| {
            let mut status = blkrepl_api::fixture::cluster(1);
            status.volumes[0].attached = Some("a".into());
            status.volumes[0].replicas.iter_mut().for_each(|it| it.writes_acked = Some(writes));
            status
        };
        let cases = [("a", 8), ("a", 7), ("b", 8)];
        assert_eq!(
            cases.map(|(host, writes)| has_written(host, &after(7), &after(writes))),
            [true, false, false]
        );
    }
}
