//! The cluster's health, with real nodes and services: `findings` in every view, and the promise of `drawn` clusters.

mod drawn;
mod findings;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::proc::{self, Finished};
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(120);

/// Why no service can run here.
fn no_services() -> Option<&'static str> {
    let has_cgroups = fs::read_to_string("/proc/self/mounts").is_ok_and(|all| all.contains(" cgroup2 rw"));
    (!proc::is_root() || !has_cgroups).then_some("services need root and cgroup v2")
}

/// A cluster without volumes. The `hosts` run services, and each sees a /run/blkrepl of its own.
fn prepare(data_nodes: u64, witness: bool, hosts: &[String], lease_ms: u64) -> Result<Cluster> {
    let sized = ClusterOptions::with_data_nodes(0, data_nodes);
    let options = ClusterOptions {
        witness,
        create_volume: false,
        neighbours: false,
        lease_ms: Some(lease_ms),
        ..sized
    };
    let memory = rustix::fs::statvfs("/dev/shm");
    let runs_programs = memory.is_ok_and(|fs| !fs.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC));
    let mut cluster = Cluster::prepare(if runs_programs { options.in_memory() } else { options })?;
    for host in hosts {
        let config = cluster.node(host)?.config;
        let section = "\n[services]\nwatchdog = \"off: a hung node may run a service twice\"\n";
        fs::write(&config, fs::read_to_string(&config)? + section)?;
        let run = cluster.dir().join(format!("{host}.run"));
        let wrapper = cluster.dir().join(format!("{host}.sh"));
        let run = run.display();
        let program = blkrepl()?.display();
        let script = format!(
            "#!/bin/sh\n[ \"$1\" = serve ] || exec '{program}' \"$@\"\nmkdir -p /run/blkrepl '{run}'\n\
             exec unshare --mount sh -c 'mount --bind \"$0\" /run/blkrepl && exec \"$@\"' '{run}' '{program}' \"$@\"\n"
        );
        // Written by another process: a file that a thread here has open while another forks cannot be run.
        let write = "printf %s \"$1\" >\"$0\" && chmod +x \"$0\"";
        proc::run_ok("sh", &["-c", write, &wrapper.to_string_lossy(), &script], LIMIT)?;
        cluster.install(host, Some(&wrapper));
    }
    Ok(cluster)
}

fn ask(cluster: &Cluster, node: &str, line: &str) -> Result<Finished> {
    cluster.cli(node, &line.split(' ').collect::<Vec<_>>())
}

/// Repeats a command until it succeeds.
fn must(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    wait_for(line, LIMIT, || Ok(ask(cluster, node, line)?.ok()?.stdout))
}

fn json(cluster: &Cluster, node: &str, line: &str) -> Result<Value> {
    let done = ask(cluster, node, &format!("--json {line}"))?;
    serde_json::from_str(&done.stdout).with_context(|| done.text())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Creates a stopped service from a description, in which `$DIR` is the cluster's directory.
fn create_service(cluster: &Cluster, name: &str, toml: &str) -> Result<()> {
    let file = cluster.dir().join(format!("{name}.toml"));
    fs::write(&file, toml.replace("$DIR", &cluster.dir().to_string_lossy()))?;
    must(cluster, "n1", &format!("service create {name} --stopped --file {}", file.display())).map(drop)
}
