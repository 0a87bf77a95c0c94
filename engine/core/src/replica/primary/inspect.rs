//! Lets a new copier look at the store of each replica, before damage here is copied over a good store there [P14].
//!
//! The catalog and the table have checksums of their own, so the copier can tell a good copy from a damaged one. The
//! core cannot, unless the volume has checksums. So a new primary *holds* its comparisons of the store, and its
//! resyncs, until the copier has read the store. An *inspection* is a read of one replica's copy that mends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Primary, Stage};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{ClientError, ClientRequest, Digest, DiskErrorKind, DiskOp, DiskResult};
use crate::replica::local::Local;
use crate::replica::local::disk::{DiskPurpose, PrimaryIo};
use crate::replica::local::ids::OpId;
use crate::types::{BlockRange, Nanos, NodeId, STORE_START, SuperblockTrust};
use crate::wire::{Payload, PeerMsg, SessionId, UNCHECKED};

/// How long the members stay unequal for a copier that does not go on.
const COMPARISON_HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an inspection waits for a replica that is no member. A member is waited for until it is removed.
const OUTSIDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The replica whose copy of the store is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The primary.
    Own,
    /// The replica on this node.
    Other(NodeId),
}

/// What a new primary holds back until its copier has read the store, so that damage overwrites no good copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreHold {
    /// The members' stores are not compared, so an ordinary read of the store may wait. No resync begins.
    #[default]
    ComparisonsAndResyncs,
    /// No resync begins.
    Resyncs,
    /// Nothing is held back.
    Nothing,
}

/// A question to another replica.
#[derive(Clone, Copy, Debug)]
struct Question {
    session: SessionId,
    request: u64,
    since: Nanos,
}

#[derive(Clone, Copy, Debug)]
struct Inspection {
    holder: Holder,
    question: Option<Question>,
}

/// What a primary holds back for its copier, and the copier's requests that are inspections.
#[derive(Debug, Default)]
pub(super) struct Inspections {
    hold: StoreHold,
    /// When the copier could begin to read.
    began: Option<Nanos>,
    open: BTreeMap<OpId, Inspection>,
}

impl Inspections {
    pub(super) fn has(&self, id: OpId) -> bool {
        self.open.contains_key(&id)
    }

    pub(super) fn holds_resyncs(&self, local: &Local) -> bool {
        self.hold < StoreHold::Nothing
            && local.snapshot_store().is_some()
            && !mutated(Mutation::DamageSpreads)
    }

    /// The block before which the comparison of the members stops, until the hold ends.
    pub(super) fn compared_end(&self, local: &Local) -> u64 {
        let is_held = self.hold == StoreHold::ComparisonsAndResyncs && self.holds_resyncs(local);
        if is_held { STORE_START } else { local.geometry.end() }
    }

    /// When the oldest question was sent that `node` has not answered.
    pub(super) fn asked(&self, node: NodeId) -> Option<Nanos> {
        let of_node = self.open.values().filter(|open| open.holder == Holder::Other(node));
        of_node.filter_map(|open| Some(open.question?.since)).min()
    }
}

impl Primary {
    pub(crate) fn relax_store_hold(&mut self, hold: StoreHold) {
        self.inspections.hold = self.inspections.hold.max(hold);
    }

    /// True if the store on `node` has every write that a copier has seen succeed: the replica is a member, or was one
    /// when this reign began. In that case the copier is still reading the store, so it has changed nothing since.
    pub(crate) fn has_current_store(&self, local: &Local, node: NodeId) -> bool {
        let config = local.config.as_ref().expect("a primary has a config");
        let report = self.reported_session(local, node).and_then(|_| local.peers[&node].report);
        let was_member = report.is_some_and(|report| {
            report.trust == SuperblockTrust::Sound
                && report.lineage == config.lineage
                && report.member.is_some()
                && report.inconsistent.is_none()
                && report.epoch.0.saturating_add(1) >= self.reign.0
        });
        let is_unchanged = self.inspections.hold < StoreHold::Nothing && !local.is_reopened;
        config.member(node).is_some() || was_member && is_unchanged
    }

    /// Takes a read of the store, which is answered with what `holder` has.
    pub(crate) fn inspect(&mut self, local: &mut Local, request: ClientRequest, holder: Holder) {
        if let Some(id) = self.client_request(local, request) {
            self.inspections.open.insert(id, Inspection { holder, question: None });
        }
    }

