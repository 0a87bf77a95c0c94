//! All that a run consists of, and its log of commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::time::Duration;

use blkrepl_cluster::planner::{Place, Planner};
use blkrepl_cluster::{Applied, ClusterOp, ClusterState, Command, Refused, RequestId, VolumeRecord, apply};
use blkrepl_core::types::{
    Incarnation, LogIndex, Member, NodeId, Proposal, ProposalId, ProposalKind, VolumeId,
};

use super::fills::{Held, Importer};
use crate::rng::Rng;

/// How often each thing has happened.
pub type Counts = BTreeMap<&'static str, u64>;

/// A rule that is broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule, such as `L2`.
    pub rule: &'static str,
    /// What was seen.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VIOLATION of {}: {}", self.rule, self.text)
    }
}

pub(super) type Checked = Result<(), Violation>;

/// How a disk is doing. In each state it still tells its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Good,
    Hangs,
    FailsWrites,
}

#[derive(Clone, Debug)]
pub(super) struct Disk {
    pub(super) size: u64,
    /// The bytes that other programs have written.
    pub(super) foreign: u64,
    pub(super) health: Health,
    /// An operator or another program has overbooked it, or an operator has allowed that.
    pub(super) may_fill: bool,
}

/// A replica that is not in sync.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag {
    /// The bytes that it takes on its disk.
    pub(super) taken: u64,
    /// The bytes that it has compared or copied.
    pub(super) done: u64,
    pub(super) is_queued: bool,
    pub(super) lacks_room: bool,
}

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) now: Duration,
    pub(super) state: ClusterState,
    pub(super) planner: Planner,
    /// When the planner decides again at the latest.
    pub(super) due: Duration,
    /// The state at its last decision.
    pub(super) decided: LogIndex,
    pub(super) disks: BTreeMap<Place, Disk>,
    /// The nodes that do not answer.
    pub(super) away: BTreeSet<NodeId>,
    /// The nodes whose faults never end.
    pub(super) doomed: BTreeSet<NodeId>,
    /// The bytes that clients have written to each volume.
    pub(super) data: BTreeMap<VolumeId, u64>,
    pub(super) lags: BTreeMap<(VolumeId, NodeId), Lag>,
    /// The copies that each volume was created with, until an operator adds or removes one.
    pub(super) wanted: BTreeMap<VolumeId, usize>,
    /// The replicas that have begun to move since the last dry run: the volume, the old node, and the new place.
    pub(super) moves: Vec<(VolumeId, NodeId, Place)>,
    /// The state when the first job since the last dry run has ended.
    pub(super) at_end_of_job: Option<ClusterState>,
    /// The commands that work on imports.
    pub(super) importers: Vec<Importer>,
    pub(super) snapshots: Vec<Held>,
    /// No fault strikes, and no operator types.
    pub(super) is_calm: bool,
    /// The last tick has changed the state, or has copied data.
    pub(super) is_busy: bool,
    pub(super) counts: Counts,
    pub(super) trace: Option<String>,
}

impl World {
    pub(super) fn new(seed: u64, is_traced: bool) -> Self {
        Self {
            rng: Rng::new(seed),
            now: Duration::ZERO,
            state: ClusterState::default(),
            planner: Planner::default(),
            due: Duration::ZERO,
            decided: LogIndex(0),
            disks: BTreeMap::new(),
            away: BTreeSet::new(),
            doomed: BTreeSet::new(),
            data: BTreeMap::new(),
            lags: BTreeMap::new(),
            wanted: BTreeMap::new(),
            moves: Vec::new(),
            at_end_of_job: None,
            importers: Vec::new(),
            snapshots: Vec::new(),
            is_calm: false,
            is_busy: false,
            counts: Counts::new(),
            trace: is_traced.then(String::new),
        }
    }

    pub(super) fn tell(&mut self, what: fmt::Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            let _cannot_fail = writeln!(trace, "{:>7} s  {what}", self.now.as_secs());
        }
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Fails with a violation of `rule`, unless it `holds`.
    pub(super) fn demand(&self, holds: bool, rule: &'static str, what: fmt::Arguments<'_>) -> Checked {
        if holds {
            Ok(())
        } else {
            Err(Violation { rule, text: format!("after {} s: {what}", self.now.as_secs()) })
        }
    }

