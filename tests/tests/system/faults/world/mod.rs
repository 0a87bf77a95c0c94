//! Where the test takes place: two sites on one switch, their clients, and what the test knows about them.

mod drive;
mod machine;
mod story;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_tests::cluster::{COMMAND_LIMIT, scratch_dir};
use blkrepl_tests::netns::Bridge;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::status::{Status, text};
use blkrepl_tests::wait::wait_for;
use serde_json::Value;
use tempfile::TempDir;

pub(crate) use self::drive::{flip_bit, read_file};
pub(crate) use self::machine::{End, Machine, volume_of};
pub(crate) use self::story::Counted;
use self::story::Story;
use super::locked;
use super::oracle::{Group, Image, MayBeFull, Trouble, connect, read_all};
use super::switches::Switches;

/// The longest that a command may run, that a client may wait, and that a refusal may last. An attachment outlasts a
/// failover by 60 s, and some commands wait for that.
pub(crate) const LIMIT: Duration = Duration::from_secs(150);
/// The first site has four of these. The fifth replaces one.
const NEAR: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
const FAR: &str = "far6";
/// The name in the clients' certificate.
pub(crate) const CLIENT: &str = "app";
/// The volume that several connections write to at once. Its client checks that their requests fit into one order.
pub(crate) const SHARED: &str = "shared";
/// The volumes that clients write to all the time.
pub(crate) const VOLUMES: [&str; 4] = ["db", "wal", "home", SHARED];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Site {
    /// Four data nodes; the source of the mirror.
    Near,
    /// One node; the standby.
    Far,
}

/// A directory whose mounts reach the nodes' mount namespaces, as a disk does that is mounted late.
struct SharedDir(TempDir);

impl SharedDir {
    fn new() -> Result<Self> {
        let dir = Self(scratch_dir()?);
        let path = dir.0.path();
        run_ok("mount", &[Path::new("--bind"), Path::new("--make-shared"), path, path], COMMAND_LIMIT)
            .map(|_| dir)
    }
}

impl Drop for SharedDir {
    fn drop(&mut self) {
        let _ = run_ok("umount", &[Path::new("--lazy"), self.0.path()], COMMAND_LIMIT);
    }
}

/// What the present round lets happen.
#[derive(Default)]
pub(crate) struct Weather {
    /// Commands that were begun. Faults strike just after one.
    pub(crate) commands: AtomicU64,
    /// Faults that have struck and are not over.
    pub(crate) faults: AtomicU64,
    /// Each rise interrupts the commands that run.
    pub(crate) interrupts: AtomicU64,
    pub(crate) may_be_full: MayBeFull,
    /// The volumes and nodes of the replicas in which the round has flipped bits.
    pub(crate) rotten: Mutex<BTreeSet<(String, String)>>,
}

pub(crate) struct World {
    pub(crate) switches: Switches,
    pub(crate) story: Story,
    pub(crate) weather: Weather,
    /// The mirrored volumes.
    pub(crate) shop: Group,
    pub(crate) home: Group,
    /// What the volume `clone` holds, if there is one.
    pub(crate) clone: Mutex<Option<Image>>,
    /// The id of the last backup that was reported as made.
    pub(crate) backup: Mutex<Option<String>>,
    /// A node that is not ended any more, so that leaks add up in its process.
    pub(crate) spared: OnceLock<String>,
    /// The nodes of the first site, the oldest first.
    members: Mutex<Vec<String>>,
    /// The first failure of any thread. It ends all waiting.
    failure: OnceLock<String>,
    pub(crate) machines: Vec<Machine>,
    pub(crate) bridge: Bridge,
    // Removed last.
    dir: SharedDir,
}

impl World {
    /// Machines without nodes. The calling thread moves to the network of their clients.
    pub(crate) fn new(seed: u64, switches: Switches) -> Result<Self> {
        let dir = SharedDir::new()?;
        let bridge = Bridge::new(6)?;
        let machine = |(number, name)| Machine::new(dir.0.path().join(name), name, number, &bridge, seed);
        let machines = (1..).zip(NEAR.into_iter().chain([FAR])).map(machine).collect::<Result<_>>()?;
        fs::create_dir(dir.0.path().join("tmp"))?;
        Ok(Self {
            switches,
            story: Story::new(),
            weather: Weather::default(),
            shop: Group::new(&["db", "wal"], seed),
            home: Group::new(&["home"], !seed),
            clone: Mutex::default(),
            backup: Mutex::default(),
            spared: OnceLock::new(),
            members: Mutex::default(),
            failure: OnceLock::new(),
            machines,
            bridge,
            dir,
        })
    }

