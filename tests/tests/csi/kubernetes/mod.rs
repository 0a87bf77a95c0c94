//! The chart on a real Kubernetes. Starting one takes long, so each test plays several scenes on its cluster.

mod disasters;
mod failover;
mod kubelet;
mod maintenance;
mod manual;
mod snapshots;
mod tutorial;
mod usage;

use std::time::Instant;

use anyhow::{Context, Result};
use blkrepl_tests::evidence;
use blkrepl_tests::kubernetes::{Kubernetes, claim, pod, unavailable};
use blkrepl_tests::report::{human, skipped, step};
use serde_json::{Value, json};

const CLAIMS: &str = "persistentvolumeclaims";

type Scene = fn(&mut Kubernetes) -> Result<()>;

fn play(name: &str, machines: u8, scenes: &[(&str, Scene)]) -> Result<()> {
    if let Some(reason) = unavailable() {
        skipped(name, &reason);
        return Ok(());
    }
    let begun = Instant::now();
    let mut cluster = Kubernetes::start(crate::DRIVER.as_ref(), machines)?;
    let result = scenes.iter().try_for_each(|(title, scene)| {
        step(name, &format!("{title}, after {}", human(begun.elapsed())));
        scene(&mut cluster).context(title.to_string())
    });
    result.and(cluster.check_sysctls()).with_context(|| {
        let _may_be_down =
            cluster.sh("kubectl get -A -o wide nodes,pods,pvc,pv,csr,events >$DIR/logs/objects");
        evidence::told(evidence::keep_tree(name, &cluster.dir().join("logs")))
    })
}

macro_rules! plays {
    ($($name:ident($machines:literal): $($scene:path),+;)*) => {$(
        #[test]
        fn $name() -> Result<()> {
            play(stringify!($name), $machines, &[$((stringify!($scene), $scene)),+])
        }
    )*};
}

plays! {
    the_tutorial_and_daily_use(3): tutorial::runs, usage::mistakes_are_told, usage::one_machine_writes,
        snapshots::outlive_their_claim, usage::a_mount_that_misses_the_kubelet_starts_no_pod;
    a_trial_on_one_machine(1): install, usage::one_copy_is_a_finding, usage::xfs_grows,
        usage::a_raw_view_is_checked_and_grows, usage::a_kernel_without_io_uring, maintenance::shut_down;
    machines_are_lost(4): install, usage::a_guest_migrates, failover::cut_off, failover::pods_that_stay,
        failover::only_the_storage_is_cut_off, failover::the_node_of_a_dead_machine_is_deleted;
    upgrades_and_drains(3): install, maintenance::upgrade, maintenance::drains, maintenance::reinstall;
    the_kubelet_has_another_directory(3): kubelet::a_wrong_value_is_named, install,
        kubelet::a_path_of_an_earlier_agent_is_unstaged;
    the_manual_holds(4): manual::wiped_pools, manual::keys_and_backups, manual::a_machine_leaves_and_returns;
    disasters_lose_no_data(3): install, disasters::power_loss, disasters::older_etcd, disasters::wiped_machine;
    the_controller_dies_at_each_step(3): install, disasters::dying_controllers;
}

fn install(cluster: &mut Kubernetes) -> Result<()> {
    cluster.install("").and_then(|()| cluster.until_whole())
}

/// Runs a script in a new pod, which stays.
fn run(cluster: &Kubernetes, name: &str, machine: &str, claim: &str, script: &str) -> Result<()> {
    cluster.create("pods", &pod(name, machine, claim, &format!("{script}\necho finished")))?;
    cluster.until_said(name, "finished")
}

/// Makes a claim and a pod of this name. The name is also the content of /data/file.
fn fill(cluster: &Kubernetes, name: &str, machine: &str, more: &Value) -> Result<()> {
    cluster.create(CLAIMS, &claim(name, more))?;
    run(cluster, name, machine, name, &format!("echo {name} >/data/file; sync /data/file /data"))
}

fn size(size: &str) -> Value {
    json!({"resources": {"requests": {"storage": size}}})
}

/// The name of a claim's volume.
fn volume_of(cluster: &Kubernetes, claim: &str) -> Result<String> {
    Ok(cluster.get(&format!("{CLAIMS}/{claim}"))?["spec"]["volumeName"]
        .as_str()
        .context("it is not bound")?
        .into())
}

/// What blkrepl says of a claim's volume.
fn stored(cluster: &Kubernetes, claim: &str) -> Result<Value> {
    cluster.blkrepl("m1", &format!("volume show {}", volume_of(cluster, claim)?))
}

fn volumes(cluster: &Kubernetes) -> Result<usize> {
    Ok(cluster.blkrepl("m1", "status")?["volumes"].as_array().context("no volumes")?.len())
}
