//! Asks the nodes of a volume to take one step of a reservation, and judges their reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use blkrepl_api::size::bytes;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::{Member, NodeId, STORE_UNIT, Store, StoreGrowth};
use blkrepl_disks::store::StoreRoom;
use blkrepl_membership::cluster::calls;
use blkrepl_membership::cluster::calls::payload::{Obstacle, SpaceReport, SpaceStep};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_snapshots::STORE_SIZE_MIN;

use crate::operations::Operations;
use crate::operations::pools::POOL_CALL_TIMEOUT;

/// Each node's report on one step, or the error of the call.
pub(super) struct Reports<'a> {
    record: &'a VolumeRecord,
    state: Arc<ClusterState>,
    step: SpaceStep,
    reports: BTreeMap<NodeId, Result<SpaceReport, Refusal>>,
}

fn is_ready(growth: &StoreGrowth, store: Store) -> bool {
    growth.ready.is_some_and(|ready| ready.covers(store))
}

impl<'a> Reports<'a> {
    /// Has the members, and the other replicas on `nodes`, take a step.
    pub(super) async fn gather(
        ops: &Operations,
        record: &'a VolumeRecord,
        nodes: &[NodeId],
        step: SpaceStep,
    ) -> Self {
        let state = ops.state();
        let volume = record.id;
        let replicas = record.replicas.iter().map(|replica| replica.node);
        let meant = replicas.filter(|node| nodes.contains(node) || record.member(*node).is_some());
        let asked =
            meant.map(|node| (node, node, calls::Reserve { volume, known: state.applied, step })).collect();
        let limit = if state.pools.locations(volume).any(Location::is_lvm) {
            POOL_CALL_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        let results = ops.cluster.call_all(asked, limit).await.into_iter();
        let reports =
            results.map(|(node, result)| (node, result.map(|report| *report).map_err(Refusal::from)));
        Self { record, state, step, reports: reports.collect() }
    }

    fn all(&self) -> impl Iterator<Item = (NodeId, &SpaceReport)> {
        self.reports.iter().filter_map(|(node, report)| Some((*node, report.as_ref().ok()?)))
    }

    fn rooms(&self) -> impl Iterator<Item = (String, &StoreRoom)> {
        self.all().filter_map(|(node, report)| Some((self.state.node_label(node), report.room.as_ref()?)))
    }

    /// Leaves out the replicas that are not in sync and cannot take part, as if their nodes were away.
    pub(super) fn without_unfit(mut self) -> Self {
        let record = self.record;
        self.reports.retain(|node, report| {
            record.member(*node).is_some() || report.as_ref().is_ok_and(|report| report.obstacle.is_none())
        });
        self
    }

    /// The nodes that have answered.
    pub(super) fn answered(&self) -> Vec<NodeId> {
        self.all().map(|(node, _)| node).collect()
    }

    /// The sizes of the stores that are being prepared.
    pub(super) fn pending(&self) -> impl Iterator<Item = u64> {
        self.all().filter_map(|(_, report)| report.pending)
    }

    /// The largest store that every node gives without being asked for a size, but at least the smallest store.
    pub(super) fn modest(&self) -> u64 {
        self.rooms().map(|(_, room)| room.modest).min().unwrap_or(u64::MAX).max(STORE_SIZE_MIN)
    }

    /// The largest store that leaves each node room for the writes to its volumes. A pinned snapshot leaves less.
    pub(super) fn affordable(&self, is_for_pin: bool) -> u64 {
        let of = |room: &StoreRoom| match is_for_pin {
            true => room.spare.max(room.most / 2),
            false => room.modest.max(room.spare - room.spare / 10),
        };
        self.rooms().map(|(_, room)| of(room)).min().unwrap_or(0) / STORE_UNIT * STORE_UNIT
    }

    /// Fails, with all reasons, if a node has no place for a store of `size` bytes, or if a member cannot prepare it or
    /// does not answer. `is_unasked`: the store may take at most half of a disk that others use too.
    pub(super) fn check(&self, size: u64, is_unasked: bool) -> Result<(), Refusal> {
        let mut reasons = Vec::new();
        let mut kind = RefusalKind::Failed;
        for (node, report) in &self.reports {
            let name = self.state.node_label(*node);
            let is_member = self.record.member(*node).is_some();
            let why = match report {
                Err(why) if is_member => {
                    if kind == RefusalKind::Failed {
                        kind = RefusalKind::Unreachable;
                    }
                    reasons.push(format!(
                        "{why}, and it is in sync: wait until it answers, or is taken out of the in-sync set"
                    ));
                    None
                }
                Err(_) => None,
                Ok(SpaceReport { obstacle: Some(Obstacle::Room(why)), .. }) => {
                    kind = RefusalKind::NoRoom;
                    Some(why.clone())
                }
                Ok(SpaceReport { obstacle: Some(Obstacle::State(why)), .. }) if is_member => {
                    Some(why.clone())
                }
                Ok(SpaceReport { growth: None, .. }) if is_member => Some(
                    "its replica is in sync by the committed state and does not run; see `blkrepl status`"
                        .into(),
                ),
                // At other steps, a failure stems from an earlier try.
                Ok(SpaceReport { growth: Some(StoreGrowth { failure: Some(why), .. }), .. })
                    if matches!(self.step, SpaceStep::GoOn(_)) =>
                {
                    Some(format!("{why}; its log says more"))
                }
                Ok(SpaceReport { room: Some(room), pending, .. }) => {
                    let fills = is_unasked && pending.is_none() && size > room.modest.max(room.most / 2);
                    let full = || format!("{} would fill its disk; {}", room.path.display(), room.advice);
                    let why = room.check(size).err().map(|why| why.to_string()).or_else(|| fills.then(full));
                    why.inspect(|_| kind = RefusalKind::NoRoom)
                }
                Ok(_) => None,
            };
            reasons.extend(why.map(|why| format!("{name}: {why}")));
        }
        if reasons.is_empty() {
            return Ok(());
        }
        let name = &self.record.name;
        let size = bytes(size);
        Err(kind.with(format!("volume {name} cannot get {size} of snapshot space. {}", reasons.join(". "))))
    }

    /// Fails if a member has restarted, and no failover has followed. The volume then takes no change.
    pub(super) fn check_none_restarted(&self) -> Result<(), Refusal> {
        let name = &self.record.name;
        let mut all = self.all();
        match all.find(|(node, report)| self.record.member(*node).is_some_and(|named| named != report.member)) {
            None => Ok(()),
            Some((node, _)) => Err(RefusalKind::NotInSync.with(format!(
                "volume {name} is not served since {} has restarted, so it gets no snapshot space; see `blkrepl why \
                 {name}`",
                self.state.node_label(node)
            ))),
        }
    }

    /// Names the nodes that are still preparing `store`, with their progress; `None` if there are none.
    pub(super) fn left(&self, store: Store) -> Option<String> {
        let left = self.all().filter(|(_, report)| report.obstacle.is_none()).filter_map(|(node, report)| {
            let growth = report.growth.as_ref().filter(|growth| !is_ready(growth, store))?;
            let name = self.state.node_label(node);
            Some(format!("{name} has prepared {} of {}", bytes(growth.done), bytes(growth.total)))
        });
        let left: Vec<String> = left.collect();
        (!left.is_empty()).then(|| left.join(", "))
    }

    /// The replicas that have prepared `store`.
    pub(super) fn prepared(&self, store: Store) -> Vec<Member> {
        let ready =
            self.all().filter(|(_, report)| report.growth.as_ref().is_some_and(|g| is_ready(g, store)));
        ready.map(|(_, report)| report.member).collect()
    }

    /// Where a store of `size` bytes lies on each node, and what is remarkable there. The text continues a sentence.
    pub(super) fn places(&self, size: u64) -> String {
        let places = self.rooms().map(|(name, room)| format!("{name}:{}", room.path.display()));
        let places = places.collect::<Vec<_>>().join(", ");
        let mut text = if places.is_empty() { places } else { format!(", in {places}") };
        for (name, room) in self.rooms() {
            text.extend(room.remark.as_ref().map(|remark| format!(". On {name}, {remark}")));
            if size > room.spare {
                text += &format!(". On {name}, the volumes may come to need more than the room that is left");
            }
        }
        text
    }

    /// A sentence, with a full stop before it, about each replica that could not take part.
    pub(super) fn absent(&self) -> String {
        let absent =
            self.reports.iter().filter(|(_, report)| !report.as_ref().is_ok_and(|r| r.growth.is_some()));
        let later = |(node, _): (&NodeId, _)| {
            let name = self.state.node_label(*node);
            format!(". The replica on {name} reserves the space when it is back, and needs the room for it")
        };
        absent.map(later).collect()
    }
}
