//! What the planner remembers between two decisions. A new leader begins without it, apart from the
//! [outages](crate::jobs::Jobs::outages) that its predecessors have recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{NodeId, VolumeId};

use super::facts::{Condition, Facts};
use super::place::Failures;
use crate::refusal::Refusal;
use crate::state::ClusterState;
use crate::state::pools::{Backing, PoolLimits};

/// The first pause after a failure that may pass by itself. Each further failure doubles a pause.
const SHORT_PAUSE: Duration = Duration::from_millis(250);
/// The first pause after any other failure.
const LONG_PAUSE: Duration = Duration::from_secs(4);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The first and the longest time for which a node gets no copy, after one has failed there.
const BAR: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));
/// A replica that has made no progress for so long counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The least time by which an outage on record grows, in seconds.
const OUTAGE_STEP_MIN_S: u64 = 5;
/// A failure is forgotten when its pause has been over for so long.
const FORGET_TIMEOUT: Duration = Duration::from_secs(3600);

/// What has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// A step of this volume, wherever it would lead.
    Volume(VolumeId),
    /// The addition of this replica.
    Replica(VolumeId, NodeId),
    /// A copy to this node, which had begun.
    Node(NodeId),
    /// A step of this job that concerns no volume.
    Job(u64),
}

/// Why something cannot be done now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    /// The reason.
    pub refusal: Refusal,
    /// It may be gone within seconds, as in a failover.
    pub may_pass: bool,
}

impl From<Refusal> for Obstacle {
    fn from(refusal: Refusal) -> Self {
        Self { may_pass: refusal.is_temporary(), refusal }
    }
}

#[derive(Clone, Debug)]
struct Setback {
    obstacle: Obstacle,
    count: u32,
    /// The end of the pause.
    until: Duration,
}

/// For how long a replica that is not in sync has made no progress.
#[derive(Clone, Copy, Debug)]
struct Stall {
    /// The time that is the replica's fault.
    length: Duration,
    /// The time for which its volume has been without a primary that serves it.
    unserved: Duration,
    /// Its node was barred for it.
    is_blamed: bool,
    /// It is still in the in-sync set, as the last member of a volume that nobody serves is.
    is_member: bool,
    seen: Duration,
    /// The best figures so far. A resync that begins again and again does not beat them.
    most_done: u64,
    least_lacking: u64,
}

impl Stall {
    fn new(now: Duration) -> Self {
        Self {
            length: Duration::ZERO,
            unserved: Duration::ZERO,
            is_blamed: false,
            is_member: false,
            seen: now,
            most_done: 0,
            least_lacking: u64::MAX,
        }
    }
}

/// The replicas of one node that are down, in seconds.
struct Outage {
    /// The shortest of their stalls.
    length: u64,
    /// The shortest and the longest restore-after time of their volumes.
    shortest: u64,
    longest: u64,
}

/// The places that operators offer for replicas.
#[derive(Clone, Debug, Default, PartialEq)]
struct Offer {
    nodes: BTreeSet<NodeId>,
    pools: BTreeMap<NodeId, BTreeMap<String, Backing>>,
    limits: BTreeMap<String, PoolLimits>,
    emptied: BTreeSet<(NodeId, String)>,
}

impl Offer {
    fn of(state: &ClusterState) -> Self {
        Self {
            nodes: Self::nodes_of(state).collect(),
            pools: state.pools.by_node.clone(),
            limits: state.pools.limits.clone(),
            emptied: state.jobs.emptied_pools.clone(),
        }
    }

    fn nodes_of(state: &ClusterState) -> impl Iterator<Item = NodeId> {
        state.nodes.keys().copied().filter(|node| state.does_full_part(*node))
    }

    /// Compares without copying, because each decision asks.
    fn is_that_of(&self, state: &ClusterState) -> bool {
        let Self { nodes, pools, limits, emptied } = self;
        Self::nodes_of(state).eq(nodes.iter().copied())
            && *pools == state.pools.by_node
            && *limits == state.pools.limits
            && *emptied == state.jobs.emptied_pools
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    offer: Offer,
    stalls: BTreeMap<(VolumeId, NodeId), Stall>,
    /// When it was first seen that an operator has removed a lost replica.
    discards: BTreeMap<(VolumeId, NodeId), Duration>,
    setbacks: BTreeMap<Subject, Setback>,
    /// The outages on record are taken in.
    has_observed: bool,
}

impl Memory {
    /// All replicas are in sync, so the next outage gets its full time.
    pub(super) fn forget_stalls(&mut self) {
        self.stalls.clear();
        self.discards.clear();
        self.forgive_volumes();
        self.has_observed = true;
    }

