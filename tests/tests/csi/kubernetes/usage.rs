//! Claims and pods as users write them.

use anyhow::ensure;

use super::*;

pub(super) fn mistakes_are_told(cluster: &mut Kubernetes) -> Result<()> {
    cluster.create_class("wrong", &json!({"replicas": "2"}))?;
    cluster.create_class("eight", &json!({"copies": "8"}))?;
    let mistakes = [
        (
            "a",
            json!({"storageClassName": "wrong"}),
            "StorageClass wrong: parameter replicas: there is no such",
        ),
        ("b", json!({"storageClassName": "eight"}), "8 copies need 8 data nodes"),
        ("c", json!({"storageClassName": "eight", "accessModes": ["ReadWriteOnce", "ReadWriteMany"]}), "NFS"),
    ];
    for (name, more, text) in mistakes {
        cluster.create(CLAIMS, &claim(name, &more)).and_then(|()| cluster.until_event(name, text))?;
        cluster.delete(&[&format!("{CLAIMS}/{name}")])?;
    }
    if blkrepl_device::check_kernel().is_err() {
        cluster.until_event("m1", "modprobe nbd")?;
    }
    Ok(())
}

/// The pods of m1 lie on a mount that the agent's mounts do not reach.
pub(super) fn a_mount_that_misses_the_kubelet_starts_no_pod(cluster: &mut Kubernetes) -> Result<()> {
    cluster.create(CLAIMS, &claim("hidden", &json!({})))?;
    cluster.on("m1", "mount --make-private /var/lib")?;
    cluster.create("pods", &pod("hidden", "m1", "hidden", "echo finished"))?;
    cluster.until("the kubelet's Event", || {
        let events = cluster.list("events?fieldSelector=involvedObject.name=hidden,reason=FailedMount")?;
        Ok(events
            .iter()
            .any(|it| it["message"].to_string().contains("kubeletDirectory to /var/lib/kubelet.")))
    })?;
    ensure!(cluster.get("pods/hidden")?["status"]["phase"] == "Pending");
    Ok(())
}

/// Also `fsGroup`, a read-only mount, the primary near its pod, and a kubelet's directory behind a link.
pub(super) fn one_machine_writes(cluster: &mut Kubernetes) -> Result<()> {
    let mut class = cluster.get("storageclasses/blkrepl")?;
    class["metadata"] = json!({"name": "ublk"});
    class["parameters"]["via"] = json!("ublk");
    cluster.create("storageclasses", &class)?;
    cluster.create(CLAIMS, &claim("one", &json!({"storageClassName": "ublk"})))?;
    let mut first = pod("first", "m3", "one", "echo unflushed >/data/file; stat -c %g /data");
    first["spec"]["securityContext"] = json!({"runAsUser": 7, "fsGroup": 1234});
    cluster.create("pods", &first).and_then(|()| cluster.until_said("first", "1234"))?;
    cluster.on("m3", "grep -e --via=ublk /run/blkrepl/csi/*.json")?;
    let volume = stored(cluster, "one")?;
    ensure!(volume["primary"] == "m3" && volume["labels"]["blkrepl.io/claim"] == "one", "{volume}");

    let other = volume["replicas"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|it| it["node"].as_str())
        .find(|it| *it != "m3");
    let other = other.context("one copy")?;
    let mut second = pod("second", other, "one", "cat /data/file; touch /data/file || true");
    second["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    cluster.create("pods", &second)?;
    cluster.until_event("second", "claim one is in use by pod first on m3")?;
    ensure!(cluster.devices[other].mapped().is_empty());
    cluster.send("DELETE", "pods/first", &json!({"gracePeriodSeconds": 0}))?;
    cluster
        .until_said("second", "unflushed")
        .and_then(|()| cluster.until_said("second", "Read-only file system"))?;
    cluster.until("the primary to follow", || Ok(stored(cluster, "one")?["primary"] == other))
}

pub(super) fn one_copy_is_a_finding(cluster: &mut Kubernetes) -> Result<()> {
    fill(cluster, "alone", "m1", &json!({}))?;
    cluster.until_event("m1", "nothing is replicated")?;
    cluster.until_event("alone", "one copy")
}

pub(super) fn xfs_grows(cluster: &mut Kubernetes) -> Result<()> {
    cluster.create_class("xfs", &json!({"fsType": "xfs", "checksums": "off"}))?;
    fill(cluster, "grows", "m1", &json!({"storageClassName": "xfs"}))?;
    grow(cluster, ["grows"; 2], "1G", "976564Ki")?;
    cluster.sh(
        "kubectl exec grows -- sh -ec 'fallocate -l 700M /data/large; grep data.xfs.*noatime /proc/mounts'",
    )?;
    ensure!(stored(cluster, "grows")?["checksums"] == false);

    // The clone has the same UUID, and is mounted beside its source.
    let mut more = size("2Gi");
    more["storageClassName"] = json!("xfs");
    more["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": "grows"});
    cluster.create(CLAIMS, &claim("clone", &more))?;
    run(
        cluster,
        "clone",
        "m1",
        "clone",
        "grep grows /data/file; rm -f /data/large; fallocate -l 1500M /data/large",
    )
}

