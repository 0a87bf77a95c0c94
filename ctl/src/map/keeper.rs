//! Keeps a device on the primary of its volume.
//!
//! When the device's connection dies, or another node is primary, it finds the primary and gives the device a new
//! connection to it. It decides nothing about requests: what is unanswered the device sends again, and the primary
//! knows a replay from what it replaces (docs/map.md). It may be killed at any time; the device goes on with the
//! connection that it has, and the next keeper takes over.
//!
//! Never does: letting a device go on with content of another lineage, or with less of it than it had; ending a device.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::Context;
use blkrepl_nbd::{ExportFacts, NbdError, RefusalKind, Target};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::front_end::FrontEnd;
use super::locator::{Found, Locator, Refusals, target_of};
use super::patience::Patience;
use super::record::Recorder;
use super::{kernel_tls, refuser};
use crate::process::signals::Interrupt;

/// How often nodes are asked who is primary, and the device is looked at.
const WATCH: Duration = Duration::from_secs(1);
/// First and longest pause between two searches for the primary.
const SEARCH_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));
/// How often it is told that the primary is not found.
pub(super) const TELL: Duration = Duration::from_secs(10);
/// How long the kernel may take to notice that a connection was shut down.
const SHUT_DOWN_LIMIT: Duration = Duration::from_millis(300);

/// How keeping a device came to an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The device is gone: somebody unmapped it.
    Unmapped,
    /// The keeper was asked to end. The device stays.
    Stopped,
}

/// A keeper of one device.
pub struct Keeper<'a, F> {
    front: &'a mut F,
    locator: Locator,
    recorder: Recorder,
    /// The primary that the device is connected to, as it was reached, and what nodes call it.
    at: Option<Target>,
    called: Option<Target>,
    /// Our end of the device's connection: to end it if the primary is elsewhere.
    held: Option<OwnedFd>,
    /// Nodes in a row that said that another one is primary.
    contradicted: u32,
    patience: Patience,
    /// How long requests wait for a primary.
    give_up_after: Option<Duration>,
    /// The connection that is held refuses everything.
    refusing: bool,
    /// One of this keeper's connections had TLS.
    was_encrypted: bool,
}

impl<'a, F: FrontEnd> Keeper<'a, F> {
    fn new(front: &'a mut F, locator: Locator, mut recorder: Recorder) -> Self {
        recorder.has_certificates(locator.access().given_folder());
        Self {
            front,
            locator,
            recorder,
            at: None,
            called: None,
            held: None,
            contradicted: 0,
            patience: Patience::default(),
            give_up_after: None,
            refusing: false,
            was_encrypted: false,
        }
    }

    /// A keeper of a device that was just made on the connection that was found.
    pub fn of_new(front: &'a mut F, locator: Locator, recorder: Recorder, found: Found) -> Self {
        let mut keeper = Self::new(front, locator, recorder);
        keeper.belongs_to(found.facts.tenure);
        keeper.note_encryption(found.encrypted);
        keeper.recorder.connected(&found.target, found.called.as_ref());
        (keeper.at, keeper.called, keeper.held) = (Some(found.target), found.called, Some(found.connection));
        keeper
    }

    /// A keeper of a device that an earlier one made.
    pub fn of_old(front: &'a mut F, locator: Locator, recorder: Recorder) -> Self {
        let mut keeper = Self::new(front, locator, recorder);
        // What its maker was told stands in the kernel; it may have been told of a later one since.
        let tenure = keeper.front.identity().tenure().max(keeper.recorder.last().tenure);
        keeper.locator.belong_to(tenure);
        keeper.called = keeper.recorder.last().called.as_deref().and_then(target_of);
        keeper.recorder.taken_over();
        keeper
    }

    /// The device belongs to this tenure from now on, as its primary said.
    fn belongs_to(&mut self, tenure: Option<u64>) {
        self.locator.belong_to(tenure);
        self.recorder.belongs_to(tenure);
    }

    fn note_encryption(&mut self, encrypted: bool) {
        if encrypted && !std::mem::replace(&mut self.was_encrypted, true) && kernel_tls::harms_xfs() {
            tracing::warn!("volume {}: {}", self.front.identity().volume, kernel_tls::XFS_WARNING);
        }
        self.recorder.encrypts(encrypted);
    }

    /// Tells what a failover would fail on, while there is time to mend it.
    fn look_ahead(&mut self) {
        let warning = self.locator.access().warning();
        if self.recorder.warns(warning.as_deref())
            && let Some(warning) = warning
        {
            tracing::warn!("volume {}: {warning}", self.front.identity().volume);
        }
    }