    /// A file that belongs to no machine.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.0.path().join(name)
    }

    pub(crate) fn groups(&self) -> [&Group; 2] {
        [&self.shop, &self.home]
    }

    pub(crate) fn sites(&self) -> &'static [Site] {
        if self.switches.is_on("mirror") { &[Site::Near, Site::Far] } else { &[Site::Near] }
    }

    pub(crate) fn machine(&self, name: &str) -> Result<&Machine> {
        self.machines
            .iter()
            .find(|machine| machine.name == name)
            .with_context(|| format!("no machine {name}"))
    }

    pub(crate) fn far(&self) -> &Machine {
        &self.machines[NEAR.len()]
    }

    /// The machines whose nodes belong to a site, the oldest first.
    pub(crate) fn members(&self, site: Site) -> Vec<&Machine> {
        match site {
            Site::Near => locked(&self.members).iter().flat_map(|name| self.machine(name)).collect(),
            Site::Far => vec![self.far()],
        }
    }

    /// The nodes of the first site that may be ended.
    pub(crate) fn mortals(&self) -> Vec<&Machine> {
        let members = self.members(Site::Near).into_iter();
        members.filter(|machine| self.spared.get() != Some(&machine.name)).collect()
    }

    /// A machine of the first site that has no node.
    pub(crate) fn spare(&self) -> Result<&Machine> {
        let members = locked(&self.members);
        let mut near = self.machines[..NEAR.len()].iter();
        near.find(|machine| !members.contains(&machine.name)).context("no machine is spare")
    }

    pub(crate) fn set_member(&self, machine: &Machine, is_member: bool) {
        let mut members = locked(&self.members);
        members.retain(|name| *name != machine.name);
        members.extend(is_member.then(|| machine.name.clone()));
    }

    /// Notes a failure of one thread, so that the others end.
    pub(crate) fn watch<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| {
            if self.failure.set(format!("{error:#}")).is_ok() {
                self.story.tell("FAILED");
            }
        })
    }

    pub(crate) fn first_failure(&self) -> Option<&String> {
        self.failure.get()
    }

    pub(crate) fn go_on(&self) -> Result<()> {
        ensure!(self.failure.get().is_none(), "another thread has failed");
        Ok(())
    }

    /// Polls until `look` succeeds, for [`LIMIT`] at most.
    pub(crate) fn wait<T>(&self, what: &str, mut look: impl FnMut() -> Result<T>) -> Result<T> {
        wait_for(what, LIMIT, || self.go_on().map_or_else(|error| Ok(Err(error)), |()| look().map(Ok)))?
    }

    /// A site's status, as its leader has it.
    pub(crate) fn status(&self, site: Site) -> Result<Status> {
        let first = self
            .members(site)
            .into_iter()
            .find_map(|machine| machine.status().ok().filter(|status| status.more["leader"].is_string()));
        let mut status = first.context("no node knows a leader")?;
        if status.more["leader"] != status.more["asked"] {
            status = self.machine(text(&status.more["leader"]))?.status()?;
        }
        ensure!(status.more["leader"] == status.more["asked"], "the leader has changed");
        Ok(status)
    }

    /// Waits until the mirror is as wanted at a site, and returns it.
    pub(crate) fn wait_mirror(
        &self,
        site: Site,
        what: &str,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        self.wait(what, || {
            let mirror = self.status(site)?.more.get("mirrors").context("there is no mirror")?[0].clone();
            ensure!(is_wanted(&mirror), "{site:?} has {mirror}");
            Ok(mirror)
        })
    }

    /// Waits until the far site has a recovery point that was cut after the call. A pass that was under way at the
    /// call brings an older one.
    pub(crate) fn wait_fresh_recovery_point(&self) -> Result<()> {
        let mut last = Value::Null;
        for _ in 0..3 {
            let is_new = |id: &Value| id.is_string() && *id != last;
            let mirror =
                self.wait_mirror(Site::Far, "a recovery point", |now| is_new(&now["recovery"]["snapshot"]))?;
            last = mirror["recovery"]["snapshot"].clone();
        }
        Ok(())
    }

    /// Where a client looks for a volume or a snapshot.
    pub(crate) fn targets(&self, site: Site, export: &str) -> Vec<String> {
        match site {
            Site::Near => {
                let keys = self.path(CLIENT);
                self.machines[..NEAR.len()]
                    .iter()
                    .map(|machine| machine.target(export, Some(&keys)))
                    .collect()
            }
            Site::Far => vec![self.far().target(export, None)],
        }
    }

    /// Reads a volume or a snapshot once.
    pub(crate) fn try_read(&self, site: Site, export: &str) -> Result<Image, Trouble> {
        Ok(Image::of(&read_all(&mut connect(&self.targets(site, export))?)?))
    }

    /// Reads a volume or a snapshot, as soon as it is served.
    pub(crate) fn read(&self, site: Site, export: &str) -> Result<Image> {
        let read = self.wait(export, || match self.try_read(site, export) {
            Err(Trouble::Passing(why)) => Err(anyhow!(why)),
            Err(Trouble::Finding(finding)) => Ok(Err(finding.context(export.to_owned()))),
            Ok(image) => Ok(Ok(image)),
        });
        read?
    }

    /// Reads the exports that are named like a group's volumes with a `suffix`, such as `@monday`.
    pub(crate) fn read_group(&self, site: Site, group: &Group, suffix: &str) -> Result<Vec<Image>> {
        group.volumes.iter().map(|volume| self.read(site, &format!("{volume}{suffix}"))).collect()
    }

    /// Starts the client of a group, and waits until it has checked the volumes and written to them.
    pub(crate) fn resume(&self, site: Site, group: &Group) -> Result<()> {
        let targets = group.volumes.iter().map(|volume| self.targets(site, volume)).collect();
        group.start(targets, self.weather.may_be_full.clone());
        self.wait_progress(group)
    }

    /// Waits until the client of a group has written and flushed a batch that began after the call.
    pub(crate) fn wait_progress(&self, group: &Group) -> Result<()> {
        let goal = group.flushes()? + 2;
        self.wait(&format!("the client of {}", group.names()), || match group.flushes() {
            Ok(flushes) if flushes < goal => bail!("it is not served"),
            other => Ok(other.map(drop)),
        })?
    }
}
