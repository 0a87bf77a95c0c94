//! How a cluster comes to be: its directory and configs, its first start, its volumes.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use super::{COMMAND_LIMIT, Cluster, ClusterOptions, START_LIMIT, Setup, scratch_dir, scratch_dir_in};
use crate::binary::blkrepl;
use crate::claims::free_ports;
use crate::neighbours::{self, NEIGHBOURS};
use crate::plan::{self, NodePlan};
use crate::proc::{self, Proc};
use crate::status::NodeEntry;
use crate::verify::connect_any;
use crate::wait::wait_for;

impl Cluster {
    /// Starts a cluster and waits until its volumes are served and every replica is in sync.
    ///
    /// # Errors
    /// Where a process fails, with its log.
    pub fn start(options: ClusterOptions) -> Result<Self> {
        let mut cluster = Self::prepare(options)?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Makes the directory, and the configs unless `dev` does, without starting anything.
    ///
    /// # Errors
    /// Where the directory cannot be made.
    pub fn prepare(options: ClusterOptions) -> Result<Self> {
        Self::prepare_wired(options, |_| Ok(()))
    }

    /// The same, with a last word on where the nodes listen, how they reach each other and where they run.
    ///
    /// # Errors
    /// As [`Self::prepare`], and what `wire` returns.
    pub fn prepare_wired(
        options: ClusterOptions,
        wire: impl FnOnce(&mut [NodePlan]) -> Result<()>,
    ) -> Result<Self> {
        let temp = options.base.as_deref().map_or_else(scratch_dir, scratch_dir_in)?;
        let mut cluster = Self {
            dir: temp.path().canonicalize().context("resolve the scratch directory")?,
            volume: "vol0".to_owned(),
            options,
            supervisor: None,
            children: BTreeMap::new(),
            programs: BTreeMap::new(),
            entries: Vec::new(),
            netns: BTreeMap::new(),
            has_neighbours: false,
            _temp: temp,
        };
        if cluster.options.setup != Setup::Dev {
            cluster.write_configs(wire)?;
        }
        Ok(cluster)
    }

    /// Starts every node that does not run, and waits until the volumes are in sync. A cluster that was stopped, or
    /// whose nodes were all killed, carries on with its data.
    ///
    /// # Errors
    /// Where a process fails, with its log.
    pub fn start_all(&mut self) -> Result<()> {
        if self.options.setup != Setup::Dev {
            self.start_nodes()?;
        } else if self.supervisor.is_none() {
            self.supervisor = Some(self.spawn_dev()?);
        }
        let data: Vec<&str> = self.entries.iter().filter(|n| n.is_data()).map(|n| n.name.as_str()).collect();
        if self.options.neighbours && !self.has_neighbours {
            self.create_neighbours(&data)?;
            self.has_neighbours = true;
        }
        if self.options.create_volume {
            if self.options.setup != Setup::Dev {
                self.create_volume(&self.volume, self.options.size, &data)?;
            }
            self.wait_in_sync(START_LIMIT)?;
        }
        Ok(())
    }

    fn start_nodes(&mut self) -> Result<()> {
        let mut has_grown = false;
        for entry in self.entries.clone() {
            if !entry.config.with_file_name("control.redb").exists() {
                self.set_up(&entry).with_context(|| format!("set {} up", entry.name))?;
                has_grown = self.options.setup == Setup::Joined;
            }
            if !self.children.contains_key(&entry.name) {
                self.spawn_node(&entry)?;
            }
        }
        if has_grown { self.wait_voters() } else { Ok(()) }
    }

    /// Makes a node's store. Its config is there already, since all nodes share an address here and differ in ports.
    fn set_up(&self, entry: &NodeEntry) -> Result<()> {
        let mut command = Command::new(self.program(&entry.name)?);
        let unused = self.dir.join("init.toml");
        let mut config = &entry.config;
        match self.options.setup {
            Setup::Joined if entry.id == 1 => {
                command.args(["init", "--name", &entry.name]);
                config = &unused;
            }
            Setup::Joined => {
                let add = ["node", "add", &entry.name, "--witness"];
                let add = &add[..if entry.is_data() { 3 } else { 4 }];
                let token = wait_for("a token", START_LIMIT, || self.cli("n1", add)?.ok())?.stdout;
                command.args(["join", token.trim()]);
            }
            Setup::Listed | Setup::Dev => drop(command.arg("init")),
        }
        if self.options.setup == Setup::Joined {
            command.args(["--listen", "127.0.0.1", "--dir"]).arg(entry.config.with_file_name(""));
        }
        command.arg("--config").arg(config);
        self.on_host(&entry.name, || proc::run(&mut command, COMMAND_LIMIT))?.ok().map(drop)
    }

    /// Waits until all nodes take part, and as many vote as can: an odd number, up to seven.
    fn wait_voters(&self) -> Result<()> {
        self.wait_formed()?;
        let wanted = ((self.entries.len() - 1) | 1).min(7);
        wait_for("the new nodes to vote", START_LIMIT, || {
            self.entries.iter().try_for_each(|entry| {
                let nodes = self.status_of(&entry.name)?.nodes;
                let voters = nodes.iter().filter(|node| node["votes"] == true).count();
                ensure!(
                    (nodes.len(), voters) == (self.entries.len(), wanted),
                    "{} sees {nodes:?}",
                    entry.name
                );
                Ok(())
            })
        })
    }

    /// Each has its primary on another data node than the volume before it.
    fn create_neighbours(&self, data: &[&str]) -> Result<()> {
        for (first, (name, size)) in (1..).zip(NEIGHBOURS) {
            let replicas: Vec<&str> =
                data.iter().cycle().skip(first).take(data.len().min(2)).copied().collect();
            self.create_volume(name, size, &replicas)?;
            // Shared, because the client that checks these volumes connects through whichever node is primary then.
            self.must(&format!("volume set {name} --sharing shared"))?;
        }
        self.wait_volumes_in_sync("n1", &neighbours::names().collect::<Vec<_>>(), START_LIMIT)?;
        neighbours::fill(|volume| connect_any(&self.targets_of(volume)?, START_LIMIT))
    }

    fn spawn_dev(&self) -> Result<Proc> {
        let mut command = Command::new(blkrepl()?);
        command.arg("dev").arg("--dir").arg(&self.dir);
        command.args(["--size", &self.options.size.to_string(), "--volume", &self.volume]);
        if let Some(lease_ms) = self.options.lease_ms {
            command.args(["--leases", &lease_ms.to_string()]);
        }
        Proc::spawn("dev", &mut command, &self.dir.join("dev.harness.log"))
    }

    fn write_configs(&mut self, wire: impl FnOnce(&mut [NodePlan]) -> Result<()>) -> Result<()> {
        let data_nodes = self.options.data_nodes;
        let mut plans = Vec::new();
        for id in 1..=data_nodes + u64::from(self.options.witness) {
            let dir = self.dir.join(format!("n{id}"));
            fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
            let mut plan = NodePlan::new(id, id <= data_nodes, dir, free_ports()?);
            plan.data_path = self.options.data_paths.get(&plan.name).cloned();
            plans.push(plan);
        }
        wire(&mut plans)?;
        let mut timing = plan::timing(self.options.lease_ms);
        if self.options.brief_intents {
            timing = plan::BRIEF_INTENTS.to_owned() + timing.trim_start_matches("[timing]\n");
        }
        let founders = if self.options.setup == Setup::Listed { &plans[..] } else { &[] };
        for plan in &plans {
            let entry = plan.entry(&self.volume);
            let text = plan.config(founders, &timing, &self.volume);
            fs::write(&entry.config, text).with_context(|| format!("write {}", entry.config.display()))?;
            self.entries.push(entry);
            if let Some(netns) = &plan.netns {
                self.netns.insert(plan.name.clone(), Arc::clone(netns));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_written_by_hand_is_toml_with_one_table_per_founder() {
        let cluster = Cluster::prepare(ClusterOptions::plain(1 << 20, 3)).unwrap();
        let nodes = cluster.nodes().unwrap();
        assert_eq!(nodes.iter().filter(|n| n.is_data()).count(), 3);
        for node in &nodes {
            let text = fs::read_to_string(&node.config).unwrap();
            let value: toml::Table = toml::from_str(&text).unwrap();
            assert_eq!(value["node"]["name"].as_str(), Some(node.name.as_str()));
            assert_eq!(value["cluster"].as_array().unwrap().len(), 4);
        }
        assert_eq!(cluster.witness().unwrap(), "n4");
    }

    #[test]
    fn without_a_witness_every_node_holds_data() {
        let options = ClusterOptions { witness: false, ..ClusterOptions::with_data_nodes(1 << 20, 3) };
        let cluster = Cluster::prepare(options).unwrap();
        assert_eq!(cluster.data_nodes().unwrap().len(), 3);
        assert!(cluster.witness().is_err());
    }
}
