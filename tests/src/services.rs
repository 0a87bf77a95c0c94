//! Three hosts in network namespaces whose data nodes run services, and what tests ask about those.
//!
//! Nodes and NBD ports take only TLS. Beside the services of a test runs the service [`NEIGHBOUR`].
//!
//! Each node sees a /run/blkrepl of its own. No host has a watchdog: that would be the one of this machine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::fs::StatVfsMountFlags;
use rustix::process::Signal;
use serde_json::Value;

use crate::binary::blkrepl;
use crate::cluster::{COMMAND_LIMIT, Cluster, ClusterOptions};
use crate::netns::{self, Bridge};
use crate::plan::NodePlan;
use crate::proc::{self, Finished};
use crate::report::skipped;
use crate::scenario::{fail, scenario};
use crate::wait::{wait_for, wait_until};

/// Port of the look-up over HTTP on each host.
pub const HTTP_PORT: u16 = 7080;
/// Longest wait for a service to get somewhere.
pub const SERVICE_LIMIT: Duration = Duration::from_secs(90);
/// A service on the volume `archive` that tests do not ask for. It must never run twice, and run at their end.
pub const NEIGHBOUR: &str = "worker";
const NEIGHBOUR_FILE: &str = r"
volume = 'archive'
map = false
restarts = 10
start = 'daemon:exec 9>$DIR/worker.lock; flock -n 9 || touch $DIR/worker.twice; exec sleep 3600'
";
const NODES: [&str; 2] = ["n1", "n2"];

/// Where supervisors keep their control groups.
fn cgroups() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let line = mounts.lines().rfind(|line| line.contains(" cgroup2 rw"))?;
    Some(PathBuf::from(line.split(' ').nth(1)?).join("blkrepl"))
}

/// Why nodes cannot run services here; none if they can.
#[must_use]
pub fn unavailable() -> Option<String> {
    netns::unavailable().or_else(|| cgroups().is_none().then(|| "no cgroup v2".into()))
}

/// The number of a node's host on the bridge.
#[must_use]
pub fn host_of(node: &str) -> u8 {
    node.trim_start_matches('n').parse().unwrap_or_default()
}

/// Runs `body` with n1 and n2, which run services, and the witness n3. Skips it where that cannot be had. The calling
/// thread moves to where the switch is.
pub fn with_hosts(name: &str, options: ClusterOptions, body: impl FnOnce(&mut Hosts<'_>) -> Result<()>) {
    if let Some(reason) = unavailable() {
        return skipped(name, &reason);
    }
    let bridge = Bridge::new(3).unwrap_or_else(|reason| fail(name, None, &format!("{reason:#}")));
    // In memory: a disk that others keep busy would cost leases, and so end services.
    let memory = PathBuf::from("/dev/shm");
    let runs_programs =
        rustix::fs::statvfs(&memory).is_ok_and(|fs| !fs.f_flag.contains(StatVfsMountFlags::NOEXEC));
    let options =
        ClusterOptions { base: options.base.clone().or(runs_programs.then_some(memory)), ..options };
    let make = || Cluster::prepare_wired(options, |plans| NodePlan::on_hosts(plans, &bridge));
    scenario(name, make, |cluster| {
        let mut hosts = Hosts { cluster, bridge: &bridge };
        NODES.iter().try_for_each(|node| hosts.prepare(node))?;
        hosts.cluster.start_all()?;
        // The answer to this says whether a node has offered to run services.
        wait_for("the nodes to run services", SERVICE_LIMIT, || {
            hosts.service("create probe --start exec:true --stopped")?;
            NODES.iter().try_for_each(|node| hosts.must(&format!("move probe --to {node}")))
        })?;
        hosts.must("delete probe")?;
        hosts.create(NEIGHBOUR, NEIGHBOUR_FILE)?.ok()?;
        hosts.wait_on(NEIGHBOUR, "n2")?;
        body(&mut hosts)?;
        if hosts.cluster.runs("n3")? {
            hosts.wait(NEIGHBOUR, |shown| shown["state"] == "running")?;
        }
        ensure!(!hosts.cluster.dir().join("worker.twice").exists(), "{NEIGHBOUR} ran twice");
        NODES.iter().try_for_each(|node| hosts.power_off(node))
    });
}

/// The hosts. Dropping them ends what their services left.
pub struct Hosts<'a> {
    /// Their nodes.
    pub cluster: &'a mut Cluster,
    /// Their network.
    pub bridge: &'a Bridge,
}

