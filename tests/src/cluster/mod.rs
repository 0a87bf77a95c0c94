//! A cluster of real node processes, with a directory and ports of its own.
//!
//! Unless a test asks for another one ([`ClusterOptions`]), it is made by `init` and `join`, and has three volumes:
//! `vol0`, which the test is about, and its [neighbours](crate::neighbours).
//!
//! A node is ended by the pid that we started or that `cluster.json` names, after a look at its command line. Dropping
//! the cluster ends whatever of it still runs.

mod ask;
mod found;
mod options;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::binary::blkrepl;
use crate::netns::NetNs;
use crate::proc::{self, Finished, Proc};
use crate::status::{ClusterFile, NodeEntry};
use crate::usage::Memory;
use crate::wait::{wait_for, wait_until};
pub use options::{ClusterOptions, Setup};

/// Longest time until a fresh cluster serves its volume.
pub const START_LIMIT: Duration = Duration::from_secs(40);
/// Longest time until a volume has a primary again after a failure.
pub const FAILOVER_LIMIT: Duration = Duration::from_secs(30);
/// Longest time until a returned replica is in sync again (small test volumes).
pub const SYNC_LIMIT: Duration = Duration::from_secs(90);
/// Longest time for one operator command.
pub const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// Longest time for a clean stop.
pub const STOP_LIMIT: Duration = Duration::from_secs(20);

/// A running (or stopped) cluster.
pub struct Cluster {
    dir: PathBuf,
    volume: String,
    options: ClusterOptions,
    supervisor: Option<Proc>,
    children: BTreeMap<String, Proc>,
    /// Programs of the nodes that run another one than that under test.
    programs: BTreeMap<String, PathBuf>,
    entries: Vec<NodeEntry>,
    /// Network namespaces of nodes that do not run in ours.
    netns: BTreeMap<String, Arc<NetNs>>,
    /// Whether the neighbours were made and filled.
    has_neighbours: bool,
    // Removed last, after every process is gone.
    _temp: TempDir,
}

impl Cluster {
    /// The cluster's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Name of the volume.
    #[must_use]
    pub fn volume(&self) -> &str {
        &self.volume
    }

