//! Applies an increment to the volume that has its base.
//!
//! The whole stream is checked before the first write. From that write until the new snapshot exists, the volume has a
//! *mark*: the bookmark `NAME.unfinished`. It shows the operator that the volume holds a mixture, and tells a repeated
//! command that the changes within the stream's ranges are its own.

use std::ops::Range;

use anyhow::Result;
use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{Origin, PointId, PointKind, PointView, VolumeSnapshots};
use blkrepl_api::{Done, Refusal, RefusalKind, SharingWord, request};
use blkrepl_core::wire::Run as Blocks;
use blkrepl_snapshots::{ChangeSet, NAME_LEN_MAX, UNFINISHED_SUFFIX};
use blkrepl_stream::{BLOCK_LEN, Base};
use blkrepl_transfer::{
    Comparer, GrowingClaim, Run, VolumeWriter, points_of, retold, stream_id, wait_unused,
};

use super::input::Input;
use super::unchanged::{self, is_unchanged};
use super::{Target, untouched};

pub(super) fn apply(
    target: &Target<'_>,
    base: &Base,
    mut input: Input<'_>,
    checks_room: bool,
) -> Result<Done> {
    let Target { invocation, interrupt, volume, header, .. } = *target;
    // Refuse before a long stream is read, and look again afterwards.
    survey(target, base)?;
    let mut covered = ChangeSet::default();
    let blocks = |offset, len| Blocks { start: offset / BLOCK_LEN, count: len / BLOCK_LEN };
    let mut data = Vec::<Range<u64>>::new();
    let see = |run: &Run| {
        covered.insert(blocks(run.offset(), run.size()));
        match data.last_mut() {
            _ if !matches!(run, Run::Data { .. }) => {}
            Some(last) if last.end == run.offset() => last.end = run.end(),
            _ => data.push(run.offset()..run.end()),
        }
    };
    input.verify(see).map_err(untouched)?;
    let (points, base) = survey(target, base)?;
    if checks_room {
        let present = Comparer::of_snapshot(invocation, volume, &base, interrupt).map_err(untouched)?;
        let filled = data.into_iter().map(|range| present.holes_in(range)).sum();
        GrowingClaim::check(invocation, volume, present.data_bytes(), filled)
            .map_err(|why| untouched(why.into()))?;
    }
    let mut writer = VolumeWriter::open(invocation, volume, interrupt).map_err(untouched)?;
    let mark = begin(target, &points, &base, &covered)?;
    let mut write = || -> Result<()> {
        if invocation.volume(volume)?.size < header.size {
            let resize = request::VolumeResize { volume: volume.into(), size: header.size, unfinished: None };
            invocation.finish(&resize.into(), ANSWER_TIMEOUT, Some(volume))?;
            writer.follow_resize();
        }
        input.write_to(&mut writer, volume, None)?;
        // The attachment keeps other hosts out, but not another program on this one.
        if !is_unchanged(target, &base, &mark, &covered)? {
            return Err(RefusalKind::InUse
                .with(format!("something else has written to {volume} meanwhile"))
                .into());
        }
        target.make_snapshot()
    };
    write().map_err(|error| {
        retold(&error, |why| {
            format!(
                "{why}. Volume {volume} holds only a part of {}. Repeat the command, or return to the base with \
                 `blkrepl snapshot rollback {volume}@{}`",
                header.name, base.name
            )
        })
    })?;
    drop(writer);
    target.delete(&mark.name)?;
    target.done(format!("snapshot {volume}@{} is received, on top of {}", header.name, base.name))
}

/// Removes the mark that a command has left which was killed after it had made the snapshot.
pub(super) fn unmark(target: &Target<'_>) -> Result<()> {
    let points = points_of(target.invocation, target.volume)?.points;
    points.iter().filter(|point| point.id == mark_id(target)).try_for_each(|mark| target.delete(&mark.name))
}

/// The mark's id depends on both points, because it says that the volume had the content of the base.
fn mark_id(target: &Target<'_>) -> PointId {
    let base = target.header.base.as_ref().map_or(0, |base| base.id.0);
    PointId(!target.header.id.0 ^ base.rotate_left(1))
}

fn is_mark(point: &PointView) -> bool {
    point.origin == Origin::Received
        && point.kind == PointKind::Bookmark
        && point.name.ends_with(UNFINISHED_SUFFIX)
}