    /// Commits a command of a node.
    pub(super) fn commit_as(&mut self, node: NodeId, op: ClusterOp) -> Result<(), Refused> {
        let index = LogIndex(self.state.applied.0 + 1);
        let request = RequestId { node, incarnation: Incarnation::default(), volume: None, number: index.0 };
        let shown = self.trace.as_ref().map(|_| format!("{op:?}")).unwrap_or_default();
        let applied = apply(&mut self.state, index, Command::new(request, op));
        // No request is repeated, so its result need not be kept.
        self.state.recent.clear();
        self.tell(format_args!("{shown}: {applied}"));
        match applied {
            Applied::Done { .. } => Ok(()),
            Applied::Refused(why) => Err(why),
        }
    }

    /// Commits a command, and says whether it has taken effect.
    pub(super) fn commit(&mut self, op: ClusterOp) -> bool {
        self.commit_as(NodeId(1), op).is_ok()
    }

    /// Commits a proposal of a volume's primary.
    pub(super) fn propose(&mut self, volume: VolumeId, kind: ProposalKind) -> bool {
        let record = &self.state.volumes[&volume];
        let Some(by) = record.primary else { return false };
        let id = ProposalId(self.state.applied.0);
        self.commit(ClusterOp::Propose(Proposal { id, volume, expected_epoch: record.epoch, by, kind }))
    }

    pub(super) fn member(&self, node: NodeId) -> Member {
        Member { node, incarnation: self.state.newest(node).unwrap_or_default() }
    }

    pub(super) fn place_of(&self, volume: &VolumeRecord, node: NodeId) -> Place {
        (node, self.state.pool_of(volume, node).map(String::from))
    }

    /// True if a replica's node answers, and its disk works.
    pub(super) fn works(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        !self.away.contains(&node) && self.disks[&self.place_of(volume, node)].health == Health::Good
    }

    pub(super) fn is_served(&self, volume: &VolumeRecord) -> bool {
        volume.primary.is_some_and(|primary| self.works(volume, primary.node))
    }

    pub(super) fn volumes_in<'a>(
        &'a self,
        (node, pool): &'a Place,
    ) -> impl Iterator<Item = &'a VolumeRecord> {
        let is_here = |volume: &&VolumeRecord| {
            volume.replica(*node).is_some() && self.state.pool_of(volume, *node) == pool.as_deref()
        };
        self.state.volumes.values().filter(is_here)
    }

    pub(super) fn taken(&self, volume: &VolumeRecord, node: NodeId) -> u64 {
        match volume.member(node) {
            Some(_) => self.data[&volume.id],
            None => self.lags.get(&(volume.id, node)).map_or(0, |lag| lag.taken),
        }
    }

    pub(super) fn free(&self, place: &Place) -> u64 {
        let disk = &self.disks[place];
        let taken: u64 = self.volumes_in(place).map(|volume| self.taken(volume, place.0)).sum();
        disk.size.saturating_sub(disk.foreign + taken)
    }

    /// The sum of the sizes of the volumes in a place.
    pub(super) fn booked(&self, place: &Place) -> u64 {
        self.volumes_in(place).map(|volume| volume.geometry.size()).sum()
    }

    /// True if a place cannot hold its volumes in full, and `more` bytes.
    pub(super) fn is_overbooked(&self, place: &Place, more: u64) -> bool {
        let disk = &self.disks[place];
        disk.foreign + self.booked(place) + more > disk.size
    }

    /// Notes the disks that are overbooked now, after somebody other than the planner has acted.
    pub(super) fn excuse_overbooked(&mut self) {
        for place in Vec::from_iter(self.disks.keys().filter(|place| self.is_overbooked(place, 0)).cloned()) {
            self.disks.entry(place).and_modify(|disk| disk.may_fill = true);
        }
    }

    pub(super) fn any_node(&mut self) -> NodeId {
        self.rng.pick(&Vec::from_iter(self.state.nodes.keys().copied()))
    }

    pub(super) fn any_volume(&mut self) -> Option<VolumeRecord> {
        let ids = Vec::from_iter(self.state.volumes.keys().copied());
        (!ids.is_empty()).then(|| self.state.volumes[&self.rng.pick(&ids)].clone())
    }
}
