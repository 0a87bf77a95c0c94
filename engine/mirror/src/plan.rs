//! Decides where a pass starts from.

use blkrepl_cluster::mirrors::{Position, Start};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_snapshots::PointId;

use crate::message::Holding;
use crate::site::Points;

/// The source's point that a pass starts from, if there is one.
pub(crate) fn since(start: Start) -> Option<PointId> {
    match start {
        Start::Base(point) | Start::Common { source: point, .. } => Some(point),
        Start::Blank | Start::Unknown => None,
    }
}

/// The position from which a source with `points` goes on. It has a pass if the standby's pass can be resumed. The
/// standby fills in its own lineages.
pub(crate) fn plan(holding: &Holding, points: &Points) -> Position {
    let (source_lineages, old) = (points.lineages(), points.without(&holding.joining));
    let has_start = |start| match start {
        Start::Base(point) => points.has(point),
        start => since(start).is_none_or(|point| old.has(point)),
    };
    // The standby may have blocks of a history that the source has lost: in another lineage [P22], or if the source
    // does not know the point of the unfinished pass [P27].
    let is_valid = |position: &&Position| {
        (position.source_lineages == source_lineages || mutated(Mutation::P22))
            && has_start(position.start)
            && (position.pass.is_none_or(|pass| points.has(pass.point)) || mutated(Mutation::P27))
    };
    let (start, pass) = match holding.position.as_ref().filter(is_valid) {
        Some(position) => (position.start, position.pass.filter(|pass| points.has(pass.point))),
        None => {
            let common = holding.commons.iter().find(|common| old.has(common.far));
            let start = common.map(|common| Start::Common { source: common.far, standby: common.own });
            (start.unwrap_or(if holding.is_blank { Start::Blank } else { Start::Unknown }), None)
        }
    };
    Position { source_lineages, standby_lineages: Vec::new(), start, pass }
}

/// The source's points that the standby may still come back to [P19].
pub(crate) fn needed(holding: &Holding, position: &Position) -> Vec<PointId> {
    let commons = holding.commons.iter().map(|common| common.far);
    commons.chain(since(position.start)).chain(position.pass.map(|pass| pass.point)).collect()
}
