//! The keeper: keeps a device connected to the primary of its volume.
//!
//! When the device's connection dies, or another node becomes primary, the keeper finds the primary and gives the
//! device a new connection. It does not handle requests: the device resends unanswered requests, and the primary can
//! tell a replay from the request that it replaces (docs/how-to/map.md). The keeper may be killed at any time; the
//! device keeps its connection, and the next keeper takes over.
//!
//! The keeper never connects a device to another lineage or to a volume smaller than the device, and never removes a
//! device. Requests to the device of a snapshot that is gone fail, because waiting cannot help.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use blkrepl_host::log::Throttle;
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::{ExportFacts, NbdError, OptionErrorKind, ServerAddress};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::device::{self, DeviceIdentity};
use crate::front_end::{FrontEnd, shut_down};
use crate::locator::{Locator, PrimaryConnection, Refusals, target_of};
use crate::nbd::{kernel_tls, refuser};
use crate::record::{CANNOT_GROW, Encryptor, Recorder};
use crate::stall::StallDetector;

/// Interval for asking the nodes who is primary, and for checking the device.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest and longest pause between two searches for the primary. In between, it is a quarter of the time so far.
const SEARCH_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// Interval between two warnings that no primary is found.
pub(super) const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// How long the kernel may take to notice that a connection was shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);

/// Answers in a row at a node's preferred address after which a device leaves the fallback address.
const STEADY_ANSWERS: u32 = 10;

/// Why a keeper exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeeperExit {
    /// The device was unmapped.
    Unmapped,
    /// The keeper was asked to end. The device stays.
    Stopped,
}

/// A keeper of one device.
pub(crate) struct Keeper<'a, F: ?Sized> {
    front: &'a mut F,
    locator: Locator,
    recorder: &'a mut Recorder,
    /// `at` is the address through which the device is connected to the primary. `called` is the address that the nodes
    /// list for that primary, which may differ from `at`.
    at: Option<ServerAddress>,
    called: Option<ServerAddress>,
    /// A copy of the device's socket, kept so that the keeper can shut it down when the primary changes.
    held: Option<OwnedFd>,
    /// Consecutive answers of nodes that named another primary.
    contradicted: u32,
    /// Consecutive answers at the primary's preferred address while the device uses the fallback address.
    preferred_answers: u32,
    stall: StallDetector,
    /// How long requests wait for a primary before they fail; `None`: no timeout.
    give_up_after: Option<Duration>,
    /// Whether `held` is connected to the refuser, the local server that fails every request.
    refusing: bool,
    /// Whether any connection of this keeper has used kernel TLS, so that the XFS warning is logged only once.
    was_encrypted: bool,
}

impl<'a, F: FrontEnd + ?Sized> Keeper<'a, F> {
    fn new(front: &'a mut F, locator: Locator, recorder: &'a mut Recorder) -> Self {
        recorder.has_certificates(locator.access().given_folder());
        Self {
            front,
            locator,
            recorder,
            at: None,
            called: None,
            held: None,
            contradicted: 0,
            preferred_answers: 0,
            stall: StallDetector::default(),
            give_up_after: None,
            refusing: false,
            was_encrypted: false,
        }
    }

    /// Creates the keeper of a new device, which is already connected through `found`.
    pub(crate) fn of_new(
        front: &'a mut F,
        locator: Locator,
        recorder: &'a mut Recorder,
        found: PrimaryConnection,
    ) -> Self {
        let mut keeper = Self::new(front, locator, recorder);
        keeper.belongs_to(found.facts.tenure);
        keeper.note_encryption(found.encrypted);
        keeper.recorder.connected(&found.target, found.called.as_ref());
        keeper.at = Some(found.target);
        keeper.called = found.called;
        keeper.held = Some(found.connection);
        keeper
    }

    /// Creates a keeper that takes over an existing device from an earlier keeper.
    pub(crate) fn of_old(front: &'a mut F, locator: Locator, recorder: &'a mut Recorder) -> Self {
        let mut keeper = Self::new(front, locator, recorder);
        // The kernel has the tenure in which the device was made. The record may have a later tenure.
        let tenure = keeper.front.identity().tenure().max(keeper.recorder.last().tenure);
        keeper.locator.belong_to(tenure);
        keeper.called = keeper.recorder.last().called.as_deref().and_then(target_of);
        keeper.recorder.taken_over();
        keeper
    }

