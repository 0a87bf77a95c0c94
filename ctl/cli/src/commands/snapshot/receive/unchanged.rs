//! Finds out whether a volume still has the content of a point.
//!
//! The volume's record of changes is not enough: a rollback is ordinary writing, and a crash adds blocks that nobody
//! has written. So the blocks that it names are compared with the point. Only a snapshot's export lists these blocks,
//! and a *probe* is a snapshot that exists just for that.

use anyhow::Result;
use blkrepl_api::request;
use blkrepl_api::snapshots::{Origin, PointId, PointKind, PointView};
use blkrepl_core::zeroes::is_zero;
use blkrepl_host::random::random_id;
use blkrepl_snapshots::ChangeSet;
use blkrepl_stream::{BLOCK_LEN, DATA_LEN_MAX};
use blkrepl_transfer::{PointReader, points_of};

use super::Target;

const PROBE_PREFIX: &str = "receive-check-";

/// Whether `point` is a probe. A killed command may leave one behind.
pub(super) fn is_probe(point: &PointView) -> bool {
    point.origin == Origin::Received && point.name == probe_name(point.id)
}

fn probe_name(id: PointId) -> String {
    format!("{PROBE_PREFIX}{:08x}", id.0 as u32)
}

/// Whether the volume has the content of `base` outside the blocks `spared`. It is known to have had that content at
/// the point `since`. False if that cannot be shown, because the base keeps no content.
pub(super) fn is_unchanged(
    target: &Target<'_>,
    base: &PointView,
    since: &PointView,
    spared: &ChangeSet,
) -> Result<bool> {
    let asked = request::SnapshotChanged { volume: target.volume.into(), since: since.name.clone() };
    let changed = target.invocation.ask(&asked)?.bytes;
    // The second case is the usual one after a stream was written: it has changed the spared blocks, and no others.
    if changed == 0 || changed == spared.runs(0).map(|run| run.count * BLOCK_LEN).sum::<u64>() {
        return Ok(true);
    }
    let id = PointId(random_id()?);
    let probe = probe_name(id);
    target.make(target.point(&probe, id))?;
    let verdict = compare(target, base, since, spared, &probe);
    let deleted = target.delete(&probe);
    verdict.and_then(|verdict| deleted.map(|()| verdict))
}

fn compare(
    target: &Target<'_>,
    base: &PointView,
    since: &PointView,
    spared: &ChangeSet,
    probe: &str,
) -> Result<bool> {
    let Target { invocation, interrupt, volume, .. } = *target;
    let points = points_of(invocation, volume)?;
    let probe = points.snapshot(probe)?;
    let mut now = PointReader::open(invocation, volume, probe, Some(since), interrupt)?;
    let kept = points.points.iter().find(|point| point.id == base.id && point.kind == PointKind::Snapshot);
    let mut then =
        kept.map(|base| PointReader::open(invocation, volume, base, None, interrupt)).transpose()?;
    let mut end = 0;
    while end < probe.size {
        for run in now.status(end)? {
            let mut at = end;
            end += run.len;
            while run.changed && at < end {
                let block = at / BLOCK_LEN;
                let next_spared = spared.next_changed(block).map_or(u64::MAX, |next| next * BLOCK_LEN);
                if next_spared <= at {
                    at = spared.next_unchanged(block) * BLOCK_LEN;
                    continue;
                }
                let edge = if at < base.size { base.size } else { u64::MAX };
                let len = (end.min(next_spared).min(edge) - at).min(DATA_LEN_MAX as u64) as u32;
                let is_equal = match &mut then {
                    // What a volume has grown by began as zeroes.
                    _ if at >= base.size => run.zero || is_zero(&now.read(at, len)?),
                    Some(then) => then.read(at, len)? == now.read(at, len)?,
                    None => false,
                };
                if !is_equal {
                    return Ok(false);
                }
                at += u64::from(len);
            }
        }
    }
    Ok(true)
}
