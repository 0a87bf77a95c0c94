//! Plays with backups.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context, Result};
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::status::{items, text};
use serde_json::Value;

use super::checksums;
use super::snapshots::oldest_step;
use crate::faults::locked;
use crate::faults::operator::Operator;
use crate::faults::oracle::{Group, Image};
use crate::faults::world::Site::Near;
use crate::faults::world::World;

/// The name of their directory.
pub(crate) const BACKUPS: &str = "backups";

/// Reads a backup of a group with qemu-img. `backup` is what `backup` or `backup list` prints of it.
fn read(dir: &Path, group: &Group, backup: &Value) -> Result<Vec<Image>> {
    let raw = tempfile::NamedTempFile::new_in(dir.parent().context("no parent")?)?;
    let read = |name: &&str| {
        let volume = items(&backup["volumes"]).iter().find(|volume| volume["volume"] == *name);
        let file = dir.join(text(&volume.with_context(|| format!("{backup} lacks {name}"))?["file"]));
        run_ok("qemu-img", &[Path::new("convert"), Path::new("-Oraw"), &file, raw.path()], COMMAND_LIMIT)?;
        Ok(Image::of(&fs::read(&raw)?))
    };
    group.volumes.iter().map(read).collect()
}

/// Checks a backup of the mirrored volumes.
pub(crate) fn check_backup(world: &World, backup: &Value, steps: RangeInclusive<usize>) -> Result<()> {
    let images = read(&world.path(BACKUPS), &world.shop, backup)?;
    let id = text(&backup["id"]);
    world
        .shop
        .check_point(id, &Vec::from_iter(images.into_iter().enumerate()), steps)
        .with_context(|| format!("backup {id}"))
}

pub(crate) fn back_up(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let from = oldest_step(operator, &operator.world.shop);
    let dir = world.path(BACKUPS).display().to_string();
    let made = operator.must(Near, &format!("backup db,wal --to {dir} --keep 3x1s --full-every 1m --pin"))?;
    check_backup(world, &made, from..=world.shop.now())?;
    *locked(&world.backup) = Some(text(&made["id"]).into());
    // A run whose answer was lost has left a pinned backup, too.
    let listed = operator.must(Near, &format!("backup list {dir}"))?;
    let ids = Vec::from_iter(items(&listed["backups"]).iter().map(|backup| text(&backup["id"])));
    operator.must(Near, &format!("backup pin {dir} {} --off", ids.join(" ")))?;
    if ids[0] != made["id"] {
        operator.remove(Near, &format!("backup delete {dir} {}", ids[0]))?;
    }
    operator.must(Near, &format!("backup choose {dir} {}", text(&made["id"])))?;
    operator.must(Near, &format!("backup check {dir}"))?;
    operator.remove(Near, "backup forget wal")
}

pub(super) fn restore(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let names = ["db-restored", "wal-restored"];
    let dir = world.path(BACKUPS);
    let flags = checksums(operator);
    let line = format!(
        "restore --from {} --volume db,wal --as {} --pool main {flags}",
        dir.display(),
        names.join(",")
    );
    let restored = operator.make(Near, &line, &names)?;
    let images = Vec::from_iter(world.read_group(Near, &world.shop, "-restored")?.into_iter().enumerate());
    world
        .shop
        .check_point(text(&restored["id"]), &images, world.shop.since_audit())
        .context("what was restored")?;
    operator.discard(Near, &names)
}

/// Returns the mirrored volumes to their newest backup.
pub(super) fn restore_in_place(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = &operator.world.shop;
    let dir = operator.world.path(BACKUPS);
    let _turn = locked(&group.turn);
    // No other play may prune that backup meanwhile.
    let lock = fs::File::open(dir.join("lock"))?;
    lock.lock_shared()?;
    let copy = tempfile::tempdir_in(dir.parent().context("no parent")?)?;
    run_ok("cp", &[Path::new("-aT"), &dir, copy.path()], COMMAND_LIMIT)?;
    drop(lock);
    let listed = operator.must(Near, &format!("backup list {}", copy.path().display()))?;
    let images = read(copy.path(), group, items(&listed["backups"]).last().context("no backup")?)?;
    let from = oldest_step(operator, group);
    group.stop()?;
    group.timeline().begin_jump(&images);
    let restored = operator.must(Near, &format!("restore --from {} --in-place", copy.path().display()))?;
    group.timeline().end(true);
    world.resume(Near, group)?;
    for (place, volume) in group.volumes.iter().enumerate() {
        let before = format!("{volume}@{}", text(&restored["volumes"][place]["before"]));
        group
            .check_point(&before, &[(place, world.read(Near, &before)?)], from..=group.now())
            .context(before)?;
        // A run whose answer was lost has left a snapshot, too.
        let points = operator.must(Near, &format!("snapshot list {volume}"))?;
        let names = items(&points["volumes"][0]["points"]).iter().map(|point| text(&point["name"]));
        for name in names.filter(|name| name.starts_with("before-restore")) {
            operator.remove(Near, &format!("snapshot delete {volume}@{name} --yes"))?;
        }
    }
    Ok(())
}

/// Has the cluster back the volume `home` up, beside a run by hand.
pub(super) fn plan_backups(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = &operator.world.home;
    let dir = operator.world.path("planned");
    let from = oldest_step(operator, group);
    let shown = dir.display();
    operator.must(Near, "backup require on")?;
    let plan =
        format!("backup plan home --volumes home --to {shown} --keep 2x2s --check-every 2s --full-every 1m");
    operator.must(Near, &plan)?;
    let by_hand = operator.must(Near, "backup run home")?;
    let newest = || {
        let lock = fs::File::open(dir.join("lock"))?;
        lock.try_lock_shared()?;
        let manifest: Value = serde_json::from_slice(&fs::read(dir.join("manifest.json"))?)?;
        let image = items(&manifest["images"]).iter().rfind(|image| image["kept"] == true);
        let image = image.filter(|image| image["id"] != by_hand[0]["id"]).context("none yet")?;
        Ok(read(&dir, group, &serde_json::json!({"volumes": [image]})))
    };
    let images = world.wait("a backup by the plan", newest)??;
    group.check(&images, from..=group.now()).context("a backup by the plan")?;
    operator.remove(Near, "backup plan home --off")?;
    operator.must(Near, &format!("backup check {shown}"))?;
    operator.must(Near, "backup require off").map(drop)
}
