//! A judged status with each kind of finding, for the tests of the views.

#![allow(clippy::unwrap_used, reason = "only tests use it")]

use blkrepl_cluster::health::{FindingKey, OpenFinding, Subject};
use blkrepl_snapshots::{PointKind, Rollback};
use serde_json::{from_value, json};

use super::{FindingKind as K, Loss, Losses, judge_with_record};
use crate::backups::{Guard, OpenFork, Removal};
use crate::checksums::{BadRange, ChecksumView};
use crate::fixture::{backup, cluster, flawed, inventory, mirror, resync, schedule, snapshots};
use crate::hosts::HostView;
use crate::mirrors::{MirrorRole, MirrorView};
use crate::protection::ScheduleStatus;
use crate::services::ServiceState;
use crate::{Duty, ReplicaState, StatusView};

/// A cluster with the volume v00 and the service db, both on n1. It has a finding of this kind, or none at all.
pub fn with(kind: Option<K>) -> StatusView {
    let mut status = cluster(1);
    let service = json!({"name": "db", "state": "running", "node": "n1", "paused": false, "failures": [],
        "history": [{"node": "n2", "reason": "s3cret"}]});
    status.services.push(from_value(service).unwrap());
    let mut losses: Losses = ["n1", "n2", "n3"].map(|node| (node.into(), Loss::default())).into();
    if let Some(kind) = kind {
        cause(kind, &mut status, losses.get_mut("n1").unwrap());
    }
    let of_zones = kind.map(zone_losses).unwrap_or_default();
    let key = FindingKey { kind: K::TwoWriters, subject: Subject::Volume(blkrepl_core::types::VolumeId(0)) };
    let lasting = OpenFinding::new(key, "v00".into(), "", "");
    status.health =
        Some(judge_with_record(&status, Some((losses, of_zones)), Vec::new(), &[("v00", &lasting)]));
    status
}

