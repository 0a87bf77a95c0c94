//! Upgrades, drains, an uninstall and a shut-down, under a database that commits.

use anyhow::ensure;
use blkrepl_tests::kubernetes::database::{self, POD, Writer};

use super::*;

pub(super) const DRAIN: &str = "kubectl drain --ignore-daemonsets";
const ROLLED_OUT: &str = "for it in node agent; do kubectl rollout status -n blkrepl ds/blkrepl-$it; done";

/// The writer's one connection shows that the pod has neither restarted nor met an error.
pub(super) fn upgrade(cluster: &mut Kubernetes) -> Result<()> {
    database::create(cluster)?;
    let writer = Writer::start(cluster)?;
    ensure!(
        cluster
            .install("--set storage.directory=/other")
            .is_err_and(|why| why.to_string().contains("the data is in"))
    );
    cluster.install("--set image.tag=next,monitoring.enabled=true")?;
    cluster.sh(&format!(
        "{ROLLED_OUT}; curl --noproxy '*' -sf 10.83.0.2:7080/metrics | grep blkrepl_volume_serving"
    ))?;
    writer.goes_on(cluster)?;
    cluster.until("the primary to return", || {
        Ok(stored(cluster, "db")?["primary"] == cluster.machine_of(POD)?)
    })?;
    // Nor does a crash of the primary, with the resync after it.
    cluster.on(&cluster.machine_of(POD)?, "kill -KILL $(pgrep -f '^/usr/bin/blkrepl serve')")?;
    writer.goes_on(cluster).and_then(|()| cluster.until_whole())?;
    writer.goes_on(cluster).and_then(|()| writer.check(cluster))
}

pub(super) fn drains(cluster: &mut Kubernetes) -> Result<()> {
    for machine in ["m1", "m2", "m3"] {
        let writer = Writer::start(cluster)?;
        cluster.sh(&format!("{DRAIN} {machine}"))?;
        cluster.until("the primary to leave", || Ok(stored(cluster, "db")?["primary"] != machine))?;
        writer.check(cluster)?;
        cluster.sh("! grep -r Input/output $DIR/logs/rows $DIR/logs/m*/pods/default_*")?;
        if machine != "m3" {
            cluster.sh(&format!("kubectl uncordon {machine}"))?;
        }
    }
    blkrepl_tests::proc::refused(
        &cluster.try_sh(&format!("{DRAIN} m1 --timeout 8s"))?,
        &["blkrepl-guard-m1"],
    )?;
    cluster.until_event("m1", "would lose the quorum; m3 is cordoned too")?;
    cluster.sh(&format!("kubectl uncordon m3; {DRAIN} m1; kubectl uncordon m1"))?;
    cluster.until("no drain", || Ok(!cluster.blkrepl("m1", "node list")?.to_string().contains("drained")))
}

pub(super) fn reinstall(cluster: &mut Kubernetes) -> Result<()> {
    let writer = Writer::start(cluster)?;
    cluster.sh("helm uninstall -n blkrepl blkrepl")?;
    cluster
        .until("the end of all pods", || Ok(cluster.list("/api/v1/namespaces/blkrepl/pods")?.is_empty()))?;
    cluster.sh("kubectl delete namespace blkrepl; kubectl label node m2 m3 blkrepl.io/storage-")?;
    install(cluster)?;
    writer.goes_on(cluster).and_then(|()| writer.check(cluster))
}

/// The machine has no systemd, so a script says that it stops.
pub(super) fn shut_down(cluster: &mut Kubernetes) -> Result<()> {
    cluster.sh("kubectl exec alone -- sh -c 'echo cached >/data/last'")?;
    cluster.on(
        "m1",
        "mount -t tmpfs none /usr/local/bin; printf '#!/bin/sh\necho stopping' >/usr/local/bin/systemctl
        chmod +x /usr/local/bin/systemctl; kill $(pgrep -f '^/usr/bin/blkrepl-csi agent')",
    )?;
    cluster.until("the end of the devices", || Ok(cluster.devices["m1"].mapped().is_empty()))?;
    cluster.kill("m1").and_then(|()| cluster.boot("m1"))?;
    run(cluster, "after", "m1", "alone", "grep cached /data/last")
}
