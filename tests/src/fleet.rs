//! Machines that are set up as an operator does it, with `init --listen` and `join`. Each is a loopback address with a
//! directory of its own.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::binary::blkrepl;
use crate::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, STOP_LIMIT, SYNC_LIMIT, scratch_dir};
use crate::proc::{self, Finished, Proc};
use crate::status::Status;
use crate::wait::wait_for;
use crate::{evidence, files};

/// The volume of the first machine.
pub const VOLUME: &str = "vol0";
/// Its size in bytes.
pub const SIZE: u64 = 32 << 20;

/// Machines, by the names of their nodes. The number in a name is the last part of its address.
pub struct Fleet {
    dir: TempDir,
    /// The processes of those that run.
    pub running: BTreeMap<String, Proc>,
    /// A node at another address than its name says, and that address.
    pub elsewhere: Option<(&'static str, &'static str)>,
}

impl Fleet {
    /// None yet.
    pub fn new() -> Result<Self> {
        Ok(Self { dir: scratch_dir()?, running: BTreeMap::new(), elsewhere: None })
    }

    /// The directory of a node.
    pub fn home(&self, node: &str) -> PathBuf {
        self.dir.path().join(node)
    }

    /// Its address, unless it is elsewhere.
    pub fn address(node: &str) -> String {
        let number: String = node.chars().filter(char::is_ascii_digit).collect();
        format!("127.0.41.{number}")
    }

    /// Runs `blkrepl`.
    pub fn run(&self, args: &[&str]) -> Result<Finished> {
        proc::run(Command::new(blkrepl()?).args(args), COMMAND_LIMIT)
    }

    /// Runs a command for a machine that is being set up.
    pub fn set_up(&self, node: &str, first: &[&str]) -> Result<Finished> {
        let home = self.home(node);
        let config = home.join("node.toml");
        let (home, config) = (home.to_string_lossy(), config.to_string_lossy());
        let listen = match self.elsewhere {
            Some((other, listen)) if other == node => listen.to_owned(),
            _ => Self::address(node),
        };
        let args = [first, &["--listen", &listen, "--config", &config, "--dir", &home]].concat();
        self.run(&args)
    }

    /// Runs a command against a node.
    pub fn ask(&self, node: &str, args: &[&str]) -> Result<Finished> {
        let socket = self.home(node).join("admin.sock");
        self.run(&[&["--admin", &socket.to_string_lossy()], args].concat())
    }

    /// `status --json` as a node sees it.
    pub fn status(&self, node: &str) -> Result<Status> {
        let done = self.ask(node, &["status", "--json"])?.ok()?;
        serde_json::from_str(&done.stdout).context("parse the status")
    }

    /// Starts a node.
    pub fn serve(&mut self, node: &str) -> Result<()> {
        let config = self.home(node).join("node.toml");
        let log = self.dir.path().join(format!("{node}.log"));
        let child =
            Proc::spawn(node, Command::new(blkrepl()?).arg("serve").arg("--config").arg(config), &log)?;
        self.running.insert(node.into(), child);
        Ok(())
    }

    /// A first machine with a volume.
    pub fn found(&mut self, node: &str) -> Result<()> {
        self.set_up(node, &["init", "--name", node])?.ok()?;
        self.serve(node)?;
        let size = SIZE.to_string();
        wait_for("the first volume", FAILOVER_LIMIT, || {
            // Each address counts as a machine of its own, and the one client here reaches them all.
            self.ask(node, &["volume", "create", VOLUME, "--size", &size, "--sharing", "shared"])?.ok()
        })?;
        Ok(())
    }

    /// Lets a new machine join, and waits until it takes part.
    pub fn join(&mut self, node: &str, asked: &str, kind: &[&str]) -> Result<()> {
        let token = wait_for("a token", FAILOVER_LIMIT, || {
            self.ask(asked, &[&["node", "add", node], kind].concat())?.ok()
        })?;
        self.set_up(node, &["join", token.stdout.trim()])?.ok()?;
        self.serve(node)?;
        wait_for("the new node to take part", FAILOVER_LIMIT, || {
            let status = self.status(node)?;
            let me =
                status.nodes.iter().find(|n| n["name"] == node).ok_or_else(|| anyhow!("not known yet"))?;
            ensure!(me["boot"] != 0, "not registered yet");
            Ok(())
        })
    }

    /// Gives a machine an address in another network, as its operator does: in the config, between two runs.
    pub fn readdress(&mut self, node: &str) -> Result<String> {
        let mut child = self.running.remove(node).ok_or_else(|| anyhow!("{node} does not run"))?;
        child.end(Signal::TERM, STOP_LIMIT)?;
        let (old, new) = (Self::address(node), Self::address(node).replace("127.0.41.", "127.0.42."));
        let config = self.home(node).join("node.toml");
        let text = std::fs::read_to_string(&config).context("read the config")?;
        ensure!(text.contains(&old), "{old} is not in the config of {node}: {text}");
        std::fs::write(&config, text.replace(&old, &new)).context("write the config")?;
        self.serve(node)?;
        Ok(new)
    }

    /// Waits until three nodes vote and both replicas are in sync, as `asked` sees it.
    pub fn wait_whole(&self, asked: &str) -> Result<Status> {
        wait_for("three votes and two copies in sync", SYNC_LIMIT, || {
            let status = self.status(asked)?;
            let ready = status.nodes.iter().filter(|n| n["votes"] == true && n["reachable"] == true).count();
            ensure!(ready == 3, "{ready} voters answer");
            status.volume(VOLUME)?.all_in_sync()?;
            Ok(status)
        })
    }

    /// Ends a machine for good.
    pub fn destroy(&mut self, node: &str) -> Result<()> {
        let mut child = self.running.remove(node).ok_or_else(|| anyhow!("{node} does not run"))?;
        child.end(Signal::KILL, STOP_LIMIT)?;
        std::fs::remove_dir_all(self.home(node)).context("throw its disk away")
    }

    /// Where a client looks for the volume, on whichever of these it is.
    pub fn targets(&self, nodes: &[&str]) -> Vec<String> {
        let socket = |node: &&str| {
            format!("nbd+unix:///{VOLUME}?socket={}", self.home(node).join("nbd.sock").display())
        };
        nodes.iter().map(socket).collect()
    }

    /// Checks that two replicas of the volume are equal.
    pub fn compare(&self, one: &str, other: &str) -> Result<()> {
        let data = |node: &str| self.home(node).join(format!("{VOLUME}.data"));
        files::compare(&data(one), &data(other), SIZE)
    }
}

/// Runs `body` with machines that are yet to be set up. What they said is kept if it fails.
pub fn with_fleet(name: &str, body: impl FnOnce(&mut Fleet) -> Result<()>) {
    let mut fleet = Fleet::new().expect("a scratch directory");
    if let Err(reason) = body(&mut fleet) {
        let kept = evidence::keep_tree(name, fleet.dir.path());
        panic!("{name}: {reason:#}\nevidence: {kept:?}");
    }
}
