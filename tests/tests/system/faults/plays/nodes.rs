//! Plays with the nodes of the first site, and their pools.

use std::fs;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::status::{self, Status, items};
use serde_json::{Value, json};

use crate::faults::locked;
use crate::faults::operator::{Operator, Order};
use crate::faults::world::Site::Near;
use crate::faults::world::{End, Machine, SHARED, Site, World};

/// Longer than any step of a clock.
pub(super) const VALID: &str = "--valid 7d";

fn node<'a>(status: &'a Status, name: &str) -> Option<&'a Value> {
    status.nodes.iter().find(|node| node["name"] == name)
}

pub(super) fn drain(operator: &mut Operator<'_>) -> Result<()> {
    let name = &operator.any(Near).name;
    let is_drained = |status: &Status| node(status, name).is_some_and(|node| node["duty"] == "drained");
    operator.steer(Near, |status| {
        let serves = status.volumes.iter().any(|volume| volume.primary.as_ref() == Some(name));
        (serves || !is_drained(status)).then(|| Order::any(format!("node drain {name}")))
    })?;
    operator.achieve(Near, &format!("node undrain {name}"), |status| !is_drained(status))
}

pub(super) fn second_pool(operator: &mut Operator<'_>) -> Result<()> {
    let machine = operator.any(Near);
    let name = &machine.name;
    let dir = machine.pool.at.join("second");
    let change_disk = |change: &dyn Fn() -> std::io::Result<()>| {
        let _turn = locked(&machine.turn);
        change().map_err(Into::into).and_then(|()| machine.pool.sync())
    };
    change_disk(&|| fs::create_dir(&dir))?;
    operator.must(Near, &format!("pool add second --on {name} --dir {}", dir.display()))?;
    operator.must(Near, "pool set second --overbook 300% --warn-at 99%")?;
    operator.must(Near, "pool empty second --into main")?;
    operator.remove(Near, "pool remove second")?;
    change_disk(&|| fs::remove_dir_all(&dir))
}

/// A node gives all its replicas away, and gets its share back.
pub(super) fn rebalance(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let name = &operator.any(Near).name;
    let copies = || {
        let status = world.wait("a status", || world.status(Near))?;
        anyhow::Ok(status.volume(SHARED)?.replicas.len())
    };
    let before = copies()?;
    cancel_a_job(operator, name)?;
    for line in [format!("node empty {name}"), format!("node undrain {name}"), "rebalance".into()] {
        operator.must(Near, &line)?;
    }
    world.wait("as many copies as before", || (copies()? == before).then_some(()).context("they differ"))
}

/// Begins to empty a node, and cancels the job unless it has ended already.
fn cancel_a_job(operator: &mut Operator<'_>, name: &str) -> Result<()> {
    let machine = operator.any(Near);
    let request = json!({"op": "node_empty", "node": name});
    let reply = status::ask::<Value>(&machine.admin(), &request).unwrap_or_default();
    operator.world.story.tell(&format!("  {request} on {}: {reply}", machine.name));
    let id = reply["job"]["id"].as_u64().unwrap_or_default();
    operator.type_on(machine, &format!("job cancel {id}")).map(drop)
}

/// Two nodes share a zone, which is lost as soon as health allows that.
pub(super) fn lose_zone(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let mut machines = operator.world.members(Near);
    machines.rotate_left(operator.below(4));
    operator.expect_trouble();
    for (machine, zone) in machines.iter().zip(["a", "a", "b", "c"]) {
        operator.must(Near, &format!("node set {} --zone {zone}", machine.name))?;
    }
    world.wait("that the zone may fail", || {
        operator.must(Near, "rebalance")?;
        let loss = &world.status(Near)?.more["health"]["if_zone_dies"]["a"];
        ensure!(loss["quorum"] == false && items(&loss["volumes"]).is_empty(), "{loss}");
        Ok(())
    })?;
    world.story.tell("zone a is lost");
    Machine::end_all(&machines[..2], End::Vanish)?;
    world.groups().iter().try_for_each(|group| world.wait_progress(group))?;
    machines[..2].iter().try_for_each(|machine| machine.start())?;
    let names = Vec::from_iter(machines.iter().map(|machine| machine.name.as_str())).join(",");
    operator.must(Near, &format!("node set {names} --zone none")).map(drop)
}