    /// Size of the volume in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.options.size
    }

    /// The nodes, as `cluster.json` (or the configs that were written here) has them now.
    ///
    /// # Errors
    /// If the file is missing or not what docs/reference/cli.md says.
    pub fn nodes(&self) -> Result<Vec<NodeEntry>> {
        if self.options.setup != Setup::Dev {
            return Ok(self.entries.clone());
        }
        let path = self.dir.join("cluster.json");
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let file: ClusterFile =
            serde_json::from_str(&text).with_context(|| format!("parse {}", path.display()))?;
        ensure!(file.volume == self.volume, "cluster.json names volume {:?}", file.volume);
        Ok(file.nodes)
    }

    /// The data nodes.
    ///
    /// # Errors
    /// As [`Self::nodes`].
    pub fn data_nodes(&self) -> Result<Vec<NodeEntry>> {
        Ok(self.nodes()?.into_iter().filter(NodeEntry::is_data).collect())
    }

    /// One node.
    ///
    /// # Errors
    /// If there is none of that name.
    pub fn node(&self, name: &str) -> Result<NodeEntry> {
        self.nodes()?.into_iter().find(|n| n.name == name).ok_or_else(|| anyhow!("no node {name}"))
    }

    /// Bytes that the data file of each replica takes.
    ///
    /// # Errors
    /// As [`Self::nodes`], or where a file cannot be looked at.
    pub fn space(&self) -> Result<Vec<u64>> {
        let nodes = self.data_nodes()?;
        nodes.iter().map(|node| Ok(fs::metadata(node.data()?)?.blocks() * 512)).collect()
    }

    /// Name of the witness.
    ///
    /// # Errors
    /// If there is none.
    pub fn witness(&self) -> Result<String> {
        self.nodes()?.into_iter().find(|n| !n.is_data()).map(|n| n.name).ok_or_else(|| anyhow!("no witness"))
    }

    /// NBD addresses (unix sockets) of all data nodes, for a client that looks for the primary.
    ///
    /// # Errors
    /// As [`Self::nodes`].
    pub fn targets(&self) -> Result<Vec<String>> {
        self.data_nodes()?.iter().map(|n| n.unix().map(str::to_owned)).collect()
    }

    /// The same for another volume than `vol0`.
    ///
    /// # Errors
    /// As [`Self::nodes`].
    pub fn targets_of(&self, volume: &str) -> Result<Vec<String>> {
        Ok(self.targets()?.iter().map(|uri| uri.replacen("/vol0?", &format!("/{volume}?"), 1)).collect())
    }

    /// NBD addresses over TCP of all data nodes.
    ///
    /// # Errors
    /// As [`Self::nodes`].
    pub fn tcp_targets(&self) -> Result<Vec<String>> {
        self.data_nodes()?.iter().map(|n| n.tcp().map(str::to_owned)).collect()
    }

    /// Whether a node's process runs.
    ///
    /// # Errors
    /// As [`Self::nodes`].
    pub fn runs(&self, node: &str) -> Result<bool> {
        let entry = self.node(node)?;
        Ok(self.pid(&entry).is_some_and(|pid| proc::pid_runs(pid, &needle(&entry))))
    }

    /// Pid of a node's process.
    ///
    /// # Errors
    /// If it has none.
    pub fn process(&self, node: &str) -> Result<u32> {
        self.pid(&self.node(node)?).ok_or_else(|| anyhow!("{node} has no pid"))
    }

    /// Memory of a node's process.
    ///
    /// # Errors
    /// If it does not run.
    pub fn memory(&self, node: &str) -> Result<Memory> {
        Memory::of(self.process(node)?)
    }

    /// Sends a signal to a node's process.
    ///
    /// # Errors
    /// If it does not run.
    pub fn signal(&mut self, node: &str, signal: Signal) -> Result<()> {
        if let Some(child) = self.children.get_mut(node) {
            // Ours until it is reaped, so the pid is its own, also before it has called exec.
            if let Some(status) = child.exited()? {
                bail!("{node} has ended by itself ({status}): {}", proc::tail(&child.output()));
            }
            return child.signal(signal);
        }
        let entry = self.node(node)?;
        let pid = self.pid(&entry).ok_or_else(|| anyhow!("{node} has no pid"))?;
        proc::signal_pid(pid, &needle(&entry), signal).with_context(|| format!("signal {node}"))
    }

    /// The process id of a node's sentry, if it runs.
    ///
    /// # Errors
    /// There is no such node.
    pub fn sentry(&self, node: &str) -> Result<Option<u32>> {
        self.pid(&self.node(node)?).map_or(Ok(None), proc::sentry_of)
    }

    /// Sends SIGKILL to a node's sentry, if it runs.
    ///
    /// # Errors
    /// There is no such node.
    pub fn kill_sentry(&self, node: &str) -> Result<()> {
        self.pid(&self.node(node)?).map_or(Ok(()), proc::kill_sentry)
    }

    /// Ends a node and its sentry with SIGKILL, as the loss of the machine does, and waits until the node is gone.
    ///
    /// # Errors
    /// If it did not run.
    pub fn kill(&mut self, node: &str) -> Result<()> {
        self.kill_sentry(node)?;
        self.kill_process(node)
    }

    /// Ends a node with SIGKILL, leaves its sentry, and waits until the node is gone.
    ///
    /// # Errors
    /// If it did not run.
    pub fn kill_process(&mut self, node: &str) -> Result<()> {
        self.signal(node, Signal::KILL)?;
        self.wait_gone(node)
    }

    /// Ends several nodes and their sentries with SIGKILL, all signals sent before waiting for any.
    ///
    /// # Errors
    /// If one of them did not run.
    pub fn kill_at_once(&mut self, nodes: &[String]) -> Result<()> {
        nodes.iter().try_for_each(|node| self.kill_sentry(node))?;
        for node in nodes {
            self.signal(node, Signal::KILL)?;
        }
        nodes.iter().try_for_each(|node| self.wait_gone(node))
    }

    /// Ends a node with SIGTERM, which it takes as a clean stop.
    ///
    /// # Errors
    /// If it did not run or does not end.
    pub fn stop_node(&mut self, node: &str) -> Result<()> {
        self.signal(node, Signal::TERM)?;
        self.wait_gone(node)
    }

    /// Waits until a node that got its signal is gone.
    ///
    /// # Errors
    /// After [`STOP_LIMIT`].
    pub fn wait_gone(&mut self, node: &str) -> Result<()> {
        if let Some(mut child) = self.children.remove(node) {
            child.wait(STOP_LIMIT)?;
            return Ok(());
        }
        wait_until(&format!("the end of {node}"), STOP_LIMIT, || !self.runs(node).unwrap_or(false))
    }

    /// Starts a node under another program that executes it (a helper of the tests); not under `dev`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn restart_under(&mut self, node: &str, helper: &Path) -> Result<()> {
        let entry = self.node(node)?;
        let mut command = Command::new(helper);
        command.arg(blkrepl()?);
        self.spawn_serve(&entry, command).map(drop)
    }

    /// Starts a node with these variables in its environment; not under `dev`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn restart_with(&mut self, node: &str, variables: &[(&str, &str)]) -> Result<()> {
        let mut command = Command::new(self.program(node)?);
        command.envs(variables.iter().copied());
        self.spawn_serve(&self.node(node)?, command).map(drop)
    }

    /// From its next start on a node runs this program; that under test if `None`. So do commands that ask it.
    pub fn install(&mut self, node: &str, program: Option<&Path>) {
        match program {
            Some(program) => self.programs.insert(node.to_owned(), program.to_owned()),
            None => self.programs.remove(node),
        };
    }

    fn program(&self, node: &str) -> Result<&Path> {
        match self.programs.get(node) {
            Some(program) => Ok(program),
            None => blkrepl(),
        }
    }

    /// Starts a node that was killed, the way an operator does: `blkrepl serve --config FILE`.
    ///
    /// # Errors
    /// If it cannot be started, or `cluster.json` does not show the new pid.
    pub fn restart(&mut self, node: &str) -> Result<()> {
        let entry = self.node(node)?;
        let pid = self.spawn_node(&entry)?;
        if self.options.setup == Setup::Dev {
            wait_for("the new pid in cluster.json", START_LIMIT, || {
                let shown = self.node(node)?.pid;
                ensure!(shown == Some(pid), "cluster.json shows pid {shown:?} for {node}, it is {pid}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Runs a node's `serve` in the foreground and waits for its end, for starts that are to fail.
    ///
    /// # Errors
    /// If it has not ended within `limit` (it is killed).
    pub fn serve_until_end(&self, node: &str, limit: Duration) -> Result<Finished> {
        let entry = self.node(node)?;
        proc::run(Command::new(self.program(node)?).arg("serve").arg("--config").arg(&entry.config), limit)
    }

    /// Runs the binary with arguments that need no node.
    ///
    /// # Errors
    /// If it cannot be run or hangs.
    pub fn command(&self, args: &[&std::ffi::OsStr]) -> Result<Finished> {
        proc::run(Command::new(blkrepl()?).args(args), COMMAND_LIMIT)
    }

    /// Ends the whole cluster as an operator does (Ctrl-C for `dev`, SIGTERM per node otherwise).
    ///
    /// # Errors
    /// If a process has to be killed, or `dev` does not exit with 0.
    pub fn stop(&mut self) -> Result<()> {
        let mut trouble = Vec::new();
        if let Some(mut dev) = self.supervisor.take() {
            match dev.end(Signal::INT, STOP_LIMIT) {
                Ok(status) if status.success() => {}
                Ok(status) => trouble.push(format!("dev ended with {status}: {}", proc::tail(&dev.output()))),
                Err(reason) => trouble.push(format!("{reason:#}")),
            }
        } else {
            for child in self.children.values_mut() {
                child.signal(Signal::TERM)?;
            }
        }
        for (name, mut child) in std::mem::take(&mut self.children) {
            if let Err(reason) = child.wait(STOP_LIMIT) {
                trouble.push(format!("{name}: {reason:#}"));
            }
        }
        for entry in self.nodes().unwrap_or_default() {
            if self.pid(&entry).is_some_and(|pid| proc::pid_runs(pid, &needle(&entry))) {
                trouble.push(format!("{} still runs after the stop", entry.name));
            }
        }
        ensure!(trouble.is_empty(), "stop: {}", trouble.join("; "));
        Ok(())
    }

    /// Compares the data objects of all replicas byte for byte. The volume must be in sync, and no client may write to
    /// it.
    ///
    /// # Errors
    /// Names the first block that differs.
    pub fn compare_replicas(&self) -> Result<()> {
        let nodes = self.data_nodes()?;
        let [first, rest @ ..] = nodes.as_slice() else {
            bail!("no data nodes");
        };
        for other in rest {
            crate::files::compare(first.data()?, other.data()?, self.options.size)
                .with_context(|| format!("replicas of {} and {}", first.name, other.name))?;
        }
        Ok(())
    }

    /// Ends what still runs, without a word: for drops and failed tests.
    fn end_hard(&mut self) {
        if let Some(mut dev) = self.supervisor.take() {
            let _ = dev.end(Signal::INT, Duration::from_secs(5));
        }
        self.children.clear();
        let deadline = Instant::now() + Duration::from_secs(5);
        for entry in self.nodes().unwrap_or_default() {
            if let Some(pid) = self.pid(&entry) {
                let _ = proc::signal_pid(pid, &needle(&entry), Signal::KILL);
                while proc::pid_runs(pid, &needle(&entry)) && Instant::now() < deadline {
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        }
    }

    fn pid(&self, entry: &NodeEntry) -> Option<u32> {
        self.children.get(&entry.name).map(Proc::pid).or(entry.pid)
    }

    /// What a node that this harness started has logged.
    #[must_use]
    pub fn log(&self, node: &str) -> String {
        let of_dev = self.dir.join(node).join("log");
        [of_dev, self.log_path(node)].map(|path| fs::read_to_string(path).unwrap_or_default()).concat()
    }

    fn log_path(&self, node: &str) -> PathBuf {
        self.dir.join(format!("{node}.harness.log"))
    }

    /// Runs `body` in the network namespace of a node.
    fn on_host<T: Send>(&self, node: &str, body: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        match self.netns.get(node) {
            Some(netns) => netns.within(body),
            None => body(),
        }
    }

    fn spawn_node(&mut self, entry: &NodeEntry) -> Result<u32> {
        self.spawn_serve(entry, Command::new(self.program(&entry.name)?))
    }

    fn spawn_serve(&mut self, entry: &NodeEntry, mut command: Command) -> Result<u32> {
        let log = self.log_path(&entry.name);
        command.arg("serve").arg("--config").arg(&entry.config);
        // For `stored::POOL`.
        command.current_dir(entry.config.with_file_name(""));
        let child = self.on_host(&entry.name, || Proc::spawn(&entry.name, &mut command, &log))?;
        let pid = child.pid();
        self.children.insert(entry.name.clone(), child);
        Ok(pid)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.end_hard();
    }
}

/// A fresh directory on a real disk: under `BLKREPL_TEST_DIR`, else under /var/tmp (often /tmp is in
/// memory, where O_DIRECT may be refused), with a short path because of the unix sockets in it.
///
/// # Errors
/// If it cannot be made.
pub fn scratch_dir() -> Result<TempDir> {
    let base = std::env::var_os("BLKREPL_TEST_DIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
    scratch_dir_in(&base)
}

fn scratch_dir_in(base: &Path) -> Result<TempDir> {
    tempfile::Builder::new()
        .prefix("blkrepl-")
        .tempdir_in(base)
        .inspect(|dir| crate::sweep::enter_directory(dir.path()))
        .with_context(|| {
            format!("make a directory under {}; set BLKREPL_TEST_DIR to one that is writable", base.display())
        })
}

fn needle(entry: &NodeEntry) -> String {
    entry.config.display().to_string()
}
