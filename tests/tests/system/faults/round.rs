//! One round: plays and faults at once, and then the way back to a healthy cluster.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_tests::status::{items, text};
use serde_json::Value;

use super::advice;
use super::healing::{self, SELF_HEAL_LIMIT};
use super::operator::{Operator, Trouble};
use super::oracle::Group;
use super::plan::{Planned, Round};
use super::plays::Changes;
use super::strikes::Reach;
use super::world::{Machine, Site, VOLUMES, World};

/// How long a client that has left may stay attached before the operator detaches it.
const ATTACHED_LIMIT: Duration = Duration::from_secs(8);
const POLL_PAUSE: Duration = Duration::from_millis(5);

/// The machines that a fault strikes.
fn victims<'a>(world: &'a World, round: &Round, planned: &Planned) -> Vec<&'a Machine> {
    let may_end_them = planned.fault.takes_turns();
    let mut machines = if may_end_them { world.mortals() } else { world.members(Site::Near) };
    let has_replica =
        |machine: &&Machine| VOLUMES.iter().any(|volume| machine.file(volume, "data").is_some());
    if round.has_disk_fault() && planned.fault.reach == Reach::One {
        machines.retain(has_replica);
    }
    let first = planned.place % machines.len();
    match planned.fault.reach {
        Reach::One => vec![machines.remove(first)],
        Reach::Two => vec![machines.remove(first), machines[planned.place / 7 % machines.len()]],
        Reach::All => machines,
        Reach::Far => vec![world.far()],
    }
}

fn join(thread: ScopedJoinHandle<'_, Result<()>>) -> Result<()> {
    thread.join().map_err(|_| anyhow!("a thread has panicked"))?
}

/// Runs the plays and the faults, each in a thread of its own, until all have ended.
fn storm(world: &World, round: &Round) -> Result<()> {
    let trouble = match (round.plays.len(), round.faults.len()) {
        (2.., _) => Trouble::Anything,
        (_, 1..) => Trouble::Faults,
        _ => Trouble::Nothing,
    };
    let roles_change = round.plays.iter().any(|(play, _)| play.changes == Changes::Roles);
    let playing = &AtomicUsize::new(round.plays.len());
    let commands = &world.weather.commands;
    commands.store(0, Ordering::SeqCst);
    let strikes =
        Vec::from_iter(round.faults.iter().map(|planned| (planned, victims(world, round, planned))));
    thread::scope(|scope| {
        let plays = Vec::from_iter(round.plays.iter().map(|(play, seed)| {
            scope.spawn(move || {
                let mut operator = Operator::new(world, play.name, trouble, *seed);
                operator.roles_change = roles_change;
                let result =
                    world.watch((play.run)(&mut operator).with_context(|| format!("the play {}", play.name)));
                playing.fetch_sub(1, Ordering::SeqCst);
                result
            })
        }));
        let faults = Vec::from_iter(strikes.into_iter().map(|(planned, machines)| {
            scope.spawn(move || {
                while commands.load(Ordering::SeqCst) < planned.after_commands
                    && playing.load(Ordering::SeqCst) > 0
                {
                    thread::sleep(POLL_PAUSE);
                }
                thread::sleep(planned.delay);
                let Planned { fault, lasts, seed, .. } = *planned;
                world.watch(fault.strike(world, machines, lasts, seed).with_context(|| fault.name))
            })
        }));
        let is_over = || plays.iter().chain(&faults).all(ScopedJoinHandle::is_finished);
        let watched = thread::scope(|scope| {
            let advice = scope.spawn(|| world.watch(advice::watch(world, is_over)));
            world.watch(attend(world, is_over)).and(join(advice))
        });
        plays.into_iter().chain(faults).map(join).fold(watched, Result::and)
    })
}

/// Watches the clients until the storm is over. A play may wait for something that needs an operator.
fn attend(world: &World, is_over: impl Fn() -> bool) -> Result<()> {
    let mut calm_since = Instant::now();
    let mut busy_at = [Instant::now(); 2];
    while !is_over() {
        world.go_on()?;
        for (group, busy_at) in world.groups().into_iter().zip(&mut busy_at) {
            group.flushes()?;
            if !group.is_stopped() {
                *busy_at = Instant::now();
            } else if busy_at.elapsed() > ATTACHED_LIMIT {
                detach_gone(world, group)?;
                *busy_at = Instant::now();
            }
        }
        if world.weather.faults.load(Ordering::SeqCst) > 0 {
            calm_since = Instant::now();
        } else if calm_since.elapsed() > SELF_HEAL_LIMIT {
            healing::revive_replicas(world)?;
            calm_since = Instant::now();
        }
        thread::sleep(10 * POLL_PAUSE);
    }
    Ok(())
}

fn detach_gone(world: &World, group: &Group) -> Result<()> {
    let mut operator = Operator::new(world, "attendant", Trouble::Anything, 0);
    for site in world.sites() {
        let volumes = world.status(*site).map(|status| status.volumes).unwrap_or_default();
        let mut its = volumes.iter().filter(|volume| group.volumes.contains(&volume.name.as_str()));
        its.try_for_each(|volume| operator.detach_gone(*site, volume))?;
    }
    Ok(())
}

/// The history of the first site after an entry.
fn history(world: &World, after: u64) -> Result<Vec<Value>> {
    let leader = world.wait("a leader", || world.machine(text(&world.status(Site::Near)?.more["leader"])))?;
    let line = format!("events --cluster --after {after}");
    Ok(items(&Operator::new(world, "history", Trouble::Anything, 0).must_on(leader, &line)?).to_vec())
}

/// What the rounds remember.
#[derive(Default)]
pub(super) struct Rounds {
    /// The last entry of the history that was read.
    seen: u64,
    pub(super) damage: healing::Damage,
}

impl Rounds {
    pub(super) fn run(&mut self, world: &World, round: &Round) -> Result<()> {
        for group in world.groups() {
            group.timeline().may_lose_unflushed = round.may_lose_unflushed();
        }
        if round.may_lose_unflushed() {
            // So that the present step of each group allows for it.
            world.groups().iter().try_for_each(|group| world.wait_progress(group))?;
        }
        storm(world, round)?;
        self.seen =
            history(world, self.seen)?.last().and_then(|entry| entry["seq"].as_u64()).unwrap_or(self.seen);
        let has_helped = healing::heal(world)?;
        let moved = history(world, self.seen)?.into_iter().find(|entry| entry["kind"] == "moved");
        ensure!(has_helped || moved.is_none(), "a role has moved without a command: {moved:?}");
        self.damage.scrub(world)?;
        world.groups().iter().try_for_each(|group| world.wait_progress(group))
    }
}
