//! Machines that die or are cut off. m4 stores nothing.

use anyhow::ensure;
use blkrepl_tests::kubernetes::{number, stateful_set};

use super::*;

/// Writes its machine's name to a raw volume once, and again whenever /tmp/again appears.
const SIGNS: &str = "for _ in {1..99}; do
    echo $HOSTNAME | dd of=/data conv=sync oflag=direct status=none && echo signed
    timeout 900 sh -c 'until rm /tmp/again 2>/dev/null; do sleep 1; done'
done";

fn start(cluster: &Kubernetes, name: &str, machine: &str) -> Result<()> {
    cluster.create(CLAIMS, &claim(name, &json!({"volumeMode": "Block"})))?;
    cluster.create("statefulsets", &stateful_set(&pod(name, machine, name, SIGNS)))?;
    cluster.until_said(&format!("{name}-0"), "signed")
}

/// Heals the network when the new pod has written. The old pod's hanging write must not land then.
fn write_late(cluster: &Kubernetes, name: &str, old: &str) -> Result<()> {
    let pod = format!("{name}-0");
    cluster.until("the new pod", || Ok(cluster.machine_of(&pod)? != old))?;
    cluster.until_said(&pod, "signed")?;
    ensure!(cluster.get(&format!("nodes/{old}"))?["spec"]["taints"].to_string().contains("blkrepl.io/lost"));
    cluster.bridge.heal()?;
    cluster.until("the end of the taint", || {
        Ok(cluster.get(&format!("nodes/{old}"))?["spec"]["taints"].is_null())
    })?;
    ensure!(cluster.devices[old].mapped().is_empty(), "the taint has gone before the stale device");
    cluster.until_whole()?;
    let signed =
        cluster.sh(&format!("kubectl exec {pod} -- dd if=/data iflag=direct count=1 | head -c 2"))?;
    ensure!(signed == cluster.machine_of(&pod)?, "the volume has the write of {signed}");
    cluster
        .delete(&[&format!("statefulsets/{name}")])
        .and_then(|()| cluster.until_gone(&format!("pods/{pod}")))
}

/// Has the pod on a machine begin a write, which hangs there.
fn begin_write(cluster: &Kubernetes, machine: &str) -> Result<()> {
    cluster.on(machine, "touch /proc/$(pgrep -x timeout)/root/tmp/again")?;
    cluster.until("the write", || Ok(cluster.on(machine, "pgrep -x dd").is_ok()))
}

pub(super) fn cut_off(cluster: &mut Kubernetes) -> Result<()> {
    for machine in ["m2", "m4"] {
        let name = format!("raw-{machine}");
        start(cluster, &name, machine)?;
        cluster.bridge.cut(number(machine))?;
        begin_write(cluster, machine).and_then(|()| write_late(cluster, &name, machine))?;
    }
    Ok(())
}

pub(super) fn only_the_storage_is_cut_off(cluster: &mut Kubernetes) -> Result<()> {
    start(cluster, "raw-ports", "m4")?;
    let rules = |verb| format!("for port in 7100 10809; do ip rule {verb} dport $port blackhole; done");
    cluster.on("m4", &rules("add")).and_then(|_| begin_write(cluster, "m4"))?;
    cluster.until_event("raw-ports-0", "m4 cannot reach the storage")?;
    cluster.until("the new pod", || Ok(cluster.machine_of("raw-ports-0")? != "m4"))?;
    cluster.bridge.cut(4).and_then(|()| cluster.on("m4", &rules("del")))?;
    write_late(cluster, "raw-ports", "m4")
}

pub(super) fn pods_that_stay(cluster: &mut Kubernetes) -> Result<()> {
    cluster.create_class("single", &json!({"copies": "1"}))?;
    cluster.create(CLAIMS, &claim("single", &json!({"storageClassName": "single"})))?;
    cluster.until("the volume", || Ok(stored(cluster, "single").is_ok()))?;
    let machine = &stored(cluster, "single")?["primary"].as_str().context("no primary")?.to_owned();
    fill(cluster, "bare", machine, &json!({}))?;
    cluster.create(CLAIMS, &claim("out", &json!({})))?;
    for name in ["single", "out"] {
        let mut pod = pod(name, machine, name, "echo started");
        pod["metadata"]["annotations"] = json!({"blkrepl.io/failover": (name != "out").to_string()});
        cluster
            .create("statefulsets", &stateful_set(&pod))
            .and_then(|()| cluster.until_said(&format!("{name}-0"), "started"))?;
    }
    cluster.bridge.cut(number(machine))?;
    let pods = [("bare", "no controller"), ("out-0", "opted out"), ("single-0", "not served")];
    pods.iter().try_for_each(|(pod, why)| cluster.until_event(pod, why))?;
    cluster.bridge.heal().and_then(|()| cluster.until_whole())?;
    pods.iter().try_for_each(|(pod, _)| {
        cluster.sh(&format!("kubectl exec {pod} -- sh -ec 'date >/data/a; sync /data/a'")).map(drop)
    })
}

/// As a cloud's controller does it. m4 does not return.
pub(super) fn the_node_of_a_dead_machine_is_deleted(cluster: &mut Kubernetes) -> Result<()> {
    start(cluster, "raw-orphan", "m4")?;
    cluster.kill("m4").and_then(|()| cluster.sh("kubectl delete node m4"))?;
    cluster.until_event("raw-orphan-0", "so the pod is replaced")?;
    cluster.until("the new pod", || Ok(cluster.machine_of("raw-orphan-0")? != "m4"))?;
    cluster.until_said("raw-orphan-0", "signed")
}
