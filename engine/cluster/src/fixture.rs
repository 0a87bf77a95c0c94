//! A small cluster for the tests of the pure parts: three nodes (1, 2 data, 3 witness; 4 data if asked),
//! one volume. Never used outside tests.

#![allow(missing_docs, clippy::unwrap_used, clippy::new_without_default, reason = "only tests use it")]

use std::time::Duration;

use blkrepl_core::types::{
    ClusterId, Epoch, Fingerprint, Geometry, Health, Incarnation, LineageId, LogIndex, Member, NodeId,
    Proposal, ProposalId, ProposalKind, ReplicaReport, SuperblockTrust, VolumeId, VolumeSettings,
};

use crate::apply::apply;
use crate::command::{Applied, ClusterOp, Command, RequestId};
use crate::failover::VolumeReport;
use crate::level::Level;
use crate::state::mirrors::{Dials, FarSite, Mirror, MirrorOp, MirrorSettings, Pairing, Role};
use crate::state::security::SecurityOp;
use crate::state::{ClusterState, DatabaseId, NodeAddrs, NodeKind, NodeRecord, VolumeRecord};

pub const VOL: VolumeId = VolumeId(7);

pub fn member(node: u64, boot: u64) -> Member {
    Member { node: NodeId(node), incarnation: Incarnation { boot, nonce: boot << 32 | node } }
}

pub fn record(id: u64, kind: NodeKind) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        name: format!("n{id}"),
        kind,
        addrs: NodeAddrs::default(),
        database: DatabaseId(u128::from(id) << 64),
        incarnation: None,
        os_boot: 0,
    }
}

pub struct Cluster {
    pub state: ClusterState,
    pub number: u64,
    /// The time of the last command; `None` if commands have no time, and so leave no history.
    pub time_ms: Option<u64>,
}

impl Cluster {
    /// A cluster with these data nodes and the witness 3, all registered with boot counter 1. The volume has a replica
    /// on each data node; its primary and only member is the first data node.
    pub fn new(data: &[u64]) -> Self {
        let mut c = Self { state: ClusterState::default(), number: 0, time_ms: None };
        let mut nodes: Vec<_> = data.iter().map(|id| record(*id, NodeKind::Data)).collect();
        nodes.push(record(3, NodeKind::Witness));
        let cluster = ClusterId(99);
        c.must(ClusterOp::InitCluster { cluster, lease: Duration::from_millis(1500), nodes });
        for node in data.iter().chain(&[3]) {
            c.register(*node, 1);
        }
        c.must(ClusterOp::CreateVolume {
            id: VOL,
            name: "vol0".into(),
            geometry: Geometry::new(1 << 20, 4096, 65536).unwrap(),
            settings: VolumeSettings::default(),
            replicas: data.iter().map(|id| NodeId(*id)).collect(),
            first: member(data[0], 1),
            lineage: LineageId(1),
            home: None,
        });
        c
    }

    /// As `new`, with nodes 1 and 2 in sync, 1 primary. The volume is at epoch 2, reign 1.
    pub fn pair() -> Self {
        let mut c = Self::new(&[1, 2]);
        c.propose_ok(member(1, 1), ProposalKind::Join(member(2, 1)));
        c
    }

    /// Raises the level, and gives each node a key and a machine of its own.
    pub fn secure(&mut self) {
        self.apply(ClusterOp::RaiseLevel(Level::NEWEST));
        self.state.nodes.values_mut().for_each(|node| node.addrs.control = format!("{}:7100", node.name));
        let nodes = self.state.nodes.keys().map(|id| (*id, Fingerprint([id.0 as u8; 32]))).collect();
        self.must(ClusterOp::Security(SecurityOp::Begin {
            authority: Fingerprint([99; 32]),
            nodes,
            required: true,
        }));
    }

    pub fn apply(&mut self, op: ClusterOp) -> Applied {
        self.number += 1;
        let request = RequestId {
            node: NodeId(1),
            incarnation: Incarnation::default(),
            volume: None,
            number: self.number,
        };
        self.apply_as(request, op)
    }

