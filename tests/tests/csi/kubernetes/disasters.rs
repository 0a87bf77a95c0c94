//! The worst nights: no power, an older etcd, a wiped machine, and a controller that never gets far.

use anyhow::ensure;
use blkrepl_tests::kubernetes::database::{self, Writer};

use super::*;

const MACHINES: [&str; 3] = ["m1", "m2", "m3"];

pub(super) fn power_loss(cluster: &mut Kubernetes) -> Result<()> {
    database::create(cluster)?;
    let writer = Writer::start(cluster)?;
    MACHINES.iter().chain(&["control"]).try_for_each(|machine| cluster.kill(machine))?;
    MACHINES.iter().try_for_each(|machine| cluster.boot(machine))?;
    cluster.start_control_plane()?;
    writer.check(cluster).and_then(|()| cluster.until_whole())
}

/// The backup has a claim whose volume is deleted later, and lacks one that is made later.
pub(super) fn older_etcd(cluster: &mut Kubernetes) -> Result<()> {
    let restart = |cluster: &mut Kubernetes, script: &str| {
        cluster.kill("control")?;
        cluster.sh(&format!("cd $DIR/state; {script}")).and_then(|_| cluster.start_control_plane())
    };
    fill(cluster, "older", "m1", &json!({})).and_then(|()| cluster.delete(&["pods/older"]))?;
    restart(cluster, "cp -a etcd backup")?;
    cluster.delete(&[&format!("{CLAIMS}/older")]).and_then(|()| fill(cluster, "newer", "m2", &json!({})))?;
    cluster.until("the deletion", || Ok(volumes(cluster)? == 2))?;
    let name = volume_of(cluster, "newer")?;
    let id = stored(cluster, "newer")?["id"].take();
    restart(cluster, "rm -r etcd; mv backup etcd")?;
    cluster.until_event("m1", &name).and_then(|()| cluster.until_event("older", "blkrepl has no volume"))?;

    // Kubernetes' manual asks for a restart of the kubelets. blkrepl's manual takes the orphan back.
    MACHINES.iter().try_for_each(|machine| cluster.on(machine, "kill $(pgrep -x kubelet)").map(drop))?;
    let page = std::fs::read_to_string(blkrepl_tests::binary::workspace().join("docs/how-to/kubernetes.md"))?;
    let objects =
        page.split("```").filter_map(|it| it.strip_prefix("yaml")).find(|it| it.contains("volumeHandle"));
    let objects = objects.context("no PersistentVolume in the manual")?.replace("\"ID\"", &id.to_string());
    cluster.sh(&format!("kubectl create -f - <<END{objects}END"))?;
    cluster.create(CLAIMS, &claim("data", &json!({})))?;
    run(cluster, "found", "m3", "data", "grep newer /data/file")?;
    cluster.delete(&["pods/found", &format!("{CLAIMS}/data"), "persistentvolumes/found"])?;
    ensure!(volumes(cluster)? == 2, "a retained volume is gone");
    Ok(())
}

pub(super) fn wiped_machine(cluster: &mut Kubernetes) -> Result<()> {
    let reboot = |cluster: &mut Kubernetes, script: &str| {
        cluster.kill("m2")?;
        cluster.sh(&format!("cd $DIR; {script}")).and_then(|_| cluster.boot("m2"))
    };
    fill(cluster, "kept", "m2", &json!({})).and_then(|()| cluster.delete(&["pods/kept"]))?;
    // First its disk is only not mounted, and has the last copy of a volume.
    cluster.blkrepl("m1", "volume create last --size 1MiB --replicas m2")?;
    reboot(cluster, "mv m2 disk")?;
    cluster.until_event("m2", "no other running node has volume last")?;
    reboot(cluster, "rm -r m2; mv disk m2").and_then(|()| cluster.until_whole())?;
    cluster.blkrepl("m1", "volume delete last --yes")?;

    reboot(cluster, "rm -r m2").and_then(|()| cluster.until_whole())?;
    cluster.blkrepl("m1", &format!("move {} --to m2", volume_of(cluster, "kept")?))?;
    run(cluster, "kept", "m2", "kept", "grep kept /data/file")
}

/// Each loop has to finish, and to leave nothing behind, although its process ends after each change that it makes.
pub(super) fn dying_controllers(cluster: &mut Kubernetes) -> Result<()> {
    let doom = |cluster: &Kubernetes| {
        let touch = "cd /var/lib/kubelet/pods/*/volumes/*/sockets; touch die-at-each-step";
        MACHINES.iter().try_for_each(|machine| cluster.on(machine, touch).map(drop))
    };
    doom(cluster)?;
    cluster.sh("kubectl label node m1 topology.kubernetes.io/zone=east")?;
    cluster.sh("kubectl rollout restart -n blkrepl ds/blkrepl-agent")?;
    usage::xfs_grows(cluster).and_then(|()| snapshots::outlive_their_claim(cluster))?;
    cluster.delete(&["pods/grows", "pods/clone"])?;
    for (name, wait) in [("a", 0), ("b", 100), ("c", 300), ("d", 600)] {
        cluster.create(CLAIMS, &claim(name, &json!({"storageClassName": "xfs"})))?;
        std::thread::sleep(std::time::Duration::from_millis(wait));
        cluster.delete(&[&format!("{CLAIMS}/{name}")])?;
    }
    database::create(cluster).and_then(|()| database::lose_machine(cluster))?;
    doom(cluster)?;
    cluster.sh(&format!(
        "{} m2; kubectl uncordon m2; kubectl delete statefulsets,pvc --all",
        maintenance::DRAIN
    ))?;
    cluster.until("nothing to be left", || {
        let nodes = cluster.blkrepl("m1", "node list")?.to_string();
        Ok(volumes(cluster)? + cluster.list("persistentvolumes")?.len() == 0
            && nodes.contains("east")
            && !nodes.contains("drained"))
    })?;
    let deaths: u32 =
        cluster.sh("cat $DIR/logs/m*/pods/*/controller/* | grep -c 'died at a step'")?.parse()?;
    ensure!(deaths > 40, "the controllers have died only {deaths} times");
    Ok(())
}
