//! An operator makes the volume larger, as `ctl/node/src/operations/volume/resize.rs` does it.

use blkrepl_cluster::{ClusterOp, Prepared};
use blkrepl_core::types::{Member, NodeId};

use crate::clock::{MS, S, Time};
use crate::content::BLOCK;
use crate::options::BLOCKS_MAX;
use crate::rng::Rng;
use crate::world::{Event, Stage, World};

/// How long the operator waits for the replicas.
const GROW_TIMEOUT: Time = 10 * S;

impl World {
    /// Begins to make the volume up to twice as large.
    pub(crate) fn ask_resize(&mut self, rng: &mut Rng) -> bool {
        let blocks = self.geometry().blocks();
        let wanted = (blocks + rng.between(1, blocks)).min(BLOCKS_MAX);
        if wanted == blocks {
            return false;
        }
        self.note("OPERATOR", format_args!("wants {wanted} blocks instead of {blocks}"));
        self.resize(wanted, self.now + GROW_TIMEOUT);
        true
    }

    /// Has every replica that runs get ready, and commits the size once the members are.
    pub(crate) fn resize(&mut self, blocks: u64, by: Time) {
        let Some(v) = self.volume().cloned() else { return };
        let goes_on = matches!(self.stage, Stage::Faults { .. } | Stage::Healing { .. });
        if v.geometry.blocks() >= blocks || self.now > by || !goes_on {
            return;
        }
        let size = blocks * BLOCK;
        let answering: Vec<NodeId> = self.ids().filter(|id| self.answers(*id)).collect();
        for id in answering {
            self.input(id, |r, now| {
                // One that has failed is no member for long.
                let _failed = r.begin_grow(now, size);
            });
        }
        let prepared: Vec<Prepared> = v.in_sync.iter().filter_map(|member| self.prepared(*member)).collect();
        let ready = prepared.len() == v.in_sync.len() && prepared.iter().all(|p| p.size >= size);
        // The cluster refuses what comes too early.
        if ready || self.rng.chance(50) {
            let op = ClusterOp::Resize { volume: self.volume_id, expected_epoch: v.epoch, size, prepared };
            self.submit(v.in_sync[0].node, "resize", op);
        }
        let wait = self.rng.skewed(MS, 300 * MS);
        self.schedule(wait, Event::Resize(blocks, by));
    }

    pub(crate) fn answers(&self, id: NodeId) -> bool {
        let n = self.node_ref(id);
        n.is_running() && n.replica.is_some() && n.paused_until <= self.now
    }

    /// What a member is ready for, as it says itself.
    fn prepared(&self, member: Member) -> Option<Prepared> {
        let n = self.node_ref(member.node);
        if !self.answers(member.node) || n.me() != member {
            return None;
        }
        let replica = n.replica.as_ref()?;
        Some(Prepared { member, size: replica.status().growth.ready })
    }
}
