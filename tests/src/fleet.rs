//! Machines that are set up as an operator does it, with `init --listen` and `join`. Each is an address with a
//! directory of its own: on loopback, or on a host of a switch.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::binary::blkrepl;
use crate::claims::loopback_network;
use crate::cluster::{COMMAND_LIMIT, FAILOVER_LIMIT, STOP_LIMIT, SYNC_LIMIT, scratch_dir};
use crate::neighbours::{self, NEIGHBOURS};
use crate::netns::Bridge;
use crate::proc::{self, Finished, Proc};
use crate::status::{Status, VolumeStatus};
use crate::verify::connect_any;
use crate::wait::wait_for;
use crate::{evidence, files};

/// The volume that a test is about. The first machine has its [neighbours](crate::neighbours), too.
pub const VOLUME: &str = "vol0";
/// Its size in bytes.
pub const SIZE: u64 = 32 << 20;

/// Names and sizes of the volumes that the first machine has.
pub fn volumes() -> impl Iterator<Item = (&'static str, u64)> {
    NEIGHBOURS.into_iter().chain([(VOLUME, SIZE)])
}

/// Machines, by the names of their nodes. The number in a name is the last part of its address.
pub struct Fleet {
    /// The processes of those that run.
    pub running: BTreeMap<String, Proc>,
    /// The switch that they are on, if they are not on loopback.
    pub bridge: Option<Bridge>,
    /// A node at another address than its name says, and that address.
    pub elsewhere: Option<(&'static str, &'static str)>,
    /// What is added to the config of each machine that is set up.
    pub more_config: &'static str,
    network: String,
    dir: TempDir,
}

impl Fleet {
    /// None yet.
    pub fn new() -> Result<Self> {
        let network = loopback_network()?;
        let dir = scratch_dir()?;
        Ok(Self { running: BTreeMap::new(), bridge: None, elsewhere: None, more_config: "", network, dir })
    }

    /// The directory of a node.
    pub fn home(&self, node: &str) -> PathBuf {
        self.dir.path().join(node)
    }

    /// The number in a node's name.
    pub fn number(node: &str) -> u8 {
        node.trim_start_matches(|c: char| !c.is_ascii_digit()).parse().unwrap_or_default()
    }

    /// Where a node listens.
    pub fn address(&self, node: &str) -> String {
        match (self.elsewhere, &self.bridge) {
            (Some((other, listen)), _) if other == node => listen.to_owned(),
            (_, Some(_)) => Bridge::addr(Self::number(node)).to_string(),
            (_, None) => format!("{}.{}", self.network, Self::number(node)),
        }
    }

    /// Runs `body` in the network of a node.
    fn on_host<T: Send>(&self, node: &str, body: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        match &self.bridge {
            Some(bridge) => bridge.host(Self::number(node)).within(body),
            None => body(),
        }
    }

    /// Runs `blkrepl`.
    pub fn run(&self, args: &[&str]) -> Result<Finished> {
        proc::run(Command::new(blkrepl()?).args(args), COMMAND_LIMIT)
    }

    /// Runs a command for a machine that is being set up.
    pub fn set_up(&self, node: &str, first: &[&str]) -> Result<Finished> {
        let home = self.home(node);
        let config = home.join("node.toml");
        let home = home.to_string_lossy();
        let config = config.to_string_lossy();
        let listen = self.address(node);
        let args = [first, &["--listen", &listen, "--config", &config, "--dir", &home]].concat();
        let finished = self.on_host(node, || self.run(&args))?;
        if let Some(text) =
            std::fs::read_to_string(&*config).ok().filter(|text| !text.contains(self.more_config))
        {
            std::fs::write(&*config, text + self.more_config)?;
        }
        Ok(finished)
    }

    /// Runs a command against a node.
    pub fn ask(&self, node: &str, args: &[&str]) -> Result<Finished> {
        let socket = self.home(node).join("admin.sock");
        self.run(&[&["--admin", &socket.to_string_lossy()], args].concat())
    }

    /// As [`Self::ask`], for words that are parted by blanks.
    pub fn typed(&self, node: &str, line: &str) -> Result<Finished> {
        self.ask(node, &Vec::from_iter(line.split(' ')))
    }

    /// The JSON of a command that has to succeed.
    pub fn json(&self, node: &str, line: &str) -> Result<serde_json::Value> {
        Ok(serde_json::from_str(&self.typed(node, &format!("--json {line}"))?.ok()?.stdout)?)
    }

    /// `status --json` as a node sees it.
    pub fn status(&self, node: &str) -> Result<Status> {
        Status::of(&self.home(node).join("admin.sock"))
    }

    /// Starts a node.
    pub fn serve(&mut self, node: &str) -> Result<()> {
        let config = self.home(node).join("node.toml");
        let log = self.dir.path().join(format!("{node}.log"));
        let mut command = Command::new(blkrepl()?);
        command.arg("serve").arg("--config").arg(config);
        let child = self.on_host(node, || Proc::spawn(node, &mut command, &log))?;
        self.running.insert(node.into(), child);
        Ok(())
    }

