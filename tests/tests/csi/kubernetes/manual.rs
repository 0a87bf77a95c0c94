//! The procedures of docs/how-to/kubernetes.md, on a cluster with a pool, beside a pod on m4.

use super::*;

/// Runs a script in the cluster's directory, with the page's function `blkrepl`. `$1` and `$2` are its later blocks.
fn follow(cluster: &Kubernetes, script: &str) -> Result<()> {
    let page = include_str!("../../../../docs/how-to/kubernetes.md");
    let blocks = Vec::from_iter(page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()));
    cluster
        .sh(&format!("cd $DIR\n{}{}", blocks[0], script.replace("$1", blocks[1]).replace("$2", blocks[2])))
        .map(drop)
}

fn writes(cluster: &Kubernetes) -> Result<()> {
    cluster.sh("kubectl exec a -- sh -ec 'grep a /data/file; date >/data/now; sync /data/now'").map(drop)
}

fn until_up(cluster: &Kubernetes, node: &str) -> Result<()> {
    cluster
        .until(node, || follow(cluster, &format!("blkrepl node list | grep '^{node} .* up'")).map(|()| true))
}

pub(super) fn wiped_pools(cluster: &mut Kubernetes) -> Result<()> {
    let pool = "/var/lib/blkrepl-csi/large";
    cluster.sh("mkdir $DIR/m{1..4}/large")?;
    let machines = "storage.machines={m1,m2},storage.witnesses={m3}";
    cluster.install(&format!(
        "--set '{machines},storage.pools[0].name=large,storage.pools[0].directory={pool}'"
    ))?;
    cluster.until_whole().and_then(|()| fill(cluster, "a", "m4", &json!({})))?;
    for wipe in ["mv m2/large .; rm -r m2/*; mv large m2", "rm -r m2/*; mkdir m2/large"] {
        cluster.kill("m2").and_then(|()| writes(cluster))?;
        cluster.sh(&format!("cd $DIR; {wipe}")).and_then(|_| cluster.boot("m2"))?;
        until_up(cluster, "m2")?;
        if wipe.contains("mkdir") {
            follow(cluster, &format!("blkrepl pool add large --dir {pool} --on m2 --replaced"))?;
        }
        cluster.until_whole()?;
    }
    Ok(())
}

pub(super) fn keys_and_backups(cluster: &mut Kubernetes) -> Result<()> {
    follow(cluster, "blkrepl secure --rotate || kubectl rollout restart -n blkrepl ds/blkrepl-agent")?;
    cluster.until("the new authority", || follow(cluster, "blkrepl secure --rotate").map(|()| true))?;
    let outside = format!("{} --admin admin", blkrepl_tests::binary::blkrepl()?.display());
    follow(cluster, &format!("$2{outside} backup {} --to backups", volume_of(cluster, "a")?))?;
    writes(cluster)
}

pub(super) fn a_machine_leaves_and_returns(cluster: &mut Kubernetes) -> Result<()> {
    let label = |machine, role| {
        cluster.sh(&format!("kubectl label node {machine} blkrepl.io/storage={role} --overwrite"))
    };
    label("m1", "none").and_then(|_| cluster.until_event("m1", "first run `blkrepl node remove m1`"))?;
    label("m4", "data").and_then(|_| until_up(cluster, "m4"))?;
    cluster.sh("kubectl rollout status -n blkrepl ds/blkrepl-node")?;
    cluster.until("its pool", || follow(cluster, "blkrepl pool list | grep m4").map(|()| true))?;
    follow(cluster, "$1")?;
    cluster
        .until("the primary to follow", || Ok(cluster.blkrepl("m2", "volume list")?[0]["primary"] == "m4"))?;
    writes(cluster)?;
    cluster.sh("kubectl annotate node m1 blkrepl.io/rejoin=true")?;
    label("m1", "witness").and_then(|_| until_up(cluster, "m1"))
}
