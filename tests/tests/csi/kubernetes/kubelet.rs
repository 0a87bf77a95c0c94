//! The chart's value `kubeletDirectory`. On m3, its default is a symbolic link to the kubelet's directory.

use anyhow::ensure;

use super::*;

/// No kubelet looks for drivers in this directory.
pub(super) fn a_wrong_value_is_named(cluster: &mut Kubernetes) -> Result<()> {
    for machine in ["m1", "m2", "m3"] {
        cluster.on(machine, "mkdir -p /var/lib/other/plugins_registry")?;
    }
    cluster.install("--set kubeletDirectory=/var/lib/other")?;
    cluster.until_event("m1", "no kubelet has found the driver in /var/lib/other")?;
    cluster.install("--reset-values")?;
    cluster.sh("kubectl rollout status -n blkrepl ds/blkrepl-agent").map(drop)
}

/// An agent of 9b807b07 has recorded the path as the kubelet spells it.
pub(super) fn a_path_of_an_earlier_agent_is_unstaged(cluster: &mut Kubernetes) -> Result<()> {
    fill(cluster, "old", "m3", &json!({}))?;
    cluster.on(
        "m3",
        "sed -i s,/var/lib/kubelet/,/var/lib/snap/kubelet/, /run/blkrepl/csi/*.json
         grep /var/lib/snap/kubelet/ /run/blkrepl/csi/*.json",
    )?;
    cluster.sh("kubectl rollout restart -n blkrepl ds/blkrepl-agent")?;
    cluster.sh("kubectl rollout status -n blkrepl ds/blkrepl-agent")?;
    ensure!(!cluster.devices["m3"].mapped().is_empty(), "the new agent has ended the device");
    cluster.delete(&["pods/old"])?;
    cluster.until("the end of the device", || Ok(cluster.devices["m3"].mapped().is_empty()))?;
    run(cluster, "next", "m1", "old", "grep old /data/file")
}