    /// Adopts the tenure that the primary reported: later connections send this tenure, and the record saves it.
    fn belongs_to(&mut self, tenure: Option<u64>) {
        self.locator.belong_to(tenure);
        self.recorder.belongs_to(tenure);
    }

    fn note_encryption(&mut self, encrypted: Option<Encryptor>) {
        if encrypted == Some(Encryptor::Kernel)
            && !std::mem::replace(&mut self.was_encrypted, true)
            && kernel_tls::harms_xfs()
        {
            tracing::warn!("volume {}: {}", self.front.identity().volume, kernel_tls::XFS_WARNING);
        }
        self.recorder.encrypts(encrypted);
        self.recorder.routes(self.front.route());
    }

    /// Warns of anything that would make a failover fail, while there is time to fix it.
    fn look_ahead(&mut self) {
        let warning = self
            .locator
            .access()
            .warning()
            .or_else(|| self.recorder.last().outgrown.then(|| CANNOT_GROW.into()));
        if self.recorder.warns(warning.as_deref())
            && let Some(warning) = warning
        {
            tracing::warn!("volume {}: {warning}", self.front.identity().volume);
        }
    }

    /// Makes requests fail after `timeout` without a primary; `None`: never.
    pub(crate) fn giving_up_after(mut self, timeout: Option<Duration>) -> Self {
        self.give_up_after = timeout;
        self
    }

    /// Keeps the device connected until the device is unmapped or the keeper is interrupted.
    ///
    /// # Errors
    /// The device cannot be watched any more.
    pub(crate) fn keep(mut self, interrupt: &Interrupt) -> anyhow::Result<KeeperExit> {
        // This keeper can neither inspect nor shut down a connection made by an earlier keeper. That connection may be
        // dead, or its node may hang, so the device gets a new one.
        let mut lost = self.held.is_none();
        let mut dead = lost && self.recorder.last().primary.is_none();
        loop {
            if !self.front.is_there().context("cannot read the state of the device")? {
                // The device may have been unmapped just before it got this connection. Linux 6.1 accepts a socket
                // while anything has the device open, and the kernel's receive worker then holds the device until the
                // socket is shut down.
                self.held.iter().for_each(shut_down);
                return Ok(KeeperExit::Unmapped);
            }
            if interrupt.is_set() {
                return Ok(KeeperExit::Stopped);
            }
            if lost {
                lost = !self.reconnect(dead, interrupt)?;
                continue;
            }
            self.remake_files();
            self.look_ahead();
            let told = self.front.wait_dead(WATCH_INTERVAL)?;
            dead = self.is_dead(told);
            if dead {
                tracing::info!("volume {} lost its connection", self.front.identity().volume);
            }
            lost = dead || self.is_elsewhere() || self.is_stuck() || self.has_grown() || self.may_return();
        }
    }

    /// Makes lost files in /run again.
    fn remake_files(&mut self) {
        self.front.remake_files();
        self.recorder.remake_files();
    }

    /// Gives the device a connection to the primary. `dead`: the device is known to have no connection. False if the
    /// keeper was interrupted, or the device is gone.
    fn reconnect(&mut self, mut dead: bool, interrupt: &Interrupt) -> anyhow::Result<bool> {
        let since = Instant::now();
        let mut warnings = Throttle::new(WARNING_INTERVAL);
        self.recorder.searching();
        while self.front.is_there().context("cannot read the state of the device")? && !interrupt.is_set() {
            self.remake_files();
            let found = self.locator.find();
            let gone = self.lost_snapshot(&found);
            let outdated = gone.is_none()
                && match &found {
                    Ok(found) => found.facts.lineage != Some(self.front.identity().lineage),
                    Err(refusals) => self.outlived(refusals).is_some(),
                };
            let reason = match (&gone, found) {
                (Some(advice), _) => advice.clone(),
                (None, Ok(found)) => match self.take(found, dead) {
                    Ok(()) => {
                        self.recorder.reconnected(since.elapsed());
                        return Ok(true);
                    }
                    Err(reason) => reason.to_string(),
                },
                (None, Err(refusals)) => self.outlived(&refusals).unwrap_or_else(|| explain(&refusals)),
            };
            let doubt = if outdated { self.doubt_of_cluster() } else { None };
            let reason = doubt.unwrap_or_default() + &reason;
            if gone.is_some() || self.give_up_after.is_some_and(|timeout| since.elapsed() >= timeout) {
                // On failure, either the device is gone, which the loop notices next, or the next round retries.
                match self.refuse(dead) {
                    Ok(()) => dead = false,
                    Err(error) => tracing::debug!("cannot refuse requests: {error}"),
                }
            }
            if warnings.allows() || outdated && !self.recorder.last().outdated {
                tracing::warn!("volume {} waits for its primary: {reason}", self.front.identity().volume);
                self.recorder.waiting(&reason, outdated);
            }
            std::thread::sleep((since.elapsed() / 4).clamp(SEARCH_INTERVAL.0, SEARCH_INTERVAL.1));
        }
        Ok(false)
    }