/// Starts a node that `init` or `join` has set up, and waits until it takes part.
pub(crate) fn start_new(world: &World, machine: &Machine) -> Result<()> {
    machine.start()?;
    world.wait("the new node to take part", || {
        ensure!(node(&machine.status()?, &machine.name).context("it is unknown")?["boot"] != 0, "it is new");
        Ok(())
    })
}

pub(crate) fn add_pool(operator: &mut Operator<'_>, site: Site, machine: &Machine) -> Result<()> {
    operator
        .must(site, &format!("pool add main --on {} --dir {}", machine.name, machine.pool.at.display()))
        .map(drop)
}

/// Lets a spare machine join the first site.
pub(crate) fn join<'a>(operator: &mut Operator<'a>, machine: &'a Machine) -> Result<()> {
    let world = operator.world;
    let token = operator.token(&format!("node add {} {VALID}", machine.name))?;
    {
        let _turn = locked(&machine.turn);
        operator.must_on(machine, &format!("join {token} {}", machine.place()))?;
        start_new(world, machine)?;
    }
    world.set_member(machine, true);
    add_pool(operator, Near, machine)
}

/// Types a command that takes a node out of the cluster, and then clears its machine.
fn take_out(operator: &mut Operator<'_>, old: &Machine, line: &str) -> Result<()> {
    old.may_end.store(true, Ordering::SeqCst);
    operator.world.set_member(old, false);
    operator.achieve(Near, line, |status| node(status, &old.name).is_none())?;
    let _turn = locked(&old.turn);
    old.end(End::Stop)?;
    if let Err(refusal) =
        operator.type_on(old, &format!("uninit --force --config {}", old.config().display()))?
    {
        // A node that was away at the end has kept its files.
        ensure!(
            refusal.kind == "interrupted" || refusal.text.contains("holds a replica"),
            "uninit: {refusal:?}"
        );
    }
    old.wipe()
}

pub(super) fn replace_node(operator: &mut Operator<'_>) -> Result<()> {
    let old = operator.victim();
    let new = operator.world.spare()?;
    join(operator, new)?;
    take_out(operator, old, &format!("node replace {} --by {}", old.name, new.name))
}

pub(super) fn remove_node(operator: &mut Operator<'_>) -> Result<()> {
    let old = operator.victim();
    let new = operator.world.spare()?;
    join(operator, new)?;
    operator.steer(Near, |status| {
        let mut on_old = status.volumes.iter().filter(|volume| volume.replica(&old.name).is_ok());
        let volume = on_old.find(|volume| volume.replica(&new.name).is_err())?;
        Some(Order::any(format!("volume add-replica {} --on {}", volume.name, new.name)))
    })?;
    take_out(operator, old, &format!("node remove {}", old.name))
}

/// A machine dies for good, before any fault of the round strikes.
pub(super) fn lose_node(operator: &mut Operator<'_>) -> Result<()> {
    let world = operator.world;
    let old = operator.victim();
    let new = operator.world.spare()?;
    {
        let _turn = locked(&old.turn);
        world.story.tell(&format!("{} is lost", old.name));
        old.end(End::Vanish)?;
        world.set_member(old, false);
        old.wipe()?;
    }
    operator.expect_trouble();
    join(operator, new)?;
    let line = format!("node replace {} --by {} --lost", old.name, new.name);
    operator.achieve(Near, &line, |status| node(status, &old.name).is_none())
}

/// A node gets a new control store and a new key.
pub(super) fn rejoin(operator: &mut Operator<'_>) -> Result<()> {
    let machine = operator.victim();
    let _turn = locked(&machine.turn);
    machine.end(End::Stop)?;
    operator.expect_trouble();
    let token = operator.token(&format!("node rejoin {} {VALID}", machine.name))?;
    let home = machine.home();
    let config = machine.config();
    operator
        .must_on(machine, &format!("join {token} --dir {} --config {}", home.display(), config.display()))?;
    machine.start()
}
