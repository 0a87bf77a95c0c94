//! Types commands, and judges how they end.
//!
//! In a calm round, each command finds a whole cluster, and has to succeed. Among faults it may be refused, but only
//! with a kind that passes. Beside another play any refusal may be true. In every round it has to succeed in the end.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::bits::Random;
use blkrepl_tests::commands;
use blkrepl_tests::proc::Finished;
use blkrepl_tests::status::{Status, VolumeStatus, text};
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::Value;

use super::locked;
use super::world::{CLIENT, Counted, End, LIMIT, Machine, Site, World};

/// Kinds of refusals that a fault can be the reason of. A client that has left stays attached if its primary dies.
pub(super) const PASSING: [&str; 9] = [
    "no_quorum",
    "no_room",
    "not_in_sync",
    "unreachable",
    "uncertain",
    "failed",
    "in_use",
    "overtaken",
    INTERRUPTED,
];
/// In place of a kind, for a command that the test has ended with a signal.
const INTERRUPTED: &str = "interrupted";
const RETRY_PAUSE: Duration = Duration::from_millis(400);
/// How long the status may lag behind the answer to a command.
const LAG_LIMIT: Duration = Duration::from_secs(3);

/// What may make a command fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Nothing,
    Faults,
    /// Another play, or a cluster that is not whole yet.
    Anything,
}

#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) kind: String,
    pub(crate) text: String,
}

/// What a command has printed, as JSON or else as a text; or why it was refused.
pub(crate) type Answer = Result<Value, Refusal>;

pub(crate) struct Operator<'a> {
    pub(crate) world: &'a World,
    /// Whether a play of this round makes the first site the standby for a while.
    pub(crate) roles_change: bool,
    trouble: Trouble,
    /// The last command was refused, and may have taken effect all the same.
    is_repeating: bool,
    name: &'static str,
    random: Random,
}

/// The commands that a text advises, such as `volume verify db`.
pub(crate) fn advised(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.strip_prefix("blkrepl "))
}

fn answer(done: &Finished, command: &str, was_signalled: bool) -> Result<Answer> {
    ensure!(!done.stderr.contains("panicked"), "it has panicked: {}", done.text());
    let printed = serde_json::from_str(&done.stdout).unwrap_or_else(|_| Value::from(done.stdout.trim_end()));
    let refused = |kind: &str| Ok(Err(Refusal { kind: kind.into(), text: done.stderr.trim().into() }));
    // These two tell by their exit codes what they have found.
    let has_found = ["doctor", "check"].contains(&command) && printed.is_object();
    match (done.code(), printed["error"]["kind"].as_str()) {
        (0, _) => Ok(Ok(printed)),
        _ if was_signalled => refused(INTERRUPTED),
        (1, Some(kind)) => refused(kind),
        (1..=3, None) if has_found => Ok(Ok(printed)),
        (1, None) => refused("failed"),
        _ => bail!("it has ended with {}: {}", done.status, done.text()),
    }
}

