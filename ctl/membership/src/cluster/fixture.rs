//! A small cluster state and its reports, for unit tests.

#![allow(missing_docs, clippy::unwrap_used, reason = "only tests use it")]

use blkrepl_cluster::{ClusterState, DatabaseId, NodeAddrs, NodeKind, NodeRecord, Tenure, VolumeRecord};
use blkrepl_core::types::{
    ClusterId, ConfiguredReplica as CommittedReplica, Epoch, Geometry, Growth, Health, Incarnation,
    LineageId, LogIndex, Member, NodeId, PeerStatus, Reign, ReplicaReport, ReplicaSlot, ReplicaState,
    ReplicaStatus, Role, SlotSet, SuperblockTrust, VolumeId, VolumeSettings,
};

use super::reports::{OwnReplica, OwnReplicas};

pub const VOLUME: VolumeId = VolumeId(1);

pub fn member(node: u64) -> Member {
    Member { node: NodeId(node), incarnation: Incarnation { boot: 1, nonce: node } }
}

/// A tenure in which its client has written.
pub fn tenure(number: u64, client: Option<&str>) -> Tenure {
    Tenure { number, client: client.map(Into::into), written: number, lent: None, renewals: None }
}

/// n1 and n2 hold replicas, n3 is the witness; n1 is primary.
pub fn cluster(in_sync: &[u64]) -> ClusterState {
    let mut state = ClusterState { cluster: Some(ClusterId(5)), ..ClusterState::default() };
    for id in 1..=3 {
        let record = NodeRecord {
            id: NodeId(id),
            name: format!("n{id}"),
            kind: if id == 3 { NodeKind::Witness } else { NodeKind::Data },
            addrs: NodeAddrs { nbd: format!("10.0.0.{id}:10809"), ..NodeAddrs::default() },
            database: DatabaseId(u128::from(id)),
            incarnation: Some(member(id).incarnation),
            os_boot: 0,
        };
        state.nodes.insert(record.id, record);
    }
    let replica = |node: u64, slot| CommittedReplica {
        node: NodeId(node),
        slot: ReplicaSlot(slot),
        last_member: Some(member(node).incarnation),
        since: Epoch(0),
    };
    let volume = VolumeRecord {
        id: VOLUME,
        name: "vol0".into(),
        geometry: Geometry::new(1 << 30, 4096, 1 << 20).unwrap(),
        settings: VolumeSettings::default(),
        replicas: vec![replica(1, 0), replica(2, 1)],
        slots_used: SlotSet(3),
        epoch: Epoch(4),
        reign: Reign(3),
        primary: Some(member(1)),
        primary_last: Some(member(1)),
        demoted: false,
        in_sync: in_sync.iter().map(|n| member(*n)).collect(),
        continued_from: Vec::new(),
        shared: false,
        attached: None,
        evicted: None,
        tenure: None,
        home: None,
        formerly: None,
        labels: Default::default(),
        store_limit: None,
        grants: None,
        follows_writer: false,
        life: Default::default(),
        relocation: None,
        wish: None,
        fill: None,
        lineage: LineageId(9),
        history: Vec::new(),
        index: LogIndex(7),
    };
    state.volumes.insert(VOLUME, volume);
    state
}

/// A volume on n1 and n2, both in sync, with no client attached.
pub fn record() -> VolumeRecord {
    cluster(&[1, 2]).volumes.remove(&VOLUME).unwrap()
}

pub fn replica_status(serving: bool) -> ReplicaStatus {
    own(1, serving, Vec::new()).replicas.remove(0).status.unwrap()
}

pub fn own(node: u64, serving: bool, peers: Vec<PeerStatus>) -> OwnReplicas {
    let report = ReplicaReport {
        trust: SuperblockTrust::Sound,
        epoch: Epoch(4),
        reign: Reign(3),
        lineage: LineageId(9),
        member: None,
        inconsistent: false,
        clean: false,
        same_os_boot: true,
    };
    let status = ReplicaStatus {
        write_trouble: None,
        failure_cause: None,
        is_blank: false,
        checksums: None,
        node: NodeId(node),
        epoch: Epoch(4),
        reign: Reign(3),
        role: if serving { Role::Primary } else { Role::Secondary },
        state: ReplicaState::InSync,
        health: Health::Healthy,
        serving,
        writes_acked: 5,
        intent_regions: 1,
        intent_hits: 4,
        intent_misses: 1,
        peers,
        report,
        growth: Growth::default(),
        store_growth: Default::default(),
        comparing: false,
        failure: None,
    };
    OwnReplicas {
        replicas: vec![OwnReplica {
            volume: VOLUME,
            status: Some(status),
            failure: None,
            traffic: None,
            points: None,
        }],
        ..OwnReplicas::default()
    }
}
