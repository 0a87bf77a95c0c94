//! One node's process: what its parts share, and how they hear of each other.
//!
//! The control plane says who is primary and grants leases; each volume's reactor does the data path; this
//! carries messages between them and keeps the order that they rely on:
//! - a config is given to a reactor before a lease that was granted under it, and before the outcome of
//!   the proposal that made it;
//! - a reactor's health and report reach the control plane whenever they change.
//!
//! It decides nothing about data. A volume that cannot be opened is reported as failed with its reason,
//! and everything else goes on.

mod recreate;
mod retire;
mod room;
mod written;

pub use recreate::OldCopy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blkrepl_engine::control::{ClusterState, Control, LeaseSnapshot, Level, VolumeRecord, boot_time};
use blkrepl_engine::reactor::{self, VolumeHandle};
use blkrepl_engine::replica::Lease;
use blkrepl_engine::types::{
    Health, Incarnation, LogIndex, Member, NodeId, Proposal, ProposalOutcome, ReplicaReport, ReplicaStatus,
    VolumeId,
};
use blkrepl_nbd::Misbehaviour;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::attachments::Attachments;
use super::creations::Creations;
use super::files::{self, FilesError, Nature};
use super::is_full;
use super::metrics::Metrics;
use super::refusals::Refusals;
use super::sessions;
use super::status::{OwnReplica, OwnReplicas, node_name};
use super::target::{self, Neighbour};
use super::tls::Trust;
use super::verify::Verifications;
use crate::admin::events::{EventLog, NewEvent, describe};
use crate::config::NodeConfig;
use crate::process::task;

/// How long the config that shows a proposal's effect may take to arrive here after its outcome.
const CONFIG_PATIENCE: Duration = Duration::from_secs(5);
/// How long a run that has just begun may take to be registered: an election may come first.
const REGISTER_PATIENCE: Duration = Duration::from_secs(5);
/// Volumes that were never created are forgotten when there are so many.
const GIVEN_UP_MAX: usize = 64;
/// How long files that are being opened are waited for.
const OPENING_PATIENCE: Duration = Duration::from_secs(5);

/// In the node's directory: data whose metadata is lost is compared with its volume at the next start.
pub const COMPARE_FILE: &str = "compare";

/// The node.
pub struct Node {
    /// Its config file.
    pub config: NodeConfig,
    /// The control plane.
    pub control: Control,
    /// Whom it lets in.
    pub trust: Arc<Trust>,
    /// Whom it has turned away.
    pub refusals: Arc<Refusals>,
    /// Its events.
    pub events: Arc<EventLog>,
    /// Boot id of the operating system.
    pub os_boot: u128,
    /// Which clients may write to the volumes served here.
    pub attachments: Attachments,
    /// What its NBD clients do; `None` on a witness.
    pub clients: Option<Arc<Misbehaviour>>,
    volumes: Mutex<BTreeMap<VolumeId, Slot>>,
    /// Volumes about to be created whose operator gives up what lies at their place here.
    given_up: Mutex<BTreeSet<VolumeId>>,
    /// Creations of volumes that take disks here.
    pub creations: Creations,
    /// What `/metrics` keeps between scrapes.
    pub metrics: Metrics,
    /// Verifications of the volumes here.
    pub verifications: Verifications,
    stopping: AtomicBool,
    /// The node has rejoined with `--compare`, and has not looked at all its replicas since.
    compares: AtomicBool,
}

/// One volume with a replica here.
struct Slot {
    name: String,
    /// The name by which its files are known.
    home: String,
    phase: Phase,
    /// Why the copy failed that was open before, and is still there.
    failed: Option<String>,
    /// It does not run because there was no space left.
    lacks_room: bool,
    /// It was the volume's since this run was registered.
    is_current: bool,
}

enum Phase {
    /// Its files are being opened.
    Opening,
    /// Its reactor runs.
    Running(Running),
    /// It cannot run; why.
    Failed(String),
    /// It is no replica any more, and its files are being removed.
    Leaving,
}