    /// Advice for the operator, if the device shows a snapshot and a search has found that the snapshot is gone.
    fn lost_snapshot(&self, found: &Result<PrimaryConnection, Refusals>) -> Option<String> {
        let DeviceIdentity { volume: name, lineage, .. } = self.front.identity();
        let why = match found {
            Ok(found) => (device::is_snapshot(name) && found.facts.lineage != Some(*lineage))
                .then(|| format!("{name} was deleted, and another snapshot has its name now"))?,
            Err(refusals) => self.locator.lacks_snapshot(refusals)?,
        };
        Some(format!("{why}. Requests to the device fail; unmount it, and run `blkrepl unmap {name}`"))
    }

    /// Advice for the operator, if a node refused the device because its tenure is over.
    fn outlived(&self, refusals: &Refusals) -> Option<String> {
        let (target, message) = refusals.iter().find_map(|(target, error)| match error {
            NbdError::Refused { kind: OptionErrorKind::Tenure, message } => Some((target, message)),
            _ => None,
        })?;
        Some(format!(
            "{target}: {message}. The unwritten data of this machine would destroy what was written there. \
             Run `blkrepl unmap {} --force`, then unmount, and map the volume again",
            self.front.identity().volume
        ))
    }

    /// Advice that precedes the one to give the device up, if this keeper has taken the device over and may have been
    /// pointed at another cluster with a volume of the same name.
    fn doubt_of_cluster(&self) -> Option<String> {
        let last = self.called.as_ref().filter(|last| self.at.is_none() && !self.locator.knows(last))?;
        Some(format!(
            "the device shows the volume of {last}, and this `map` asks other nodes. If they are of another cluster, \
             end `map` and start it with its earlier options; that loses nothing. Otherwise, "
        ))
    }

    /// Connects the device to the refuser, so that requests fail until there is a primary again. Requests that were
    /// already sent would otherwise wait for ever.
    fn refuse(&mut self, dead: bool) -> std::io::Result<()> {
        if let Some(held) = self.held.as_ref().filter(|held| self.refusing && !has_ended(held)) {
            // Offer the connection again: the kernel ignored it if it had not yet noticed that the previous connection
            // was dead.
            return self.front.replace(None, held);
        }
        if !dead {
            self.end_connection()?;
        }
        let connection = refuser::connection()?;
        self.front.replace(None, &connection)?;
        tracing::warn!("volume {}: requests fail until there is a primary", self.front.identity().volume);
        self.held = Some(connection);
        self.refusing = true;
        Ok(())
    }

    /// Gives the device a connection to a node that serves the volume.
    fn take(&mut self, found: PrimaryConnection, dead: bool) -> anyhow::Result<()> {
        let PrimaryConnection { target, facts, connection, called, encrypted } = found;
        let resize = self.check(&target, &facts)?;
        let fails = |error: std::io::Error| anyhow!("the kernel does not take the connection: {error}");
        if !dead {
            self.end_connection().map_err(fails)?;
        }
        // Record the tenure before the device can write in it: if this keeper dies, the next keeper must name that
        // tenure when it reconnects.
        self.belongs_to(facts.tenure);
        if let Err(error) = self.front.replace(resize, &connection) {
            // A device that was unmapped meanwhile may have accepted the socket, and refused only the resize. Shut the
            // socket down, so that the kernel releases the device.
            if self.front.is_there().is_ok_and(|is_there| !is_there) {
                shut_down(&connection);
            }
            return Err(fails(error));
        }
        tracing::info!("volume {} is reconnected to {target}", self.front.identity().volume);
        self.note_encryption(encrypted);
        self.recorder.connected(&target, called.as_ref());
        self.at = Some(target);
        self.called = called;
        self.held = Some(connection);
        self.contradicted = 0;
        self.preferred_answers = 0;
        self.refusing = false;
        self.stall.begin_again();
        Ok(())
    }

