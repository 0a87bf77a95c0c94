//! VolumeSnapshots. No package has the snapshot controller, so the scene does its part.

use anyhow::ensure;

use super::*;

const GROUP: &str = "snapshot.storage.k8s.io";
const CONTENT: &str = "volumesnapshotcontents/monday";

fn define(cluster: &Kubernetes, kind: &str, scope: &str) -> Result<()> {
    let plural = format!("{kind}s").to_lowercase();
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({
        "name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}},
    });
    let definition = json!({
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
    });
    cluster.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)?;
    cluster.until(kind, || Ok(cluster.list(&plural).is_ok()))
}

pub(super) fn outlive_their_claim(cluster: &mut Kubernetes) -> Result<()> {
    define(cluster, "VolumeSnapshot", "Namespaced")
        .and_then(|()| define(cluster, "VolumeSnapshotContent", "Cluster"))?;
    let before = volumes(cluster)?;
    fill(cluster, "origin", "m1", &json!({}))?;
    let object = |kind, name, spec| {
        json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": name}, "spec": spec,
        })
    };
    for name in ["monday", "forged"] {
        cluster.create("volumesnapshots", &object("VolumeSnapshot", name, json!({})))?;
        cluster.patch(
            &format!("volumesnapshots/{name}/status"),
            &json!({"status": {"boundVolumeSnapshotContentName": "monday"}}),
        )?;
    }
    let spec = json!({
        "driver": "csi.blkrepl.io", "deletionPolicy": "Delete",
        "source": {"volumeHandle": stored(cluster, "origin")?["id"]},
        "volumeSnapshotRef": {"uid": cluster.get("volumesnapshots/monday")?["metadata"]["uid"]},
    });
    cluster.create("volumesnapshotcontents", &object("VolumeSnapshotContent", "monday", spec))?;
    cluster.until("the snapshot", || Ok(cluster.get(CONTENT)?["status"]["readyToUse"] == true))?;
    cluster.sh("kubectl exec origin -- rm /data/file")?;
    let volume = format!("persistentvolumes/{}", volume_of(cluster, "origin")?);
    cluster.delete(&[&volume, "pods/origin", &format!("{CLAIMS}/origin")])?;

    // The file is only in the journal of the snapshot.
    for (name, machines) in [("forged", &["m1"][..]), ("monday", &["m2", "m3"])] {
        let source = json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": name});
        cluster
            .create(CLAIMS, &claim(name, &json!({"dataSource": source, "accessModes": ["ReadOnlyMany"]})))?;
        for machine in machines {
            let mut pod = pod(machine, machine, name, "cat /data/file");
            pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": machine});
            cluster.create("pods", &pod)?;
        }
    }
    cluster.until_event("forged", "VolumeSnapshot forged does not exist, is not ready")?;
    cluster.until_said("m2", "origin").and_then(|()| cluster.until_said("m3", "origin"))?;
    ensure!(stored(cluster, "monday")?["grants"]["readers"] == json!(["m2.host", "m3.host"]));

    let is_unused = json!({"snapshot.storage.kubernetes.io/volumesnapshot-being-deleted": "yes"});
    cluster.patch(CONTENT, &json!({"metadata": {"annotations": is_unused}}))?;
    cluster.delete(&[CONTENT, "pods/m1", "pods/m2", "pods/m3", &format!("{CLAIMS}/monday")])?;
    cluster.until("the end of both volumes", || Ok(volumes(cluster)? == before))
}