    pub(super) fn begin_inspection(&mut self, local: &mut Local, id: OpId) {
        let op = self.ops.get_mut(&id).expect("a granted request exists");
        op.stage = Stage::Read;
        if self.inspections.open[&id].holder == Holder::Own {
            let read = DiskOp::Read { blocks: op.blocks, digest: Digest::None };
            local.put_disk(read, DiskPurpose::Primary(PrimaryIo::Inspection(id)), None);
        } else {
            self.advance_inspection(local, id);
        }
    }

    /// Handles the read of this replica's own copy, which is passed on even if it fails its sums.
    pub(super) fn own_copy_read(
        &mut self,
        local: &mut Local,
        id: OpId,
        result: Result<DiskResult, DiskErrorKind>,
    ) {
        let payload = if let Ok(DiskResult::Read { payload, .. }) = result { Some(payload) } else { None };
        self.end_inspection(local, id, payload);
    }

    /// The inspection for which `node` was sent this request.
    pub(super) fn inspection_of(&self, node: NodeId, request: u64) -> Option<OpId> {
        let is_meant = |open: &Inspection| {
            open.holder == Holder::Other(node) && open.question.is_some_and(|asked| asked.request == request)
        };
        self.inspections.open.iter().find(|(_, open)| is_meant(open)).map(|(id, _)| *id)
    }

    /// Answers an inspection, with an error unless `payload` has its blocks.
    pub(super) fn end_inspection(&mut self, local: &mut Local, id: OpId, payload: Option<Payload>) {
        self.inspections.open.remove(&id);
        let Some(op) = self.ops.get(&id) else { return local.release_payload(payload) };
        let len = local.geometry.bytes_of(op.blocks).len;
        match payload {
            Some(payload) if u64::from(payload.len) == len => self.answer_read(local, id, payload, false),
            _ => {
                local.release_payload(payload);
                self.finish(local, id, Err(ClientError::Io));
            }
        }
    }

    /// Asks the other replica, also in each new session, or fails the inspection if no answer is to come.
    fn advance_inspection(&mut self, local: &mut Local, id: OpId) {
        let Some(&Inspection { holder: Holder::Other(node), question }) = self.inspections.open.get(&id)
        else {
            return;
        };
        let Some(blocks) = self.ops.get(&id).filter(|op| op.stage == Stage::Read).map(|op| op.blocks) else {
            return;
        };
        let is_member = self.acks.contains_key(&node);
        let is_overdue = question.is_some_and(|asked| local.now.since(asked.since) >= OUTSIDER_TIMEOUT);
        if !self.has_current_store(local, node) || is_overdue && !is_member {
            return self.end_inspection(local, id, None);
        }
        let asked_in = question.map(|asked| asked.session);
        let Some(session) = self.reported_session(local, node).filter(|now| Some(*now) != asked_in) else {
            return;
        };
        let is_in_doubt = !is_member && was_busy(local, node, blocks);
        let request = local.request_id() | if is_in_doubt { UNCHECKED } else { 0 };
        let question = Some(Question { session, request, since: local.now });
        self.inspections.open.insert(id, Inspection { holder: Holder::Other(node), question });
        local.send(session, PeerMsg::ReadRequest { reign: self.reign, id: request, blocks });
    }

    /// Ends the holds that have no purpose any more, and advances the inspections.
    pub(crate) fn pump_inspections(&mut self, local: &mut Local) {
        if local.snapshot_store().is_none() {
            self.relax_store_hold(StoreHold::Nothing);
        }
        if self.inspections.hold == StoreHold::ComparisonsAndResyncs && self.serving() {
            let began = *self.inspections.began.get_or_insert(local.now);
            // No request starts during a handover or a stop.
            let is_leaving = !self.handover.is_none() || !local.stop.is_no();
            if is_leaving || local.now.since(began) >= COMPARISON_HOLD_TIMEOUT {
                self.relax_store_hold(StoreHold::Resyncs);
            }
        }
        self.inspections.open.retain(|id, _| self.ops.contains_key(id));
        for id in Vec::from_iter(self.inspections.open.keys().copied()) {
            self.advance_inspection(local, id);
        }
    }
}

/// True if the intent map on `node` marks one of `blocks`, so that a crash may have left their sums unsaved [C2].
fn was_busy(local: &Local, node: NodeId, blocks: BlockRange) -> bool {
    let intents = &local.peers[&node].intents;
    let is_marked =
        |region: u64| intents.iter().any(|run| region >= run.start && region - run.start < run.count);
    local.geometry.regions_of(blocks).any(|region| is_marked(region.0))
}
