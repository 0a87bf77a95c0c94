//! What tests ask a cluster, and what they wait for.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;

use super::{COMMAND_LIMIT, Cluster, FAILOVER_LIMIT, START_LIMIT, SYNC_LIMIT};
use crate::proc::{self, Finished};
use crate::status::{self, Status, VolumeStatus};
use crate::wait::wait_for;
use crate::{neighbours, verify};

impl Cluster {
    /// Checks that no data node knows `vol0`, or has files of it.
    ///
    /// # Errors
    /// What there is.
    pub fn check_without_vol0(&self) -> Result<()> {
        for node in self.data_nodes()? {
            ensure!(self.status_of(&node.name)?.volume("vol0").is_err(), "{} knows vol0", node.name);
            let dir = node.config.parent().context("a directory")?;
            let made =
                fs::read_dir(dir)?.filter_map(|e| Some(e.ok()?.file_name().to_string_lossy().into_owned()));
            let made: Vec<String> = made.filter(|name| name.starts_with("vol0")).collect();
            ensure!(made.is_empty(), "{} has {made:?}", node.name);
        }
        Ok(())
    }

    /// Runs `blkrepl --admin SOCKET ARGS` against a node.
    ///
    /// # Errors
    /// Only if it cannot be run or hangs; look at the exit code.
    pub fn cli(&self, node: &str, args: &[&str]) -> Result<Finished> {
        self.cli_within(node, args, COMMAND_LIMIT)
    }

    /// The same for a command that may take up to `limit`.
    ///
    /// # Errors
    /// If it cannot be started, or takes longer.
    pub fn cli_within(&self, node: &str, args: &[&str], limit: Duration) -> Result<Finished> {
        let entry = self.node(node)?;
        let mut command = Command::new(self.program(node)?);
        command.arg("--admin").arg(&entry.admin).args(args);
        proc::run(&mut command, limit)
    }

    /// Runs `blkrepl LINE --json` against n1 until it succeeds, and returns what it has printed.
    ///
    /// # Errors
    /// After [`FAILOVER_LIMIT`].
    pub fn must(&self, line: &str) -> Result<serde_json::Value> {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let done = wait_for(line, FAILOVER_LIMIT, || self.cli("n1", &words)?.ok())?;
        serde_json::from_str(&done.stdout).with_context(|| done.text())
    }

    /// Waits until the standby of the mirror `shop`, which this cluster is, has all that was written before the call.
    ///
    /// # Errors
    /// After [`SYNC_LIMIT`].
    pub fn wait_caught_up(&self) -> Result<()> {
        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        wait_for("a new recovery point", SYNC_LIMIT, || {
            let mirror = self.must("mirror show shop")?;
            ensure!(mirror["recovery"]["time"].as_u64() > Some(now), "{mirror}");
            Ok(())
        })
    }

    /// `status --json` as that node sees it.
    ///
    /// # Errors
    /// If the node does not answer or answers something else.
    pub fn status_of(&self, node: &str) -> Result<Status> {
        Status::of(&self.node(node)?.admin)
    }

    /// The volume's status as the primary sees it; where there is none, as the first node that answers.
    ///
    /// # Errors
    /// If no node answers.
    pub fn volume_status(&self) -> Result<VolumeStatus> {
        let mut last = anyhow!("no node in the cluster");
        let mut fallback = None;
        for node in self.nodes()? {
            if !self.answers(&node.name) {
                continue;
            }
            let seen = self.status_of(&node.name).and_then(|s| s.volume(&self.volume).cloned());
            match seen {
                Ok(volume) if volume.primary.as_deref() == Some(&node.name) => return Ok(volume),
                Ok(volume) => {
                    // The newest view wins among those that are not the primary's own.
                    if fallback.as_ref().is_none_or(|f: &VolumeStatus| f.epoch < volume.epoch) {
                        fallback = Some(volume);
                    }
                }
                Err(reason) => last = reason,
            }
        }
        fallback.ok_or(last)
    }

    /// All events that a node keeps, as JSON values.
    ///
    /// # Errors
    /// If the node does not answer, or not with JSON (one array, or one value per line).
    pub fn events(&self, node: &str) -> Result<Vec<serde_json::Value>> {
        let done = self.cli(node, &["events", "--json"])?.ok()?;
        let mut events = Vec::new();
        for value in serde_json::Deserializer::from_str(&done.stdout).into_iter::<serde_json::Value>() {
            match value.with_context(|| format!("parse events of {node}"))? {
                serde_json::Value::Array(items) => events.extend(items),
                other => events.push(other),
            }
        }
        Ok(events)
    }

    /// Those of them that concern `vol0`.
    ///
    /// # Errors
    /// As [`Self::events`].
    pub fn volume_events(&self, node: &str) -> Result<Vec<serde_json::Value>> {
        Ok(self.events(node)?.into_iter().filter(|event| event["volume"] == self.volume()).collect())
    }

