//! What verification does for checksums: it covers the blocks that have none, and accepts the blocks that are bad.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::checksums::{AcceptView, BadRange, ChecksumView};
use blkrepl_api::request::{Verify, VerifyAccept};
use blkrepl_api::verify::{RunState, VerifyRun};
use blkrepl_api::{Refusal, RefusalKind, when};
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::replica::CommandError;
use blkrepl_core::types::{ChecksumStatus, VolumeId};
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_open, find_node, find_volume};
use blkrepl_replicas::selection::Selection;
use tokio::time::{sleep, timeout};

use super::{PRIMARY_TIMEOUT, check_in_sync, primary_of, refusal_of};
use crate::operations::Operations;
use crate::operations::poll::Tries;
use crate::operations::volume::handover::move_to;
use crate::operations::volume::snapshot_space::inventory;

/// How often a node looks whether its replicas lack checksums.
const COVER_INTERVAL: Duration = Duration::from_secs(1);
/// What each replica adds to that interval, while none lacks anything and the cluster state stays the same.
const INTERVAL_PER_REPLICA: Duration = Duration::from_millis(10);
/// How long the primary waits until it serves, and has no bad block left.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(20);

/// What the replica on this node reports about its checksums.
pub(super) fn status_here(ops: &Operations, id: VolumeId) -> Option<ChecksumStatus> {
    ops.volumes.handle(id)?.status().checksums.clone()
}

/// True if a replica has blocks without a checksum, or with one of the old kind [C13].
pub(super) fn needs_reading(sums: &ChecksumStatus) -> bool {
    sums.uncovered > 0 || sums.unconverted > 0
}

/// Accepts the bad blocks of the primary, or of the node that the request names.
pub(crate) async fn accept(ops: &Arc<Operations>, wanted: &VerifyAccept) -> Result<AcceptView, Refusal> {
    let state = ops.state();
    let name = &wanted.volume;
    let volume = find_volume(&state, name)?;
    if !volume.settings.checksums {
        return Err(Refusal::invalid(format!("volume {name} has no checksums, so it has no bad blocks")));
    }
    check_open(&state, volume)?;
    let before = inventory(ops, volume.id).await.unwrap_or_default();
    if let Some((mirror, _)) = state.mirror_of(volume.id).filter(|(_, mirror)| mirror.role.is_standby())
        && !before.bad_blocks.is_empty()
    {
        return Err(RefusalKind::InUse.with(format!(
            "the next pass of mirror {mirror} brings the bad blocks of volume {name} again, and accepting them would \
             prevent that. If the source is lost, take over at this site first"
        )));
    }
    let mut primary = primary_of(volume)?;
    if let Some(from) = &wanted.from {
        primary = find_node(&state, from)?;
        move_to(ops, name, from).await?;
    } else if let Some(away) = volume.replicas.iter().find(|replica| volume.member(replica.node).is_none()) {
        let [away, primary] = [away.node, primary].map(|node| state.node_label(node));
        return Err(RefusalKind::NotInSync.with(format!(
            "the replica on {away} is not in sync, and may hold the right content, which accepting would overwrite. \
             Bring that replica back first. To accept all the same, add `--from {primary}`"
        )));
    }
    let accepted =
        ops.cluster.call(primary, calls::VerifyAccept { volume: volume.id }, PRIMARY_TIMEOUT).await;
    let accepted = accepted.map_err(|error| refusal_of(&ops.cluster, primary, error))?;
    let damaged = before.points.into_iter().filter(|listed| listed.lost_bytes > 0);
    let snapshots = damaged.map(|listed| listed.point.name).collect();
    Ok(AcceptView { volume: name.clone(), node: state.node_label(primary), accepted, snapshots })
}

impl Handler<calls::VerifyAccept> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::VerifyAccept) -> Result<Vec<BadRange>, Refusal> {
        let gone = || Refusal::failed(format!("the volume does not run on {}", self.config.name));
        let tries = Tries::within(ACCEPT_TIMEOUT, COVER_INTERVAL / 10);
        let blocks = loop {
            let (reply, begun) = tokio::sync::oneshot::channel();
            self.volumes.handle(call.volume).ok_or_else(gone)?.accept(move |blocks| _ = reply.send(blocks));
            match begun.await.map_err(|_| gone())? {
                // A node that has just become primary may still wait for its lease or its superblock.
                Err(CommandError::NotServing) if tries.again().await => {}
                begun => break begun?,
            }
        };
        let is_left =
            |sums: ChecksumStatus| sums.bad_runs.iter().any(|run| blocks.iter().any(|b| b.overlaps(run)));
        loop {
            // The status may be older than the command.
            let has_time = tries.again().await;
            if !is_left(status_here(self, call.volume).ok_or_else(gone)?) {
                return Ok(blocks.into_iter().map(BadRange::from).collect());
            }
            if !has_time {
                return Err(Refusal::failed(
                    "some blocks are still bad; `blkrepl events` names those that were accepted. Try again",
                ));
            }
        }
    }
}