    /// Checks that the device may use the volume that a node serves. Returns the new size and block size if the volume
    /// has grown.
    fn check(&self, target: &ServerAddress, facts: &ExportFacts) -> anyhow::Result<Option<(u64, u32)>> {
        let identity = self.front.identity();
        if facts.lineage != Some(identity.lineage) {
            bail!(
                "{target} serves content of another lineage (a forced promotion, or another volume of that name): \
                 acknowledged writes may be missing there. Run `blkrepl unmap {} --force`, then unmount, map the \
                 volume again, and check the file system",
                identity.volume
            );
        }
        let (bytes, block_size) = self.front.size().context("the device is gone")?;
        let whole = whole_blocks(facts.size, block_size);
        if whole < bytes {
            let size = facts.size;
            bail!("the volume is too small: {target} has {size} bytes of it, the device needs {bytes}");
        }
        Ok((whole > bytes && self.front.can_grow()).then_some((whole, block_size)))
    }

    /// Whether two answers in a row name a primary other than the node that the device is connected to.
    fn is_elsewhere(&mut self) -> bool {
        let Some(called) = &self.called else { return false };
        match self.locator.primary() {
            Some(primary) if primary != *called => self.contradicted += 1,
            Some(_) => self.contradicted = 0,
            None => {}
        }
        self.contradicted >= 2
    }

    /// Whether the device has lost its connection. `told`: the kernel has reported a dead connection. That report does
    /// not say which connection died, and may arrive after the connection was replaced.
    ///
    /// So the report counts only if the keeper holds no socket to check. Dropping a live connection by mistake would
    /// cause another report, and so an endless loop of reconnects.
    fn is_dead(&mut self, told: bool) -> bool {
        let Some(held) = &self.held else { return told };
        // Offer the connection again: the kernel ignored it if it had not yet noticed that the previous connection was
        // dead. If the device already uses the connection, this changes nothing.
        has_ended(held) || self.front.replace(None, held).is_err()
    }

    /// Shuts down the device's old connection, and waits briefly for the kernel to notice. The keeper cannot shut down
    /// a connection of an earlier keeper; a primary that has not changed closes that one itself.
    fn end_connection(&mut self) -> std::io::Result<()> {
        let end = Instant::now() + SHUTDOWN_TIMEOUT;
        if let Some(connection) = self.held.take() {
            shut_down(&connection);
        }
        while Instant::now() < end && !self.front.wait_dead(end - Instant::now())? {}
        Ok(())
    }

    /// Whether requests are in flight without progress while the primary does not answer probes either: the network may
    /// be dropping the traffic.
    fn is_stuck(&mut self) -> bool {
        if !self.stall.stands_still(self.front.progress()) {
            return false;
        }
        // Any answer shows that the node is reachable. A node that is no longer primary closes the connection itself.
        let answers = self.at.as_ref().and_then(|at| self.locator.answers(at));
        answers.is_some_and(|answers| self.stall.is_over(answers))
    }

    /// Whether the device uses its primary's fallback address, although the preferred one is steadily back.
    fn may_return(&mut self) -> bool {
        match self.at.as_ref().and_then(|at| self.locator.preferred_answers(at)) {
            Some(true) => self.preferred_answers += 1,
            Some(false) => self.preferred_answers = 0,
            None => {}
        }
        self.preferred_answers >= STEADY_ANSWERS
    }

    /// Whether the volume is larger than the device. A connection keeps the size that it negotiated, so the device
    /// needs a new connection before it can grow.
    fn has_grown(&mut self) -> bool {
        let Some(size) = self.at.as_ref().and_then(|at| self.locator.size(at)) else { return false };
        let is_larger =
            self.front.size().is_some_and(|(bytes, block_size)| whole_blocks(size, block_size) > bytes);
        self.recorder.is_outgrown(is_larger && !self.front.can_grow());
        is_larger && self.front.can_grow()
    }
}

/// Rounds `size` down to whole blocks.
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

/// Joins the errors of all nodes into one line.
pub(super) fn explain(refusals: &Refusals) -> String {
    let each: Vec<String> = refusals.iter().map(|(target, error)| format!("{target}: {error}")).collect();
    if each.is_empty() { "no node has answered yet".to_owned() } else { each.join("; ") }
}

#[cfg(test)]
mod tests;
