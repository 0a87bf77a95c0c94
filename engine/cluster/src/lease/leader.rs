//! The leader's side of leases. One lease table serves one leadership; a new leadership starts with an empty table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Epoch, Incarnation, LogIndex, Member, Nanos, NodeId, VolumeId};

use super::{LeaseGrant, LeaseView, with_drift};
use crate::command::Leadership;
use crate::refused::Refused;
use crate::state::ClusterState;

/// The id of one exclusion: a volume, or a whole node, that the leader leaves out of its lease grants while a proposal
/// is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExclusionId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Granted {
    incarnation: Incarnation,
    until: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Exclusion {
    volume: VolumeId,
    node: NodeId,
    expected_epoch: Epoch,
}

/// The leases that one leadership has granted, and the volumes and nodes that it excludes from further grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseTable {
    /// The leadership that this table belongs to; `None` while this node does not lead.
    leadership: Option<Leadership>,
    /// When this node was first seen to lead. Never earlier than the real start of the leadership, so it is safe to
    /// count waits from this time.
    since: Nanos,
    /// No lease is granted until this index is applied: the log may hold changes of primary from before this
    /// leadership.
    must_apply: LogIndex,
    /// The last grant per node.
    grants: BTreeMap<NodeId, Granted>,
    /// The volumes that are excluded from a node's grants while a change of primary is under way.
    proposals: BTreeMap<ExclusionId, Exclusion>,
    /// The same exclusions, by their volume and node.
    held: BTreeSet<(VolumeId, NodeId, ExclusionId)>,
    /// Nodes that get no lease while a new incarnation of theirs, on another machine or after a reboot, is being
    /// registered.
    replaced: BTreeMap<ExclusionId, NodeId>,
    /// The unhealthy replicas. A node's lease grants leave out each volume that is listed here for that node.
    unhealthy: BTreeSet<(VolumeId, NodeId)>,
    /// For each volume that is excluded on a node: when the last lease that still covered the volume ends.
    frozen: BTreeMap<(VolumeId, NodeId), Nanos>,
    /// The lowest log index that a grant may require its node to have applied. It is raised whenever a proposed change
    /// of primary stops excluding a volume from grants, so that a node applies the outcome of that proposal before it
    /// uses a new lease.
    floor: LogIndex,
    /// For each node, the last incarnation whose process is known to have ended [R33]. This is no matter of one
    /// leadership, so it is also recorded while this node does not lead, and is never emptied.
    ended: BTreeMap<NodeId, Incarnation>,
    next_id: u64,
}

/// All that [`LeaseTable::lease_over`] and [`LeaseTable::is_alive`] take from the table and the time. While this and
/// the cluster state stay the same, so do their answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    is_quiet: bool,
    /// The grants that have not expired.
    valid: Vec<(NodeId, Incarnation)>,
    /// The excluded volumes, each with whether its last lease is over.
    frozen: Vec<((VolumeId, NodeId), bool)>,
    ended: BTreeMap<NodeId, Incarnation>,
}

impl LeaseTable {
    /// Records that this node has led since `now` or earlier. Does nothing if the leadership is already known;
    /// otherwise empties the table and starts the wait for the leases of earlier leaders. `last_log` is the last log
    /// index, read at `now` or later.
    pub fn became_leader(&mut self, leadership: Leadership, now: Nanos, last_log: LogIndex) {
        if self.leadership == Some(leadership) {
            return;
        }
        *self = Self { leadership: Some(leadership), since: now, must_apply: last_log, ..self.emptied() };
    }

    /// Empties the table, because this node does not lead any more.
    pub fn lost_leadership(&mut self) {
        if self.leadership.is_some() {
            *self = self.emptied();
        }
    }

    /// Keeps counting ids, so that a late `lift` from an older leadership matches no exclusion.
    fn emptied(&mut self) -> Self {
        Self { next_id: self.next_id, ended: std::mem::take(&mut self.ended), ..Self::default() }
    }

    /// Records that the kernel of `member`'s machine has reported the end of its process. Silence, or a connection that
    /// is reset or refused, is no such report [R33]. Returns false if this was known.
    pub fn note_end(&mut self, member: Member) -> bool {
        self.ended.insert(member.node, member.incarnation) != Some(member.incarnation)
    }

    fn has_ended(&self, member: Member) -> bool {
        self.ended
            .get(&member.node)
            .is_some_and(|ended| *ended == member.incarnation || mutated(Mutation::R33))
    }

    /// The leadership whose table this is.
    #[must_use]
    pub fn leadership(&self) -> Option<Leadership> {
        self.leadership
    }

