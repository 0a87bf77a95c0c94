//! The two files through which a node and its supervisor talk: `orders.json` and `records.json`.
//!
//! Each has one writer and is replaced whole, so either process may die at any moment. They lie in memory, below /run:
//! a full disk does not stop them, and a reboot removes them with the programs that they describe. A node of a newer
//! release may meet a running supervisor, so fields are only added, with defaults.
//!
//! Beside them lie a socket on which the node asks for the freeze of a run, and a note of what is frozen.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use blkrepl_cluster::service::{Phase, Progress, ServiceSpec};
use blkrepl_core::types::{LineageId, LogIndex, Nanos};
use blkrepl_host::config::NodeConfig;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const BASE: &str = "/run/blkrepl/services";
const ORDERS: &str = "orders.json";
const RECORDS: &str = "records.json";
/// The supervisor locks this file, and writes its process id there.
pub const LOCK_FILE: &str = "supervisor.pid";

/// The content of `orders.json`: the runs that a node assigns to its supervisor, and their lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders {
    /// The node's name, paths and watchdog.
    #[serde(rename = "site")]
    pub own_node: OwnNode,
    /// The end of the service lease of these runs, by CLOCK_BOOTTIME.
    pub until: Nanos,
    /// The runs that cluster state gives to the node.
    pub runs: Vec<Order>,
}

/// What the supervisor needs to know of its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnNode {
    /// The node's name.
    pub node: String,
    /// The path of the `blkrepl` binary.
    pub program: PathBuf,
    /// The path of the node's config file.
    pub config: PathBuf,
    /// The watchdog device; `None` if the watchdog is turned off.
    pub watchdog: Option<PathBuf>,
}

/// One run of a service, as the node assigns it to the supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The run's id.
    pub run: LogIndex,
    /// The service's name.
    pub service: String,
    /// The service's description.
    pub spec: ServiceSpec,
    /// The run's phase in the cluster state.
    pub phase: Phase,
    /// The delay before the run starts, in milliseconds.
    pub pause_ms: u64,
    /// The start has to wait, because the node is still moving the primaries of the run's volumes to itself, or
    /// because it would be a restart in maintenance mode.
    pub held: bool,
    /// The service is paused for maintenance, so no checks run.
    pub paused: bool,
    /// The run waits for a live migration from another node.
    pub incoming: bool,
    /// Set if the run is to migrate: the id of the receiving run, and the name of that run's node.
    pub migrate_to: Option<(LogIndex, String)>,
    /// The run's volumes, in the order of `spec`.
    pub volumes: Vec<Served>,
}

/// A volume's lineage and the NBD address of its primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The volume's lineage. If it changes, as after a forced promotion, the run is aborted.
    pub lineage: LineageId,
    /// The NBD address of its primary: `HOST:PORT`, or the path of this node's socket.
    pub primary: Option<String>,
}

/// The supervisor's record of one run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The order, as it was first given.
    pub order: Order,
    /// The run's progress reports for the node, oldest first. Entries are only appended.
    pub progress: Vec<Progress>,
}

impl RunRecord {
    /// Whether the run has reported its end.
    pub fn has_ended(&self) -> bool {
        self.progress.last().is_some_and(Progress::is_end)
    }
}

/// What a node asks of its supervisor for a snapshot, in this order. Each step gets a [`FreezeAnswer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreezeStep {
    /// Run the first hook, and write out the file systems.
    Prepare {
        /// The run.
        run: LogIndex,
        /// The name of the snapshot.
        snapshot: String,
        /// The names of the snapshot's volumes.
        volumes: Vec<String>,
    },
    /// Freeze.
    Freeze,
    /// Thaw, and run the second hook.
    Thaw,
}

/// The answer to a [`FreezeStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FreezeAnswer {
    /// Why the step has failed, or the freeze has ended early. The run is thawed, and no step may follow.
    pub failure: Option<String>,
    /// Why the second hook has failed.
    pub after_failure: Option<String>,
}

/// The directory that holds `orders.json` and `records.json`.
#[derive(Clone, Debug)]
pub struct Exchange(PathBuf);

fn frozen_name(run: LogIndex) -> String {
    format!("frozen-{}.json", run.0)
}

impl Exchange {
    /// The exchange directory of a node. Several nodes on one machine have one each.
    pub fn of(config: &NodeConfig) -> Self {
        let hash = blake3::hash(config.dir.as_os_str().as_bytes()).to_hex();
        Self(Path::new(BASE).join(format!("{}-{}", config.name, &hash[..8])))
    }

    pub(super) fn at(dir: &Path) -> Self {
        Self(dir.into())
    }

    /// The path of the directory.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// The directory's name, which distinguishes it from those of other nodes on this machine.
    pub fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Creates the exchange directory with mode 0700.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn create(&self) -> Result<()> {
        fs::create_dir_all(BASE)
            .and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0))
            .with_context(|| format!("cannot make {}", self.0.display()))
    }

    pub(super) fn orders(&self) -> Result<Option<Orders>> {
        self.read(ORDERS)
    }

    /// The records that the supervisor wrote last.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub fn records(&self) -> Result<Vec<RunRecord>> {
        Ok(self.read(RECORDS)?.unwrap_or_default())
    }

    /// Replaces the orders.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_orders(&self, orders: &Orders) -> Result<()> {
        self.create().and_then(|()| self.write(ORDERS, orders))
    }

    pub(super) fn write_records(&self, records: &[RunRecord]) -> Result<()> {
        self.write(RECORDS, &records)
    }

    /// The socket on which the supervisor takes [`FreezeStep`]s. The supervisor of an earlier release has none.
    pub fn freeze_socket(&self) -> PathBuf {
        self.0.join("freeze")
    }

    /// Notes the mount points that a run is about to have frozen, so that the next supervisor can thaw them.
    pub(super) fn note_frozen(&self, run: LogIndex, places: &[PathBuf]) -> Result<()> {
        self.write(&frozen_name(run), &places)
    }

    pub(super) fn frozen(&self, run: LogIndex) -> Vec<PathBuf> {
        self.read(&frozen_name(run)).ok().flatten().unwrap_or_default()
    }

    pub(super) fn forget_frozen(&self, run: LogIndex) {
        let _none = fs::remove_file(self.0.join(frozen_name(run)));
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = self.0.join(name);
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read
                .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
                .with_context(|| format!("cannot read {}", path.display())),
        }
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let path = self.0.join(name);
        let new = self.0.join(format!("{name}.new"));
        fs::write(&new, serde_json::to_vec(value)?)
            .and_then(|()| fs::rename(&new, &path))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}
