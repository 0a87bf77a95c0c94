//! The two files through which a node and its supervisor talk: `orders.json` and `records.json`.
//!
//! Each has one writer and is replaced whole, so either process may die at any moment. They lie in memory, below /run:
//! a full disk does not stop them, and a reboot removes them with the programs that they describe. A node of a newer
//! release may meet a running supervisor, so fields are only added, with defaults.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use blkrepl_engine::control::service::{Phase, Progress, ServiceSpec};
use blkrepl_engine::types::{LineageId, LogIndex, Nanos};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::config::NodeConfig;

const BASE: &str = "/run/blkrepl/services";
const ORDERS: &str = "orders.json";
const RECORDS: &str = "records.json";
/// The supervisor locks this file, and writes its process id there.
pub const LOCK_FILE: &str = "supervisor.pid";

/// All that a node wants of its supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders {
    /// The node.
    pub site: Site,
    /// The end of the service lease of these runs, by CLOCK_BOOTTIME.
    pub until: Nanos,
    /// The runs that cluster state gives to the node.
    pub runs: Vec<Order>,
}

/// What the supervisor needs to know of its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// Its name.
    pub node: String,
    /// The program `blkrepl`.
    pub program: PathBuf,
    /// Its config file.
    pub config: PathBuf,
    /// Its watchdog device.
    pub watchdog: Option<PathBuf>,
}

/// One run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Its id.
    pub run: LogIndex,
    /// The name of its service.
    pub service: String,
    /// What that is.
    pub spec: ServiceSpec,
    /// How far the cluster has it.
    pub phase: Phase,
    /// The pause before its start.
    pub pause_ms: u64,
    /// The node still moves the primaries of its volumes here.
    pub held: bool,
    /// Maintenance: no checks.
    pub paused: bool,
    /// It waits for a live migration from another node.
    pub incoming: bool,
    /// It is to migrate: the run that waits for it, and the name of that one's node.
    pub migrate_to: Option<(LogIndex, String)>,
    /// Its volumes, in the order of `spec`.
    pub volumes: Vec<Served>,
}

/// How a volume is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The history of its content.
    pub lineage: LineageId,
    /// The NBD address of its primary: `HOST:PORT`, or the path of this node's socket.
    pub primary: Option<String>,
}

/// What became of an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The order, as it was first given.
    pub order: Order,
    /// What there is to report, oldest first. It only grows.
    pub progress: Vec<Progress>,
}

impl Record {
    /// Nothing of the run is left.
    pub fn has_ended(&self) -> bool {
        self.progress.last().is_some_and(Progress::is_end)
    }
}

/// The directory with the files.
#[derive(Clone, Debug)]
pub struct Exchange(PathBuf);

impl Exchange {
    /// That of a node. Several nodes on one machine have one each.
    pub fn of(config: &NodeConfig) -> Self {
        let hash = blake3::hash(config.dir.as_os_str().as_bytes()).to_hex();
        Self(Path::new(BASE).join(format!("{}-{}", config.name, &hash[..8])))
    }

    pub(super) fn at(dir: &Path) -> Self {
        Self(dir.into())
    }

    /// Where it is.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Tells it from those of other nodes on this machine.
    pub fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Makes the directory, for its owner alone.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn create(&self) -> Result<()> {
        fs::create_dir_all(BASE)
            .and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0))
            .with_context(|| format!("cannot make {}", self.0.display()))
    }

    pub(super) fn orders(&self) -> Result<Option<Orders>> {
        self.read(ORDERS)
    }

    /// What the supervisor said last.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub fn records(&self) -> Result<Vec<Record>> {
        Ok(self.read(RECORDS)?.unwrap_or_default())
    }

    /// Replaces the orders.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_orders(&self, orders: &Orders) -> Result<()> {
        self.create().and_then(|()| self.write(ORDERS, orders))
    }

    pub(super) fn write_records(&self, records: &[Record]) -> Result<()> {
        self.write(RECORDS, &records)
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
        let (path, new) = (self.0.join(name), self.0.join(format!("{name}.new")));
        fs::write(&new, serde_json::to_vec(value)?)
            .and_then(|()| fs::rename(&new, &path))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}
