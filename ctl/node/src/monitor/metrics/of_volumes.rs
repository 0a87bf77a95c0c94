//! The metrics of volumes, and of their replicas on this node.
//!
//! Histogram buckets make up most of the output. So only clients' requests have a histogram for each volume; each stage
//! has one for the node, and a sum and a count for each volume. An operation that a replica has never performed has no
//! series.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blkrepl_api::checksums::ChecksumView;
use blkrepl_api::{ReplicaState, VolumeView, word};
use blkrepl_cluster::ClusterState;
use blkrepl_core::tally::{Durations, Histogram};
use blkrepl_core::types::{Health, Nanos, ReplicaStatus, Role};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::reports::{OwnReplica, OwnReplicas};
use blkrepl_membership::events::wall_seconds;
use blkrepl_raft::Counts;
use blkrepl_reactor::{Meters, boot_time};
use blkrepl_replicas::volumes::Volumes;

use super::sheet::{Sheet, seconds};
use crate::operations::status::merge::Gathered;

/// A stage of request processing: its labels `stage` and `op`, and its histogram.
type RequestStage = (&'static str, &'static str, fn(&Meters) -> &Histogram);

const STAGES: [RequestStage; 8] = [
    ("disk", "read", |meters| &meters.disk_reads),
    ("disk", "write", |meters| &meters.disk_writes),
    ("disk", "flush", |meters| &meters.disk_flushes),
    ("metadata", "write", |meters| &meters.metadata_writes),
    ("round_trip", "write", |meters| &meters.write_round_trips),
    ("round_trip", "flush", |meters| &meters.flush_round_trips),
    ("secondary", "write", |meters| &meters.followed_writes),
    ("secondary", "flush", |meters| &meters.followed_flushes),
];

/// The label of a volume.
type VolumeLabel<'a> = (&'static str, &'a str);

pub(super) fn fill(
    sheet: &mut Sheet,
    cluster: &Cluster,
    volumes: &Volumes,
    state: &ClusterState,
    own: OwnReplicas,
    counts: &Counts,
    totals: &mut StageTotals,
) {
    let me = cluster.me();
    let my_name = cluster.config.name.as_str();
    let answers = BTreeMap::from([(me.node, own)]);
    let voters = BTreeSet::new();
    let now = wall_seconds();
    let gathered = Gathered { state, me, my_name, leader: None, voters, answers, now };
    if !state.mirrors.is_empty() {
        gathered
            .view_of(std::iter::empty())
            .mirrors
            .iter()
            .for_each(|mirror| super::of_mirrors::fill(sheet, mirror));
    }
    let mut running = Vec::new();
    for record in state.volumes.values() {
        let volume = ("volume", record.name.as_str());
        let view = gathered.volume(record);
        whole(sheet, volume, &view);
        super::of_protection::fill(sheet, &view);
        let Some(here) = view.replicas.iter().find(|replica| replica.node == my_name) else { continue };
        for state in
            [ReplicaState::InSync, ReplicaState::Resyncing, ReplicaState::Disconnected, ReplicaState::Failed]
        {
            let help = "1 for the state that this node's replica is in.";
            sheet.flag("replica_state", &[volume, ("state", &word(state))], here.state == state, help);
        }
        here.checksums.iter().for_each(|sums| checksums(sheet, volume, sums));
        let failovers = counts.failovers.get(&record.id).copied().unwrap_or_default();
        let help = "Unplanned changes of primary that gave the volume to this node.";
        sheet.counter("failovers", &[volume], failovers as f64, help);
        let own = gathered.answers.get(&me.node).and_then(|own| own.of(record.id));
        let help = "0 if this node's replica has failed, is not open, or its disk hangs.";
        sheet.flag("replica_healthy", &[volume], own.is_some_and(is_healthy), help);
        if let Some(status) = own.and_then(|own| own.status.as_ref()).filter(|s| s.role == Role::Primary) {
            peers(sheet, volume, status, state);
        }
        if let Some(handle) = volumes.handle(record.id) {
            requests(sheet, volume, handle.meters());
            stages(sheet, volume, handle.meters());
            running.push(Arc::clone(handle.meters()));
        }
    }
    for ((stage, op, _), all) in STAGES.into_iter().zip(totals.read(running)) {
        let help = "Time for a stage of a request's way, over all replicas of this node.";
        sheet.histogram("stage_duration_seconds", &[("stage", stage), ("op", op)], all, help);
    }
}

fn is_healthy(own: &OwnReplica) -> bool {
    own.failure.is_none() && own.status.as_ref().is_some_and(|status| status.health == Health::Healthy)
}

/// The metrics of the volume as a whole, which a witness reports too.
fn whole(sheet: &mut Sheet, volume: VolumeLabel<'_>, view: &VolumeView) {
    let labels = &[volume];
    sheet.flag("volume_serving", labels, view.serving, "1 if this node serves the volume.");
    sheet.flag(
        "volume_demoted",
        labels,
        view.demoted,
        "1 if an operator has taken the volume out of service.",
    );
    sheet.gauge("volume_size_bytes", labels, view.size as f64, "Size of the volume.");
    sheet.gauge("volume_replicas", labels, view.replicas.len() as f64, "Replicas of the volume.");
    let help = "Replicas that hold every acknowledged write, as far as this node knows.";
    sheet.gauge("volume_replicas_in_sync", labels, view.in_sync.len() as f64, help);
    // Only the serving node reports this, because another node may have missed a later result.
    if let Some(last) = view.verify.and_then(|verify| verify.last)
        && view.serving
    {
        sheet.gauge("verify_timestamp_seconds", labels, last.time as f64, "End of the last verification.");
        let help = "Bytes that the last verification has left different, unreadable or corrupt.";
        sheet.gauge("verify_flawed_bytes", labels, last.found.remaining() as f64, help);
    }
}

