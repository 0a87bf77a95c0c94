//! Gives the resyncs from this node their turns; see docs/internals/decisions/resync-queue.md.
//!
//! Each primary publishes what its resyncs need with its status. The [`queue`] ranks these claims and divides the
//! node's [`budget`] among them. Each target is asked how much it can take, because other nodes may resync to it too.
//! While no resync runs, nothing here wakes up.

mod budget;
mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_cluster::{ClusterState, Level};
use blkrepl_core::tally::Durations;
use blkrepl_core::types::{Nanos, NodeId, ReplicaStatus, VolumeId};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_reactor::{VolumeHandle, boot_time};
use tokio::sync::Notify;

use self::budget::{Answers, Budget};
use self::queue::{Queue, Turns};

/// How often the budget is adjusted, and the longest time between two plans.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);
/// The least pause between two plans, so that a burst of claims causes few.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// How often the targets are asked for their room.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// The resyncs from and to this node.
#[derive(Default)]
pub struct Resyncs {
    books: Mutex<Books>,
    changed: Notify,
}

#[derive(Default)]
struct Books {
    replicas: BTreeMap<VolumeId, Enrolled>,
    /// The number of tickets issued.
    tickets: u64,
    queue: Queue,
    budget: Budget,
    /// The shares that each target has offered. A target that has not answered sets no limit.
    rooms: BTreeMap<NodeId, u32>,
    /// The turns that the replicas were last told.
    told: Turns,
}

/// A replica that runs on this node.
struct Enrolled {
    ticket: u64,
    handle: VolumeHandle,
    /// The answers to its clients, as last counted.
    answers: Answers,
}

/// A running replica's access to the queue. Dropping it ends the replica's claims.
pub(super) struct Ticket {
    resyncs: Arc<Resyncs>,
    volume: VolumeId,
    /// Tells this replica from a later replica of the same volume.
    number: u64,
}

impl Ticket {
    /// Takes the claims from a status that the replica has published.
    pub(super) fn note(&self, status: &ReplicaStatus) {
        let claims: Vec<_> = status.peers.iter().filter_map(|p| Some((p.node, p.resync_claim?))).collect();
        let mut books = lock(&self.resyncs.books);
        if self.is_valid(&books) && books.queue.claim(boot_time(), self.volume, &claims) {
            self.resyncs.changed.notify_one();
        }
    }

    fn is_valid(&self, books: &Books) -> bool {
        books.replicas.get(&self.volume).is_some_and(|replica| replica.ticket == self.number)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut books = lock(&self.resyncs.books);
        if self.is_valid(&books) {
            books.forget(self.volume);
        }
    }
}

impl Books {
    fn forget(&mut self, volume: VolumeId) {
        self.replicas.remove(&volume);
        self.told.remove(&volume);
        self.queue.claim(boot_time(), volume, &[]);
    }

    /// Plans the turns, and tells each replica whose turns have changed.
    fn give_turns(&mut self, now: Nanos) {
        let turns = self.queue.plan(now, self.budget.part(now, true), &self.rooms);
        let volumes: BTreeSet<&VolumeId> = turns.keys().chain(self.told.keys()).collect();
        for volume in volumes.into_iter().filter(|volume| turns.get(volume) != self.told.get(volume)) {
            if let Some(replica) = self.replicas.get(volume) {
                replica.handle.set_resync_turns(turns.get(volume).cloned().unwrap_or_default());
            }
        }
        self.told = turns;
    }

    /// The answers to the clients of all volumes since the last call.
    fn count_answers(&mut self, state: &ClusterState) -> Answers {
        let mut new = Answers::default();
        for (volume, replica) in &mut self.replicas {
            let Some(record) = state.volumes.get(volume) else { continue };
            let meters = replica.handle.meters();
            let mut durations = Durations::default();
            [&meters.reads, &meters.writes, &meters.flushes].iter().for_each(|h| durations.add(&h.read()));
            let answers = Answers::of(&durations, record.settings.resync_latency_budget);
            new.all += answers.all.saturating_sub(replica.answers.all);
            new.late += answers.late.saturating_sub(replica.answers.late);
            replica.answers = answers;
        }
        new
    }
}