/// The repair of docs/how-to/kubernetes.md. The raw claim also grows after a second pod has come and gone.
pub(super) fn a_raw_view_is_checked_and_grows(cluster: &mut Kubernetes) -> Result<()> {
    fill(cluster, "mend", "m1", &json!({})).and_then(|()| cluster.delete(&["pods/mend"]))?;
    let mut spec = cluster.get(&format!("persistentvolumes/{}", volume_of(cluster, "mend")?))?["spec"].take();
    spec["volumeMode"] = json!("Block");
    spec["claimRef"] = json!({"namespace": "default", "name": "raw"});
    cluster.create("persistentvolumes", &json!({"metadata": {"name": "raw"}, "spec": spec}))?;
    cluster.create(CLAIMS, &claim("raw", &json!({"volumeMode": "Block"})))?;
    run(cluster, "fsck", "m1", "raw", "e2fsck -fp /data")?;
    run(cluster, "brief", "m1", "raw", "").and_then(|()| cluster.delete(&["pods/brief"]))?;
    grow(cluster, ["raw", "fsck"], "200Mi", "200Mi")
}

fn grow(cluster: &Kubernetes, [claim, pod]: [&str; 2], asked: &str, got: &str) -> Result<()> {
    let path = format!("{CLAIMS}/{claim}");
    let volume = format!("persistentvolumes/{}", volume_of(cluster, claim)?);
    cluster.patch(&path, &json!({"spec": size(asked)}))?;
    cluster.until("the larger volume", || Ok(cluster.get(&volume)?["spec"]["capacity"]["storage"] == got))?;
    // A kubelet looks once a minute, or when the pod changes.
    cluster.patch(&format!("pods/{pod}"), &json!({"metadata": {"annotations": {"look": "now"}}}))?;
    cluster.until("the larger claim", || Ok(cluster.get(&path)?["status"]["capacity"]["storage"] == got))
}

pub(super) fn a_kernel_without_io_uring(cluster: &mut Kubernetes) -> Result<()> {
    std::fs::copy(
        std::path::Path::new(crate::DRIVER).with_file_name("no_io_uring"),
        cluster.dir().join("m1/forbid"),
    )?;
    let start = "timeout 4 /var/lib/blkrepl/forbid /usr/bin/blkrepl-csi node --address ::1 --http-port 1";
    cluster.try_sh(&format!("kubectl exec -n blkrepl ds/blkrepl-node -- {start}"))?;
    cluster.until_event("m1", "kernel.io_uring_disabled=0")
}

/// The pods are those that KubeVirt would make.
pub(super) fn a_guest_migrates(cluster: &mut Kubernetes) -> Result<()> {
    cluster
        .create(CLAIMS, &claim("raw", &json!({"volumeMode": "Block", "accessModes": ["ReadWriteMany"]})))?;
    let start = |name, machine, guest, script: &str| {
        let mut pod = pod(name, machine, "raw", script);
        pod["metadata"]["labels"]["kubevirt.io/created-by"] = json!(guest);
        cluster.create("pods", &pod)
    };
    let write = "echo $HOSTNAME | dd of=/data conv=sync,fsync status=none";
    start("source", "m1", "one", &format!("{write}; blockdev --getss /data"))?;
    cluster.until_said("source", "512")?;
    start("stranger", "m2", "two", "")
        .and_then(|()| cluster.until_event("stranger", "in use by pod source"))?;
    start("target", "m4", "one", "head -c 3 /data").and_then(|()| cluster.until_said("target", "m1"))?;
    cluster.delete(&["pods/source"])?;
    cluster.until("the end of the pair", || {
        Ok(stored(cluster, "raw")?["grants"]["writers"] == json!(["m4.host"]))
    })?;
    cluster.sh(&format!("kubectl exec target -- bash -ec '{write}'"))?;
    cluster.delete(&["pods/target"]).and_then(|()| cluster.delete(&["pods/stranger"]))
}
