//! The node's side of leases: from sent requests and received grants to "may serve until".

use std::collections::VecDeque;

use blkrepl_core::types::{Incarnation, LogIndex, Nanos, NodeId, VolumeId};

use super::LeaseGrant;

/// Maximum number of grants that wait for their log index to be applied. Beyond this the oldest grant is dropped, since
/// later grants supersede it.
const PENDING_MAX: usize = 8;

/// Which volumes a node may serve at the moment, and until when.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct LeaseSnapshot {
    /// When the lease ends. Until then the node may serve every volume that is not excluded.
    pub until: Nanos,
    /// Volumes that the lease does not cover, sorted.
    pub excluded: Vec<VolumeId>,
}

impl LeaseSnapshot {
    /// Until when `volume` may be served; `None` if it is excluded or nothing was granted yet.
    #[must_use]
    pub fn until(&self, volume: VolumeId) -> Option<Nanos> {
        (self.until > Nanos(0) && self.excluded.binary_search(&volume).is_err()).then_some(self.until)
    }
}

/// The lease of one incarnation of a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NodeLease {
    node: NodeId,
    incarnation: Incarnation,
    /// The request under way: its nonce and when it was sent.
    sent: Option<(u64, Nanos)>,
    /// Grants that have arrived, but whose index is not applied on this node yet.
    pending: VecDeque<(LogIndex, LeaseSnapshot)>,
    current: LeaseSnapshot,
}

impl NodeLease {
    /// The state of an incarnation that has no lease yet.
    #[must_use]
    pub fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self { node, incarnation, sent: None, pending: VecDeque::new(), current: LeaseSnapshot::default() }
    }

    /// Records that a renewal request is about to be sent. `now` must be read before the first byte leaves. The answer
    /// to any earlier request will be ignored.
    pub fn on_send(&mut self, nonce: u64, now: Nanos) {
        self.sent = Some((nonce, now));
    }

    /// Handles a grant; `applied` is the index applied on this node. True if the grant answers the request under way. A
    /// grant for another incarnation or another request never counts [R1, R2].
    pub fn on_grant(&mut self, grant: &LeaseGrant, applied: LogIndex) -> bool {
        let Some((nonce, sent)) = self.sent else { return false };
        if grant.node != self.node || grant.incarnation != self.incarnation || grant.nonce != nonce {
            return false;
        }
        self.sent = None;
        let mut excluded = grant.excluded.clone();
        excluded.sort_unstable();
        // Stop serving the volumes that the grant excludes at once. The rest of the grant takes effect only when its
        // log index is applied.
        self.current.excluded.extend_from_slice(&excluded);
        self.current.excluded.sort_unstable();
        self.current.excluded.dedup();
        if self.pending.len() >= PENDING_MAX {
            self.pending.pop_front();
        }
        let until = sent.after(grant.length);
        self.pending.push_back((grant.applied, LeaseSnapshot { until, excluded }));
        self.on_applied(applied);
        true
    }

    /// Activates the grants that waited for an index up to `applied`.
    pub fn on_applied(&mut self, applied: LogIndex) {
        while let Some((index, _)) = self.pending.front()
            && *index <= applied
        {
            let (_, next) = self.pending.pop_front().expect("the front was just seen");
            // The earlier lease is still valid, so keep whichever ends later.
            let until = self.current.until.max(next.until);
            let mut excluded = next.excluded;
            for (_, later) in &self.pending {
                excluded.extend_from_slice(&later.excluded);
            }
            excluded.sort_unstable();
            excluded.dedup();
            self.current = LeaseSnapshot { until, excluded };
        }
    }

    /// For the model: forgets the request under way, which can no longer be answered.
    #[cfg(feature = "fixture")]
    pub fn give_up(&mut self) {
        self.sent = None;
    }

    /// For the model test: the number of grants whose log index is not applied on this node yet.
    #[cfg(feature = "fixture")]
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// For the model, whose clock stands still: moves all stored times back by `by`.
    #[cfg(feature = "fixture")]
    pub fn age(&mut self, now: Nanos, by: std::time::Duration) {
        if let Some((_, sent)) = &mut self.sent {
            *sent = sent.before(by);
        }
        let pending = self.pending.iter_mut().map(|(_, snapshot)| snapshot);
        for snapshot in pending.chain([&mut self.current]) {
            snapshot.until = super::older_until(snapshot.until, now, by);
        }
    }

    /// The lease that is in effect.
    #[must_use]
    pub fn snapshot(&self) -> &LeaseSnapshot {
        &self.current
    }
}
