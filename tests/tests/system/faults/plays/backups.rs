//! Plays with the backups of the mirrored volumes.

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
use crate::faults::oracle::Image;
use crate::faults::world::Site::Near;
use crate::faults::world::World;

/// The name of their directory.
pub(crate) const BACKUPS: &str = "backups";

/// Reads a backup with qemu-img, and checks it. `backup` is what `backup` or `backup list` prints of it.
pub(crate) fn check_backup(world: &World, backup: &Value, steps: RangeInclusive<usize>) -> Result<()> {
    let (raw, mut images) = (world.path("backup.raw"), Vec::new());
    for (place, name) in world.shop.volumes.iter().enumerate() {
        let volume = items(&backup["volumes"]).iter().find(|volume| volume["volume"] == *name);
        let file = world
            .path(BACKUPS)
            .join(text(&volume.with_context(|| format!("{backup} lacks {name}"))?["file"]));
        run_ok("qemu-img", &[Path::new("convert"), Path::new("-Oraw"), &file, &raw], COMMAND_LIMIT)?;
        images.push((place, Image::of(&fs::read(&raw)?)));
    }
    let id = text(&backup["id"]);
    world.shop.check_point(id, &images, steps).with_context(|| format!("backup {id}"))
}

pub(crate) fn back_up(operator: &mut Operator<'_>) -> Result<()> {
    let (world, from) = (operator.world, oldest_step(operator, &operator.world.shop));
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
    operator.must(Near, &format!("backup check {dir}"))?;
    operator.remove(Near, "backup forget wal")
}

pub(super) fn restore(operator: &mut Operator<'_>) -> Result<()> {
    let (world, names) = (operator.world, ["db-restored", "wal-restored"]);
    let (dir, flags) = (world.path(BACKUPS), checksums(operator));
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
