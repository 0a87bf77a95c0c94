//! What a healthy cluster must not have: a panic in a log, or files, descriptors and memory that nothing needs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::status::{Status, text};
use blkrepl_tests::usage::Memory;
use blkrepl_tests::wait::wait_for;

use super::healing;
use super::operator::{Operator, Trouble};
use super::world::{Machine, Site, World, volume_of};

/// How long a node may take to remove what it does not need any more.
const TIDY_LIMIT: Duration = Duration::from_secs(30);
/// The files of a node's directory and of a pool that belong to no replica.
const OF_NODE: [&str; 10] = [
    "node.toml",
    "control.redb",
    "tls",
    "verify",
    "admin.sock",
    "nbd.sock",
    "pid",
    "boot",
    ".blkrepl-pool",
    "lost+found",
];
/// How much more than after a restart a node may have. A new process is primary of nothing, so it has fewer
/// connections, and has pooled no buffers.
const DESCRIPTORS_MORE_MAX: usize = 24;
const MEMORY_MORE_MAX: u64 = 64 << 20;

fn names(dir: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    Ok(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// What the open descriptors of a node's process lead to.
fn descriptors(machine: &Machine) -> Result<Vec<String>> {
    let open = fs::read_dir(format!("/proc/{}/fd", machine.pid().context("it does not run")?))?;
    Ok(open
        .flatten()
        .flat_map(|entry| fs::read_link(entry.path()))
        .map(|to| to.display().to_string())
        .collect())
}

/// Those, and the bytes of memory that the process has for itself.
fn usage(machine: &Machine) -> Result<(Vec<String>, u64)> {
    Ok((descriptors(machine)?, Memory::of(machine.pid().context("it does not run")?)?.own))
}

fn check_files(machine: &Machine, status: &Status) -> Result<()> {
    let replicas = status.volumes.iter().flat_map(|volume| volume.replica(&machine.name));
    let paths = replicas.map(|replica| Path::new(text(&replica.more["place"]["path"])));
    let in_pool = paths.filter_map(|path| path.file_stem()?.to_str());
    // Metadata has the volume's name alone.
    let stems = BTreeSet::from_iter(in_pool.flat_map(|stem| volume_of(stem).into_iter().chain([stem])));
    let mut strays = [names(&machine.home())?, names(&machine.pool.at)?].concat();
    strays.retain(|name| {
        !OF_NODE.contains(&name.as_str())
            && name.split_once('.').is_none_or(|(stem, _)| !stems.contains(stem))
    });
    strays.extend(descriptors(machine)?.into_iter().filter(|to| to.ends_with(" (deleted)")));
    ensure!(strays.is_empty(), "{} has {strays:?} beside the replicas {stems:?}", machine.name);
    Ok(())
}

pub(super) fn check_panics(world: &World) -> Result<()> {
    for machine in &world.machines {
        let log = machine.log();
        let panic =
            log.lines().find(|line| line.contains("panicked at") || line.contains("an invariant is broken"));
        ensure!(panic.is_none(), "{} has panicked: {panic:?}", machine.name);
    }
    Ok(())
}

/// Checks the files of all nodes, and those that commands make for a while.
pub(super) fn check(world: &World) -> Result<()> {
    wait_for("the nodes to tidy up", TIDY_LIMIT, || {
        world.sites().iter().try_for_each(|site| {
            let status = world.status(*site)?;
            world.members(*site).into_iter().try_for_each(|machine| check_files(machine, &status))
        })
    })?;
    for machine in world.members(Site::Near) {
        let (open, memory) = usage(machine)?;
        world.story.tell(&format!(
            "{} has {} descriptors and {} MiB",
            machine.name,
            open.len(),
            memory >> 20
        ));
    }
    let volumes = world.wait("a status", || world.status(Site::Near))?.volumes;
    let unfinished = volumes
        .iter()
        .find(|volume| volume.more.get("fill").is_some_and(|fill| fill["is_finished"] == false));
    ensure!(unfinished.is_none(), "a repeated command has left {unfinished:?}");
    let temporary = names(&world.path("tmp"))?;
    ensure!(temporary.is_empty(), "commands have left {temporary:?}");
    Ok(())
}

/// Compares a node that has lived through much with the same node after a restart. Returns the figures.
pub(super) fn check_against_restart(world: &World, machine: &Machine) -> Result<String> {
    let (old_open, old_memory) = usage(machine)?;
    Operator::new(world, "leaks", Trouble::Anything, 0).restart(machine)?;
    world.wait("the new process", || machine.status())?;
    healing::heal(world)?;
    let (new_open, new_memory) = usage(machine)?;
    let name = &machine.name;
    let [old, new] = [&old_open, &new_open].map(Vec::len);
    let figures = format!(
        "{name} had {old} descriptors and {old_memory} bytes, and after a restart {new} and {new_memory}"
    );
    ensure!(old <= new + DESCRIPTORS_MORE_MAX, "{figures}: {old_open:?}");
    ensure!(old_memory <= new_memory + MEMORY_MORE_MAX, "{figures}");
    Ok(figures)
}
