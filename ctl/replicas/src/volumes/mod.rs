//! The replicas on this node: opens, runs and retires them, and carries messages between them and the control plane.
//!
//! The control plane chooses primaries and grants leases, and each volume's reactor runs the data path. Both rely on
//! this order:
//! - a config is given to a reactor before a lease that was granted under it, and before the outcome of the proposal
//!   that made it;
//! - a reactor's health and report reach the control plane whenever they change.
//!
//! This module decides nothing about data. A volume that cannot be opened is reported as failed with its reason, and
//! everything else goes on.

pub(crate) mod creations;
mod follow;
mod gauge;
mod locations;
mod peer_gate;
mod places;
mod probes;
mod recreate;
mod relocate;
mod resyncs;
mod retire;
mod room;
mod snapshots;
mod stop;
mod store_wait;
pub mod verify;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::protection::PointsSummary;
use blkrepl_cluster::{ClusterState, LeaseSnapshot, Level};
use blkrepl_core::replica::Lease;
use blkrepl_core::replica::{SumsCache, SumsContext};
use blkrepl_core::types::{
    Health, NodeId, Proposal, ProposalOutcome, ReplicaReport, ReplicaStatus, VolumeId,
};
use blkrepl_disks::files::{self, DiskProperties, FilesError, WriteCount};
use blkrepl_disks::inspect;
use blkrepl_disks::pool::Provided;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::reports::OwnReplica;
use blkrepl_membership::descriptors::{self, Descriptors};
use blkrepl_membership::events::{EventLog, NewEvent, describe, is_routine, wall_seconds};
use blkrepl_membership::peers::dialer::Dialer;
use blkrepl_membership::peers::redial::Redial;
use blkrepl_membership::peers::tls::Trust;
use blkrepl_membership::setup::COMPARE_FILE;
use blkrepl_reactor::VolumeHandle;
use blkrepl_storage::{HeldFiles, StoreAway};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::AbortHandle;

use creations::Creations;
pub use recreate::OldCopy;

/// How long to wait, after a proposal was applied, for the resulting config to arrive on this node.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(5);
/// `Volumes::given_up` is cleared at this size, so that volumes that were never created do not pile up.
const GIVEN_UP_MAX: usize = 64;
/// How long to wait for a replica's files that are being opened.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// How many replicas open their files at the same time.
const OPENING_MAX: usize = 8;
/// A replica that takes longer to open no longer counts towards `OPENING_MAX`, because its disk may hang.
const OPENING_TURN_MAX: Duration = Duration::from_secs(1);

/// The volumes that have a replica on this node.
pub struct Volumes {
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    events: Arc<EventLog>,
    /// Boot id of the operating system.
    pub os_boot: u128,
    slots: Mutex<BTreeMap<VolumeId, ReplicaEntry>>,
    /// Volumes about to be created for which the operator has agreed to discard the existing content on this node.
    given_up: Mutex<BTreeSet<VolumeId>>,
    /// The volume creations that reserve a disk on this node: those in progress, and those that were undone.
    pub creations: Creations,
    /// The node has rejoined with `--compare`, and has not yet tried to open all its replicas.
    compares: AtomicBool,
    location_work: locations::LocationWork,
    gauge: gauge::Gauge,
    followed: Mutex<follow::Followed>,
    places: Arc<places::Places>,
    /// The open files of the replicas.
    pub descriptors: Arc<Descriptors>,
    sums_cache: SumsCache,
    /// Connects to the nodes of the other replicas.
    pub dialer: Arc<Dialer>,
    opening: Semaphore,
    /// Signals that a replica has begun to run.
    opened: Notify,
    /// How often that has happened.
    openings: AtomicU64,
    /// The queue and the budget of the resyncs.
    pub resyncs: Arc<resyncs::Resyncs>,
    /// The copiers' wishes for more snapshot space.
    pub wishes: snapshots::RoomWishes,
}

/// One volume with a replica here.
struct ReplicaEntry {
    name: String,
    /// The name that the replica's files have. It does not change when the volume is renamed.
    home: String,
    phase: SlotPhase,
    /// Why this copy failed when it was last open, if the same copy is still on disk.
    failed: Option<String>,
    /// Why the replica could not be opened, if that may pass.
    obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NoRoom,
    StoreAway,
}

