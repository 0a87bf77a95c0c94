//! Decides where a pass starts from.
//!
//! A loose pass reads the live volumes, so the standby gets writes that are newer than the pass's point. A source that
//! has gone back in time may have that point and lack those writes, and no later pass would undo them. So the source
//! relies on such blocks only while it has their [`Voucher`].

use blkrepl_cluster::mirrors::{Cursor, Pass, Position, Start, Voucher};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_snapshots::PointId;

use crate::message::Holding;
use crate::site::Points;

/// How a source goes on.
pub(crate) struct Plan {
    /// It has a pass if the standby's pass can be resumed. The standby fills in its own lineages.
    pub(crate) position: Position,
    /// The standby has the blocks of the pass before this one, but they may be of a history that the source has lost.
    pub(crate) doubted_until: Cursor,
}

/// The source's point that a pass starts from, if there is one.
pub(crate) fn since(start: Start) -> Option<PointId> {
    match start {
        Start::Base(point) | Start::Common { source: point, .. } => Some(point),
        Start::Blank | Start::Unknown => None,
    }
}

/// The plan of a source with `points`. `ended` is the point of the last pass that this session has ended.
pub(crate) fn plan(holding: &Holding, points: &Points, ended: Option<PointId>) -> Plan {
    let old = points.without(&holding.joining);
    let source_lineages = points.lineages();
    let has_start = |start| match start {
        Start::Base(point) => points.has(point),
        start => since(start).is_none_or(|point| old.has(point)),
    };
    // The standby may have blocks of a history that the source has lost: in another lineage [P22], if the source does
    // not know the point of the unfinished pass [P27], or after a loose pass [P42].
    let is_valid = |position: &&Position| {
        (position.source_lineages == source_lineages || mutated(Mutation::P22))
            && has_start(position.start)
            && match position.pass {
                Some(pass) => points.has(pass.point) || mutated(Mutation::P27),
                None => is_base_proven(position, holding, points, ended) || mutated(Mutation::P42),
            }
    };
    let held = holding.position.as_ref().filter(is_valid);
    let start = held.map_or_else(|| first_start(holding, &old), |held| held.start);
    let position =
        Position { source_lineages, standby_lineages: Vec::new(), start, pass: None, voucher: None };
    match held.and_then(|held| held.pass).filter(|pass| points.has(pass.point)) {
        Some(pass) => resume(position, pass, held.and_then(|held| held.voucher), points),
        None => Plan { position, doubted_until: Cursor::default() },
    }
}

/// The start of a standby that has no valid position.
fn first_start(holding: &Holding, points: &Points) -> Start {
    match holding.commons.iter().find(|common| points.has(common.far)) {
        Some(common) => Start::Common { source: common.far, standby: common.own },
        None if holding.is_blank => Start::Blank,
        None => Start::Unknown,
    }
}

/// True if the source has all writes that the standby's last pass has brought: the pass was exact, the source has its
/// voucher, or the session has lasted since.
fn is_base_proven(position: &Position, holding: &Holding, points: &Points, ended: Option<PointId>) -> bool {
    let base = since(position.start);
    holding.commons.iter().any(|common| Some(common.far) == base)
        || position.voucher.is_some_and(|voucher| points.has(voucher.point))
        || ended.is_some_and(|point| Some(point) == base)
}

/// Resumes a pass at the first block that the source cannot vouch for [P41].
fn resume(mut position: Position, pass: Pass, voucher: Option<Voucher>, points: &Points) -> Plan {
    // A point that has lost its content never gets it back. So if it has it now, all sessions have read the point.
    let was_exact = voucher.is_none() && points.has_content(pass.point);
    position.voucher = voucher.filter(|voucher| points.has(voucher.point));
    let cursor = match position.voucher {
        _ if was_exact || mutated(Mutation::P41) => pass.cursor,
        Some(voucher) => voucher.until,
        None => Cursor::default(),
    };
    // The standby forgets how far it had come. After a further interruption, all its blocks would be sent again.
    if position.start == Start::Blank && position.voucher.is_none() && cursor == Cursor::default() {
        position.start = Start::Unknown;
    }
    position.pass = Some(Pass { cursor, ..pass });
    Plan { position, doubted_until: pass.cursor }
}

/// The source's points that the standby may still come back to [P19].
pub(crate) fn needed(holding: &Holding, position: &Position) -> Vec<PointId> {
    let commons = holding.commons.iter().map(|common| common.far);
    let voucher = holding.position.as_ref().and_then(|held| held.voucher);
    commons
        .chain(since(position.start))
        .chain(position.pass.map(|pass| pass.point))
        .chain(voucher.map(|voucher| voucher.point))
        .collect()
}