    fn forgive_volumes(&mut self) {
        self.setbacks.retain(|subject, _| !matches!(subject, Subject::Volume(_)));
    }

    /// Takes new facts in. Only the replicas in them keep their times.
    pub(super) fn observe(&mut self, state: &ClusterState, facts: &Facts, now: Duration) {
        let before = std::mem::take(&mut self.stalls);
        // A volume that has found no place need not wait for the end of its pause.
        if !self.offer.is_that_of(state) {
            self.offer = Offer::of(state);
            self.forgive_volumes();
        }
        // The last failure of a volume may name a lost replica that is back.
        let is_member = |id, node| state.volumes.get(&id).is_some_and(|volume| volume.member(node).is_some());
        for (&(id, node), stall) in &before {
            let is_back = match facts.volumes.get(&id) {
                Some(volume) => volume.replicas.get(&node) == Some(&Condition::InSync),
                None => !stall.is_member,
            };
            if is_back && is_member(id, node) {
                self.setbacks.remove(&Subject::Volume(id));
            }
        }
        let discards = std::mem::take(&mut self.discards);
        let is_first = !std::mem::replace(&mut self.has_observed, true);
        for (&id, volume) in &facts.volumes {
            if let Some(node) = state.volumes.get(&id).and_then(|it| it.wish.as_ref()?.discarded) {
                self.discards.insert((id, node), discards.get(&(id, node)).copied().unwrap_or(now));
            }
            for (&node, condition) in volume.replicas.iter().filter(|(_, it)| **it != Condition::InSync) {
                let new = Stall::new(now);
                let recorded = if is_first && condition.is_down() { state.jobs.outage(node) } else { 0 };
                let inherited = Stall { length: Duration::from_secs(recorded), ..new };
                let old = before.get(&(id, node)).copied().unwrap_or(inherited);
                let passed = now.saturating_sub(old.seen);
                let longer = old.length + passed;
                let stall = match *condition {
                    Condition::Away => Stall { length: longer, is_blamed: old.is_blamed, ..new },
                    Condition::Failed(_) => Stall { length: longer, ..old },
                    Condition::Behind { done, lacks } if volume.is_served => {
                        let most_done = done.max(old.most_done);
                        let least_lacking = lacks.unwrap_or(u64::MAX).min(old.least_lacking);
                        let advances = (most_done, least_lacking) != (old.most_done, old.least_lacking);
                        let length = if advances || mutated(Mutation::L3) { Duration::ZERO } else { longer };
                        Stall { length, most_done, least_lacking, ..old }
                    }
                    // It is not the replica's fault.
                    _ => old,
                };
                let unserved = if volume.is_served { Duration::ZERO } else { old.unserved + passed };
                let is_member = is_member(id, node);
                self.stalls.insert((id, node), Stall { seen: now, unserved, is_member, ..stall });
            }
        }
        self.setbacks.retain(|subject, setback| {
            let exists = match subject {
                Subject::Volume(id) | Subject::Replica(id, _) => state.volumes.contains_key(id),
                Subject::Node(node) => state.nodes.contains_key(node),
                Subject::Job(id) => state.jobs.running().any(|job| job.id == *id),
            };
            exists && now < setback.until + FORGET_TIMEOUT
        });
    }

    /// The outages that the next leader has to know, if those on record are out of date. So an election postpones a
    /// rebuild by at most an eighth of its time.
    pub(super) fn outages(&self, state: &ClusterState, facts: &Facts) -> Option<Vec<(NodeId, u64)>> {
        let mut down = BTreeMap::new();
        for (&(id, node), stall) in &self.stalls {
            let condition = facts.volumes.get(&id).and_then(|volume| volume.replicas.get(&node));
            if let Some(rebuild) = state.pools.rebuilds.get(&id)
                && condition.is_some_and(Condition::is_down)
            {
                let outage =
                    down.entry(node).or_insert(Outage { length: u64::MAX, shortest: u64::MAX, longest: 0 });
                outage.length = stall.length.as_secs().min(outage.length);
                outage.shortest = rebuild.after_s.min(outage.shortest);
                outage.longest = rebuild.after_s.max(outage.longest);
            }
        }
        let rounded = down.into_iter().map(|(node, outage)| {
            let recorded = state.jobs.outage(node);
            // Beyond the shortest time, the steps grow, so that a long outage costs few commits.
            let step = (outage.shortest.max(recorded) / 8).max(OUTAGE_STEP_MIN_S);
            let length = outage.length.min(outage.longest);
            let is_up_to_date = (recorded..recorded.saturating_add(step)).contains(&length);
            (node, if is_up_to_date { recorded } else { length })
        });
        let all = Vec::from_iter(rounded.filter(|(_, length)| *length > 0));
        (all != state.jobs.outages).then_some(all)
    }