    pub fn apply_as(&mut self, request: RequestId, op: ClusterOp) -> Applied {
        let index = LogIndex(self.state.applied.0 + 1);
        self.time_ms = self.time_ms.map(|time| time + 1);
        apply(&mut self.state, index, Command { time_ms: self.time_ms, ..Command::new(request, op) })
    }

    pub fn must(&mut self, op: ClusterOp) {
        let text = format!("{op:?}");
        let applied = self.apply(op);
        assert!(applied.is_done(), "{text}: {applied}");
    }

    pub fn refused(&mut self, op: ClusterOp) -> String {
        let before = self.state.volumes.clone();
        let text = format!("{op:?}");
        match self.apply(op) {
            Applied::Refused(why) => {
                assert_eq!(self.state.volumes, before, "a refusal changed something");
                why.to_string()
            }
            done => panic!("{text} was not refused: {done}"),
        }
    }

    pub fn register(&mut self, node: u64, boot: u64) {
        self.must(Self::registration(member(node, boot)));
    }

    pub fn registration(m: Member) -> ClusterOp {
        let Member { node, incarnation } = m;
        ClusterOp::Register { node, incarnation, os_boot: 1, addrs: NodeAddrs::default() }
    }

    pub fn vol(&self) -> &VolumeRecord {
        &self.state.volumes[&VOL]
    }

    pub fn epoch(&self) -> Epoch {
        self.vol().epoch
    }

    pub fn proposal(&mut self, by: Member, kind: ProposalKind) -> ClusterOp {
        self.number += 1;
        let id = ProposalId(self.number);
        ClusterOp::Propose(Proposal { id, volume: VOL, expected_epoch: self.epoch(), by, kind })
    }

    pub fn propose_ok(&mut self, by: Member, kind: ProposalKind) {
        let op = self.proposal(by, kind);
        self.must(op);
    }

    pub fn propose_refused(&mut self, by: Member, kind: ProposalKind) -> String {
        let op = self.proposal(by, kind);
        self.refused(op)
    }

    pub fn promote(&self, to: Member, operator: bool) -> ClusterOp {
        ClusterOp::Promote { volume: VOL, expected_epoch: self.epoch(), to, operator }
    }

    pub fn promote_restarted(&self, to: Member, operator: bool) -> ClusterOp {
        ClusterOp::PromoteRestarted { volume: VOL, expected_epoch: self.epoch(), to, operator }
    }

    pub fn force(&self, to: Member, lineage: u128, fork: u64) -> ClusterOp {
        ClusterOp::ForcePromote {
            volume: VOL,
            expected_epoch: self.epoch(),
            to,
            lineage: LineageId(lineage),
            fork_epoch: Epoch(fork),
        }
    }

    /// The report of a healthy replica whose superblock says that it was in sync as the incarnation `run`.
    pub fn report(&self, run: Incarnation) -> VolumeReport {
        let v = self.vol();
        VolumeReport {
            health: Health::Healthy,
            report: ReplicaReport {
                trust: SuperblockTrust::Sound,
                epoch: v.epoch,
                reign: v.reign,
                lineage: v.lineage,
                member: Some(run),
                inconsistent: false,
                clean: false,
                same_os_boot: false,
            },
        }
    }
}

/// The id of the mirror that [`create_mirror`] makes.
pub const MIRROR: u128 = 7;

/// The command that makes a mirror of [`VOL`], whose token has the hash 5 and expires at 100.
#[must_use]
pub fn create_mirror(name: &str) -> ClusterOp {
    let settings = MirrorSettings::every(60);
    let pairing = Some(Pairing::Invited { hash: 5, expires: 100 });
    let far = FarSite { nodes: Vec::new(), dials: Dials::Never, pairing };
    let mirror = Box::new(Mirror::new(MIRROR, vec![VOL], settings, far, Role::Source));
    ClusterOp::Mirror(MirrorOp::Create { name: name.into(), mirror })
}
