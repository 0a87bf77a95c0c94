//! Plays with volumes and their replicas.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::files;
use blkrepl_tests::status::VolumeStatus;

use super::{is, placement, snapshots};
use crate::faults::locked;
use crate::faults::operator::{Operator, Order};
use crate::faults::oracle::{Group, Image, connect};
use crate::faults::world::Site::Near;
use crate::faults::world::{CLIENT, VOLUMES};

/// The volumes grow up to this size, so that their snapshot space holds all snapshots.
const SIZE_MAX: u64 = 3 << 20;

/// One of these volumes, as it is now.
pub(super) fn one_of(operator: &mut Operator<'_>, names: &[&str]) -> Result<VolumeStatus> {
    let name = operator.pick(names);
    let world = operator.world;
    world.wait(name, || world.status(Near)?.volume(name).cloned())
}

fn holders(volume: &VolumeStatus) -> Vec<String> {
    volume.replicas.iter().map(|replica| replica.node.clone()).collect()
}

pub(super) fn move_primary(operator: &mut Operator<'_>) -> Result<()> {
    for _ in 0..3 {
        let volume = one_of(operator, &VOLUMES)?;
        let mut others = holders(&volume);
        others.retain(|node| volume.primary.as_ref() != Some(node));
        let name = &volume.name;
        let to = operator.pick(&others);
        let is_done = |now: &VolumeStatus| now.primary.as_ref() == Some(&to) || now.replica(&to).is_err();
        let order = || Order::any(format!("volume move {name} --to {to}"));
        operator.steer(Near, |status| (!is(status, name, is_done)).then(order))?;
    }
    Ok(())
}

pub(super) fn demote(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = operator.pick(&world.groups());
    let _turn = locked(&group.turn);
    let name = operator.pick(group.volumes);
    let is_demoted = |volume: &VolumeStatus| volume.more["demoted"] == true && volume.primary.is_none();
    operator.achieve(Near, &format!("volume demote {name}"), |status| is(status, name, is_demoted))?;
    let choice = operator.below(6);
    operator.steer(Near, |status| {
        let volume = status.volume(name).ok().filter(|volume| is_demoted(volume))?;
        let mut members = volume.in_sync.clone();
        if members.is_empty() {
            // Only the note names the members that have restarted.
            members.extend(volume.replicas.iter().map(|replica| replica.node.clone()));
            members.retain(|node| volume.more["note"].as_str().is_some_and(|note| note.contains(node)));
        }
        let on = members.get(choice % members.len().max(1)).and_then(|node| world.machine(node).ok());
        Some(Order { on, line: format!("volume promote {name}") })
    })
}

pub(super) fn grow_and_verify(operator: &mut Operator<'_>) -> Result<()> {
    let VolumeStatus { name, size, .. } = one_of(operator, &VOLUMES)?;
    let size = SIZE_MAX.min(size + 4096 * (1 + operator.below(40) as u64));
    let line = format!("volume resize {name} --size {size}");
    operator.achieve(Near, &line, |status| is(status, &name, |volume| volume.size == size))?;
    let latency = 100 + operator.below(200);
    let is_set = |volume: &VolumeStatus| {
        volume.more["settings"]["resync_latency_ms"] == latency
            && volume.more["labels"]["ms"] == latency.to_string().as_str()
    };
    let line = format!("volume set {name} --resync-latency {latency} --label ms={latency}");
    operator.must(Near, &line)?;
    operator.world.wait("the settings", || {
        is(&operator.world.status(Near)?, &name, is_set).then_some(()).context("they are the old ones")
    })?;
    let copies = operator.world.status(Near)?.volume(&name)?.more["wish"]["copies"].as_u64();
    if let Some(copies) = copies {
        operator.must(Near, &format!("volume set {name} --copies {copies}"))?;
    }
    operator.must(Near, &format!("volume verify {name}"))?;
    operator.must(Near, &format!("volume verify {name} --repair")).map(drop)
}

/// A volume has another name for a while. It keeps its content, its snapshots and its mirror.
pub(super) fn rename(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let group = operator.pick(&[&world.shop, &world.shop, &world.home]);
    let _turn = locked(&group.turn);
    let place = operator.below(group.volumes.len());
    let name = group.volumes[place];
    let snapshot =
        world.switches.is_on("snapshots").then(|| snapshots::borrow(operator, group)).transpose()?;
    group.stop()?;
    operator.must(Near, &format!("volume rename {name} --to elsewhere"))?;
    let now = group.now();
    group.timeline().check(&[(place, world.read(Near, "elsewhere")?)], now..=now)?;
    if let Some(snapshot) = snapshot {
        world.read(Near, &format!("elsewhere@{}", snapshot.name))?.check_equals(&snapshot.images[place])?;
        locked(&group.snapshots).push(snapshot);
    }
    operator.must(Near, &format!("volume rename elsewhere --to {name}"))?;
    world.resume(Near, group)
}