/// Causes a finding. `loss` is what stops with n1.
fn cause(kind: K, status: &mut StatusView, loss: &mut Loss) {
    let nodes = &mut status.nodes;
    let volume = &mut status.volumes[0];
    let service = &mut status.services[0];
    match kind {
        K::NotFormed => status.cluster = None,
        K::NoQuorum => {
            nodes[0].reachable = false;
            nodes[2].reachable = false;
            volume.serving = false;
        }
        K::NotServed => volume.serving = false,
        K::WritesFail => volume.replicas[0].write_trouble = Some("no space left".into()),
        K::ServiceGivenUp => service.state = ServiceState::Failed,
        K::ServiceDown => service.state = ServiceState::Waiting,
        K::Maintenance => status.maintenance = Some(1),
        K::NoLeader => status.leader = None,
        K::NodeDown | K::QuorumAtRisk => nodes[2].reachable = false,
        K::NodeRefused => nodes[2].refused = Some("the release on n3 is too old".into()),
        K::PathDown => lose_path(&mut nodes[0]),
        K::ReplicaFailed => volume.replicas[1].state = ReplicaState::Failed,
        K::FileDeleted => volume.replicas[1].place = from_value(json!({"path": "/v", "deleted": true})).ok(),
        K::Degraded => resync(volume),
        K::CopiesDiffer => volume.verify = Some(flawed()),
        K::BadBlocks | K::DiskRots | K::ChecksumsMissing => {
            volume.replicas[0].checksums = Some(checksums(kind))
        }
        K::ServiceNotReady => {
            service.state = ServiceState::Stopping;
            service.reason = Some("s3cret".into());
        }
        K::ServiceForced => {
            service.state = ServiceState::Stopped;
            service.history[0].forced = true;
        }
        K::NoWitness => nodes[1..].iter_mut().for_each(|node| node.votes = false),
        K::OneCopy => volume.replicas.truncate(1),
        K::FirstSync => {
            resync(volume);
            volume.epoch = 1;
        }
        K::NoTakeover => loss.volumes.push("v00".into()),
        K::NoStandby => drop(loss.services.insert("db".into(), "n2 is barred".into())),
        K::PoolUnusable | K::PoolFull | K::Overfill => nodes[0].storage.push(pool(kind)),
        K::RollingBack | K::RollbackStuck => {
            let mut all = inventory(&[PointKind::Snapshot], 0);
            let is_stuck = kind == K::RollbackStuck;
            all.rollback = Some(Rollback { name: "p0".into(), done_bytes: 1, total_bytes: 2, is_stuck });
            volume.serving = false;
            volume.snapshots = Some(snapshots(&all));
        }
        K::SnapshotEvicted => volume.snapshots = Some(snapshots(&inventory(&[PointKind::Evicted], 0))),
        K::PinnedSnapshotLost | K::SnapshotDamaged => volume.snapshots = Some(snapshots(&harmed(kind))),
        K::SnapshotSpaceLow => {
            volume.snapshots = Some(snapshots(&inventory(&[PointKind::Snapshot; 2], 85 << 20)))
        }
        K::ScheduleOverdue => volume.schedule = Some(ScheduleStatus { is_overdue: true, ..schedule() }),
        K::BackupFailed | K::BackupOverdue | K::BackupDamaged | K::BackupMissing => {
            volume.backup = Some(backups(kind))
        }
        K::BackupsForked | K::BackupRuleChanged | K::BackupRoomLow => volume.backup = Some(backups(kind)),
        K::ProtectionLost => {
            volume.lost_protection = [(Guard::Mirror, String::from("the mirror shop").into())].into()
        }
        K::Unprotected | K::HalfProtected | K::BackupPlanEmpty => expose(kind, status),
        K::MirrorSplit => status.mirrors.push(mirror(MirrorRole::Superseded, Some(45))),
        K::MirrorSwitching => status.mirrors.push(mirror(MirrorRole::Leaving, Some(45))),
        K::MirrorBlocked => {
            let blocked = Some("the pool is full".into());
            status.mirrors.push(MirrorView { blocked, ..mirror(MirrorRole::Standby, Some(45)) });
        }
        K::MirrorDiverged => {
            let diverged = Some("the source does not know the standby's recovery point".into());
            status.mirrors.push(MirrorView { diverged, ..mirror(MirrorRole::Standby, Some(45)) });
        }
        K::MirrorDiffers => {
            let comparison =
                Some(crate::comparison::ComparisonView { differing_bytes: 4096, ..Default::default() });
            status.mirrors.push(MirrorView { comparison, ..mirror(MirrorRole::Source, Some(45)) });
        }
        K::MirrorFarSite => {
            let kind = K::BadBlocks.word().into();
            let text = "volume db has no good copy of 1 block".into();
            let far_findings = Some(vec![crate::mirrors::FarFindingView { kind, text }]);
            status.mirrors.push(MirrorView { far_findings, ..mirror(MirrorRole::Source, Some(45)) });
        }
        K::MirrorServices => status.mirrors.push(mirror_with_gap()),
        K::MirrorBehind => status.mirrors.push(mirror(MirrorRole::Source, Some(900))),
        K::MirrorIncomplete => status.mirrors.push(mirror(MirrorRole::Source, None)),
        K::MirrorPaused => {
            status.mirrors.push(MirrorView { is_paused: true, ..mirror(MirrorRole::Source, Some(45)) });
        }
        K::ZoneQuorum | K::OneZone | K::ServiceInOneZone | K::NoZone => give_zones(kind, nodes),
        K::HostSilent => {
            status.hosts =
                vec![HostView { name: volume.attached.insert("web1".into()).clone(), silent_s: Some(9) }];
        }
        K::TwoWriters => volume.grants = from_value(json!({"writers": ["n1", "n2"]})).unwrap(),
        K::ClientCertificate | K::IssuerExpired => doubt(kind, status),
        K::SharedCertificate | K::TwoAddresses => doubt(kind, status),
        K::SlowStore => nodes[2].control_flush_ms = Some(100),
        K::NoKeeper | K::DeviceWaits | K::DeviceWarning => {
            let trouble =
                json!({"volume": "v00", "kind": kind.word(), "text": "v00 is unwell", "advice": "map it"});
            nodes[0].troubled_devices.push(from_value(trouble).unwrap());
        }
        K::NoSentry => nodes[0].lacks_sentry = true,
        K::Unfinished => {
            let fill = json!({"source": "0".repeat(32), "what": "a copy of db@monday", "is_finished": false});
            volume.fill = from_value(fill).unwrap();
            volume.attached = None;
        }
        K::Demoted => {
            volume.serving = false;
            volume.demoted = true;
        }
        K::CopiesMissing => volume.wish = from_value(json!({"copies": 3, "nodes": []})).ok(),
        K::JobStuck | K::JobRuns => status.jobs.push(job(kind)),
        K::Relocating => volume.relocation = Some(["n1".into(), "n2".into()]),
        K::Drained => nodes[1].duty = Some(Duty::Drained),
        K::ServicePaused => service.paused = true,
    }
}

fn job(kind: K) -> crate::jobs::JobView {
    let state = if kind == K::JobStuck { "stuck" } else { "running" };
    let job = json!({"id": 1, "parts": 2, "parts_done": 1, "command": "rebalance", "by": "root", "begun": 0,
        "state": state, "text": "volume v00 is copied to n2"});
    from_value(job).unwrap()
}

fn give_zones(kind: K, nodes: &mut [crate::NodeView]) {
    let zones = [Some("a"), Some("a"), (kind != K::NoZone).then_some("b")];
    nodes.iter_mut().zip(zones).for_each(|(node, zone)| node.zone = zone.map(Into::into));
}

fn zone_losses(kind: K) -> Losses {
    let loss = match kind {
        K::ZoneQuorum => json!({"quorum": true}),
        K::OneZone => json!({"volumes": ["v00"]}),
        K::ServiceInOneZone => json!({"services": {"db": "there is no other data node"}}),
        _ => return Losses::new(),
    };
    [("a".into(), from_value(loss).unwrap())].into()
}

