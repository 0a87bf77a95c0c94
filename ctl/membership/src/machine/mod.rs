//! Inspects this machine for `doctor`: kernel, process, config and disks. It works with or without a running node.
//!
//! Everything that may block runs on one dedicated thread. A hung disk blocks only that thread, and callers meanwhile
//! get the results so far.

mod disks;
mod kernel;
mod settings;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use blkrepl_api::facts::{Facts, Process, StrayReplica, micros};
use blkrepl_cluster::NodeKind;
use blkrepl_core::types::VolumeId;
use blkrepl_disks::files::Place;
use blkrepl_disks::{boot_mounts, inspect};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::sync::lock;
use blkrepl_storage::VolumePaths;
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

use crate::descriptors::DESCRIPTORS_KEPT;
pub use kernel::module;
pub use settings::of_file;

/// How long a caller waits for an examination.
pub const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(15);

/// What the last examination has found so far. The channel is closed once the examination has ended.
static UNDER_WAY: Mutex<Option<watch::Receiver<Facts>>> = Mutex::new(None);

/// Facts that only a running node knows.
pub struct RunningFacts {
    /// The node's replicas: the volume's name, the name of its files, and its id.
    pub replicas: Vec<(String, String, VolumeId)>,
    /// The node has heard from the cluster since it started, so `replicas` lacks none.
    pub is_current: bool,
    /// How many files and sessions these replicas keep open.
    pub replica_files: u64,
    /// The flush latency of the node's control store.
    pub store_flush: Duration,
}

/// Examines this machine. `config`: the config of the machine's node, if there is a node.
///
/// # Errors
/// No thread can be started.
pub async fn machine(config: Option<NodeConfig>, running: Option<RunningFacts>) -> std::io::Result<Facts> {
    let mut found = {
        let mut last = lock(&UNDER_WAY);
        match last.as_ref().filter(|found| found.has_changed().is_ok()) {
            Some(found) => found.clone(),
            None => {
                let (tell, found) = watch::channel(Facts::default());
                let work = move || look(config.as_ref(), running.as_ref(), &tell);
                std::thread::Builder::new().name("doctor".into()).spawn(work)?;
                last.insert(found).clone()
            }
        }
    };
    let _stuck =
        tokio::time::timeout(EXAMINATION_TIMEOUT, async { while found.changed().await.is_ok() {} }).await;
    Ok(found.borrow().clone())
}

fn look(config: Option<&NodeConfig>, running: Option<&RunningFacts>, tell: &watch::Sender<Facts>) {
    tell.send_replace(Facts {
        node: config.map_or_else(|| "(here)".into(), |config| config.name.clone()),
        version: env!("CARGO_PKG_VERSION").into(),
        holds_data: config.is_none_or(|config| config.kind == NodeKind::Data),
        kernel: kernel::look(),
        process: config.zip(running).map(|(config, running)| process(config, running)),
        ..Facts::default()
    });
    let early_mounts = boot_mounts::without_netdev();
    tell.send_modify(|facts| facts.storage.early_mounts = early_mounts);
    let Some(config) = config else { return };
    tell.send_modify(|facts| facts.storage.stuck_at = Some(config.dir.clone()));
    let said = settings::of_node(config);
    tell.send_modify(|facts| facts.config = Some(said));
    let replicas = running.map_or_else(|| found_replicas(config), |running| replicas(config, running));
    disks::look(&config.dir, &replicas, |change| tell.send_modify(|facts| change(&mut facts.storage)));
    if let Some(running) = running.filter(|running| running.is_current) {
        let strays = strays(config, running);
        tell.send_modify(|facts| facts.storage.strays = strays);
    }
}

/// The replicas on the node's disks that are not the node's any more, as on a machine that was restored from a backup.
fn strays(config: &NodeConfig, running: &RunningFacts) -> Vec<StrayReplica> {
    let own = BTreeSet::from_iter(running.replicas.iter().map(|(.., id)| *id));
    let is_stray = |paths: &VolumePaths| {
        blkrepl_storage::superblock_of(paths).is_ok_and(|found| !own.contains(&found.volume))
    };
    let strays = found_replicas(config).into_iter().map(|(_, paths)| paths).filter(is_stray);
    strays.map(|VolumePaths { data, meta }| StrayReplica { meta, data }).collect()
}

fn replicas(config: &NodeConfig, running: &RunningFacts) -> Vec<(String, VolumePaths)> {
    let files = |(name, home, id): &(String, String, VolumeId)| {
        let place = Place::of(config, home, *id);
        // The snapshot space may lie on a disk of its own.
        let store =
            VolumePaths { data: place.store_path(), meta: blkrepl_storage::store_meta_path(place.paths()) };
        let store = Some(store).filter(|store| store.data.exists() && store.meta.exists());
        let name = name.clone();
        [place.paths().clone()].into_iter().chain(store).map(move |paths| (name.clone(), paths))
    };
    running.replicas.iter().flat_map(files).collect()
}

/// Finds the replicas on the node's disks by their metadata files.
fn found_replicas(config: &NodeConfig) -> Vec<(String, VolumePaths)> {
    let mut found = inspect::placed(config);
    for entry in std::fs::read_dir(&config.dir).into_iter().flatten().flatten() {
        let file = entry.file_name().to_string_lossy().into_owned();
        if let Some(name) = file.strip_suffix(".meta").filter(|name| found.iter().all(|(n, _)| n != name)) {
            let (data, meta) = config.volume_paths(name);
            found.push((name.into(), VolumePaths { data, meta }));
        }
    }
    found.retain(|(_, paths)| paths.meta.exists());
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found
}

fn process(config: &NodeConfig, running: &RunningFacts) -> Process {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:")?.split_whitespace().next());
    let program = std::fs::read_link("/proc/self/exe").unwrap_or_default();
    let clients = if config.kind == NodeKind::Data { config.nbd.connections.all } else { 0 };
    Process {
        open_files: std::fs::read_dir("/proc/self/fd").map_or(0, |open| open.count() as u64),
        open_files_max: getrlimit(Resource::Nofile).current,
        open_files_wanted: clients as u64 + running.replica_files + DESCRIPTORS_KEPT,
        memory_locked: locked.is_some_and(|kilobytes| kilobytes != "0"),
        program_replaced: program.to_string_lossy().ends_with(" (deleted)"),
        store_flush_us: micros(running.store_flush),
    }
}