    /// The last log index at the start of this leadership. The cluster state is out of date until this index is
    /// applied.
    #[must_use]
    pub fn must_apply(&self) -> LogIndex {
        self.must_apply
    }

    /// Until this time, a lease that an older leader granted may still be valid [R1].
    #[must_use]
    pub(crate) fn quiet_until(&self, longest: Duration) -> Nanos {
        self.since.after(with_drift(longest))
    }

    /// Grants a lease. `confirmed` is the leadership that a quorum confirmed after the request arrived, and
    /// `read_index` the index that had to be applied after that; `state` is the state applied here now.
    ///
    /// # Errors
    /// The reason why this request gets no lease.
    pub fn grant(
        &mut self,
        state: &ClusterState,
        confirmed: Leadership,
        read_index: LogIndex,
        member: Member,
        nonce: u64,
        now: Nanos,
    ) -> Result<LeaseGrant, Refused> {
        let Member { node, incarnation } = member;
        if self.leadership != Some(confirmed) {
            return Err(Refused::WrongState("the leader has not settled; ask again".into()));
        }
        if state.applied < self.must_apply.max(read_index) {
            return Err(Refused::WrongState("the leader has not applied its log; ask again".into()));
        }
        if !state.is_newest(member) {
            // [R2]: an older incarnation gets no lease, and its earlier lease is over anyway.
            return Err(Refused::WrongState(format!(
                "{node} run {incarnation} is not the newest registered; register first"
            )));
        }
        if self.replaced.values().any(|replaced| *replaced == node) {
            return Err(Refused::WrongState(format!("another run of {node} is being registered; ask again")));
        }
        let until = now.after(with_drift(state.lease));
        let granted = self.grants.entry(node).or_insert(Granted { incarnation, until });
        // If the lease length was reduced, the previous grant may end later than this one. Keep the later end.
        let earlier = if granted.incarnation == incarnation { granted.until } else { Nanos(0) };
        *granted = Granted { incarnation, until: until.max(earlier) };
        let excluded = self.excluded(node);
        Ok(LeaseGrant {
            node,
            incarnation,
            nonce,
            length: state.lease,
            excluded,
            applied: state.applied.max(self.floor),
        })
    }

    /// Volumes excluded from the grants of `node`.
    #[must_use]
    pub fn excluded(&self, node: NodeId) -> Vec<VolumeId> {
        self.frozen.keys().filter(|(_, n)| *n == node).map(|(volume, _)| *volume).collect()
    }

    /// Excludes a volume from a node's grants, from now until the outcome of a proposal that expects `expected_epoch`
    /// is known. Several exclusions may be held at once.
    pub fn exclude(&mut self, volume: VolumeId, node: NodeId, expected_epoch: Epoch) -> ExclusionId {
        let id = ExclusionId(self.next_id);
        self.next_id += 1;
        self.freeze(volume, node);
        self.held.insert((volume, node, id));
        self.proposals.insert(id, Exclusion { volume, node, expected_epoch });
        id
    }

    /// Excludes a volume from its primary's grants for a change of primary, if the primary's lease is over. Excludes
    /// first and checks the lease afterwards: otherwise a grant could come between the two steps [R1].
    pub fn exclude_if_over(
        &mut self,
        state: &ClusterState,
        volume: VolumeId,
        primary: Member,
        epoch: Epoch,
        now: Nanos,
    ) -> Option<ExclusionId> {
        let id = self.exclude(volume, primary.node, epoch);
        if self.lease_over(state, volume, primary, now) {
            return Some(id);
        }
        self.lift(id, LogIndex(0));
        None
    }

    /// Stops granting leases to `node` until it is known whether the cluster state has accepted a new incarnation of
    /// the node [R30]. Returns `None`, and changes nothing, if the node may still hold a valid lease.
    pub fn exclude_node_if_over(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        now: Nanos,
    ) -> Option<ExclusionId> {
        if !self.is_quiet(state, now) || self.grants.get(&node).is_some_and(|granted| now < granted.until) {
            return None;
        }
        let id = ExclusionId(self.next_id);
        self.next_id += 1;
        self.replaced.insert(id, node);
        Some(id)
    }

    /// True if every lease that an older leader granted is over.
    fn is_quiet(&self, state: &ClusterState, now: Nanos) -> bool {
        // An entry that is not applied yet may set a longer lease than the state shows.
        let settled = self.leadership.is_some() && state.applied >= self.must_apply;
        settled && now >= self.quiet_until(state.lease_longest)
    }