enum SlotPhase {
    /// The replica's files are being opened.
    Opening,
    /// The replica's reactor runs.
    Running(RunningReplica),
    /// The replica cannot run, for this reason.
    Failed(String),
    /// The replica was removed from its volume, or the volume was deleted. The replica's files are being removed.
    Leaving,
}

/// How a replica's files are opened or created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opening {
    /// Open the existing files. If there are none, create them, unless foreign content is in the way.
    AsFound,
    /// Like `AsFound`, but an operator declares the disk's content to be the volume's last copy.
    Claimed,
    /// Create new files, whatever the disk holds.
    Anew,
    /// Keep the existing data, but trust none of it: all blocks are compared.
    Doubted,
}

struct RunningReplica {
    handle: VolumeHandle,
    nature: DiskProperties,
    count: Arc<WriteCount>,
    held: Arc<HeldFiles>,
    _place: places::Pinned,
    _files: descriptors::Share,
    sessions: Redial,
    /// The task that forwards messages from the volume's thread. It runs until the thread has ended, because the thread
    /// needs the control plane to hand its role over.
    pump: AbortHandle,
}

/// A message from a volume's reactor thread to the node.
enum FromVolume {
    /// A proposal for the control plane.
    Propose(Proposal),
    /// An event for the event log.
    Event(blkrepl_core::replica::Event),
    /// The session to a node is over.
    SessionLost(NodeId),
    /// TLS refused data on an open connection: the reason's name, and its text.
    Refused(&'static str, String),
    /// Something has happened to the snapshots.
    Snapshots(blkrepl_snapshots::Notice),
    /// The published status changed.
    Status(Arc<ReplicaStatus>),
}

/// The callbacks of a volume's reactor thread. They use channels, and never block.
struct Hooks(mpsc::UnboundedSender<FromVolume>, watch::Receiver<Arc<ClusterState>>);

impl blkrepl_reactor::VolumeHooks for Hooks {
    // In all these hooks a failed send is ignored: the channel is closed only when the node or the replica is stopping.
    fn propose(&mut self, proposal: Proposal) {
        let _stopping = self.0.send(FromVolume::Propose(proposal));
    }
    fn event(&mut self, event: blkrepl_core::replica::Event) {
        let _stopping = self.0.send(FromVolume::Event(event));
    }
    fn session_lost(&mut self, node: NodeId) {
        let _stopping = self.0.send(FromVolume::SessionLost(node));
    }
    fn refused(&mut self, reason: &'static str, text: &str) {
        let _stopping = self.0.send(FromVolume::Refused(reason, text.to_owned()));
    }
    fn snapshot_notice(&mut self, notice: blkrepl_snapshots::Notice) {
        let _stopping = self.0.send(FromVolume::Snapshots(notice));
    }
    fn has_store_2(&self) -> bool {
        self.1.borrow().level >= Level::STORE_2
    }
    fn status_changed(&mut self, status: Arc<ReplicaStatus>) {
        let _stopping = self.0.send(FromVolume::Status(status));
    }
}

impl Volumes {
    /// Creates the empty set of replicas. No replica is opened until [`Self::follow`] is called.
    pub fn new(
        cluster: Arc<Cluster>,
        trust: Arc<Trust>,
        events: Arc<EventLog>,
        dialer: Arc<Dialer>,
        os_boot: u128,
    ) -> Arc<Self> {
        Arc::new(Self {
            compares: AtomicBool::new(cluster.config.dir.join(COMPARE_FILE).exists()),
            sums_cache: cluster
                .config
                .sums_cache
                .map_or_else(|| SumsCache::for_memory(blkrepl_host::memory::usable()), SumsCache::new),
            cluster,
            trust,
            events,
            os_boot,
            slots: Mutex::default(),
            given_up: Mutex::default(),
            creations: Creations::default(),
            location_work: locations::LocationWork::default(),
            gauge: gauge::Gauge::default(),
            followed: Mutex::default(),
            places: Arc::default(),
            descriptors: Arc::default(),
            dialer,
            opening: Semaphore::new(OPENING_MAX),
            opened: Notify::new(),
            openings: AtomicU64::new(0),
            resyncs: Arc::default(),
            wishes: snapshots::RoomWishes::default(),
        })
    }