    /// For how long a replica has made no progress; `None` if it is in sync, or nothing is known of it.
    pub(super) fn stall(&self, volume: VolumeId, node: NodeId) -> Option<Duration> {
        self.stalls.get(&(volume, node)).map(|stall| stall.length)
    }

    /// The time since an operator has removed this lost replica.
    pub(super) fn since_discard(&self, volume: VolumeId, node: NodeId, now: Duration) -> Option<Duration> {
        self.discards.get(&(volume, node)).map(|since| now.saturating_sub(*since))
    }

    /// True if a replica has made no progress for a long time, whatever the cause.
    pub(super) fn is_stalled(&self, volume: VolumeId, node: NodeId) -> bool {
        self.stalls
            .get(&(volume, node))
            .is_some_and(|stall| stall.length.max(stall.unserved) >= STALL_TIMEOUT)
    }

    /// True while a node gets no replica of a volume, because a copy has failed there.
    pub(super) fn is_barred(&self, volume: VolumeId, node: NodeId, now: Duration) -> bool {
        self.failures(volume, now).get(&node).is_some_and(|failures| failures.bar.is_some())
    }

    /// Bars the node of a copy that has failed. Each copy counts once, however long its removal takes.
    pub(super) fn blame(&mut self, volume: VolumeId, node: NodeId, obstacle: Obstacle, now: Duration) {
        if let Some(stall) = self.stalls.get_mut(&(volume, node))
            && !std::mem::replace(&mut stall.is_blamed, true)
        {
            self.fail(Subject::Node(node), obstacle, now);
        }
    }

    /// Notes a failure. Failures during a pause count as one.
    pub(super) fn fail(&mut self, subject: Subject, obstacle: Obstacle, now: Duration) {
        if self.pause(subject, now).is_some() {
            return;
        }
        let count = self.setbacks.get(&subject).map_or(0, |setback| setback.count);
        let (first, longest) = match subject {
            Subject::Node(_) => BAR,
            _ if obstacle.may_pass => (SHORT_PAUSE, PAUSE_MAX),
            _ => (LONG_PAUSE, PAUSE_MAX),
        };
        let until = now + first.saturating_mul(1 << count.min(16)).min(longest);
        self.setbacks.insert(subject, Setback { obstacle, count: count.saturating_add(1), until });
    }

    pub(super) fn forgive(&mut self, subject: Subject) {
        self.setbacks.remove(&subject);
    }

    /// Forgets all failures. An operator who begins a job may have mended their cause, and a dry run knows none [L7].
    pub(super) fn forgive_all(&mut self) {
        self.setbacks.clear();
    }

    /// The last failure, while the pause after it lasts.
    pub(super) fn pause(&self, subject: Subject, now: Duration) -> Option<&Obstacle> {
        self.setbacks.get(&subject).filter(|setback| now < setback.until).map(|setback| &setback.obstacle)
    }

    /// The failures of copies to each node that count for a volume.
    pub(super) fn failures(&self, volume: VolumeId, now: Duration) -> BTreeMap<NodeId, Failures> {
        let [first, last] = [NodeId(0), NodeId(u64::MAX)];
        let own = self.setbacks.range(Subject::Replica(volume, first)..=Subject::Replica(volume, last));
        let mut all = BTreeMap::<NodeId, Failures>::new();
        for (subject, setback) in own.chain(self.setbacks.range(Subject::Node(first)..=Subject::Node(last))) {
            let (Subject::Replica(_, node) | Subject::Node(node)) = subject else { continue };
            let failures = all.entry(*node).or_default();
            failures.count = failures.count.saturating_add(setback.count);
            if now < setback.until {
                failures.bar.get_or_insert_with(|| setback.obstacle.refusal.clone());
            }
        }
        all
    }
}
