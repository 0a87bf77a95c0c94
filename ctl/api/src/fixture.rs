//! Sample clusters, volumes and events for tests.

#![allow(missing_docs, clippy::unwrap_used, clippy::new_without_default, reason = "only tests use it")]

use blkrepl_cluster::mirrors::{self, Dials, FarSite, Mirror, MirrorSettings};
use blkrepl_cluster::state::backups::{Failure, Holding, Target};
use blkrepl_core::types::VolumeSettings;
use blkrepl_core::types::{ReplicaState, Role, VolumeId};
use blkrepl_snapshots::{Inventory, ListedPoint, Origin, Point, PointId, PointKind};
use serde_json::{Map, Value, json};

use crate::backups::{BackupStatus, TargetStatus};
use crate::events::EventRecord;
use crate::mirrors::{LinkView, MirrorRole, MirrorView, RecoveryView};
use crate::protection::{PointsSummary, ScheduleStatus, SnapshotStatus};
use crate::verify::{FlawedBytes, LastResult, RunState, Summary};
use crate::{Durability, ReplicaView, ResyncView, StatusView, VolumeView};

/// n1 serves the volumes v00, v01 and so on, n2 is in sync and was asked, the witness n3 leads.
pub fn cluster(volumes: usize) -> StatusView {
    let node = |id: u64| {
        json!({"id": id, "name": format!("n{id}"), "kind": if id == 3 { "witness" } else { "data" },
            "reachable": true, "leader": id == 3, "votes": true, "boot": 1, "control": "", "peer": "", "nbd": ""})
    };
    let replica = |node, role| json!({"node": node, "role": role, "state": "in_sync", "dirty_bytes": 0});
    let volume = |n| {
        json!({"name": format!("v{n:02}"), "id": format!("{n:032x}"), "size": 1 << 30, "block_size": 4096,
            "durability": "flush", "epoch": 2, "reign": 1, "lineage": "", "primary": "n1", "demoted": false,
            "serving": true, "degraded": false, "in_sync": ["n1", "n2"],
            "replicas": [replica("n1", "primary"), replica("n2", "secondary")]})
    };
    let volumes: Vec<Value> = (0..volumes).map(volume).collect();
    let nodes = [1, 2, 3].map(node);
    let status = json!({"cluster": "c", "asked": "n2", "leader": "n3", "nodes": nodes, "volumes": volumes});
    serde_json::from_value(status).unwrap()
}

/// n1 is gone, and n2 serves.
pub fn fail_over(status: &mut StatusView) {
    status.nodes[0].reachable = false;
    for volume in &mut status.volumes {
        volume.primary = Some("n2".into());
        volume.in_sync = vec!["n2".into()];
        volume.degraded = true;
        volume.replicas[0].state = ReplicaState::Disconnected;
        volume.replicas[0].dirty_bytes = Some(5 << 20);
        volume.reign += 1;
    }
}

/// n2 has a quarter of its resync behind it.
pub fn resync(volume: &mut VolumeView) {
    volume.in_sync = vec!["n1".into()];
    volume.degraded = true;
    let replica = &mut volume.replicas[1];
    let mib = 1 << 20;
    replica.state = ReplicaState::Resyncing;
    replica.dirty_bytes = Some(3 * mib);
    replica.resync = Some(ResyncView {
        done_bytes: mib,
        total_bytes: 4 * mib,
        moved_bytes: mib,
        bytes_per_s: mib,
        eta_s: Some(3),
    });
}

pub fn event(kind: &str, volume: Option<&str>, text: &str) -> EventRecord {
    let volume = volume.map(Into::into);
    let kind = kind.to_owned().into();
    let text = text.into();
    EventRecord { seq: 1, time_ms: 0, node: "n2".into(), volume, kind, text, data: Map::new() }
}

/// A verification that has found a difference.
pub fn flawed() -> Summary {
    let found = FlawedBytes { differing_bytes: 4096, ..FlawedBytes::default() };
    Summary { state: RunState::Finished, done_bytes: 4096, found, last: Some(LastResult { time: 1, found }) }
}

/// The points p0, p1 and so on of a volume of 1 GiB, made 100 s apart, in a room of 100 MiB.
pub fn inventory(kinds: &[PointKind], used_bytes: u64) -> Inventory {
    let point = |(n, &kind): (u64, &PointKind)| {
        let id = PointId(n.into());
        let name = format!("p{n}");
        let origin = Origin::Manual;
        let point =
            Point { id, name, time: n * 100, origin, group: 1, kind, size: 1 << 30, is_pinned: false };
        ListedPoint {
            point,
            own_bytes: 0,
            kept_bytes: 0,
            changed_bytes: None,
            lost_bytes: 0,
            is_transient: false,
        }
    };
    let points = (0..).zip(kinds).map(point).collect();
    Inventory { points, used_bytes, room_bytes: 100 << 20, ..Inventory::default() }
}

/// The status of an [`inventory`] in a space of 112 MiB, 400 s after its first point.
pub fn snapshots(inventory: &Inventory) -> SnapshotStatus {
    SnapshotStatus::of(112 << 20, Some(PointsSummary::of(inventory, 400)), false, None)
}

