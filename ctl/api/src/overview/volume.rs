//! The overview of a volume and its replicas: a severity and a state word for each, and how far a replica is behind.

use serde::Serialize;

use super::words::span;
use super::{Load, Severity};
use crate::health::{Finding, FindingKind, is_standby, mirror_of};
use crate::labels::Labels;
use crate::size::bytes;
use crate::storage::PlaceView;
use crate::{ReplicaState, ReplicaView, StatusView, VolumeView};

const OF_SNAPSHOTS: [FindingKind; 5] = [
    FindingKind::PinnedSnapshotLost,
    FindingKind::ScheduleOverdue,
    FindingKind::SnapshotDamaged,
    FindingKind::SnapshotEvicted,
    FindingKind::SnapshotSpaceLow,
];
const OF_BACKUPS: [FindingKind; 4] = [
    FindingKind::BackupDamaged,
    FindingKind::BackupMissing,
    FindingKind::BackupFailed,
    FindingKind::BackupOverdue,
];

/// A volume's row in the overview.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct VolumeSummary {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// The severity of `state`.
    pub level: Severity,
    /// `served`, `standby`, or a word for its worst finding, such as `resync`, `degraded` or `not served`.
    pub state: &'static str,
    /// Name of the primary's node, even if the primary is not serving at the moment.
    pub primary: Option<String>,
    /// Why it is not served.
    pub note: Option<String>,
    /// Its labels.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Its replicas.
    pub copies: Vec<ReplicaSummary>,
    /// Its snapshots, if it has snapshot space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<ProtectionSummary>,
    /// Its last backup, if one is on record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<ProtectionSummary>,
    /// Its client load, if known.
    pub load: Option<Load>,
}

/// The snapshots or the last backup of a volume, in words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ProtectionSummary {
    /// The severity of the worst finding about them.
    pub level: Severity,
    /// A few words for a table.
    pub cell: String,
    /// The line that `status` has.
    pub line: String,
}

/// A replica's entry in the overview of its volume.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ReplicaSummary {
    /// Its node.
    pub node: String,
    /// The replica is the primary.
    pub primary: bool,
    /// The severity of `state`.
    pub level: Severity,
    /// `in sync`, `comparing`, `growing`, `resync`, `behind`, `away` or `failed`.
    pub state: &'static str,
    /// Bytes that it lacks, if it is not in sync and the amount is known.
    pub lacks: Option<u64>,
    /// How far its resync, comparison or growth is.
    pub percent: Option<u8>,
    /// The bytes that it lacks and the time left, or why it failed.
    pub detail: String,
    /// Where it lies, and what it takes there.
    pub place: Option<PlaceView>,
}

impl VolumeSummary {
    /// `findings` are those about this volume that are not accepted, the most severe first.
    pub(super) fn of(
        view: &VolumeView,
        status: &StatusView,
        findings: &[&Finding],
        load: Option<Load>,
    ) -> Self {
        let answers = |name: &str| status.nodes.iter().any(|node| node.name == name && node.reachable);
        let copies: Vec<_> =
            view.replicas.iter().map(|r| ReplicaSummary::of(r, view, answers(&r.node))).collect();
        let worst = findings.first().copied();
        let level = worst.map_or(Severity::Good, |finding| finding.severity);
        let is_resync = copies.iter().any(|copy| copy.state == "resync")
            && copies.iter().all(|copy| copy.level < Severity::Warn);
        let state = match worst.and_then(Finding::known_kind) {
            _ if view.demoted => "demoted",
            None if mirror_of(status, &view.name).is_some_and(is_standby) => "standby",
            None => "served",
            Some(FindingKind::Degraded | FindingKind::FirstSync) if is_resync => "resync",
            Some(FindingKind::ReplicaFailed) => "degraded",
            Some(FindingKind::CopiesDiffer) => "differs",
            Some(kind) => kind.label(),
        };
        let VolumeView { id, name, size, primary, note, .. } = view;
        let id = id.clone();
        let name = name.clone();
        let primary = primary.clone();
        let note = note.clone();
        let protection = |cell, line, kinds: &[FindingKind]| {
            let meant = findings.iter().filter(|finding| kinds.iter().any(|kind| finding.is(*kind)));
            let level = meant.map(|finding| finding.severity).fold(Severity::Good, Severity::max);
            ProtectionSummary { level, cell, line }
        };
        let snapshots = view.snapshots.as_ref().map(|all| protection(all.cell(), all.line(), &OF_SNAPSHOTS));
        let backup = view.backup.as_ref().map(|last| protection(last.cell(), last.line(), &OF_BACKUPS));
        let labels = view.labels.clone();
        Self { id, name, size: *size, level, state, primary, note, labels, copies, snapshots, backup, load }
    }
}

impl ReplicaSummary {
    fn of(view: &ReplicaView, volume: &VolumeView, answers: bool) -> Self {
        let is_member = volume.in_sync.contains(&view.node);
        let (level, state) = match view.state {
            ReplicaState::Failed => (Severity::Bad, "failed"),
            ReplicaState::Resyncing => (Severity::Busy, "resync"),
            ReplicaState::InSync if is_member && view.resync.is_some() => (Severity::Busy, "comparing"),
            ReplicaState::InSync if is_member && view.growth.is_some() => (Severity::Busy, "growing"),
            ReplicaState::InSync if is_member => (Severity::Good, "in sync"),
            _ if answers => (Severity::Warn, "behind"),
            _ => (Severity::Warn, "away"),
        };
        let is_whole = matches!(state, "in sync" | "comparing" | "growing");
        let lacks = if is_whole { None } else { view.dirty_bytes };
        let mut detail = Vec::from_iter(view.failure.clone());
        // The time left comes before the missing bytes, because a narrow terminal cuts the line off.
        detail.extend(view.resync.and_then(|resync| resync.eta_s).map(|eta| format!("{} left", span(eta))));
        detail.extend(lacks.filter(|lacks| *lacks > 0).map(|lacks| format!("lacks {}", bytes(lacks))));
        if let Some(resync) = view.resync {
            detail.push(format!("{}/s", bytes(resync.bytes_per_s)));
        }
        if let Some(waits) = &view.resync_waits {
            let left = waits.seconds_left.map_or_else(String::new, |left| format!(" {}", span(left)));
            detail.push(format!("resync waits{left}: {}", waits.reason));
        }
        let done = view.resync.map(|resync| (resync.done_bytes, resync.total_bytes));
        let done = done.or(view.growth.map(|growth| (growth.done_bytes, growth.total_bytes)));
        let percent =
            |(done, total): (u64, u64)| (done as f64 * 100.0 / total.max(1) as f64).min(100.0) as u8;
        Self {
            node: view.node.clone(),
            primary: volume.primary.as_ref() == Some(&view.node),
            level,
            state,
            lacks,
            percent: done.map(percent),
            detail: detail.join(", "),
            place: view.place.clone(),
        }
    }
}
