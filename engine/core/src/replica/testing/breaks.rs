//! Fault injection for the test world, and recovery from the faults: processes, power, disks and links.

use crate::types::{Nanos, NodeId, ReplicaSlot};
use crate::wire::PeerMsg;

use super::super::io::{DiskOp, PeerInput};
use super::world::{Link, World};

impl World {
    /// Kills the node's process. Each disk write in flight is applied or lost, and a metadata write may be torn.
    pub(in crate::replica) fn crash(&mut self, id: NodeId) {
        let n = self.nodes.get_mut(&id).unwrap();
        n.replica = None;
        let pending: Vec<_> = n.pending.drain(..).collect();
        for request in pending {
            let n = self.nodes.get_mut(&id).unwrap();
            match request.op {
                DiskOp::MetaWrite { offset, bytes } => match self.rng.below(3) {
                    0 => n.disk.write_meta(offset, &bytes),
                    1 => n.disk.tear_meta(offset, &bytes, &mut self.rng),
                    _ => {}
                },
                DiskOp::Write { .. } | DiskOp::Zero { .. } if self.rng.chance(50) => {
                    self.land(id, &request.op);
                }
                _ => {}
            }
        }
        let n = self.nodes.get_mut(&id).unwrap();
        n.bufs.clear();
        n.outcomes.clear();
        n.disk_paused = false;
        n.hangs.clear();
        self.lose_clients(id);
        for other in self.others(id) {
            self.disconnect(id, other);
        }
    }

    pub(in crate::replica) fn power_off(&mut self, id: NodeId) {
        if self.nodes[&id].replica.is_some() {
            self.crash(id);
        }
        let nodes = &mut self.nodes;
        let rng = &mut self.rng;
        let n = nodes.get_mut(&id).unwrap();
        n.disk.lose_power(rng);
        n.os_boot += 1;
    }

    /// True if no disk has an injected error, and no replica has failed or ails.
    pub(in crate::replica) fn disks_work(&self) -> bool {
        self.nodes.values().all(|n| {
            let failed =
                n.replica.as_ref().is_some_and(|r| r.local.failure.is_some() || r.local.ailment.is_some());
            !n.disk.write_error && !n.disk.flush_error && n.disk.bad.is_empty() && !failed
        })
    }

    /// Removes the injected errors from all disks. A failed replica stays failed until it is restarted.
    pub(in crate::replica) fn mend_disks(&mut self) {
        for n in self.nodes.values_mut() {
            n.disk.write_error = false;
            n.disk.flush_error = false;
            n.disk.bad.clear();
        }
    }

    /// Starts with a data object that is not the one the metadata belongs to.
    pub(in crate::replica) fn start_replaced(&mut self, id: NodeId) {
        self.replaced = true;
        self.start(id);
        self.replaced = false;
    }

    /// Replaces the node's disk with a blank disk that has new metadata.
    pub(in crate::replica) fn replace_disk(&mut self, id: NodeId) {
        let disk = self.blank_disk(id);
        self.nodes.get_mut(&id).unwrap().disk = disk;
    }

    /// Reopens the replica under the same incarnation, as a node does that keeps running.
    pub(in crate::replica) fn start_in_same_run(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().incarnation.boot -= 1;
        self.start(id);
    }

    /// Flips a bit in every page of every dirty bitmap.
    pub(in crate::replica) fn damage_bitmaps(&mut self, id: NodeId) {
        let area = self.image(id).layout().area(crate::meta::Area::Dirty(ReplicaSlot(0))).offset();
        for (offset, bytes) in &mut self.nodes.get_mut(&id).unwrap().disk.meta {
            if *offset >= area {
                for page in bytes.chunks_mut(512) {
                    page[100] ^= 4;
                }
            }
        }
    }

    /// Holds back the messages from `a` to `b`, without closing the session.
    pub(in crate::replica) fn cut_wire(&mut self, a: NodeId, b: NodeId) {
        self.silent.insert(Link(a, b));
    }

    /// Makes the link from `a` to `b` lose packets over 1400 bytes.
    pub(in crate::replica) fn narrow(&mut self, a: NodeId, b: NodeId) {
        self.narrow.insert(Link(a, b));
    }

    pub(in crate::replica) fn restore_wires(&mut self) {
        self.silent.clear();
    }

    pub(in crate::replica) fn cut(&mut self, a: NodeId, b: NodeId) {
        self.cut.insert(Link(a, b));
        self.cut.insert(Link(b, a));
        self.disconnect(a, b);
    }

    pub(in crate::replica) fn heal(&mut self) {
        self.cut.clear();
        self.silent.clear();
        self.narrow.clear();
        self.clogged.clear();
        for n in self.nodes.values_mut() {
            n.cut_off = false;
            n.disk_paused = false;
            n.hangs.clear();
        }
    }

    pub(in crate::replica) fn disconnect(&mut self, a: NodeId, b: NodeId) {
        for (me, other) in [(a, b), (b, a)] {
            self.wires.remove(&Link(me, other));
            let session = self.sessions.remove(&Link(me, other));
            let now = Nanos(self.now);
            if let (Some(session), Some(r)) = (session, self.nodes.get_mut(&me).unwrap().replica.as_mut()) {
                r.handle_peer(now, PeerInput::Down(session));
                self.collect(me);
            }
        }
    }

    /// Runs `settle` while the disk of node `id` is paused.
    pub(in crate::replica) fn settle_without(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().disk_paused = true;
        self.settle();
        self.nodes.get_mut(&id).unwrap().disk_paused = false;
    }
}

/// True if the message does not fit in one packet of 1400 bytes.
pub(super) fn is_large(msg: &PeerMsg) -> bool {
    let mut bytes = Vec::new();
    let payload = crate::wire::encode(msg, &mut bytes);
    payload.is_some() || bytes.len() > 1400
}

/// The name under which `World::sent` counts this message.
pub(super) fn kind_of(msg: &PeerMsg) -> &'static str {
    match msg {
        PeerMsg::Write { .. } => "write",
        PeerMsg::Copy { .. } => "copy",
        PeerMsg::CopyZero { .. } => "copy_zero",
        PeerMsg::Compare { .. } => "compare",
        PeerMsg::JoinFlush { .. } => "join_flush",
        PeerMsg::Flush { .. } => "flush",
        PeerMsg::Stable { .. } => "stable",
        PeerMsg::ReadRequest { .. } => "read_request",
        PeerMsg::ResyncStart { .. } => "resync_start",
        PeerMsg::Ping => "ping",
        _ => "other",
    }
}