fn pool(kind: K) -> crate::storage::StorageView {
    let room = match kind {
        K::PoolFull => json!({"size_bytes": 100, "free_bytes": 4, "promised_bytes": 0}),
        _ => json!({"size_bytes": 9, "free_bytes": 4, "promised_bytes": 5}),
    };
    let (room, error) = if kind != K::PoolUnusable { (Some(room), None) } else { (None, Some("it is gone")) };
    let pool = json!({"pool": "fast", "kind": "lvm_thin", "path": "vg0/thin", "room": room, "error": error});
    from_value(pool).unwrap()
}

fn lose_path(node: &mut crate::NodeView) {
    let path = |state| json!({"address": "10.0.0.3:7100", "state": state});
    let route = json!({"to": "n3", "carries": "control", "preferred": path("down"), "fallback": path("up"),
        "uses_fallback": true});
    node.second = Some("10.1.0.1".into());
    node.routes.push(from_value(route).unwrap());
}

/// Backups that cause a finding of this kind.
fn backups(kind: K) -> crate::backups::BackupStatus {
    let days = if kind == K::BackupOverdue { 2 } else { 1 };
    let mut status = backup(days * 86_400, (kind == K::BackupFailed).then_some("the disk is full"));
    status.targets[0].holding.damage = (kind == K::BackupDamaged).then(|| "a file is missing".into());
    let holding = &mut status.targets[0].holding;
    let fork = OpenFork {
        own: Some("v00@b.qcow2".into()),
        other: "v00@a.qcow2".into(),
        other_place: None,
        whole: Some("v00@a.qcow2".into()),
        is_foreign: false,
        more: 0,
    };
    holding.fork = (kind == K::BackupsForked).then(|| fork.into());
    let removal = Removal { plan: None, former: "7x1d".into(), keep: "1x1d".into(), count: 6, time: 86_400 };
    holding.removal = (kind == K::BackupRuleChanged).then(|| removal.into());
    holding.lacks_room_for = (kind == K::BackupRoomLow).then_some(1 << 30);
    status.targets[0].runs.last.take_if(|_| kind == K::BackupMissing);
    status
}

/// Gives a client's certificate the trouble of this kind.
fn doubt(kind: K, status: &mut StatusView) {
    let tls = &mut status.tls;
    match kind {
        K::ClientCertificate => tls.ending_clients.push("web1".into()),
        K::IssuerExpired => tls.outlasting = from_value(json!([{"by": "alice", "clients": ["ci"]}])).unwrap(),
        _ => {
            let shared = json!({"client": "web1", "addresses": ["10.0.0.7", "10.0.0.8"], "volume": "v00",
                "is_certain": kind == K::SharedCertificate});
            tls.shared_certificates.push(from_value(shared).unwrap());
        }
    }
}

/// Leaves the volume without protection, or a second volume of the service, or a plan without a volume.
fn expose(kind: K, status: &mut StatusView) {
    status.feature_level = kind.level().into();
    status.requires_backups = kind == K::Unprotected;
    if kind == K::BackupPlanEmpty {
        status.empty_plans.insert("gold".into(), [("tier".into(), "Gold".into())].into());
    }
    if kind == K::HalfProtected {
        status.volumes = cluster(2).volumes;
        status.services[0].volumes = vec!["v00".into(), "v01".into()];
        status.volumes[0].schedule = Some(schedule());
    }
}

/// One snapshot that is damaged, or else was pinned and is evicted.
fn harmed(kind: K) -> blkrepl_snapshots::Inventory {
    let mut all = inventory(&[PointKind::Snapshot], 0);
    let listed = &mut all.points[0];
    if kind == K::SnapshotDamaged {
        listed.lost_bytes = 4096;
    } else {
        listed.point.kind = PointKind::Evicted;
        listed.point.is_pinned = true;
    }
    all
}

/// Checksums that cause a finding of this kind.
fn checksums(kind: K) -> ChecksumView {
    let sound = ChecksumView { total_bytes: 8192, covered_bytes: 8192, ..ChecksumView::default() };
    let bad_ranges = vec![BadRange { offset: 4096, length: 4096, in_snapshot_space: false }];
    match kind {
        K::BadBlocks => ChecksumView { bad_blocks: 1, bad_ranges, ..sound },
        K::DiskRots => ChecksumView { damaged_blocks: 3, healed_blocks: 3, damaged_age_s: Some(60), ..sound },
        _ => ChecksumView { covered_bytes: 4096, ..sound },
    }
}

/// For each kind: a status with such a finding, and the phrase by which a summary names that finding.
pub fn all() -> impl Iterator<Item = (K, StatusView, String)> {
    K::ALL.iter().map(|&kind| {
        let status = with(Some(kind));
        let phrase = status.judged().groups().find(|group| group[0].is(kind)).map(super::HealthView::phrase);
        (kind, status, phrase.unwrap_or_else(|| panic!("the sample of {kind:?} has no such finding")))
    })
}

fn mirror_with_gap() -> MirrorView {
    let text = "service db would run nowhere".into();
    let advice = "create it at the far site".into();
    let service_gaps = vec![crate::mirrors::ServiceGap { text, advice, bars_switch: true }];
    MirrorView { service_gaps, ..mirror(MirrorRole::Source, Some(45)) }
}
