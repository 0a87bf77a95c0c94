//! What nodes find out about themselves for `blkrepl doctor`. Plain data: nothing is judged here.
//!
//! Nodes of other releases read it, so every field has a default.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::StatusView;

/// All nodes, as one of them has asked them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Survey {
    /// The cluster.
    pub status: StatusView,
    /// The length of its leases.
    pub lease_ms: u64,
    /// The nodes that said something.
    pub nodes: Vec<Facts>,
    /// Why the others that answer `status` did not, by name.
    pub unexamined: BTreeMap<String, Unexamined>,
}

/// Why there are no facts of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unexamined {
    /// Its release does not know the question.
    Earlier,
    /// It did not answer; why.
    Silent(String),
}

/// One node and its machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// Its name.
    pub node: String,
    /// Its release.
    pub version: String,
    /// It is no witness.
    pub holds_data: bool,
    /// Its kernel.
    pub kernel: Kernel,
    /// `null` if it does not run.
    pub process: Option<Process>,
    /// `null` on a machine without a node.
    pub config: Option<Config>,
    /// Its disks.
    pub storage: Storage,
    /// The ways from it to the nodes that it works with.
    pub links: Vec<Link>,
    /// Its clocks, against those of the asked node; `null`: not known.
    pub clock: Option<Clock>,
}

/// A machine's kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kernel {
    /// As `uname -r` has it.
    pub release: String,
    /// Differs between machines, and between their starts.
    pub boot_id: String,
    /// Why io_uring cannot be used, and what helps.
    pub io_uring_refused: Option<String>,
    /// The NBD client.
    pub nbd: Module,
    /// Kernel TLS.
    pub tls: Module,
}

/// A part of the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Module {
    /// Loaded, or built in.
    Loaded,
    /// It can be loaded.
    Installed,
    /// The kernel lacks it.
    Missing,
    /// Not loaded, and the node's sandbox hides what is installed.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A node's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    /// Files that it has open.
    pub open_files: u64,
    /// Its limit; `null`: none.
    pub open_files_max: Option<u64>,
    /// The limit with which all clients that its config admits get in.
    pub open_files_wanted: u64,
    /// Its memory is locked.
    pub memory_locked: bool,
    /// Its program was replaced since it started.
    pub program_replaced: bool,
    /// How long the last flushes of its control store took as a rule.
    pub store_flush_us: u64,
}

/// What counts of a node.toml.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The file.
    pub file: PathBuf,
    /// Why the file is refused as it is now.
    pub refused: Option<String>,
    /// It says something else now than the node runs with.
    pub changed: bool,
    /// What is odd in it.
    pub doubts: Vec<String>,
    /// Keys that should be the same on all nodes that have them, with their values.
    pub settings: BTreeMap<String, String>,
    /// Between two renewals of the lease.
    pub renew_ms: u64,
    /// The shortest election time-out.
    pub election_min_ms: u64,
    /// Replication may use kernel TLS.
    pub kernel_tls: bool,
    /// The node runs services.
    pub services: bool,
    /// Their watchdog; `null`: off.
    pub watchdog: Option<PathBuf>,
    /// Why that cannot be used.
    pub watchdog_refused: Option<String>,
}

/// A node's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Storage {
    /// Each file system and block device, once.
    pub disks: Vec<Disk>,
    /// Where the examination was when its time ran out.
    pub stuck_at: Option<PathBuf>,
}

/// A file system with files of a node, or the block device of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// The device, or a directory.
    pub path: PathBuf,
    /// The control store lies on it.
    pub control_store: bool,
    /// The volumes with data or metadata on it.
    pub volumes: Vec<String>,
    /// `null` of a device.
    pub free_bytes: Option<u64>,
    /// What the sparse files of these volumes have not taken yet.
    pub promised_bytes: u64,
    /// It is tmpfs or ramfs.
    pub in_memory: bool,
    /// The median of some flushes.
    pub flush_us: Option<u64>,
    /// Why it cannot be examined.
    pub error: Option<String>,
    /// What a block device shows to its own machine.
    pub content: Option<Content>,
}

/// What the system can find on the block device of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Content {
    /// File systems and the like, in words.
    pub signatures: String,
    /// The udev rule has hidden them.
    pub hidden: bool,
    /// libblkid does not search all disks for a UUID by itself.
    pub blkid_asks_udev: bool,
    /// How /etc/fstab uses the device, and what to do.
    pub fstab: Option<String>,
}

/// The way from one node to another: that of replication between data nodes, else that of the control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// Name of the other node.
    pub to: String,
    /// Where it is dialled.
    pub address: String,
    /// The quickest of some TCP handshakes.
    pub round_trip_us: Option<u64>,
    /// The largest packet that this end sends there.
    pub mtu: Option<u32>,
    /// Why no connection comes about.
    pub error: Option<String>,
    /// A small call of the control plane is answered, and a large one is not.
    pub loses_large_packets: bool,
}

/// A node's clocks against another's. The true values lie within the errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Clock {
    /// How far its date is ahead.
    pub offset_ms: f64,
    /// More or less.
    pub offset_error_ms: f64,
    /// How much faster the clock of its leases runs.
    pub drift_percent: f64,
    /// More or less.
    pub drift_error_percent: f64,
}

/// A time as facts have it.
pub fn micros(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