    /// The reactor of a volume, if it runs here.
    pub fn handle(&self, volume: VolumeId) -> Option<VolumeHandle> {
        match &self.lock().get(&volume)?.phase {
            SlotPhase::Running(running) => Some(running.handle.clone()),
            _ => None,
        }
    }

    /// Properties of the storage under a volume that runs here.
    pub fn nature(&self, volume: VolumeId) -> Option<DiskProperties> {
        match &self.lock().get(&volume)?.phase {
            SlotPhase::Running(running) => Some(running.nature),
            _ => None,
        }
    }

    /// Why a volume's replica does not run here, if it failed.
    pub fn failure(&self, volume: VolumeId) -> Option<String> {
        match &self.lock().get(&volume)?.phase {
            SlotPhase::Failed(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// Whether this node serves a volume; `None` if it has no replica of it, not even one that is being removed.
    pub fn serves(&self, volume: VolumeId) -> Option<bool> {
        Some(matches!(&self.lock().get(&volume)?.phase, SlotPhase::Running(r) if r.handle.status().serving))
    }

    /// The status of each replica here.
    pub fn reports(&self, is_wanted: impl Fn(&VolumeId) -> bool) -> Vec<OwnReplica> {
        let report = |(&volume, slot): (&VolumeId, &ReplicaEntry)| match &slot.phase {
            SlotPhase::Opening | SlotPhase::Leaving => OwnReplica::idle(volume, None),
            SlotPhase::Failed(reason) => OwnReplica::idle(volume, Some(reason.clone())),
            SlotPhase::Running(r) => {
                let status = r.handle.status();
                let ended = r.handle.is_stopped() && !self.cluster.is_stopping();
                let failure = ended.then(|| {
                    let why = status.failure.clone().unwrap_or_else(|| "see the log".to_string());
                    format!("its thread ended: {why}; restart the node")
                });
                let points = r.handle.inventory().map(|all| PointsSummary::of(&all, wall_seconds()));
                let status = self.resyncs.explain(volume, (*status).clone());
                OwnReplica { points, ..OwnReplica::running(volume, status, failure, r.handle.meters()) }
            }
        };
        self.lock().iter().filter(|(volume, _)| is_wanted(volume)).map(report).collect()
    }

    /// Notes that the operator agrees to discard the existing content here for a volume that is about to be created.
    pub fn give_up_content(&self, volume: VolumeId) {
        let mut given_up = lock(&self.given_up);
        if given_up.len() >= GIVEN_UP_MAX {
            given_up.clear();
        }
        given_up.insert(volume);
    }

    /// Retries opening the failed replica whose files are named `home`: the obstacle may be gone.
    pub async fn open_again(self: &Arc<Self>, home: &str, how: Opening) {
        let give_up = tokio::time::Instant::now() + OPENING_TIMEOUT;
        loop {
            let failed = {
                let mut volumes = self.lock();
                let Some((&id, slot)) = volumes.iter_mut().find(|(_, slot)| slot.home == home) else {
                    return;
                };
                match slot.phase {
                    SlotPhase::Running(_) | SlotPhase::Leaving => return,
                    SlotPhase::Failed(_) => {
                        slot.phase = SlotPhase::Opening;
                        Some(id)
                    }
                    SlotPhase::Opening => None,
                }
            };
            if let Some(id) = failed {
                return Arc::clone(self).open(id, how).await;
            }
            if tokio::time::Instant::now() >= give_up {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Opens or creates the files of a replica as `how` says, and starts its reactor. On an error, the replica is
    /// marked as failed.
    async fn open(self: Arc<Self>, id: VolumeId, how: Opening) {
        let result = self.try_open(id, how).await;
        self.opened.notify_one();
        self.gauge.wake();
        let mut volumes = self.lock();
        self.openings.fetch_add(1, Ordering::Relaxed);
        let Some(slot) = volumes.get_mut(&id) else { return };
        match result {
            Ok(running) if self.cluster.is_stopping() => running.end(),
            Ok(running) => {
                let (state, lease) = {
                    let lease = self.cluster.control.leases().borrow().clone();
                    (self.cluster.state(), lease)
                };
                forward(&running.handle, &state, id, Some(&lease));
                running.sessions.follow(&state);
                slot.phase = SlotPhase::Running(running);
            }
            Err(error) => {
                let reason = format!(
                    "{}{}",
                    blkrepl_host::errors::chain(&error),
                    give_up_hint(&error, &slot.name, &self.cluster.config.name)
                );
                self.events.record(
                    Some(&slot.name),
                    NewEvent::new(
                        EventKind::VolumeFailed,
                        format!("the replica here cannot be used: {reason}"),
                    ),
                );
                slot.phase = SlotPhase::Failed(reason.clone());
                let lacks_room = error.chain().any(|cause| cause.downcast_ref().is_some_and(is_full));
                slot.obstacle = if error.is::<StoreAway>() {
                    Some(Obstacle::StoreAway)
                } else {
                    lacks_room.then_some(Obstacle::NoRoom)
                };
                self.cluster.control.set_volume_report(
                    id,
                    Health::Unhealthy(reason),
                    ReplicaReport::of_nothing(),
                );
            }
        }
    }

    async fn try_open(self: &Arc<Self>, id: VolumeId, how: Opening) -> anyhow::Result<RunningReplica> {
        let state = self.cluster.state();
        let view = state.config_view(id).ok_or_else(|| anyhow::anyhow!("the volume is gone"))?;
        let record = state.volumes.get(&id).ok_or_else(|| anyhow::anyhow!("the volume is gone"))?;
        let name = record.name.clone();
        let me = self.cluster.me();
        let os_boot = self.os_boot;
        let files = self.descriptors.take(descriptors::of_replica(
            &record.geometry,
            record.replicas.len(),
            record.settings.checksums,
        ))?;
        let given_up = lock(&self.given_up).remove(&id);
        let provided = self.provide(id, record.file_stem(), given_up).await?;
        let place = self.place(record);
        let noted = state.written(id, me.node);
        let compares = self.compares.load(Ordering::Relaxed);
        let neighbours = self.neighbours(record.file_stem());
        let opened = self
            .open_in_turn(move || {
                let wanted = files::ReplicaContext {
                    view: &view,
                    me,
                    os_boot,
                    neighbours,
                    claimed: how == Opening::Claimed,
                    noted,
                };
                match how {
                    Opening::AsFound | Opening::Anew if provided == Provided::Zeroes && !given_up => {
                        files::create_on_zeroes(&place, &wanted)
                    }
                    Opening::AsFound if provided == Provided::Unwritten && !given_up => {
                        files::create(&place, &wanted)
                    }
                    Opening::AsFound if compares && place.lacks_metadata() => {
                        files::open_doubted(&place, &wanted)
                    }
                    Opening::AsFound if given_up => {
                        inspect::check_free(&place, &wanted.neighbours)?;
                        files::remove(&place)?;
                        files::create(&place, &wanted)
                    }
                    Opening::AsFound | Opening::Claimed => files::open_or_create(&place, &wanted),
                    Opening::Anew => files::create(&place, &wanted),
                    Opening::Doubted => files::open_doubted(&place, &wanted),
                }
            })
            .await
            .map_err(|e| anyhow::anyhow!("opening its files panicked: {e}"))?;
        let mut opened = opened?;
        let nature = opened.nature;
        let count = Arc::clone(&opened.write_count);
        for note in &opened.notes {
            self.events.record(Some(&name), NewEvent::new(EventKind::Opened, note.clone()));
        }
        let (to_node, from_volume) = mpsc::unbounded_channel();
        let hooks = Box::new(Hooks(to_node, self.cluster.control.cluster_state()));
        let failed = self.lock().get(&id).and_then(|slot| slot.failed.clone());
        let sums = SumsContext { cache: self.sums_cache.clone(), recent: None, unix_time: wall_seconds() };
        let node = files::NodeContext {
            me,
            os_boot,
            failed,
            idle_max: self.cluster.config.nbd.idle_timeout,
            intent_keep: self.cluster.config.timing.intent_keep,
            sums,
        };
        let store = Arc::new(self.store_place(&state, record, self.neighbours(record.file_stem())));
        let need = store_wait::need_of(record, me.node);
        let starting = task::spawn_blocking(move || {
            let has_lost_snapshots = opened.attach_store(store, need)?;
            let held = Arc::new(opened.held_files());
            anyhow::Ok((files::start(opened, node, hooks)?, held, has_lost_snapshots))
        });
        let (handle, held, has_lost_snapshots) =
            starting.await.map_err(|e| anyhow::anyhow!("starting it panicked: {e}"))??;
        if has_lost_snapshots {
            let text = "the snapshot space of the only replica is lost, with all snapshots and bookmarks";
            self.events.record(Some(&name), NewEvent::new(EventKind::SnapshotsDamaged, text.to_owned()));
        }
        let ticket = self.resyncs.enrol(id, &handle);
        let redial = Redial::start(
            Arc::clone(&self.cluster),
            Arc::clone(&self.trust),
            Arc::clone(&self.dialer),
            id,
            handle.clone(),
        );
        let pump =
            task::spawn(Arc::clone(self).pump(id, name, handle.clone(), redial.clone(), ticket, from_volume));
        let pump = pump.abort_handle();
        let _place = self.places.pin(id);
        Ok(RunningReplica { handle, nature, count, held, _place, _files: files, sessions: redial, pump })
    }

    /// Runs `open` on a thread that may block, so that a thousand replicas do not take all such threads.
    async fn open_in_turn<T: Send + 'static>(
        &self,
        open: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, tokio::task::JoinError> {
        let turn = self.opening.acquire().await;
        let mut opening = task::spawn_blocking(open);
        if let Ok(opened) = tokio::time::timeout(OPENING_TURN_MAX, &mut opening).await {
            return opened;
        }
        drop(turn);
        opening.await
    }

    /// Forwards the messages of a volume's thread to the control plane, the event log and the other recipients.
    async fn pump(
        self: Arc<Self>,
        id: VolumeId,
        name: String,
        handle: VolumeHandle,
        redial: Redial,
        ticket: resyncs::Ticket,
        mut from: mpsc::UnboundedReceiver<FromVolume>,
    ) {
        let status = handle.status();
        self.cluster.control.set_volume_report(id, status.health.clone(), status.report);
        while let Some(message) = from.recv().await {
            match message {
                FromVolume::Propose(proposal) => {
                    task::spawn(Arc::clone(&self).propose(proposal, handle.clone()));
                }
                FromVolume::Event(event) if is_routine(&event) => tracing::debug!(volume = name, ?event),
                FromVolume::Event(event) => {
                    let state = self.cluster.state();
                    let name = state.volumes.get(&id).map_or(&name, |volume| &volume.name);
                    self.events.record(Some(name), describe(&event, |n| state.node_label(n)));
                }
                FromVolume::Snapshots(blkrepl_snapshots::Notice::WantsRoom(wish)) => {
                    self.wishes.add(id, wish)
                }
                FromVolume::Snapshots(notice) => {
                    let state = self.cluster.state();
                    let name = state.volumes.get(&id).map_or(&name, |volume| &volume.name);
                    if let Some(event) = snapshots::event_of(name, &notice) {
                        self.events.record(Some(name), event);
                    }
                }
                FromVolume::SessionLost(node) => redial.lost(node),
                FromVolume::Refused(reason, text) => {
                    self.trust.refusals.note(reason, format_args!("an open connection: {text}"))
                }
                FromVolume::Status(status) => {
                    ticket.note(&status);
                    self.cluster.control.set_volume_report(id, status.health.clone(), status.report);
                }
            }
        }
        // The thread has ended. Unless the node or the replica was told to stop, it has failed, and the replica must no
        // longer be reported as healthy.
        if !self.cluster.is_stopping() && self.handle(id).is_some() {
            let status = handle.status();
            let why = status.failure.clone().unwrap_or_else(|| "its thread ended".to_string());
            self.events.record(
                Some(self.cluster.state().volumes.get(&id).map_or(&name, |volume| &volume.name)),
                NewEvent::new(EventKind::VolumeFailed, format!("the replica here runs no longer: {why}")),
            );
            self.cluster.control.set_volume_report(id, Health::Unhealthy(why), status.report);
        }
    }

    async fn propose(self: Arc<Self>, proposal: Proposal, handle: VolumeHandle) {
        tracing::debug!(kind = ?proposal.kind, "proposes a change");
        let outcome = self.cluster.control.propose(proposal).await;
        tracing::debug!(kind = ?proposal.kind, ?outcome, "a proposal has ended");
        let mut states = self.cluster.control.cluster_state();
        if outcome == ProposalOutcome::Applied {
            let beyond = |s: &Arc<ClusterState>| {
                s.volumes.get(&proposal.volume).is_none_or(|v| v.epoch > proposal.expected_epoch)
            };
            if tokio::time::timeout(CONFIG_TIMEOUT, states.wait_for(beyond)).await.is_err() {
                tracing::warn!("the config of a proposal that was applied has not arrived here yet");
            }
        }
        // The reactor must get the new config before the outcome of the proposal. No await separates the two calls, so
        // no other message comes between them.
        let state = states.borrow().clone();
        forward(&handle, &state, proposal.volume, None);
        handle.proposal_outcome(proposal.id, outcome);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, ReplicaEntry>> {
        lock(&self.slots)
    }
}

impl RunningReplica {
    /// Begins a clean stop.
    fn end(&self) {
        self.sessions.end();
        self.handle.stop();
    }
}

/// Passes the volume's config to its reactor, and then the lease. A lease must never arrive before the config under
/// which it was granted.
fn forward(handle: &VolumeHandle, state: &ClusterState, id: VolumeId, lease: Option<&LeaseSnapshot>) {
    let Some(view) = state.config_view(id) else { return };
    if view.settings.checksums && state.level >= Level::HASHES {
        handle.allow_hashes();
    }
    handle.config(view);
    if let Some(until) = lease.and_then(|l| l.until(id)) {
        handle.lease(Lease { until });
    }
}

/// A hint on how to recreate a replica that cannot be opened; empty if recreating would not help with `error`.
fn give_up_hint(error: &anyhow::Error, name: &str, node: &str) -> String {
    use blkrepl_storage::OpenError as E;
    if let Some(away) = error.downcast_ref::<StoreAway>() {
        let give_up = format!("`blkrepl volume set {name} --snapshot-space none` gives the snapshots up");
        return match away.is_lost {
            true => format!(
                ". The replica continues by itself when another replica in sync serves the volume. If none can, \
                 {give_up}"
            ),
            false => format!(
                ". Mount or connect its disk on {node}; the replica then continues by itself. If the disk is mounted, \
                 look for the file under the mount point. If the disk is lost, put an empty file or disk in its \
                 place, which gets the snapshots from another replica. If no replica has them, {give_up}"
            ),
        };
    }
    match error.downcast_ref::<FilesError>() {
        Some(FilesError::Content(_)) => format!(
            ". It was not overwritten. On {node}, `blkrepl volume recreate {name} --discard-data` gives it up, and \
             `--compare` instead keeps what is equal to the volume's content. If no other replica runs, this content \
             can become the volume's: type `--compare` first, unless this node alone was in sync, then `blkrepl \
             promote {name} --force`"
        ),
        Some(FilesError::Engine(E::Missing { part: blkrepl_storage::ReplicaFile::Meta, .. })) => format!(
            ". On {node}, `blkrepl volume recreate {name} --compare` keeps what is equal to the volume's content, \
             and `blkrepl volume recreate {name} --discard-data` has the whole volume copied again"
        ),
        Some(FilesError::Engine(
            E::Missing { .. }
            | E::Truncated { .. }
            | E::TooLong { .. }
            | E::Foreign { .. }
            | E::Superblock { .. },
        )) => format!(
            ". To discard this copy and have the whole volume copied again: `blkrepl volume recreate {name} \
             --discard-data` on {node}"
        ),
        _ => String::new(),
    }
}

/// True if the error means a lack of space or quota.
pub fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}