fn checksums(sheet: &mut Sheet, volume: VolumeLabel<'_>, sums: &ChecksumView) {
    let labels = &[volume];
    let share = sums.covered_bytes as f64 / sums.total_bytes.max(1) as f64;
    sheet.gauge("checksum_covered_ratio", labels, share, "Share of this node's replica that has checksums.");
    let help = "Blocks that the replica's disk has returned wrong.";
    sheet.counter("checksum_damaged_blocks", labels, sums.damaged_blocks as f64, help);
    let help = "Blocks that were made right from another replica.";
    sheet.counter("checksum_healed_blocks", labels, sums.healed_blocks as f64, help);
    let help =
        "Blocks that were being written at a crash, and were kept although no replica could vouch for them.";
    sheet.counter("checksum_adopted_blocks", labels, sums.adopted_blocks as f64, help);
    sheet.gauge(
        "checksum_bad_blocks",
        labels,
        sums.bad_blocks as f64,
        "Blocks that are wrong and not healed.",
    );
}

/// The primary's metrics about the other replicas.
fn peers(sheet: &mut Sheet, volume: VolumeLabel<'_>, status: &ReplicaStatus, state: &ClusterState) {
    for peer in &status.peers {
        let name = state.node_label(peer.node);
        let labels = &[volume, ("peer", &name)];
        sheet.flag(
            "peer_connected",
            labels,
            peer.connected,
            "1 if the primary has a session to another replica.",
        );
        let help = "Bytes that another replica lacks, as the primary counts them.";
        sheet.gauge("peer_lag_bytes", labels, peer.dirty_bytes as f64, help);
        let left = peer.resync.map_or(0, |resync| resync.total_bytes.saturating_sub(resync.done_bytes));
        let help = "Bytes that a resync has still to compare or copy; 0 without one.";
        sheet.gauge("resync_remaining_bytes", labels, left as f64, help);
        if let Some(ahead) = peer.resync_waits.as_ref().and_then(|waits| waits.ahead) {
            let help = "While a resync waits for its turn: how many resyncs from this node go first.";
            sheet.gauge("resync_queued_behind", labels, ahead as f64, help);
        }
    }
}

fn requests(sheet: &mut Sheet, volume: VolumeLabel<'_>, meters: &Meters) {
    let labels = &[volume];
    for (op, histogram) in [("read", &meters.reads), ("write", &meters.writes), ("flush", &meters.flushes)] {
        let all = histogram.read();
        if all.count() > 0 {
            let help = "Time from a client's whole request to its answer.";
            sheet.histogram("request_duration_seconds", &[volume, ("op", op)], all, help);
        }
    }
    sheet.counter("read_bytes", labels, meters.read_bytes.get() as f64, "Bytes that clients have read here.");
    let help = "Bytes that clients have written here, without trims and zeroes.";
    sheet.counter("written_bytes", labels, meters.written_bytes.get() as f64, help);
    let help = "Valid requests that were answered with an error.";
    sheet.counter("request_errors", labels, meters.failed_requests.get() as f64, help);
    let help = "Requests that the replica has taken and not answered.";
    sheet.gauge("held_requests", labels, meters.held_requests.get() as f64, help);
    let since = meters.held_since.get();
    let age = if since == 0 { 0.0 } else { boot_time().since(Nanos(since)).as_secs_f64() };
    sheet.gauge("held_request_age_seconds", labels, age, "Age of the oldest held request; 0 without one.");
}

fn stages(sheet: &mut Sheet, volume: VolumeLabel<'_>, meters: &Meters) {
    for (stage, op, histogram) in STAGES {
        let all = histogram(meters).read();
        let labels = &[volume, ("stage", stage), ("op", op)];
        if all.count() > 0 {
            let help = "Time that a replica has spent in a stage, added up.";
            sheet.counter("replica_stage_seconds", labels, seconds(all.sum_ns), help);
            let help = "Operations of a replica that have passed a stage.";
            sheet.counter("replica_stage_operations", labels, all.count() as f64, help);
        }
    }
    for (kind, count) in [("io", &meters.disk_errors), ("no_space", &meters.disk_full)] {
        let help = "Operations that a replica's disk has refused.";
        sheet.counter("disk_errors", &[volume, ("kind", kind)], count.get() as f64, help);
    }
    let help = "Bytes that resyncs have sent from this node.";
    sheet.counter("resync_sent_bytes", &[volume], meters.resync_bytes.get() as f64, help);
}

/// The durations of each stage of request processing, summed over this node's replicas. Replicas that are gone stay in
/// the sums, because a counter must not decrease.
#[derive(Default)]
pub(super) struct StageTotals {
    running: Vec<Arc<Meters>>,
    gone: [Durations; STAGES.len()],
}

impl StageTotals {
    fn read(&mut self, running: Vec<Arc<Meters>>) -> [Durations; STAGES.len()] {
        let add = |totals: &mut [Durations], meters: &Meters| {
            totals.iter_mut().zip(STAGES).for_each(|(total, (.., of))| total.add(&of(meters).read()));
        };
        let lasting: BTreeSet<_> = running.iter().map(Arc::as_ptr).collect();
        for before in std::mem::replace(&mut self.running, running) {
            if !lasting.contains(&Arc::as_ptr(&before)) {
                add(&mut self.gone, &before);
            }
        }
        let mut totals = self.gone;
        self.running.iter().for_each(|meters| add(&mut totals, meters));
        totals
    }
}
