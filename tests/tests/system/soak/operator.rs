//! Gives commands, and judges their ends.
//!
//! Each command finds a whole cluster. Without a fault it has to succeed. With one it may be refused, but only with a
//! kind that passes, and the refusal counts as true only if the same command succeeds once the fault is over.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::bits::Random;
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::{self, Finished};
use blkrepl_tests::status::Status;
use blkrepl_tests::wait::wait_for;
use rustix::process::Signal;
use serde_json::Value;

use super::faults::{Fault, KINDS};

/// Kinds of refusals that a fault can be the reason of.
const PASSING: [&str; 5] = ["no_quorum", "not_in_sync", "unreachable", "uncertain", "failed"];
/// One command in so many meets a fault.
const FAULT_ONE_IN: usize = 3;
/// A fault lasts up to two leases.
const FAULT_MS_MAX: usize = 3000;
const COMMAND_LIMIT: Duration = Duration::from_secs(120);
/// Lines of the story that a failure tells.
const STORY_LINES: usize = 40;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    commands: u64,
    pub(super) faults: u64,
    refusals: u64,
}

/// What a command has to bring about.
#[derive(Clone, Copy)]
pub(super) enum Effect<'a> {
    /// Nothing that `status` shows. After a refusal the command is given again.
    Unseen,
    /// This, for good.
    Lasting(&'a dyn Fn(&Status) -> bool),
    /// This, unless a failover undoes it.
    Role(&'a dyn Fn(&Status) -> bool),
}

pub(super) struct Operator<'a> {
    pub(super) fleet: &'a mut Fleet,
    /// The cluster as it was when it was last whole.
    pub(super) status: Status,
    /// A node on its way out: it is not asked, and may end.
    pub(super) leaving: Option<String>,
    pub(super) counts: Counts,
    random: Random,
    story: Vec<String>,
    begun: Instant,
}

/// The kind of a refusal; none if the command succeeded.
fn refusal(done: &Finished) -> Result<Option<String>> {
    ensure!(!done.stderr.contains("panicked") && done.code() >= 0, "it broke down: {}", done.text());
    let answer: Value = serde_json::from_str(&done.stdout).unwrap_or_default();
    // These two tell by their exit codes what they have found.
    let has_found = (done.shown.ends_with("doctor") || done.shown.ends_with("check")) && answer.is_object();
    match answer["error"]["kind"].as_str() {
        Some(kind) => Ok(Some(kind.into())),
        None if done.code() == 0 || has_found => Ok(None),
        None if done.code() == 1 => Ok(Some("failed".into())),
        None => bail!("exit code {}: {}", done.code(), done.text()),
    }
}

impl<'a> Operator<'a> {
    pub(super) fn new(fleet: &'a mut Fleet, seed: u64) -> Result<Self> {
        let (status, random) = (fleet.wait_whole("db1")?, Random::new(seed));
        let (counts, story, begun) = (Counts::default(), Vec::new(), Instant::now());
        Ok(Self { fleet, status, leaving: None, counts, random, story, begun })
    }

    pub(super) fn draw(&mut self, below: usize) -> usize {
        self.random.below(below as u64) as usize
    }