impl<'a> Operator<'a> {
    pub(crate) fn new(world: &'a World, name: &'static str, trouble: Trouble, seed: u64) -> Self {
        Self { world, roles_change: false, trouble, is_repeating: false, name, random: Random::new(seed) }
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    pub(crate) fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())].clone()
    }

    /// A node of a site.
    pub(crate) fn any(&mut self, site: Site) -> &'a Machine {
        self.pick(&self.world.members(site))
    }

    /// A node of the first site that may be ended.
    pub(crate) fn victim(&mut self) -> &'a Machine {
        self.pick(&self.world.mortals())
    }

    /// The play itself has done harm, so the commands from now on may be refused.
    pub(crate) fn expect_trouble(&mut self) {
        self.trouble = Trouble::Anything;
    }

    /// Types a command, and accepts any refusal.
    pub(crate) fn type_on(&mut self, machine: &Machine, line: &str) -> Result<Answer> {
        let world = self.world;
        world.go_on()?;
        let command =
            commands::of(line).with_context(|| format!("tests/src/commands.rs does not have `{line}`"))?;
        let words = Vec::from_iter(line.split_whitespace().chain((command != "export").then_some("--json")));
        let shown = words.iter().filter(|word| word.len() < 100).copied().collect::<Vec<_>>().join(" ");
        world.story.tell(&format!("  {} on {}: {shown}", self.name, machine.name));
        let interrupts = &world.weather.interrupts;
        let mut signal = Some(self.pick(&[Signal::INT, Signal::KILL]));
        let before = interrupts.load(Ordering::SeqCst);
        world.weather.commands.fetch_add(1, Ordering::SeqCst);
        let interrupt = || signal.take_if(|_| interrupts.load(Ordering::SeqCst) != before);
        let done = machine.run(&words, &world.path("tmp"), interrupt)?;
        let answer = answer(&done, command, signal.is_none()).with_context(|| shown.clone())?;
        world.story.count(Counted::Commands, command);
        if let Err(Refusal { kind, text }) = &answer {
            world.story.tell(&format!(
                "  {}: {kind}: {}",
                self.name,
                text.lines().last().unwrap_or_default()
            ));
            world.story.count(Counted::Refusals, kind);
        }
        Ok(answer)
    }

    /// Types a command that is right. Fails if it is refused without a reason.
    pub(crate) fn attempt_on(&mut self, machine: &Machine, line: &str) -> Result<Answer> {
        if self.trouble == Trouble::Nothing {
            self.wait_in_sync()?;
        }
        let answer = self.type_on(machine, line)?;
        if let Err(refusal) = &answer {
            let may_be = match self.trouble {
                Trouble::Nothing => false,
                Trouble::Faults => self.is_repeating || PASSING.contains(&refusal.kind.as_str()),
                Trouble::Anything => true,
            };
            ensure!(may_be, "`{line}` is refused for no reason: {refusal:?}");
            std::thread::sleep(RETRY_PAUSE);
            if self.is_repeating && !self.has_faults() {
                self.follow(refusal)?;
            }
        }
        self.is_repeating = answer.is_err();
        Ok(answer)
    }

    /// The same on any node of a site.
    pub(crate) fn attempt(&mut self, site: Site, line: &str) -> Result<Answer> {
        let machine = self.any(site);
        self.attempt_on(machine, line)
    }

    fn has_faults(&self) -> bool {
        self.world.weather.faults.load(Ordering::SeqCst) > 0
    }

    fn wait_in_sync(&self) -> Result<()> {
        self.world.wait("all replicas in sync", || {
            let volumes = self.world.status(Site::Near)?.volumes;
            volumes
                .iter()
                .filter(|volume| volume.more["demoted"] == false)
                .try_for_each(|volume| volume.all_in_sync())
        })
    }

    /// Does what a refusal asks for, where no repetition would help.
    fn follow(&mut self, refusal: &Refusal) -> Result<()> {
        let world = self.world;
        for machine in &world.machines {
            // A creation that was cut short has left files, which go when their node restarts.
            if refusal.text.contains(&format!("restart node {}", machine.name)) {
                return self.restart(machine);
            }
            // The primary is lost, and its secondary has restarted before it took over [R6]. No loss is excused.
            let is_for_it = |line: &&str| refusal.text.contains(&format!("{line}` on {} ", machine.name));
            let forced = advised(&refusal.text).filter(|line| line.starts_with("promote ")).find(is_for_it);
            if let Some(line) = forced
                && refusal.text.contains("no replica can take over")
            {
                world.story.count(Counted::Advice, "promote --force");
                return self.type_on(machine, line).map(drop);
            }
        }
        Ok(())
    }

    /// Ends the attachment of a client that has left. It stays on record for 4 s, and for 60 s after a failover.
    pub(crate) fn detach_gone(&mut self, site: Site, volume: &VolumeStatus) -> Result<()> {
        // What an interrupted rollback has left on record is in no writer's way.
        let client = volume.more["attached"].as_str().filter(|client| *client != "a rollback");
        let Some(client) = client else { return Ok(()) };
        let machine = self.any(site);
        self.type_on(machine, &format!("volume detach {} --client {client}", volume.name)).map(drop)
    }

    /// Restarts a node, as `systemctl restart` does.
    pub(crate) fn restart(&self, machine: &Machine) -> Result<()> {
        let _turn = locked(&machine.turn);
        self.world.story.tell(&format!("  {}: restarts {}", self.name, machine.name));
        machine.end(End::Stop).and_then(|()| machine.start())
    }

    /// Repeats `attempt` until it is not refused.
    pub(crate) fn insist<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<Result<T, Refusal>>,
    ) -> Result<T> {
        let end = Instant::now() + LIMIT;
        loop {
            match attempt(self)? {
                Ok(result) => return Ok(result),
                Err(refusal) => ensure!(Instant::now() < end, "still refused after {LIMIT:?}: {refusal:?}"),
            }
        }
    }

    /// Repeats a command until it succeeds, and returns what it has printed.
    pub(crate) fn must(&mut self, site: Site, line: &str) -> Result<Value> {
        self.insist(|operator| operator.attempt(site, line)).with_context(|| line.to_owned())
    }

    /// The same on one machine.
    pub(crate) fn must_on(&mut self, machine: &Machine, line: &str) -> Result<Value> {
        self.insist(|operator| operator.attempt_on(machine, line)).with_context(|| line.to_owned())
    }

    /// The same for a command that removes something. If an answer was lost, the next one says that it is gone.
    pub(crate) fn remove(&mut self, site: Site, line: &str) -> Result<()> {
        let removed = self.insist(|operator| {
            let is_repeating = operator.is_repeating;
            Ok(match operator.attempt(site, line)? {
                Err(refusal) if is_repeating && refusal.kind == "not_found" => Ok(()),
                answer => answer.map(drop),
            })
        });
        removed.with_context(|| line.to_owned())
    }

    /// Repeats a command until it has had its effect, which lasts. If the command succeeds, the effect must be there.
    pub(crate) fn achieve(&mut self, site: Site, line: &str, effect: impl Fn(&Status) -> bool) -> Result<()> {
        let world = self.world;
        let look =
            || world.status(site).and_then(|status| effect(&status).then_some(()).context("it is not there"));
        let achieved = self.insist(|operator| {
            Ok(match operator.attempt(site, line)? {
                Err(_) if !operator.has_faults() && look().is_ok() => Ok(()),
                answer => answer.map(drop),
            })
        });
        achieved.and_then(|()| world.wait("its effect", look)).with_context(|| line.to_owned())
    }

    /// Types what `next` asks for, until it asks for nothing. For goals that a failover or another play can move.
    pub(crate) fn steer(
        &mut self,
        site: Site,
        mut next: impl FnMut(&Status) -> Option<Order<'a>>,
    ) -> Result<()> {
        let world = self.world;
        let end = Instant::now() + LIMIT;
        while let Some(Order { on, line }) = next(&world.wait("a leader", || world.status(site))?) {
            ensure!(Instant::now() < end, "`{line}` is still due after {LIMIT:?}");
            let machine = on.unwrap_or_else(|| self.any(site));
            if self.attempt_on(machine, &line)?.is_err() {
                continue;
            }
            let shown = wait_for("its effect", LAG_LIMIT, || {
                ensure!(
                    next(&world.status(site)?).is_none_or(|order| order.line != line),
                    "`{line}` is still due"
                );
                Ok(())
            });
            if self.trouble == Trouble::Nothing {
                shown?;
            }
            self.is_repeating = true;
        }
        Ok(())
    }

    /// Types a command that makes these volumes. If its answer is lost, deletes what it has made, and begins again.
    pub(crate) fn make(&mut self, site: Site, line: &str, volumes: &[&str]) -> Result<Value> {
        let made = self.insist(|operator| {
            let answer = operator.attempt(site, line)?;
            if answer.as_ref().is_err_and(|refusal| refusal.kind == "exists") {
                operator.discard(site, volumes)?;
            }
            Ok(answer)
        });
        let made = made.with_context(|| line.to_owned())?;
        if site == Site::Near {
            for volume in volumes.iter() {
                self.is_repeating = true;
                self.must(site, &format!("volume set {volume} --allow {CLIENT}"))?;
                // Until then, one failing disk may fail its client.
                self.world.wait("its copies", || self.world.status(site)?.volume(volume)?.all_in_sync())?;
            }
        }
        Ok(made)
    }

    /// Deletes these volumes if they exist.
    pub(crate) fn discard(&mut self, site: Site, volumes: &[&str]) -> Result<()> {
        let world = self.world;
        let end = Instant::now() + LIMIT;
        loop {
            let status = world.wait("a leader", || world.status(site))?;
            let Some(volume) = status.volumes.iter().find(|volume| volumes.contains(&&*volume.name)) else {
                return Ok(());
            };
            ensure!(Instant::now() < end, "{} cannot be deleted", volume.name);
            self.detach_gone(site, volume)?;
            // The status may lag behind an earlier deletion.
            self.is_repeating = true;
            if self.attempt(site, &format!("volume delete {} --yes", volume.name))?.is_ok() {
                world.wait("its end", || {
                    ensure!(
                        world.status(site)?.volume(&volume.name).is_err(),
                        "{} is still there",
                        volume.name
                    );
                    Ok(())
                })?;
            }
        }
    }

    /// Types a command that is wrong.
    pub(crate) fn must_not(&mut self, line: &str, kind: &str) -> Result<()> {
        let machine = self.any(Site::Near);
        let answer = self.type_on(machine, line)?;
        ensure!(
            answer.as_ref().is_err_and(|refusal| refusal.kind == kind),
            "`{line}` is not {kind}: {answer:?}"
        );
        Ok(())
    }

    /// Gets the token that a command prints.
    pub(crate) fn token(&mut self, line: &str) -> Result<String> {
        Ok(text(&self.must(Site::Near, line)?["token"]).to_owned())
    }
}

/// A command that is due.
pub(crate) struct Order<'a> {
    /// The machine that it has to be typed on.
    pub(crate) on: Option<&'a Machine>,
    pub(crate) line: String,
}

impl Order<'_> {
    /// A command that any node takes.
    pub(crate) fn any(line: String) -> Self {
        Self { on: None, line }
    }
}