    /// A first machine with three volumes.
    pub fn found(&mut self, node: &str) -> Result<()> {
        self.set_up(node, &["init", "--name", node])?.ok()?;
        self.serve(node)?;
        for (volume, size) in volumes() {
            // Each address counts as a machine of its own, and the one client here reaches them all.
            let create = ["volume", "create", volume, "--size", &size.to_string(), "--sharing", "shared"];
            wait_for("a first volume", FAILOVER_LIMIT, || self.ask(node, &create)?.ok())?;
        }
        neighbours::fill(|volume| connect_any(&self.targets_of(volume, &[node]), FAILOVER_LIMIT))
    }

    /// Data nodes without volumes, which the first one has founded.
    pub fn found_empty(&mut self, nodes: &[&str]) -> Result<()> {
        self.set_up(nodes[0], &["init", "--name", nodes[0]])?.ok()?;
        self.serve(nodes[0])?;
        nodes[1..].iter().try_for_each(|node| self.join(node, nodes[0], &[]))
    }

    /// Gives a node a replica of each of the three volumes, and makes it the primary of one neighbour.
    pub fn spread(&self, asked: &str, to: &str) -> Result<()> {
        for (volume, _) in volumes() {
            self.ask(asked, &["volume", "add-replica", volume, "--on", to])?.ok()?;
        }
        self.ask(asked, &["move", NEIGHBOURS[0].0, "--to", to])?.ok().map(drop)
    }

    /// db1 and db2 with a replica of each volume, and the witness wit3.
    pub fn found_three(&mut self) -> Result<()> {
        self.found("db1")?;
        self.join("db2", "db1", &[])?;
        self.spread("db1", "db2")?;
        self.join("wit3", "db1", &["--witness"])?;
        self.wait_whole("db1").map(drop)
    }

    /// Sends a node's process a signal, and waits for its end.
    pub fn end(&mut self, node: &str, signal: Signal) -> Result<()> {
        let mut child = self.running.remove(node).ok_or_else(|| anyhow!("{node} does not run"))?;
        child.end(signal, STOP_LIMIT).map(drop)
    }

    /// Lets a new machine join, and waits until it takes part.
    pub fn join(&mut self, node: &str, asked: &str, kind: &[&str]) -> Result<()> {
        let token = wait_for("a token", FAILOVER_LIMIT, || {
            self.ask(asked, &[&["node", "add", node], kind].concat())?.ok()
        })?;
        self.set_up(node, &["join", token.stdout.trim()])?.ok()?;
        self.serve(node)?;
        self.wait_part(node)
    }

    /// Waits until a new node takes part.
    pub fn wait_part(&self, node: &str) -> Result<()> {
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
        self.end(node, Signal::TERM)?;
        let old = self.address(node);
        let new = self.address(node).replace("127.41.", "127.42.");
        let config = self.home(node).join("node.toml");
        let text = std::fs::read_to_string(&config).context("read the config")?;
        ensure!(text.contains(&old), "{old} is not in the config of {node}: {text}");
        std::fs::write(&config, text.replace(&old, &new)).context("write the config")?;
        self.serve(node)?;
        Ok(new)
    }

    /// Waits until three nodes vote and all replicas are in sync, as `asked` sees it.
    pub fn wait_whole(&self, asked: &str) -> Result<Status> {
        wait_for("three votes and all copies in sync", SYNC_LIMIT, || {
            let status = self.status(asked)?;
            let ready = status.nodes.iter().filter(|n| n["votes"] == true && n["reachable"] == true).count();
            ensure!(ready == 3, "{ready} voters answer");
            status.volumes.iter().try_for_each(VolumeStatus::all_in_sync)?;
            Ok(status)
        })
    }

    /// Ends a machine for good.
    pub fn destroy(&mut self, node: &str) -> Result<()> {
        self.end(node, Signal::KILL)?;
        std::fs::remove_dir_all(self.home(node)).context("throw its disk away")
    }

    /// Where a client looks for the volume, on whichever of these it is.
    pub fn targets(&self, nodes: &[&str]) -> Vec<String> {
        self.targets_of(VOLUME, nodes)
    }

    /// The same for any volume.
    pub fn targets_of(&self, volume: &str, nodes: &[&str]) -> Vec<String> {
        let socket = |node: &&str| {
            format!("nbd+unix:///{volume}?socket={}", self.home(node).join("nbd.sock").display())
        };
        nodes.iter().map(socket).collect()
    }

    /// Checks that two replicas of a volume are equal.
    pub fn compare_volume(&self, volume: &str, one: &str, other: &str) -> Result<()> {
        let data = |node: &str| self.home(node).join(format!("{volume}.data"));
        files::compare(&data(one), &data(other), std::fs::metadata(data(one))?.len())
    }

    /// Checks that two nodes have equal replicas of all three volumes, and that the neighbours are whole.
    pub fn compare(&self, one: &str, other: &str) -> Result<()> {
        volumes().try_for_each(|(volume, _)| self.compare_volume(volume, one, other))?;
        neighbours::check_served(|volume| {
            connect_any(&self.targets_of(volume, &[one, other]), FAILOVER_LIMIT)
        })
    }
}

/// Runs `body` with machines that are yet to be set up. What they said is kept if it fails.
pub fn with_fleet(name: &str, body: impl FnOnce(&mut Fleet) -> Result<()>) {
    let mut fleet = Fleet::new().expect("a scratch directory");
    if let Err(reason) = body(&mut fleet) {
        panic!("{name}: {reason:#}\n{}", evidence::told(evidence::keep_tree(name, fleet.dir.path())));
    }
}