impl Resyncs {
    /// Makes the resyncs of a replica wait for turns. Call it before the replica gets its first config.
    pub(super) fn enrol(self: &Arc<Self>, volume: VolumeId, handle: &VolumeHandle) -> Ticket {
        handle.set_resync_turns(Vec::new());
        let mut books = lock(&self.books);
        books.forget(volume);
        books.tickets += 1;
        let ticket = books.tickets;
        books
            .replicas
            .insert(volume, Enrolled { ticket, handle: handle.clone(), answers: Answers::default() });
        Ticket { resyncs: Arc::clone(self), volume, number: ticket }
    }

    /// Adds to a replica's status what its queued resyncs wait for.
    pub(super) fn explain(&self, volume: VolumeId, mut status: ReplicaStatus) -> ReplicaStatus {
        for peer in &mut status.peers {
            let Some(waits) = peer.resync_waits.as_mut().filter(|waits| waits.ahead.is_some()) else {
                continue;
            };
            let ahead = lock(&self.books).queue.ahead((volume, peer.node));
            waits.ahead = Some(ahead);
            // The dirty bitmap of a replica that needs a full resync is filled only when that resync begins.
            peer.dirty_bytes = peer.dirty_bytes.max(peer.resync_claim.map_or(0, |claim| claim.bytes_left));
            if ahead > 0 {
                let plural = if ahead == 1 { "" } else { "s" };
                waits.reason =
                    format!("it is queued behind {ahead} other resync{plural} from the primary's node");
            }
        }
        status
    }

    /// The shares that the node `source` may use for its resyncs to this node.
    pub fn room_for(&self, source: NodeId) -> u32 {
        let now = boot_time();
        let mut books = lock(&self.books);
        books.budget.note_source(now, source);
        self.changed.notify_one();
        let sends = !books.queue.is_empty();
        books.budget.part(now, sends)
    }

    /// Gives turns, until the task is dropped.
    pub async fn run(self: Arc<Self>, cluster: Arc<Cluster>) {
        loop {
            self.changed.notified().await;
            // What clients saw before this resync says nothing about it.
            lock(&self.books).count_answers(&cluster.state());
            let mut adjust_at = boot_time().after(ADJUST_INTERVAL);
            let mut ask_at = boot_time();
            loop {
                let now = boot_time();
                if adjust_at <= now {
                    adjust_at = now.after(ADJUST_INTERVAL);
                    let state = cluster.state();
                    let mut books = lock(&self.books);
                    let answers = books.count_answers(&state);
                    books.budget.adjust(answers);
                }
                if ask_at <= now {
                    ask_at = now.after(ASK_INTERVAL);
                    task::spawn(Arc::clone(&self).ask_targets(Arc::clone(&cluster)));
                }
                if !self.plan(now) {
                    break;
                }
                tokio::time::sleep(PAUSE_MIN).await;
                let _or_due = tokio::time::timeout(ADJUST_INTERVAL, self.changed.notified()).await;
            }
        }
    }

    /// Gives turns once. False if no resync from or to this node is left.
    fn plan(&self, now: Nanos) -> bool {
        let mut books = lock(&self.books);
        books.give_turns(now);
        let is_busy = !books.queue.is_empty() || books.budget.sources(now) > 0;
        if !is_busy {
            (books.budget, books.rooms) = Default::default();
        }
        is_busy
    }

    async fn ask_targets(self: Arc<Self>, cluster: Arc<Cluster>) {
        if cluster.state().level < Level::MANY_VOLUMES {
            return;
        }
        let targets: BTreeSet<NodeId> = lock(&self.books).queue.targets().collect();
        let call = calls::ResyncRoom { source: cluster.config.id };
        let calls = targets.into_iter().map(|target| (target, target, call.clone())).collect();
        let answers = cluster.call_all(calls, ASK_INTERVAL).await;
        let rooms = answers.into_iter().filter_map(|(target, room)| Some((target, room.ok()?.max(1))));
        lock(&self.books).rooms = rooms.collect();
    }
}