impl Hosts<'_> {
    fn prepare(&mut self, node: &str) -> Result<()> {
        let config = self.cluster.node(node)?.config;
        let http = format!("[listen]\nhttp = \"{}:{HTTP_PORT}\"", Bridge::addr(host_of(node)));
        // The look-up has no TLS.
        let section = "\n[services]\nwatchdog = \"off: a hung node may run a service twice\"\n\
                       [tls]\nnbd = \"require\"\ninsecure = true\n";
        fs::write(&config, fs::read_to_string(&config)?.replace("[listen]", &http) + section)?;
        let run = self.run_dir(node);
        let wrapper = self.cluster.dir().join(format!("{node}.sh"));
        let run = run.display();
        let program = blkrepl()?.display();
        let script = format!(
            "#!/bin/sh\n[ \"$1\" = serve ] || exec '{program}' \"$@\"\nmkdir -p /run/blkrepl '{run}'\n\
             exec unshare --mount sh -c 'mount --bind \"$0\" /run/blkrepl && exec \"$@\"' '{run}' '{program}' \"$@\"\n"
        );
        // Written by another process: a file that a thread here has open while another forks cannot be run.
        let write =
            ["-c", "printf %s \"$1\" >\"$0\" && chmod +x \"$0\"", &wrapper.to_string_lossy(), &script];
        proc::run_ok("sh", &write, COMMAND_LIMIT)?;
        fs::set_permissions(self.cluster.dir(), fs::Permissions::from_mode(0o755))?;
        self.cluster.install(node, Some(&wrapper));
        Ok(())
    }

    /// What a node sees as /run/blkrepl.
    #[must_use]
    pub fn run_dir(&self, node: &str) -> PathBuf {
        self.cluster.dir().join(format!("{node}.run"))
    }

    fn exchange(&self, node: &str) -> Result<PathBuf> {
        Ok(fs::read_dir(self.run_dir(node).join("services"))?.next().context("the node has not run")??.path())
    }

    /// Runs `blkrepl service` with these words on the witness.
    ///
    /// # Errors
    /// It does not end.
    pub fn service(&self, words: &str) -> Result<Finished> {
        self.cluster.cli("n3", &["service"].into_iter().chain(words.split(' ')).collect::<Vec<_>>())
    }

    /// The same of what has to succeed.
    ///
    /// # Errors
    /// It does not.
    pub fn must(&self, words: &str) -> Result<()> {
        self.service(words)?.ok().map(drop)
    }

    /// Creates a service from a description, in which `$DIR` is the cluster's directory.
    ///
    /// # Errors
    /// The command does not end.
    pub fn create(&self, name: &str, toml: &str) -> Result<Finished> {
        let file = self.cluster.dir().join(format!("{name}.toml"));
        fs::write(&file, toml.replace("$DIR", &self.cluster.dir().to_string_lossy()))?;
        self.service(&format!("create {name} --file {}", file.display()))
    }

    /// `service show --json`.
    ///
    /// # Errors
    /// It fails.
    pub fn show(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.service(&format!("show {name} --json"))?.ok()?.stdout)?)
    }

    /// Waits until a service is shown as wanted.
    ///
    /// # Errors
    /// It is not in time.
    pub fn wait(&self, name: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        wait_for(&format!("service {name}"), SERVICE_LIMIT, || {
            let shown = self.show(name)?;
            ensure!(is_wanted(&shown), "{shown}");
            Ok(shown)
        })
    }

    /// Waits until a service runs on a node.
    ///
    /// # Errors
    /// It does not in time.
    pub fn wait_on(&self, name: &str, node: &str) -> Result<Value> {
        self.wait(name, |shown| shown["state"] == "running" && shown["node"] == node)
    }

    /// Runs a shell command in a host's network, and returns its output.
    ///
    /// # Errors
    /// It fails.
    pub fn sh(&self, node: &str, command: &str) -> Result<String> {
        self.bridge
            .host(host_of(node))
            .within(|| Ok(proc::run_ok("sh", &["-c", command], COMMAND_LIMIT)?.stdout))
    }

    /// Kills the supervisor of a node.
    ///
    /// # Errors
    /// It has none.
    pub fn kill_supervisor(&self, node: &str) -> Result<()> {
        let exchange = self.exchange(node)?;
        let pid = fs::read_to_string(exchange.join("supervisor.pid"))?.trim().parse()?;
        let name = exchange.file_name().unwrap_or_default().to_string_lossy();
        proc::signal_pid(pid, &name, Signal::KILL)?;
        wait_until("the end of the supervisor", COMMAND_LIMIT, || !proc::pid_runs(pid, &name))
    }

    /// A host dies: it falls silent, and its processes, further addresses and /run are gone. [`Bridge::heal`] and
    /// [`Cluster::restart`] bring it back.
    ///
    /// # Errors
    /// A step fails.
    pub fn power_off(&mut self, node: &str) -> Result<()> {
        self.bridge.cut(host_of(node))?;
        if self.cluster.runs(node)? {
            self.cluster.kill(node)?;
        }
        let _idle = self.kill_supervisor(node);
        let Ok(exchange) = self.exchange(node) else { return Ok(()) };
        let groups = cgroups().context("no cgroup v2")?.join(exchange.file_name().unwrap_or_default());
        let each = format!("for group in '{}'-*; do [ -d \"$group\" ] || continue;", groups.display());
        self.sh(
            node,
            &format!("{each} echo 1 >\"$group/cgroup.kill\"; done; ip -4 address flush dev eth0 secondary"),
        )?;
        let remove = format!("{each} find \"$group\" -depth -type d -delete || exit; done");
        wait_for("the end of the host's programs", COMMAND_LIMIT, || self.sh(node, &remove))?;
        Ok(fs::remove_dir_all(self.run_dir(node))?)
    }
}

impl Drop for Hosts<'_> {
    fn drop(&mut self) {
        for node in NODES {
            let _off_already = self.power_off(node);
        }
    }
}
