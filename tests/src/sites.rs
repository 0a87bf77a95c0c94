//! Two clusters of a [`Fleet`], with the mirror `shop` of the volumes `db` and `wal` between them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::client::Link;
use crate::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use crate::fleet::Fleet;
use crate::proc::Finished;
use crate::status::{self, VolumeStatus};
use crate::verify::connect_any;
use crate::wait::wait_for;

/// The volumes of the mirror.
pub const VOLUMES: [&str; 2] = ["db", "wal"];
/// The port that the far site dials.
pub const CONTROL_PORT: u16 = 7100;

/// One cluster, by the names of its nodes. A third node is a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Site(pub &'static [&'static str]);

impl Site {
    /// A first site with two data nodes and a witness.
    pub const NEAR: Self = Self(&["near1", "near2", "near3"]);
    /// A first site of one machine.
    pub const NEAR_ALONE: Self = Self(&["near1"]);
    /// A second site with two data nodes and a witness.
    pub const FAR: Self = Self(&["far4", "far5", "far6"]);
    /// A second site of one machine.
    pub const FAR_ALONE: Self = Self(&["far4"]);

    /// Its nodes with data.
    #[must_use]
    pub fn data_nodes(self) -> &'static [&'static str] {
        &self.0[..self.0.len().min(2)]
    }

    /// Sets its machines up, without volumes.
    pub fn found(self, fleet: &mut Fleet) -> Result<()> {
        let first = self.0[0];
        fleet.set_up(first, &["init", "--name", first])?.ok()?;
        fleet.serve(first)?;
        fleet.wait_part(first)?;
        if let [_, second, witness] = self.0 {
            fleet.join(second, first, &[])?;
            fleet.join(witness, first, &["--witness"])?;
            fleet.wait_whole(first)?;
        }
        // Some clients here do not follow a primary, so a healthy one must keep its lease on a busy machine.
        let lease = json!({"op": "set_lease", "ms": 4000});
        status::ask::<Value>(&fleet.home(first).join("admin.sock"), &lease).map(drop)
    }

    /// Creates [`VOLUMES`], each with `size` bytes.
    pub fn create_volumes(self, fleet: &Fleet, size: u64) -> Result<()> {
        for volume in VOLUMES {
            // Each node counts as a machine of its own, and the one client here reaches them all.
            self.must(fleet, &format!("volume create {volume} --size {size} --sharing shared"))?;
        }
        self.wait_in_sync(fleet)
    }

    /// Waits until all its replicas are in sync.
    pub fn wait_in_sync(self, fleet: &Fleet) -> Result<()> {
        wait_for("all copies in sync", SYNC_LIMIT, || {
            fleet.status(self.asked())?.volumes.iter().try_for_each(VolumeStatus::all_in_sync)
        })
    }

    /// The node that takes the commands.
    #[must_use]
    pub fn asked(self) -> &'static str {
        self.0[self.0.len() - 1]
    }

    /// Runs `blkrepl LINE`.
    pub fn ask(self, fleet: &Fleet, line: &str) -> Result<Finished> {
        fleet.ask(self.asked(), &Vec::from_iter(line.split_whitespace()))
    }

    /// The same for a command that must succeed.
    pub fn must(self, fleet: &Fleet, line: &str) -> Result<Finished> {
        self.ask(fleet, line)?.ok()
    }

    /// Creates the mirror with the flags `create`, and lets `far` join it with the flags `join`. Returns the token.
    pub fn mirror_to(self, fleet: &Fleet, far: Self, create: &str, join: &str) -> Result<String> {
        let token = self.must(fleet, &format!("mirror create shop --volumes db,wal {create}"))?.stdout;
        far.must(fleet, &format!("mirror join {token} {join}"))?;
        Ok(token)
    }

    /// The mirror, as the status has it.
    pub fn mirror(self, fleet: &Fleet) -> Result<Value> {
        let status = fleet.status(self.asked())?;
        let mirrors = status.more.get("mirrors").and_then(Value::as_array);
        mirrors.into_iter().flatten().find(|mirror| mirror["name"] == "shop").cloned().context("no mirror")
    }

    /// Waits until the mirror is as wanted, and returns it.
    pub fn wait(self, fleet: &Fleet, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        wait_for(what, 2 * SYNC_LIMIT, || {
            let mirror = self.mirror(fleet)?;
            ensure!(is_wanted(&mirror), "{} has {mirror}", self.asked());
            Ok(mirror)
        })
    }

    /// Waits until the site has this role.
    pub fn wait_role(self, fleet: &Fleet, role: &str) -> Result<()> {
        self.wait(fleet, &format!("the role {role}"), |mirror| mirror["role"] == role).map(drop)
    }

    /// Waits until the recovery point, as this site knows it, has all that was written before the call.
    pub fn wait_caught_up(self, fleet: &Fleet) -> Result<()> {
        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        let is_newer = |at: &Value| at["time"].as_u64() > Some(now) && at["is_given_up"] == false;
        self.wait(fleet, "a new recovery point", |mirror| is_newer(&mirror["recovery"])).map(drop)
    }

    /// A counter of the link, such as `received_bytes`.
    pub fn counter(self, fleet: &Fleet, name: &str) -> Result<u64> {
        self.mirror(fleet)?["link"][name].as_u64().with_context(|| format!("the link has no {name}"))
    }

    /// Where a client looks for a volume or a snapshot.
    #[must_use]
    pub fn targets(self, fleet: &Fleet, export: &str) -> Vec<String> {
        fleet.targets_of(export, self.data_nodes())
    }

    /// A client of a volume or a snapshot.
    pub fn connect(self, fleet: &Fleet, export: &str) -> Result<Link> {
        connect_any(&self.targets(fleet, export), FAILOVER_LIMIT)
    }

    /// The address of a volume at its primary, as soon as that serves it.
    pub fn served(self, fleet: &Fleet, volume: &str) -> Result<String> {
        wait_for(&format!("a node to serve {volume}"), FAILOVER_LIMIT, || {
            let serves = |target: &String| Link::connect(target, Duration::from_secs(5)).is_ok();
            self.targets(fleet, volume).into_iter().find(serves).context("all refuse")
        })
    }

    /// Kills all its nodes at once.
    pub fn kill(self, fleet: &mut Fleet) -> Result<()> {
        let mut nodes = Vec::from_iter(self.0.iter().filter_map(|node| fleet.running.remove(*node)));
        nodes.iter_mut().try_for_each(|node| node.signal(Signal::KILL))
    }

    /// Starts its nodes again.
    pub fn start(self, fleet: &mut Fleet) -> Result<()> {
        self.0.iter().try_for_each(|node| fleet.serve(node))?;
        self.wait_in_sync(fleet)
    }
}
