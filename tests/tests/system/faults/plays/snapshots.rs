//! Plays with snapshots, and with what is made of them.

use std::fs;

use anyhow::{Context, Result};
use blkrepl_tests::status::text;

use super::{checksums, is, placement};
use crate::faults::locked;
use crate::faults::operator::Operator;
use crate::faults::oracle::{Group, Snapshot};
use crate::faults::world::Site;
use crate::faults::world::Site::{Far, Near};

/// The schedule of the mirrored volumes.
pub(crate) const SCHEDULE: &str = "snapshot schedule db,wal --keep 2x5s";
/// The snapshots of a group that stay between two plays. With them, the snapshot space never has to evict one.
const KEPT: usize = 2;

/// The oldest step that a point may hold whose command is typed now. A standby has only its recovery point.
pub(super) fn oldest_step(operator: &Operator<'_>, group: &Group) -> usize {
    if operator.roles_change { *group.since_audit().start() } else { group.now() }
}

/// Takes a snapshot, and checks that it is a state of the group from the step `from` or later.
pub(super) fn take(operator: &mut Operator<'_>, site: Site, group: &Group, from: usize) -> Result<Snapshot> {
    let (name, made) = operator.insist(|operator| {
        // What a refused command may have left under its name is found by the audit.
        let name = format!("s{:x}", operator.below(1 << 32));
        Ok(operator
            .attempt(site, &format!("snapshot create {}@{name}", group.names()))?
            .map(|made| (name, made)))
    })?;
    let steps = from..=group.now();
    let images = operator.world.read_group(site, group, &format!("@{name}"))?;
    let numbered = Vec::from_iter(images.iter().cloned().enumerate());
    let checked = group.check_point(text(&made["id"]), &numbered, steps);
    checked.with_context(|| format!("snapshot {}@{name}", group.names())).map(|()| Snapshot { name, images })
}

fn take_now(operator: &mut Operator<'_>, group: &Group) -> Result<Snapshot> {
    take(operator, Near, group, oldest_step(operator, group))
}

/// A snapshot that no other play uses. The caller puts it back into the group's list.
pub(super) fn borrow(operator: &mut Operator<'_>, group: &Group) -> Result<Snapshot> {
    let kept = locked(&group.snapshots).pop();
    kept.map_or_else(|| take_now(operator, group), Ok)
}

/// Puts a snapshot into the group's list, and deletes any of those that are too many.
fn keep(operator: &mut Operator<'_>, group: &Group, snapshot: Snapshot) -> Result<()> {
    let mut kept = locked(&group.snapshots);
    kept.push(snapshot);
    let spare = (kept.len() > KEPT).then(|| operator.below(kept.len())).map(|at| kept.remove(at));
    drop(kept);
    spare.map_or(Ok(()), |old| {
        operator.remove(Near, &format!("snapshot delete {}@{} --yes", group.names(), old.name))
    })
}

pub(crate) fn snapshot(operator: &mut Operator<'_>) -> Result<()> {
    for group in operator.world.groups() {
        let snapshot = take_now(operator, group)?;
        let off = operator.pick(&["", " --off"]);
        operator.must(Near, &format!("snapshot pin {}@{}{off}", group.names(), snapshot.name))?;
        keep(operator, group, snapshot)?;
    }
    Ok(())
}

pub(super) fn roll_back(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = operator.pick(&[&world.shop, &world.shop, &world.home]);
    let _turn = locked(&group.turn);
    let snapshot = borrow(operator, group)?;
    group.stop()?;
    group.timeline().begin_jump(&snapshot.images);
    operator.must(Near, &format!("snapshot rollback {}@{} --yes", group.names(), snapshot.name))?;
    group.timeline().end(true);
    world.resume(Near, group)?;
    keep(operator, group, snapshot)
}

/// Replaces the volume `clone`, which then stays.
pub(crate) fn clone(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = operator.pick(&world.groups());
    let snapshot = borrow(operator, group)?;
    let place = operator.below(group.volumes.len());
    operator.discard(Near, &["clone"])?;
    let from = format!("{}@{}", group.volumes[place], snapshot.name);
    operator.make(
        Near,
        &format!("volume create clone --from {from} {}", placement(operator, 2)),
        &["clone"],
    )?;
    world
        .read(Near, "clone")?
        .check_equals(&snapshot.images[place])
        .with_context(|| format!("the clone of {from}"))?;
    *locked(&world.clone) = Some(snapshot.images[place].clone());
    keep(operator, group, snapshot)
}

/// Sends a snapshot and an increment through files to a new volume, at the far site if there is one.
pub(super) fn send(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = &operator.world.home;
    let site = world.sites()[world.sites().len() - 1];
    let flags = if site == Far { checksums(operator).into() } else { placement(operator, 2) };
    let base = borrow(operator, group)?;
    let dir = world.path("streams");
    let later = take_now(operator, group)?;
    let file = dir.join("stream").display().to_string();
    let write = |operator: &mut Operator<'_>, what: &str| {
        operator.insist(|operator| {
            let _absent = fs::remove_dir_all(&dir);
            fs::create_dir(&dir)?;
            operator.attempt(Near, &format!("snapshot send home@{what} --to {file}"))
        })
    };
    write(operator, &base.name)?;
    operator.make(site, &format!("snapshot receive received --from {file} {flags}"), &["received"])?;
    write(operator, &format!("{} --since {}", later.name, base.name))?;
    operator.must(site, &format!("snapshot receive received --from {file}"))?;
    for Snapshot { name, images } in [&base, &later] {
        let export = format!("received@{name}");
        world.read(site, &export)?.check_equals(&images[0]).context(export)?;
    }
    operator.discard(site, &["received"])?;
    [base, later].into_iter().try_for_each(|snapshot| keep(operator, group, snapshot))
}

pub(super) fn reschedule(operator: &mut Operator<'_>) -> Result<()> {
    let has =
        |status: &_, is_wanted| is(status, "db", |volume| volume.more.contains_key("schedule") == is_wanted);
    operator.achieve(Near, "snapshot schedule db,wal --off", |status| has(status, false))?;
    operator.achieve(Near, SCHEDULE, |status| has(status, true))
}
