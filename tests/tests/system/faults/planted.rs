//! The oracle is exact: the audit names one wrong byte in a volume, a snapshot, a backup, a clone and a recovery point.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::client::Link;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::status::{items, text};

use super::operator::{Operator, Trouble};
use super::oracle::{connect, read_all};
use super::plays::{self, BACKUPS};
use super::world::{Site, World, flip_bit, read_file};
use super::{audit, founding, locked, with_world};

/// The unit in which a snapshot keeps old content.
const CHUNK: usize = 16 << 10;

fn client(world: &World, export: &str) -> Result<(Link, Vec<u8>)> {
    world.wait(export, || {
        let read =
            connect(&world.targets(Site::Near, export)).and_then(|mut link| Ok((read_all(&mut link)?, link)));
        read.map(|(content, link)| (link, content)).map_err(|_| anyhow!("it is not served"))
    })
}

/// Changes one byte of a volume behind the oracle's back.
fn plant_in_volume(world: &World, name: &str) -> Result<()> {
    let (mut link, content) = client(world, name)?;
    link.write(70_001, &[!content[70_001]])
}

/// Changes one byte in each replica's copy of a chunk that only the snapshot space still has.
fn plant_in_snapshot(world: &World) -> Result<()> {
    let name = locked(&world.home.snapshots)[0].name.clone();
    let (_, old) = client(world, &format!("home@{name}"))?;
    let (_, now) = client(world, "home")?;
    let mut chunks = old.chunks(CHUNK).zip(now.chunks(CHUNK));
    let (kept, _) =
        chunks.find(|(old, now)| old != now && old.iter().any(|byte| *byte != 0)).context("no copy")?;
    for replica in &world.status(Site::Near)?.volume("home")?.replicas {
        let file = world.machine(&replica.node)?.file("home", "store").context("no snapshot space")?;
        let slot = read_file(&file)?.chunks(CHUNK).position(|slot| slot == kept).context("no slot has it")?;
        flip_bit(&file, (slot * CHUNK + 77) as u64)?;
    }
    Ok(())
}

fn plant_in_backup(operator: &mut Operator<'_>) -> Result<()> {
    let dir = operator.world.path(BACKUPS);
    let listed = operator.must(Site::Near, &format!("backup list {}", dir.display()))?;
    let file = dir.join(text(&items(&listed["backups"])[0]["volumes"][0]["file"]));
    let raw = operator.world.path("planted.raw");
    run_ok("qemu-img", &[Path::new("convert"), &file, &raw], COMMAND_LIMIT)?;
    let write = format!("write -P {} 70001 1", !fs::read(raw)?[70_001]);
    run_ok("qemu-io", &[Path::new("-c"), Path::new(&write), &file], COMMAND_LIMIT).map(drop)
}

#[test]
fn the_audit_names_one_planted_byte_in_each_thing_that_the_cluster_keeps() {
    // Checksums would heal or refuse what is planted on a disk.
    with_world("faults_planted", "-checksums", |world| {
        founding::found(world)?;
        let operator = &mut Operator::new(world, "planting", Trouble::Anything, 0);
        plays::clone(operator)?;
        let before = audit::findings(world)?;
        ensure!(before.is_empty(), "before anything was planted: {before:?}");

        plant_in_snapshot(world)?;
        plant_in_backup(operator)?;
        plant_in_volume(world, "home")?;
        plant_in_volume(world, "clone")?;
        flip_bit(&world.far().file("wal", "data").context("no replica")?, 70_001)?;
        let found = Vec::from_iter(audit::findings(world)?.iter().map(|finding| format!("{finding:#}")));
        let wanted = ["snapshot s", "backup ", "the recovery point", "volume home", "volume clone"];
        let is_named =
            |(found, wanted): (&String, &str)| found.starts_with(wanted) && found.contains("the sector at");
        ensure!(found.len() == wanted.len() && found.iter().zip(wanted).all(is_named), "{found:#?}");
        Ok(())
    });
}