    /// Requests fail when there was no primary for so long; `None`: never.
    pub fn giving_up_after(mut self, limit: Option<Duration>) -> Self {
        self.give_up_after = limit;
        self
    }

    /// Keeps the device until it is gone or the keeper is to end.
    ///
    /// # Errors
    /// The device cannot be watched any more.
    pub fn keep(mut self, interrupt: &Interrupt) -> anyhow::Result<Ending> {
        // A connection that an earlier keeper gave can neither be looked at nor ended: it may be dead, or its node may
        // hang. So the device gets another one.
        let mut lost = self.held.is_none();
        let mut dead = lost && self.recorder.last().primary.is_none();
        loop {
            if !self.front.is_there().context("look at the device")? {
                return Ok(Ending::Unmapped);
            }
            if interrupt.is_set() {
                return Ok(Ending::Stopped);
            }
            if lost {
                lost = !self.reconnect(dead, interrupt)?;
                continue;
            }
            self.look_ahead();
            let told = self.front.wait_dead(WATCH)?;
            dead = self.is_dead(told);
            if dead {
                tracing::info!("volume {} lost its connection", self.front.identity().volume);
            }
            lost = dead || self.is_elsewhere() || self.is_stuck() || self.has_grown();
        }
    }

    /// Gives the device a connection to the primary. `dead`: it is known to have none. False if the keeper was
    /// interrupted, or the device went.
    fn reconnect(&mut self, mut dead: bool, interrupt: &Interrupt) -> anyhow::Result<bool> {
        let since = Instant::now();
        let mut pause = SEARCH_PAUSE.0;
        let mut told: Option<Instant> = None;
        self.recorder.searching();
        while self.front.is_there().context("look at the device")? && !interrupt.is_set() {
            let reason = match self.locator.find() {
                Ok(found) => match self.take(found, dead) {
                    Ok(()) => {
                        self.recorder.reconnected(since.elapsed());
                        return Ok(true);
                    }
                    Err(reason) => reason,
                },
                Err(refusals) => self.outlived(&refusals).unwrap_or_else(|| explain(&refusals)),
            };
            if self.give_up_after.is_some_and(|limit| since.elapsed() >= limit) {
                // Where it fails the device is gone, which shows next, or the next time does it.
                match self.refuse(dead) {
                    Ok(()) => dead = false,
                    Err(error) => tracing::debug!("cannot refuse requests: {error}"),
                }
            }
            if told.is_none_or(|at| at.elapsed() >= TELL) {
                tracing::warn!("volume {} waits for its primary: {reason}", self.front.identity().volume);
                self.recorder.waiting(&reason);
                told = Some(Instant::now());
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(SEARCH_PAUSE.1);
        }
        Ok(false)
    }

    /// What to do about a device whose tenure is over, if that is why it has no primary.
    fn outlived(&self, refusals: &Refusals) -> Option<String> {
        let (target, message) = refusals.iter().find_map(|(target, error)| match error {
            NbdError::Refused { kind: RefusalKind::Tenure, message } => Some((target, message)),
            _ => None,
        })?;
        Some(format!(
            "{target}: {message}. What this machine has not written yet would destroy what was written there. Unmount, \
             `blkrepl unmap {} --force`, map again",
            self.front.identity().volume
        ))
    }

    /// Has the device's requests fail, until it has a primary again: what it had sent would wait on for ever.
    fn refuse(&mut self, dead: bool) -> std::io::Result<()> {
        if let Some(held) = self.held.as_ref().filter(|held| self.refusing && !has_ended(held)) {
            // The death of the connection before may not have reached the device by then.
            return self.front.replace(None, held);
        }
        if !dead {
            self.end_connection()?;
        }
        let connection = refuser::connection()?;
        self.front.replace(None, &connection)?;
        tracing::warn!("volume {}: requests fail until there is a primary", self.front.identity().volume);
        (self.held, self.refusing) = (Some(connection), true);
        Ok(())
    }

    /// Gives the device a connection to a node that serves the volume.
    fn take(&mut self, found: Found, dead: bool) -> Result<(), String> {
        let Found { target, facts, connection, called, encrypted } = found;
        let resize = self.check(&target, &facts)?;
        let fails = |error: std::io::Error| format!("the kernel: {error}");
        if !dead {
            self.end_connection().map_err(fails)?;
        }
        // Before the device can write in it: the next keeper has to name the tenure of what was written.
        self.belongs_to(facts.tenure);
        self.front.replace(resize, &connection).map_err(fails)?;
        tracing::info!("volume {} goes on at {target}", self.front.identity().volume);
        self.note_encryption(encrypted);
        self.recorder.connected(&target, called.as_ref());
        (self.at, self.called, self.held) = (Some(target), called, Some(connection));
        (self.contradicted, self.refusing) = (0, false);
        self.patience.begin_again();
        Ok(())
    }

    /// Whether the device can go on with what a node serves; the new size and block size, if they have changed.
    fn check(&self, target: &Target, facts: &ExportFacts) -> Result<Option<(u64, u32)>, String> {
        let identity = self.front.identity();
        if facts.lineage != Some(identity.lineage) {
            return Err(format!(
                "{target} serves content of another lineage (a forced promotion, or another volume of that name): what \
                 was acknowledged may be missing there. Unmount, `blkrepl unmap {} --force`, map again, and check \
                 the file system",
                identity.volume
            ));
        }
        let (bytes, block_size) = self.front.size().ok_or("the device is gone")?;
        let whole = whole_blocks(facts.size, block_size);
        if whole < bytes {
            return Err(format!("{target} has {} bytes of it, and the device {bytes}", facts.size));
        }
        Ok((whole > bytes).then_some((whole, block_size)))
    }

    /// Nodes say, twice in a row, that another one is primary than the one that the device is connected to.
    fn is_elsewhere(&mut self) -> bool {
        let Some(called) = &self.called else { return false };
        match self.locator.primary() {
            Some(primary) if primary != *called => self.contradicted += 1,
            Some(_) => self.contradicted = 0,
            None => {}
        }
        self.contradicted >= 2
    }

    /// Whether the device has no connection any more. `told`: it says that one has died; which one it does not say, and
    /// it may say so late, after another one was to take its place.
    ///
    /// The connection itself tells. Who takes a live one for dead gives it up, which is told, and so on without end.
    fn is_dead(&mut self, told: bool) -> bool {
        let Some(held) = &self.held else { return told };
        // The device may not have taken it: the death of the one before had not reached it by then. Where it has, this
        // changes nothing.
        has_ended(held) || self.front.replace(None, held).is_err()
    }

    /// Ends the connection that the device may still have, and waits until the kernel has noticed. The primary ends it
    /// as well, if it is the same one.
    fn end_connection(&mut self) -> std::io::Result<()> {
        let end = Instant::now() + SHUT_DOWN_LIMIT;
        if let Some(connection) = self.held.take() {
            // It may be dead by now, which is what is wanted.
            let _dead = rustix::net::shutdown(&connection, rustix::net::Shutdown::Both);
        }
        while Instant::now() < end && !self.front.wait_dead(end - Instant::now())? {}
        Ok(())
    }

    /// Requests are in flight, nothing is done about them, and the primary says nothing either: something between here
    /// and there may swallow what is sent.
    fn is_stuck(&mut self) -> bool {
        if !self.patience.stands_still(self.front.progress()) {
            return false;
        }
        // One that is primary no more ends the connection itself.
        let answers = self.at.as_ref().and_then(|at| self.locator.answers(at));
        answers.is_some_and(|answers| self.patience.is_over(answers))
    }

    /// The volume is larger than the device. A connection is for the size that it began with, so the device needs
    /// another one before it gets its size.
    fn has_grown(&mut self) -> bool {
        let Some(size) = self.at.as_ref().and_then(|at| self.locator.size(at)) else { return false };
        self.front.size().is_some_and(|(bytes, block_size)| whole_blocks(size, block_size) > bytes)
    }
}

/// The part of a volume that a device with such blocks can show.
fn whole_blocks(size: u64, block_size: u32) -> u64 {
    size - size % u64::from(block_size.max(1))
}

/// Whether a connection was shut down, by whichever end.
fn has_ended(connection: &OwnedFd) -> bool {
    let gone = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut asked = [PollFd::new(connection, PollFlags::RDHUP)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut asked, Some(&now)).is_ok() && asked[0].revents().intersects(gone)
}

/// What each node said.
pub(super) fn explain(refusals: &Refusals) -> String {
    let each: Vec<String> = refusals.iter().map(|(target, error)| format!("{target}: {error}")).collect();
    if each.is_empty() { "no node has answered yet".to_owned() } else { each.join("; ") }
}

#[cfg(test)]
#[path = "keeper_tests.rs"]
mod tests;