    /// The event of `primary` that ends its last resync of `vol0` into `peer`. A node records an event a moment after
    /// its status shows the result.
    ///
    /// # Errors
    /// If no resync has begun, or the last one does not end within [`COMMAND_LIMIT`].
    pub fn finished_resync(&self, primary: &str, peer: &str) -> Result<serde_json::Value> {
        wait_for("the event that ends the resync", COMMAND_LIMIT, || {
            let last = self.volume_events(primary)?.into_iter().rfind(|event| {
                event["data"]["peer"] == peer
                    && (event["kind"] == "resync_started" || event["kind"] == "resync_finished")
            });
            let last = last.with_context(|| format!("{primary} has begun no resync of {peer}"))?;
            ensure!(last["kind"] == "resync_finished", "the resync has not ended: {last}");
            Ok(last)
        })
    }

    /// Waits until a primary is named that runs and accepts an NBD client; its name.
    ///
    /// # Errors
    /// After `limit`.
    pub fn wait_primary(&self, limit: Duration) -> Result<String> {
        wait_for("a primary that serves", limit, || {
            let volume = self.volume_status()?;
            let primary = volume.primary.ok_or_else(|| anyhow!("no primary at epoch {}", volume.epoch))?;
            ensure!(self.runs(&primary)?, "primary {primary} does not run");
            let entry = self.node(&primary)?;
            // From where the other clients are: those on the node's own machine are another client host.
            let address = if self.netns.contains_key(&primary) { entry.tcp()? } else { entry.unix()? };
            crate::client::Link::connect(address, Duration::from_secs(2))
                .map_err(|e| anyhow!("{primary} refuses: {e}"))?;
            Ok(primary)
        })
    }

    /// Waits until every replica, of the neighbours too, is in the in-sync set and lacks nothing; the status of `vol0`.
    ///
    /// # Errors
    /// After `limit`, with what was missing and the logs of processes that died.
    pub fn wait_in_sync(&self, limit: Duration) -> Result<VolumeStatus> {
        wait_for("every replica in sync", limit, || {
            let volume = self.volume_status()?;
            volume.all_in_sync()?;
            if let Some(primary) = volume.primary.as_ref()
                && self.has_neighbours
            {
                let status = self.status_of(primary)?;
                neighbours::names().try_for_each(|name| status.volume(name)?.all_in_sync())?;
            }
            Ok(volume)
        })
        .map_err(|reason| match &self.supervisor {
            Some(dev) => reason.context(format!("dev said: {}", proc::tail(&dev.output()))),
            None => reason,
        })
    }

    /// Creates a volume with its first member on the first of `replicas`, once the cluster accepts it; nothing
    /// if it exists. It has no checksums, which would heal or refuse the wrong blocks that tests plant and look for.
    ///
    /// # Errors
    /// After [`START_LIMIT`].
    pub fn create_volume(&self, volume: &str, size: u64, replicas: &[&str]) -> Result<()> {
        let first = replicas.first().ok_or_else(|| anyhow!("a volume without replicas"))?;
        let size = size.to_string();
        let replicas = replicas.join(",");
        wait_for("the cluster to accept a volume", START_LIMIT, || {
            if self.status_of(first)?.volume(volume).is_err() {
                let args = ["volume", "create", volume, "--size", &size, "--replicas", &replicas];
                let is_released = self.programs.contains_key(*first);
                self.cli(
                    first,
                    &[&args[..], if is_released { &[] } else { &["--checksums", "off"] }].concat(),
                )?
                .ok()?;
            }
            Ok(())
        })
    }

    /// Waits until every node knows the whole cluster, which need not have a volume.
    ///
    /// # Errors
    /// After [`START_LIMIT`].
    pub fn wait_formed(&self) -> Result<()> {
        wait_for("the cluster to form", START_LIMIT, || {
            for node in self.nodes()? {
                let status = self.status_of(&node.name)?;
                let registered = status.nodes.iter().all(|n| n["boot"] != 0);
                let knows_all = status.more["cluster"].is_string() && registered;
                ensure!(knows_all, "{} knows no whole cluster yet", node.name);
            }
            Ok(())
        })
    }

    /// Waits until every replica of these volumes is in sync, as `node` sees it.
    ///
    /// # Errors
    /// After `limit`, with what was missing.
    pub fn wait_volumes_in_sync(&self, node: &str, volumes: &[&str], limit: Duration) -> Result<()> {
        wait_for("the volumes in sync", limit, || {
            let status = self.status_of(node)?;
            volumes.iter().try_for_each(|volume| status.volume(volume)?.all_in_sync())
        })
    }

    /// Waits until a node is no member of these volumes any more, as `seen_by` sees it.
    ///
    /// # Errors
    /// After `limit`.
    pub fn wait_removed(&self, seen_by: &str, volumes: &[&str], node: &str, limit: Duration) -> Result<()> {
        wait_for("the member to be removed", limit, || {
            let status = self.status_of(seen_by)?;
            for volume in volumes {
                let members = &status.volume(volume)?.in_sync;
                ensure!(!members.iter().any(|member| member == node), "{node} is still a member of {volume}");
            }
            Ok(())
        })
    }