/// What a node remembers about a replica that needs a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    /// When the lack was noticed, the newest run had this start and state.
    Noticed(Option<(u64, RunState)>),
    /// A run has begun since, or an operator has stopped one. So no further run is asked for: copies that differ would
    /// be verified for ever.
    Attended,
}

impl Lack {
    /// Takes the newest run into account. Returns true if it is time to ask for a run.
    fn needs_run(&mut self, newest: Option<&VerifyRun>) -> bool {
        let Self::Noticed(before) = *self else { return false };
        let Some(run) = newest else { return true };
        let is_new = before.is_none_or(|(started, _)| started != run.started);
        let is_stopped = run.state == RunState::Stopped;
        // A new run would make a stopped repair forget how far it has come.
        if is_new || is_stopped && (run.repair_from.is_some() || before != Some((run.started, run.state))) {
            *self = Self::Attended;
        }
        *self != Self::Attended && run.state != RunState::Running
    }
}

/// True if a replica has joined the members since `old`, or may have left them and come back.
fn has_new_member(old: &VolumeRecord, volume: &VolumeRecord) -> bool {
    volume.in_sync.iter().any(|member| !old.in_sync.contains(member))
        || volume.in_sync.len() > 1 && volume.epoch.0 > old.epoch.0 + 1
}

/// Has a volume verified once whenever its replica on this node [`needs_reading`], or its disk is suspect, or it has
/// bad blocks and another replica has come back. Runs until it is dropped.
pub(crate) async fn cover(ops: &Arc<Operations>) {
    let mut states = ops.cluster.control.cluster_state();
    let mut lacks = BTreeMap::new();
    let mut earlier = ops.state();
    let mut summed = Selection::default();
    loop {
        let state = states.borrow_and_update().clone();
        let ids = summed.of(&state, |it| it.settings.checksums && it.replica(ops.config.id).is_some());
        let mut before = std::mem::take(&mut lacks);
        for volume in ids.iter().map(|id| &state.volumes[id]) {
            let Some(sums) = status_here(ops, volume.id).filter(|sums| sums.trouble.is_none()) else {
                continue;
            };
            let record = || ops.verifications.get(volume.id);
            let is_suspect =
                |now| ChecksumView::of(&sums, now).is_suspect(record().and_then(|it| it.last), now);
            let has_new_source = sums.bad > 0
                && earlier.volumes.get(&volume.id).is_some_and(|old| has_new_member(old, volume));
            // A run that has begun earlier may have passed the bad blocks without that member.
            let known = if has_new_source { None } else { before.remove(&volume.id) };
            let may_heal = has_new_source || sums.bad > 0 && matches!(known, Some(Lack::Noticed(_)));
            if !(needs_reading(&sums) || may_heal || sums.counts.damaged > 0 && is_suspect(when::now())) {
                continue;
            }
            let newest = record().map(|record| record.run);
            let noticed = Lack::Noticed(newest.as_ref().map(|run| (run.started, run.state)));
            let mut lack = known.unwrap_or(noticed);
            let is_due = lack.needs_run(newest.as_ref()) && check_in_sync(&state, volume).is_ok();
            let wanted = Verify { volume: volume.name.clone(), restart: true, ..Verify::default() };
            if is_due && super::begin(ops, wanted).await.is_ok() {
                lack = Lack::Attended;
            }
            lacks.insert(volume.id, lack);
        }
        earlier = state;
        sleep(COVER_INTERVAL).await;
        let rest = match u32::try_from(ids.len()).unwrap_or(u32::MAX) {
            0 => Duration::MAX,
            replicas if lacks.is_empty() => INTERVAL_PER_REPLICA * replicas,
            _ => Duration::ZERO,
        };
        if let Ok(Err(_stopped)) = timeout(rest, states.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::Epoch;
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    #[test]
    fn a_member_counts_as_new_also_if_it_has_left_and_come_back_between_two_looks() {
        let old = record();
        let later = |by| VolumeRecord { epoch: Epoch(old.epoch.0 + by), ..record() };
        let alone = |by| VolumeRecord { in_sync: old.in_sync[..1].to_vec(), ..later(by) };
        assert!(has_new_member(&alone(0), &later(1)) && has_new_member(&old, &later(2)));
        assert!(!has_new_member(&old, &later(1)) && !has_new_member(&old, &alone(3)));
    }

    #[test]
    fn one_run_is_asked_for_unless_an_operator_has_stopped_one() {
        use RunState::{Finished, Running, Stopped};
        let needs = |before, started, state| {
            Lack::Noticed(before).needs_run(Some(&VerifyRun { state, ..VerifyRun::new(None, 9, started) }))
        };
        assert!(Lack::Noticed(None).needs_run(None) && !Lack::Attended.needs_run(None));
        assert!(needs(Some((5, Finished)), 5, Finished) && needs(Some((5, Stopped)), 5, Stopped));
        assert!(needs(Some((5, Running)), 5, Finished), "that run may have passed the blocks before");
        assert!(!needs(Some((5, Running)), 5, Running) && !needs(Some((5, Running)), 5, Stopped));
        assert!(!needs(Some((5, Finished)), 6, Finished) && !needs(None, 6, Finished));
    }
}