/// An hourly schedule that is on time.
pub fn schedule() -> ScheduleStatus {
    ScheduleStatus {
        keep: "24x1h".into(),
        with: Vec::new(),
        every: "1h".into(),
        is_overdue: false,
        evicted_age_s: None,
    }
}

/// A daily backup that has succeeded `age_s` ago. With a `failure`, a later one has failed just now.
pub fn backup(age_s: u64, failure: Option<&str>) -> BackupStatus {
    let failed = failure.map(|why| Failure { time: age_s, why: why.into(), is_repeated: false });
    let holding = Holding { times: vec![0], count: 1, proven: Some(0), ..Holding::default() };
    let target = Target { holding, failed, interval_s: Some(86_400), ..Target::default() };
    BackupStatus::sum(vec![TargetStatus::of("/mnt/backup".into(), None, target, false, age_s)])
}

/// Gives a volume two snapshots that fill 12% of their room, and a backup that is 3 h 5 min old.
pub fn protect(volume: &mut VolumeView) {
    volume.snapshots = Some(snapshots(&inventory(&[PointKind::Snapshot; 2], 12 << 20)));
    volume.backup = Some(backup(11_100, None));
}

/// The mirror shop of the volume v00, whose link is up. It promises 10 min, and its recovery point is `age_s` old.
pub fn mirror(role: MirrorRole, age_s: Option<u64>) -> MirrorView {
    let sends = matches!(role, MirrorRole::Source | MirrorRole::Leaving);
    MirrorView {
        name: "shop".into(),
        volumes: vec!["v00".into()],
        role,
        far_role: Some(if sends { MirrorRole::Standby } else { MirrorRole::Source }),
        far_nodes: vec!["b1".into(), "b2".into()],
        dials: Vec::new(),
        every_s: 60,
        alert_after_s: 600,
        rate: None,
        is_paused: false,
        recovery: age_s.map(|age_s| RecoveryView { time: 0, age_s, snapshot: None, is_given_up: false }),
        unsent_bytes: Some(4096),
        pass: None,
        link: LinkView {
            node: Some("n1".into()),
            silent_s: Some(1),
            sent_bytes: 8192,
            received_bytes: 100,
            passes: 3,
            ..LinkView::default()
        },
        blocked: None,
        diverged: None,
        far_findings: Some(Vec::new()),
        comparison: None,
        service: None,
        joining: Vec::new(),
        change: None,
        waits: None,
        far_services: None,
        service_gaps: Vec::new(),
        trouble: None,
    }
}

/// The record of a mirror of one volume, which no site has joined.
pub fn mirror_record(volume: VolumeId, role: mirrors::Role) -> Mirror {
    let settings = MirrorSettings::every(60);
    let far = FarSite { nodes: Vec::new(), dials: Dials::Never, pairing: None };
    Mirror::new(7, vec![volume], settings, far, role)
}

/// A degraded volume with a resync under way.
pub fn sample() -> VolumeView {
    VolumeView {
        fill: None,
        verify: None,
        snapshots: None,
        schedule: None,
        backup: None,
        lost_protection: Default::default(),
        labels: Default::default(),
        name: "vol0".into(),
        id: "0".repeat(32),
        size: 1 << 30,
        block_size: 4096,
        durability: Durability::Flush,
        checksums: false,
        settings: Some(VolumeSettings::default().into()),
        allow: std::collections::BTreeMap::new(),
        options: Default::default(),
        grants: None,
        tenure: None,
        life: Default::default(),
        wish: None,
        waits: None,
        relocation: None,
        attached: Some("n1".into()),
        epoch: 5,
        reign: 4,
        lineage: "1".repeat(32),
        primary: Some("n2".into()),
        demoted: false,
        serving: true,
        degraded: true,
        in_sync: vec!["n2".into()],
        note: None,
        replicas: vec![
            ReplicaView {
                checksums: None,
                write_trouble: None,
                is_blank: false,
                node: "n1".into(),
                role: Role::Secondary,
                state: ReplicaState::Resyncing,
                dirty_bytes: Some(3 << 20),
                resync: Some(ResyncView {
                    done_bytes: 1 << 20,
                    total_bytes: 4 << 20,
                    moved_bytes: 1 << 20,
                    bytes_per_s: 1 << 20,
                    eta_s: Some(3),
                }),
                resync_waits: None,
                growth: None,
                epoch: Some(5),
                writes_acked: Some(0),
                intent_regions: Some(0),
                intent_hits: None,
                intent_misses: None,
                traffic: None,
                place: None,
                failure: None,
            },
            ReplicaView {
                checksums: None,
                write_trouble: None,
                is_blank: false,
                node: "n2".into(),
                role: Role::Primary,
                state: ReplicaState::InSync,
                dirty_bytes: Some(0),
                resync: None,
                resync_waits: None,
                growth: None,
                epoch: Some(5),
                writes_acked: Some(7),
                intent_regions: Some(1),
                intent_hits: None,
                intent_misses: None,
                traffic: None,
                place: None,
                failure: None,
            },
        ],
    }
}