    /// Ends the exclusion `id`, which kept a volume or a node out of lease grants during a proposal. Call this once the
    /// proposal was applied at or before the index `applied`, or if the proposal was never handed to Raft.
    pub fn lift(&mut self, id: ExclusionId, applied: LogIndex) {
        self.replaced.remove(&id);
        if let Some(e) = self.proposals.remove(&id) {
            self.floor = self.floor.max(applied);
            self.held.remove(&(e.volume, e.node, id));
            self.thaw(e.volume, e.node);
        }
    }

    /// While a change of primary is proposed, the volume is excluded from a node's leases. Lifts each such exclusion
    /// whose proposal can no longer apply, because the volume has a newer epoch or was deleted.
    pub fn lift_void(&mut self, state: &ClusterState) {
        let void = |e: &Exclusion| state.volumes.get(&e.volume).is_none_or(|v| v.epoch > e.expected_epoch);
        let ids: Vec<_> = self.proposals.iter().filter(|(_, e)| void(e)).map(|(id, _)| *id).collect();
        for id in ids {
            self.lift(id, state.applied);
        }
    }

    /// Records whether a node's replica of a volume is healthy. Grants do not cover an unhealthy replica.
    pub fn set_healthy(&mut self, volume: VolumeId, node: NodeId, healthy: bool) {
        if healthy {
            if self.unhealthy.remove(&(volume, node)) {
                self.thaw(volume, node);
            }
        } else if self.unhealthy.insert((volume, node)) {
            self.freeze(volume, node);
        }
    }

    fn freeze(&mut self, volume: VolumeId, node: NodeId) {
        let until = self.grants.get(&node).map_or(Nanos(0), |g| g.until);
        // Keep the earlier end if the volume is already excluded: no grant since then has covered the volume.
        self.frozen.entry((volume, node)).or_insert(until);
    }

    fn thaw(&mut self, volume: VolumeId, node: NodeId) {
        let any = (volume, node, ExclusionId(0))..=(volume, node, ExclusionId(u64::MAX));
        let held = self.unhealthy.contains(&(volume, node)) || self.held.range(any).next().is_some();
        if !held {
            self.frozen.remove(&(volume, node));
        }
    }

    /// True if `member`'s right to serve `volume` is certainly over: a newer incarnation of its node has registered
    /// [R2], its process has ended [R33], or all leases of older leaders and the last grant that covered the volume
    /// have expired [R1].
    #[must_use]
    pub fn lease_over(&self, state: &ClusterState, volume: VolumeId, member: Member, now: Nanos) -> bool {
        if state.has_restarted(member) || self.has_ended(member) {
            return true;
        }
        if !self.is_quiet(state, now) {
            return false;
        }
        let granted = self.grants.get(&member.node).map_or(Nanos(0), |g| g.until);
        let covered = self.frozen.get(&(volume, member.node)).copied().unwrap_or(granted);
        now >= covered || mutated(Mutation::R1)
    }

    /// How the leases stand at `now`.
    #[must_use]
    pub fn standing(&self, state: &ClusterState, now: Nanos) -> Standing {
        let valid = self.grants.iter().filter(|(_, granted)| now < granted.until);
        Standing {
            is_quiet: self.is_quiet(state, now),
            valid: valid.map(|(node, granted)| (*node, granted.incarnation)).collect(),
            frozen: self.frozen.iter().map(|(which, until)| (*which, now >= *until)).collect(),
            ended: self.ended.clone(),
        }
    }

    /// For the model, whose clock stands still: moves all times back by `by`. An expired lease becomes equal to no
    /// lease.
    #[cfg(feature = "fixture")]
    pub fn age(&mut self, now: Nanos, by: Duration) {
        self.since = self.since.before(by);
        let untils = self.grants.values_mut().map(|g| &mut g.until);
        for until in untils.chain(self.frozen.values_mut()) {
            *until = super::older_until(*until, now, by);
        }
    }

    /// Copies the next exclusion id from `other`, so that two tables that differ only in that id compare equal.
    #[cfg(feature = "fixture")]
    pub fn clone_next_id(&mut self, other: &Self) {
        self.next_id = other.next_id;
    }

    /// True if exactly this incarnation holds an unexpired grant of this leadership, and is not known to have ended.
    #[must_use]
    pub fn is_alive(&self, member: Member, now: Nanos) -> bool {
        let is_valid = |granted: &Granted| granted.incarnation == member.incarnation && now < granted.until;
        self.grants.get(&member.node).is_some_and(is_valid) && !self.has_ended(member)
    }

    /// All leases granted in this leadership.
    pub fn views(&self) -> impl Iterator<Item = LeaseView> + '_ {
        self.grants.iter().map(|(node, g)| LeaseView {
            node: *node,
            incarnation: g.incarnation,
            until: g.until,
        })
    }
}