    pub(super) fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.draw(of.len())].clone()
    }

    /// The nodes of the cluster that stay.
    pub(super) fn nodes(&self) -> Vec<String> {
        self.fleet.running.keys().filter(|node| self.leaving.as_ref() != Some(node)).cloned().collect()
    }

    pub(super) fn note(&mut self, line: &str) {
        self.story.push(format!("{:8.1} {line}", self.begun.elapsed().as_secs_f64()));
    }

    /// The last things that happened.
    pub(super) fn story(&self) -> String {
        self.story[self.story.len().saturating_sub(STORY_LINES)..].join("\n")
    }

    /// Waits until every node sees all others, one leader, and all volumes served and in sync.
    pub(super) fn settle(&mut self) -> Result<Status> {
        let nodes = self.nodes();
        self.status = wait_for("a whole cluster", SYNC_LIMIT, || {
            let mut views = nodes.iter().map(|node| self.fleet.status(node)).collect::<Result<Vec<_>>>()?;
            for view in &views {
                ensure!(
                    view.more["leader"].is_string() && view.more["leader"] == views[0].more["leader"],
                    "no leader"
                );
                let is_there = |node: &Value| {
                    node["reachable"] == true && node["boot"] != 0 || node["duty"] == "leaving"
                };
                ensure!(view.nodes.iter().all(is_there), "not all are there: {:?}", view.nodes);
                ensure!(
                    view.nodes.iter().filter(|node| node["votes"] == true).count() == 3,
                    "not three votes"
                );
                for volume in view.volumes.iter().filter(|volume| volume.more["demoted"] == false) {
                    volume.all_in_sync()?;
                    ensure!(volume.more["serving"] == true, "{} is not served", volume.name);
                }
            }
            views.pop().context("no node")
        })?;
        Ok(self.status.clone())
    }

    fn start(
        &mut self,
        asked: &str,
        line: &str,
    ) -> Result<impl FnOnce(&mut Self) -> Result<Finished> + use<'a>> {
        self.note(&format!("{asked}: {line}"));
        self.counts.commands += 1;
        let mut command = Command::new(blkrepl()?);
        command
            .arg("--json")
            .arg("--admin")
            .arg(self.fleet.home(asked).join("admin.sock"))
            .args(line.split(' '));
        let running = thread::spawn(move || proc::run(&mut command, COMMAND_LIMIT));
        Ok(|this: &mut Self| {
            let done = running.join().map_err(|_| anyhow!("a command's thread panicked"))??;
            if done.code() != 0 {
                this.note(&format!("    {}", done.stderr.lines().last().unwrap_or_default()));
            }
            Ok(done)
        })
    }

    fn give(&mut self, asked: &str, line: &str) -> Result<Finished> {
        self.start(asked, line)?(self)
    }

    /// Gives a command while a fault strikes: before it, or within its first moments.
    fn give_in_fault(&mut self, asked: &str, line: &str) -> Result<Finished> {
        let mut nodes: Vec<String> = self.fleet.running.keys().cloned().collect();
        let node = nodes.swap_remove(self.draw(nodes.len()));
        let fault = Fault { kind: self.pick(&KINDS), node, other: self.pick(&nodes) };
        let [lead, lasts] = [200, FAULT_MS_MAX].map(|most| Duration::from_millis(self.draw(most) as u64));
        self.counts.faults += 1;
        self.note(&format!("{fault:?} for {lasts:?}"));
        let finish = if self.draw(2) == 0 {
            fault.strike(self.fleet)?;
            thread::sleep(lead);
            self.start(asked, line)?
        } else {
            let finish = self.start(asked, line)?;
            thread::sleep(lead / 2);
            fault.strike(self.fleet)?;
            finish
        };
        thread::sleep(lasts);
        fault.heal(self.fleet)?;
        finish(self)
    }

    /// A command that any node takes.
    pub(super) fn must(&mut self, line: &str, effect: Effect<'_>) -> Result<()> {
        let asked = self.pick(&self.nodes());
        self.must_on(&asked, line, effect)
    }

    /// A command that has to succeed, at the latest after the fault that it may meet.
    pub(super) fn must_on(&mut self, asked: &str, line: &str, effect: Effect<'_>) -> Result<()> {
        let has_fault = self.draw(FAULT_ONE_IN) == 0;
        let done = if has_fault { self.give_in_fault(asked, line)? } else { self.give(asked, line)? };
        let refused = refusal(&done)?;
        if let Some(kind) = &refused {
            ensure!(
                has_fault && PASSING.contains(&kind.as_str()),
                "refused as {kind} for no reason: {}",
                done.text()
            );
            self.counts.refusals += 1;
        }
        let status = self.settle()?;
        let is_due = match effect {
            Effect::Unseen => refused.is_some(),
            // The answer may have been lost.
            Effect::Lasting(holds) => refused.is_some() && !holds(&status),
            Effect::Role(holds) => has_fault && !holds(&status),
        };
        if is_due {
            self.repeat(asked, line)?;
        }
        let (Effect::Lasting(holds) | Effect::Role(holds)) = effect else { return Ok(()) };
        wait_for("what the command is for", FAILOVER_LIMIT, || {
            let status = self.settle()?;
            ensure!(holds(&status), "{status:?}");
            Ok(())
        })
    }

    /// Gives a command again in a whole cluster.
    fn repeat(&mut self, asked: &str, line: &str) -> Result<()> {
        let mut done = self.give(asked, line)?;
        // A creation that was cut short names the nodes that have files left of it.
        for _ in self.nodes() {
            let Some(node) =
                self.nodes().into_iter().find(|node| done.stderr.contains(&format!("restart node {node}")))
            else {
                break;
            };
            self.fleet.end(&node, Signal::TERM)?;
            self.fleet.serve(&node)?;
            self.settle()?;
            done = self.give(asked, line)?;
        }
        ensure!(refusal(&done)?.is_none(), "refused though the fault is over: {}", done.text());
        self.settle().map(drop)
    }

    /// A command that has to succeed once the cluster has noticed a loss.
    pub(super) fn must_soon(&mut self, line: &str) -> Result<()> {
        let (asked, end) = (self.pick(&self.nodes()), Instant::now() + FAILOVER_LIMIT);
        loop {
            let done = self.give(&asked, line)?;
            let Some(kind) = refusal(&done)? else { return self.settle().map(drop) };
            ensure!(
                PASSING.contains(&kind.as_str()) && Instant::now() < end,
                "refused as {kind}: {}",
                done.text()
            );
            thread::sleep(Duration::from_millis(500));
        }
    }

    /// A command that is wrong, whatever the night is like.
    pub(super) fn must_not(&mut self, line: &str, kind: &str) -> Result<()> {
        let asked = self.pick(&self.nodes());
        let done = self.give(&asked, line)?;
        ensure!(refusal(&done)?.as_deref() == Some(kind), "not refused as {kind}: {}", done.text());
        Ok(())
    }
}