/// The client of a volume loses its grant while it writes, and later gets it back.
pub(super) fn move_grant(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let other = "192.0.2.1";
    operator.make(
        Near,
        &format!("volume create granted --size 1MiB --blank {}", placement(operator, 2)),
        &["granted"],
    )?;
    operator.must(Near, "volume formatted granted")?;
    let group = Group::new(&["granted"], operator.below(usize::MAX) as u64);
    group.timeline().may_lose_unflushed = world.home.timeline().may_lose_unflushed;
    let mut grant = |flags: String| operator.must(Near, &format!("volume grant granted {flags}"));
    grant(format!("--to {CLIENT}"))?;
    world.resume(Near, &group)?;
    grant(format!("--to {other} --from {CLIENT}"))?;
    // One flush may have been answered just before.
    let most = group.flushes()? + 1;
    ensure!(connect(&world.targets(Near, "granted")).is_err(), "the former holder is admitted");
    std::thread::sleep(Duration::from_millis(500));
    ensure!(group.flushes()? <= most, "the former holder writes");
    grant(format!("--also {CLIENT}"))?;
    grant(format!("--release {other}"))?;
    world.wait_progress(&group)?;
    group.stop()?;
    group.check(&[world.read(Near, "granted")?], group.now()..=group.now())?;
    grant(format!("--release {CLIENT}"))?;
    operator.discard(Near, &["granted"])
}

pub(super) fn life_of_a_volume(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let line = format!("volume create scratch --size 1MiB {}", placement(operator, 2));
    operator.make(Near, &line, &["scratch"])?;
    operator.must(Near, "volume create scratch --size 1MiB --if-missing")?;
    let group = Group::new(&["scratch"], operator.below(usize::MAX) as u64);
    group.timeline().may_lose_unflushed = world.home.timeline().may_lose_unflushed;
    world.resume(Near, &group)?;
    let is_grown = |volume: &VolumeStatus| volume.size == 2 << 20;
    operator.achieve(Near, "volume resize scratch --size 2MiB", |status| is(status, "scratch", is_grown))?;
    group.stop()?;
    group.check(&[world.read(Near, "scratch")?], group.now()..=group.now())?;
    // A fault may end the connection before the command does.
    operator.expect_trouble();
    operator.insist(|operator| {
        let client = || connect(&world.targets(Near, "scratch")).map_err(|_| anyhow!("it is refused"));
        let _attached = world.wait("a client of scratch", client)?;
        operator.attempt(Near, &format!("volume detach scratch --client {CLIENT}"))
    })?;
    operator.discard(Near, &["scratch"])
}

pub(super) fn adopt(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let mut machines = operator.world.members(Near);
    let machine = machines.swap_remove(operator.below(machines.len()));
    let file = machine.pool.at.join("old.img");
    let other = operator.pick(&machines);
    let content = {
        let _turn = locked(&machine.turn);
        files::make_random(&file, 1 << 20, operator.below(usize::MAX) as u64)?;
        machine.pool.sync()?;
        Image::of(&fs::read(&file)?)
    };
    let from = format!("{}:{}", machine.name, file.display());
    let nodes = format!("{},{}", machine.name, other.name);
    operator.make(Near, &format!("volume create adopted --adopt {from} --replicas {nodes}"), &["adopted"])?;
    operator.must(Near, &format!("volume move adopted --to {}", other.name))?;
    world.read(Near, "adopted")?.check_equals(&content)?;
    operator.discard(Near, &["adopted"])?;
    let _turn = locked(&machine.turn);
    Image::of(&fs::read(&file)?).check_equals(&content).context("the file of the deleted volume")?;
    fs::remove_file(file)?;
    machine.pool.sync()
}

pub(super) fn move_replica(operator: &mut Operator<'_>) -> Result<()> {
    let volume = one_of(operator, &VOLUMES)?;
    let name = &volume.name;
    let mut others = operator.world.members(Near);
    others.retain(|machine| volume.replica(&machine.name).is_err());
    let new = &operator.pick(&others).name;
    let old = operator.pick(&holders(&volume));
    operator.must(Near, &format!("volume add-replica {name} --on {new}"))?;
    let is_moved = |volume: &VolumeStatus| volume.replica(&old).is_err() && volume.replica(new).is_ok();
    operator.achieve(Near, &format!("volume remove-replica {name} --on {old}"), |status| {
        is(status, name, is_moved)
    })
}

pub(super) fn recreate_replica(operator: &mut Operator<'_>) -> Result<()> {
    let volume = one_of(operator, &VOLUMES)?;
    let machine = operator.world.machine(&operator.pick(&holders(&volume)))?;
    operator.must_on(machine, &format!("volume recreate {} --discard-data", volume.name)).map(drop)
}

pub(super) fn renew_checksums(operator: &mut Operator<'_>) -> Result<()> {
    let name = operator.pick(&VOLUMES);
    for (word, is_on) in [("off", false), ("on", true)] {
        let is_set =
            |volume: &VolumeStatus| volume.more.get("checksums").is_some_and(|has| *has == true) == is_on;
        operator.achieve(Near, &format!("volume set {name} --checksums {word}"), |status| {
            is(status, name, is_set)
        })?;
    }
    Ok(())
}