/// The volume's points, and the base among them. Fails if the volume cannot take the increment, or is in use.
///
/// The points are read before the attachment, so no mark among them belongs to a command that still runs.
fn survey(target: &Target<'_>, base: &Base) -> Result<(VolumeSnapshots, PointView)> {
    let Target { invocation, volume, header, .. } = *target;
    let name = &header.name;
    let since = &base.name;
    let needs = |why: String| {
        format!("{why}. This stream holds only the changes from {since} to {name}; receive {since} first")
    };
    let view = invocation.volume(volume).map_err(|refusal| refusal.reworded(needs))?;
    let points = points_of(invocation, volume)?;
    let Some(base) = points.points.iter().find(|point| stream_id(&view, point) == base.id).cloned() else {
        let newest = points.points.iter().rfind(|point| !is_mark(point) && !unchanged::is_probe(point));
        let why = match (points.point(since), newest) {
            (Ok(_), _) => format!("{volume}@{since} is not the sender's {since}, but only has its name"),
            (_, Some(newest)) => {
                format!("volume {volume} lacks {since}, and its newest point is {}", newest.name)
            }
            (_, None) => format!("volume {volume} has no snapshots"),
        };
        return Err(RefusalKind::NotFound.with(needs(why)).into());
    };
    if points.point(name).is_ok() {
        let text = format!("another snapshot or bookmark is named {volume}@{name}; delete that first");
        return Err(RefusalKind::Exists.with(text).into());
    }
    if view.size > header.size {
        let has = bytes(view.size);
        let had = bytes(header.size);
        let text =
            format!("volume {volume} has {has} and cannot shrink to the {had} of {name}; use a new volume");
        return Err(Refusal::invalid(text).into());
    }
    if view.options.sharing == SharingWord::Shared {
        let text =
            format!("any host may write to {volume}; run `blkrepl volume set {volume} --sharing exclusive`");
        return Err(RefusalKind::InUse.with(text).into());
    }
    wait_unused(invocation, volume, target.interrupt).map_err(untouched)?;
    Ok((points, base))
}

/// Checks that the increment will lead to the sender's content, and returns the mark.
fn begin(
    target: &Target<'_>,
    points: &VolumeSnapshots,
    base: &PointView,
    covered: &ChangeSet,
) -> Result<PointView> {
    let volume = target.volume;
    let name = &target.header.name;
    let id = mark_id(target);
    let name =
        format!("{}{UNFINISHED_SUFFIX}", &name[..name.len().min(NAME_LEN_MAX - UNFINISHED_SUFFIX.len())]);
    let own = points.points.iter().find(|point| point.id == id);
    let is_fit = match own {
        Some(mark) => is_unchanged(target, base, mark, covered)?,
        None => is_unchanged(target, base, base, &ChangeSet::default())?,
    };
    if !is_fit {
        return Err(changed(volume, points, base).into());
    }
    for left in points.points.iter().filter(|point| is_mark(point) || unchanged::is_probe(point)) {
        if own != Some(left) {
            target.delete(&left.name)?;
        }
    }
    target.make(request::SnapshotCreate { bookmark: true, ..target.point(&name, id) })?;
    let points = points_of(target.invocation, volume)?;
    if points.points.iter().any(|point| is_mark(point) && point.id != id) {
        return Err(RefusalKind::InUse
            .with(format!("another stream is being received into {volume}"))
            .into());
    }
    Ok(points.point(&name)?.clone())
}

fn changed(volume: &str, points: &VolumeSnapshots, base: &PointView) -> Refusal {
    let since = &base.name;
    let cause = points.points.iter().find(|point| is_mark(point)).map_or_else(String::new, |mark| {
        format!(", and a receive of {} was not finished", mark.name.trim_end_matches(UNFINISHED_SUFFIX))
    });
    let next = match base.kind {
        PointKind::Snapshot => {
            format!(
                "Discard the changes with `blkrepl snapshot rollback {volume}@{since}`, and repeat the command"
            )
        }
        _ => format!("{since} keeps no content to roll back to, so receive a full stream into a new volume"),
    };
    RefusalKind::InUse.with(format!("volume {volume} has changed since {since}{cause}. {next}"))
}