/// How a replica comes to its files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opening {
    /// With those that are there; new ones if there are none, and nothing of anybody else's is in the way.
    AsFound,
    /// The same, but an operator takes what a disk holds for the volume's last copy.
    Claimed,
    /// With new ones, over whatever a disk holds.
    Anew,
    /// With the data that is there, of which nothing is believed.
    Doubted,
}

struct Running {
    handle: VolumeHandle,
    nature: Nature,
    count: written::Count,
    sessions: sessions::Redial,
    /// Carries what its thread says, until that has ended: to hand its role over it needs the control plane.
    pump: AbortHandle,
}

/// What a volume's thread tells the node.
pub enum FromVolume {
    /// Ask the control plane.
    Propose(Proposal),
    /// Something happened.
    Event(blkrepl_engine::replica::Event),
    /// The session to a node is over.
    SessionLost(NodeId),
    /// TLS has refused what came over a connection: the reason's name, and its text.
    Refused(&'static str, String),
    /// The published status changed.
    Status(Arc<ReplicaStatus>),
}

/// The hooks of a volume's thread: everything goes into a channel, nothing waits.
pub struct Hooks(pub mpsc::UnboundedSender<FromVolume>);

impl reactor::VolumeHooks for Hooks {
    // A closed channel means that the node is stopping: nobody wants to know any more.
    fn propose(&mut self, proposal: Proposal) {
        let _stopping = self.0.send(FromVolume::Propose(proposal));
    }
    fn event(&mut self, event: blkrepl_engine::replica::Event) {
        let _stopping = self.0.send(FromVolume::Event(event));
    }
    fn session_lost(&mut self, node: NodeId) {
        let _stopping = self.0.send(FromVolume::SessionLost(node));
    }
    fn refused(&mut self, reason: &'static str, text: &str) {
        let _stopping = self.0.send(FromVolume::Refused(reason, text.to_owned()));
    }
    fn status_changed(&mut self, status: Arc<ReplicaStatus>) {
        let _stopping = self.0.send(FromVolume::Status(status));
    }
}

impl Node {
    /// A node whose volumes are not opened yet.
    pub fn new(
        config: NodeConfig,
        control: Control,
        trust: Arc<Trust>,
        events: Arc<EventLog>,
        os_boot: u128,
        clients: Option<Arc<Misbehaviour>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            verifications: Verifications::load(&config.dir),
            compares: AtomicBool::new(config.dir.join(COMPARE_FILE).exists()),
            config,
            control,
            refusals: Arc::clone(&trust.refusals),
            trust,
            events,
            os_boot,
            attachments: Attachments::new(),
            clients,
            volumes: Mutex::default(),
            given_up: Mutex::default(),
            creations: Creations::default(),
            metrics: Metrics::default(),
            stopping: AtomicBool::new(false),
        })
    }

    /// This node and this run.
    pub fn me(&self) -> Member {
        Member { node: self.config.id, incarnation: self.incarnation() }
    }

    /// This run.
    pub fn incarnation(&self) -> Incarnation {
        self.control.incarnation()
    }

    /// Cluster state as applied here.
    pub fn state(&self) -> Arc<ClusterState> {
        self.control.cluster_state().borrow().clone()
    }

    /// Waits until the entry at a log index is applied here; false if that takes longer than `limit`.
    pub async fn applied(&self, index: LogIndex, limit: Duration) -> bool {
        let mut states = self.control.cluster_state();
        let shown = states.wait_for(|state| state.applied >= index);
        matches!(tokio::time::timeout(limit, shown).await, Ok(Ok(_)))
    }

    /// Waits a while for cluster state to know this run. A command that names a run is refused before that, and a node
    /// answers as soon as it has started.
    pub async fn wait_registered(&self, run: Member) {
        let mut states = self.control.cluster_state();
        let known = states.wait_for(|state| state.newest(run.node) >= Some(run.incarnation));
        let _refused_later = tokio::time::timeout(REGISTER_PATIENCE, known).await;
    }

    /// The node has a lease at this moment.
    pub fn has_lease(&self) -> bool {
        self.control.leases().borrow().until > boot_time()
    }

    /// The node has begun to stop.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// The reactor of a volume, if it runs here.
    pub fn handle(&self, volume: VolumeId) -> Option<VolumeHandle> {
        match &self.lock().get(&volume)?.phase {
            Phase::Running(running) => Some(running.handle.clone()),
            _ => None,
        }
    }

    /// What lies under the data of a volume that runs here.
    pub fn nature(&self, volume: VolumeId) -> Option<Nature> {
        match &self.lock().get(&volume)?.phase {
            Phase::Running(running) => Some(running.nature),
            _ => None,
        }
    }

    /// Why a volume's replica does not run here, if it failed.
    pub fn failure(&self, volume: VolumeId) -> Option<String> {
        match &self.lock().get(&volume)?.phase {
            Phase::Failed(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// What this node says of its replicas.
    pub fn own_replicas(&self) -> OwnReplicas {
        let replicas = self
            .lock()
            .iter()
            .map(|(&volume, slot)| match &slot.phase {
                Phase::Opening | Phase::Leaving => OwnReplica::idle(volume, None),
                Phase::Failed(reason) => OwnReplica::idle(volume, Some(reason.clone())),
                Phase::Running(r) => {
                    let status = r.handle.status();
                    let ended = r.handle.is_stopped() && !self.is_stopping();
                    let failure = ended.then(|| {
                        let why = status.failure.clone().unwrap_or_else(|| "see the log".to_string());
                        format!("its thread ended: {why}; restart the node")
                    });
                    OwnReplica::running(volume, (*status).clone(), failure, r.handle.meters())
                }
            })
            .collect();
        let blocked = self.control.leader_view().map(|v| v.blocked.into_iter().collect()).unwrap_or_default();
        let clients = self.clients.as_ref().map(|clients| clients.counts()).unwrap_or_default();
        let flush = self.control.flush_time();
        let flush_ms = u64::try_from(flush.as_millis()).ok().filter(|_| !flush.is_zero());
        let (tls, refusals) = (Some(self.trust.view()), self.refusals.counts());
        let verified = self.verifications.summaries();
        OwnReplicas {
            replicas,
            blocked,
            refused: self.control.refused(),
            clients,
            flush_ms,
            tls,
            refusals,
            verified,
        }
    }

    /// Follows cluster state and leases until the task is dropped.
    pub async fn follow(self: Arc<Self>) {
        self.at_each_change(|state, lease| {
            self.follow_once(state, lease);
            self.attachments.follow(&self, state);
        })
        .await;
    }

    /// Gives cluster state and lease to `act`, now and whenever one of them changes, until the control plane ends.
    async fn at_each_change(&self, act: impl Fn(&ClusterState, &LeaseSnapshot)) {
        let mut states = self.control.cluster_state();
        let mut leases = self.control.leases();
        loop {
            // The lease is read before the state: the state is then no older than the lease needs.
            let lease = leases.borrow_and_update().clone();
            let state = states.borrow_and_update().clone();
            act(&state, &lease);
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                changed = leases.changed() => if changed.is_err() { return },
            }
        }
    }

    fn follow_once(self: &Arc<Self>, state: &ClusterState, lease: &LeaseSnapshot) {
        let stopping = self.is_stopping();
        // From here on the state is no older than this run.
        let is_current = state.is_newest(self.me());
        self.creations.follow(state);
        let mut volumes = self.lock();
        for (&id, record) in &state.volumes {
            if record.replica(self.config.id).is_none() {
                continue;
            }
            if let Some(slot) = volumes.get_mut(&id) {
                slot.is_current |= is_current;
                slot.name.clone_from(&record.name);
            }
            match volumes.get_mut(&id) {
                Some(Slot { phase: Phase::Running(running), .. }) => {
                    forward(&running.handle, state, id, Some(lease));
                    if !stopping {
                        running.sessions.follow(state);
                    }
                }
                Some(_) => {}
                // An older state may lack what the cluster has noted of the replica's disk [R29].
                None if stopping || (!is_current && state.level >= Level::REJOINING) => {}
                None => {
                    let (name, home) = (record.name.clone(), record.home().to_owned());
                    let (phase, failed, lacks_room) = (Phase::Opening, None, false);
                    volumes.insert(id, Slot { name, home, phase, failed, lacks_room, is_current });
                    task::spawn(Arc::clone(self).open(id, Opening::AsFound));
                }
            }
        }
        let is_open = || !volumes.values().any(|slot| matches!(slot.phase, Phase::Opening));
        if self.compares.load(Ordering::Relaxed) && is_current && !stopping && is_open() {
            self.compares.store(false, Ordering::Relaxed);
            let file = self.config.dir.join(COMPARE_FILE);
            task::spawn_blocking(move || std::fs::remove_file(file));
        }
        // Volumes and replicas that are no more.
        volumes.retain(|id, slot| {
            let is_here = state.volumes.get(id).is_some_and(|v| v.replica(self.config.id).is_some());
            // One that is being opened goes once it runs.
            if is_here || matches!(slot.phase, Phase::Leaving | Phase::Opening) {
                return true;
            }
            // Its primary may have told it of a newer config, in which it is a replica again.
            let epoch = state.volumes.get(id).map(|v| v.epoch);
            if let (Phase::Running(running), Some(epoch)) = (&slot.phase, epoch)
                && running.handle.status().epoch > epoch
            {
                return true;
            }
            self.control.remove_volume_report(*id);
            let Phase::Running(running) = std::mem::replace(&mut slot.phase, Phase::Leaving) else {
                return false;
            };
            tracing::info!(volume = slot.name, "no replica here any more; stopping");
            running.end();
            running.pump.abort();
            if slot.is_current {
                let (name, home) = (slot.name.clone(), slot.home.clone());
                task::spawn(Arc::clone(self).remove_files(*id, name, home, running.handle));
            } else {
                let text =
                    "the replica here was taken out of its volume while this node was away; its files stay";
                self.events.record(Some(&slot.name), NewEvent::new("replica_gone", text.to_string()));
            }
            slot.is_current
        });
    }

    /// The operator of a volume that is about to be created gives up what lies at its place here.
    pub fn give_up_content(&self, volume: VolumeId) {
        let mut given_up = lock(&self.given_up);
        if given_up.len() >= GIVEN_UP_MAX {
            given_up.clear();
        }
        given_up.insert(volume);
    }

    /// Where the replica of a volume is here.
    pub fn place(&self, volume: &VolumeRecord) -> files::Place {
        files::Place::of(&self.config, volume.home(), volume.id).called(&self.config, &volume.name)
    }

    /// The other volumes with a replica here than that whose files have this name, and their places.
    pub fn neighbours(&self, home: &str) -> Vec<Neighbour> {
        let state = self.state();
        let others =
            state.volumes.values().filter(|v| v.home() != home && v.replica(self.config.id).is_some());
        others.map(|v| Neighbour { name: v.name.clone(), place: self.place(v) }).collect()
    }

    /// Opens the replica whose files have this name once more if it failed: what was in its way may be gone.
    pub async fn open_again(self: &Arc<Self>, home: &str, how: Opening) {
        let give_up = tokio::time::Instant::now() + OPENING_PATIENCE;
        loop {
            let failed = {
                let mut volumes = self.lock();
                let Some((&id, slot)) = volumes.iter_mut().find(|(_, slot)| slot.home == home) else {
                    return;
                };
                match slot.phase {
                    Phase::Running(_) | Phase::Leaving => return,
                    Phase::Failed(_) => {
                        slot.phase = Phase::Opening;
                        Some(id)
                    }
                    Phase::Opening => None,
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

    /// Opens the files of a volume (or makes them, if there can be none yet) and starts its reactor.
    async fn open(self: Arc<Self>, id: VolumeId, how: Opening) {
        let result = self.try_open(id, how).await;
        let mut volumes = self.lock();
        let Some(slot) = volumes.get_mut(&id) else { return };
        match result {
            Ok(running) if self.is_stopping() => running.end(),
            Ok(running) => {
                let (state, lease) = {
                    let lease = self.control.leases().borrow().clone();
                    (self.state(), lease)
                };
                forward(&running.handle, &state, id, Some(&lease));
                running.sessions.follow(&state);
                slot.phase = Phase::Running(running);
            }
            Err(error) => {
                let reason =
                    format!("{}{}", crate::process::errors::chain(&error), give_up_hint(&error, &slot.name));
                self.events.record(
                    Some(&slot.name),
                    NewEvent::new("volume_failed", format!("the replica here cannot be used: {reason}")),
                );
                slot.phase = Phase::Failed(reason.clone());
                slot.lacks_room = error.chain().any(|cause| cause.downcast_ref().is_some_and(is_full));
                self.control.set_volume_report(id, Health::Unhealthy(reason), ReplicaReport::of_nothing());
            }
        }
    }

    async fn try_open(self: &Arc<Self>, id: VolumeId, how: Opening) -> anyhow::Result<Running> {
        let state = self.state();
        let view = state.config_view(id).ok_or_else(|| anyhow::anyhow!("the volume is gone"))?;
        let record = state.volumes.get(&id).ok_or_else(|| anyhow::anyhow!("the volume is gone"))?;
        let name = record.name.clone();
        let place = self.place(record);
        let (me, os_boot) = (self.me(), self.os_boot);
        let given_up = lock(&self.given_up).remove(&id);
        let (noted, compares) = (state.written(id, me.node), self.compares.load(Ordering::Relaxed));
        let neighbours = self.neighbours(record.home());
        let opened = task::spawn_blocking(move || {
            let wanted = files::Wanted {
                view: &view,
                me,
                os_boot,
                neighbours,
                claimed: how == Opening::Claimed,
                noted,
            };
            match how {
                Opening::AsFound if compares && place.lacks_metadata() => {
                    files::open_doubted(&place, &wanted)
                }
                Opening::AsFound if given_up => {
                    target::check_free(&place, &wanted.neighbours).map_err(FilesError::Unfit)?;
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
        let opened = opened?;
        let (nature, count) = (opened.nature, written::Count::new(opened.writes()));
        for note in &opened.notes {
            self.events.record(Some(&name), NewEvent::new("opened", note.clone()));
        }
        let (to_node, from_volume) = mpsc::unbounded_channel();
        let hooks = Box::new(Hooks(to_node));
        let failed = self.lock().get(&id).and_then(|slot| slot.failed.clone());
        let idle_max = self.config.nbd.idle_timeout;
        let starting =
            task::spawn_blocking(move || files::start(opened, me, os_boot, failed, idle_max, hooks));
        let handle = starting.await.map_err(|e| anyhow::anyhow!("starting it panicked: {e}"))??;
        let redial = sessions::Redial::start(Arc::clone(self), id, handle.clone());
        let pump = task::spawn(Arc::clone(self).pump(id, name, handle.clone(), redial.clone(), from_volume));
        Ok(Running { handle, nature, count, sessions: redial, pump: pump.abort_handle() })
    }

    /// Carries what a volume's thread says to where it belongs.
    async fn pump(
        self: Arc<Self>,
        id: VolumeId,
        name: String,
        handle: VolumeHandle,
        redial: sessions::Redial,
        mut from: mpsc::UnboundedReceiver<FromVolume>,
    ) {
        let status = handle.status();
        self.control.set_volume_report(id, status.health.clone(), status.report);
        while let Some(message) = from.recv().await {
            match message {
                FromVolume::Propose(proposal) => {
                    task::spawn(Arc::clone(&self).propose(proposal, handle.clone()));
                }
                FromVolume::Event(event) => {
                    let state = self.state();
                    let name = state.volumes.get(&id).map_or(&name, |volume| &volume.name);
                    self.events.record(Some(name), describe(&event, |n| node_name(&state, n)));
                }
                FromVolume::SessionLost(node) => redial.lost(node),
                FromVolume::Refused(reason, text) => {
                    self.refusals.note(reason, format_args!("an open connection: {text}"))
                }
                FromVolume::Status(status) => {
                    self.control.set_volume_report(id, status.health.clone(), status.report);
                }
            }
        }
        // The thread ended: cleanly if the node or the replica was to end, else it failed and must not be vouched for
        // any more.
        if !self.is_stopping() && self.handle(id).is_some() {
            let status = handle.status();
            let why = status.failure.clone().unwrap_or_else(|| "its thread ended".to_string());
            self.events.record(
                Some(&name),
                NewEvent::new("volume_failed", format!("the replica here runs no longer: {why}")),
            );
            self.control.set_volume_report(id, Health::Unhealthy(why), status.report);
        }
    }

    async fn propose(self: Arc<Self>, proposal: Proposal, handle: VolumeHandle) {
        let outcome = self.control.propose(proposal).await;
        let mut states = self.control.cluster_state();
        if outcome == ProposalOutcome::Applied {
            let beyond = |s: &Arc<ClusterState>| {
                s.volumes.get(&proposal.volume).is_none_or(|v| v.epoch > proposal.expected_epoch)
            };
            if tokio::time::timeout(CONFIG_PATIENCE, states.wait_for(beyond)).await.is_err() {
                tracing::warn!("the config of a proposal that was applied has not arrived here yet");
            }
        }
        // The config that shows the outcome goes first; both in one go, so nothing comes between.
        let state = states.borrow().clone();
        forward(&handle, &state, proposal.volume, None);
        handle.proposal_outcome(proposal.id, outcome);
    }

    /// Stops every volume cleanly; names those that did not manage within `limit`.
    pub async fn stop_volumes(&self, limit: Duration) -> Vec<String> {
        self.stopping.store(true, Ordering::Relaxed);
        let running: Vec<(String, files::Place, VolumeHandle)> = self
            .lock()
            .iter()
            .filter_map(|(&id, slot)| match &slot.phase {
                Phase::Running(r) => {
                    r.end();
                    let place = files::Place::of(&self.config, &slot.home, id);
                    Some((slot.name.clone(), place, r.handle.clone()))
                }
                _ => None,
            })
            .collect();
        let waiting = task::spawn_blocking(move || {
            let end = std::time::Instant::now() + limit;
            let mut late = Vec::new();
            for (name, place, handle) in running {
                if !handle.wait_stopped(end.saturating_duration_since(std::time::Instant::now())) {
                    late.push(name);
                } else if let Err(error) = files::seal(&place) {
                    tracing::debug!(volume = name, %error, "closed without a seal");
                }
            }
            late
        });
        waiting.await.unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Slot>> {
        lock(&self.volumes)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while it holds one of these, and what they guard is valid at every step.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Running {
    /// Begins a clean stop.
    fn end(&self) {
        self.sessions.end();
        self.handle.stop();
    }
}

/// Config first, then the lease that was granted under it, always.
fn forward(handle: &VolumeHandle, state: &ClusterState, id: VolumeId, lease: Option<&LeaseSnapshot>) {
    let Some(view) = state.config_view(id) else { return };
    handle.config(view);
    if let Some(until) = lease.and_then(|l| l.until(id)) {
        handle.lease(Lease { until });
    }
}

/// How to give a copy up that cannot be opened, where that may be what is wanted.
fn give_up_hint(error: &anyhow::Error, name: &str) -> String {
    use blkrepl_engine::reactor::OpenError as E;
    match error.downcast_ref::<FilesError>() {
        Some(FilesError::Content(_)) => format!(
            ". It was not overwritten. On this node, `blkrepl volume recreate {name} --discard-data` gives it up, and \
             `--compare` instead keeps what is equal to the volume's content. If no other replica runs, this content \
             can become the volume's: type `--compare` first, unless this node alone was in sync, then `blkrepl \
             promote {name} --force`"
        ),
        Some(FilesError::Engine(E::Missing { part: reactor::Part::Meta, .. })) => format!(
            ". On this node, `blkrepl volume recreate {name} --compare` keeps what is equal to the volume's content, \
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
             --discard-data` on this node"
        ),
        _ => String::new(),
    }
}