    /// Waits until a node reports its replica of a volume as failed, with a reason that holds all `words`; the reason.
    ///
    /// # Errors
    /// After [`FAILOVER_LIMIT`].
    pub fn wait_failed(&self, node: &str, volume: &str, words: &[&str]) -> Result<String> {
        wait_for(&format!("{node} to report a failed replica"), FAILOVER_LIMIT, || {
            let replica = self.status_of(node)?.volume(volume)?.replica(node)?.clone();
            ensure!(replica.state == "failed", "{node} is {}", replica.state);
            let reason = replica.failure.context("failed without a reason")?;
            for word in words {
                ensure!(reason.contains(word), "the reason lacks {word:?}: {reason}");
            }
            Ok(reason)
        })
    }

    /// Checks that `former`, a primary that was replaced and has returned, has not taken its role back by itself. On a
    /// busy machine its successor can lose the lease, and then a second failover rightly makes it primary.
    ///
    /// # Errors
    /// If `former` is the primary in `status`, and the history has no failover to it as the last change of the primary.
    pub fn check_role_not_taken_back(&self, former: &str, status: &VolumeStatus) -> Result<()> {
        if status.primary.as_deref() != Some(former) {
            return Ok(());
        }
        wait_for(&format!("the failover that gave {former} its role back"), FAILOVER_LIMIT, || {
            let history = self.cli(former, &["events", "--cluster", "--json"])?.ok()?;
            let mut changes: Vec<serde_json::Value> = serde_json::from_str(&history.stdout)?;
            changes.retain(|entry| entry["volume"] == self.volume());
            changes.retain(|entry| matches!(entry["kind"].as_str(), Some("failover" | "moved" | "promoted")));
            let last = changes.last().context("the history has no change of the primary")?;
            ensure!(
                last["kind"] == "failover" && last["node"] == former,
                "{former} took its old role back: {last}"
            );
            Ok(())
        })
    }

    /// The data node that is not primary.
    ///
    /// # Errors
    /// If there is no primary.
    pub fn secondary(&self) -> Result<String> {
        let volume = self.volume_status()?;
        let primary = volume.primary.ok_or_else(|| anyhow!("no primary"))?;
        let other = volume.replicas.into_iter().map(|r| r.node).find(|n| *n != primary);
        other.ok_or_else(|| anyhow!("no replica beside {primary}"))
    }

    /// Changes a cluster that was founded by a list over to TLS.
    ///
    /// # Errors
    /// After [`START_LIMIT`].
    pub fn secure(&self) -> Result<()> {
        wait_for("the change-over to TLS", START_LIMIT, || self.cli("n1", &["secure"])?.ok()).map(drop)
    }

    /// Changes the length of leases.
    ///
    /// # Errors
    /// If the cluster refuses.
    pub fn set_lease(&self, lease: Duration) -> Result<()> {
        let request = json!({"op": "set_lease", "ms": u64::try_from(lease.as_millis())?});
        status::ask::<serde_json::Value>(&self.node("n1")?.admin, &request)?;
        // Some renewals, so that every node has it.
        std::thread::sleep(Duration::from_secs(2));
        Ok(())
    }

    /// Makes a crash cost clients more than any test waits: a minute for the primary, five for the secondary.
    ///
    /// # Errors
    /// If the cluster refuses.
    pub fn make_crashes_dear(&self) -> Result<()> {
        self.set_peer_timeout(Duration::from_secs(600))?;
        self.set_lease(2 * FAILOVER_LIMIT)
    }

    /// Has each volume wait so long for a silent secondary.
    ///
    /// # Errors
    /// If the cluster refuses.
    pub fn set_peer_timeout(&self, timeout: Duration) -> Result<()> {
        let ms = timeout.as_millis().to_string();
        for volume in self.status_of("n1")?.volumes {
            self.cli("n1", &["volume", "set", &volume.name, "--peer-timeout", &ms])?.ok()?;
        }
        Ok(())
    }

    /// Checks that the neighbours have what they were given: on each disk, and for clients if all nodes run.
    ///
    /// # Errors
    /// What one of them lacks.
    pub fn check_neighbours(&self) -> Result<()> {
        if !self.has_neighbours {
            return Ok(());
        }
        let nodes = self.nodes()?;
        if nodes.iter().all(|node| self.answers(&node.name)) {
            self.wait_volumes_in_sync("n1", &neighbours::names().collect::<Vec<_>>(), SYNC_LIMIT)?;
            neighbours::check_served(|volume| {
                verify::connect_any(&self.targets_of(volume)?, FAILOVER_LIMIT)
            })?;
        }
        nodes.iter().filter_map(|node| node.config.parent()).try_for_each(neighbours::check_stored)
    }

    /// Whether a node's process runs, and is not paused.
    fn answers(&self, node: &str) -> bool {
        self.runs(node).unwrap_or(false) && !self.process(node).is_ok_and(proc::pid_stopped)
    }
}
