//! The clean stop of a replica, when its node stops or closes the replica.
//!
//! A stop costs clients no more than a move. A primary hands its role to a member that keeps running, and a member has
//! itself removed from the in-sync set before it ends, so that no write waits for it. Then everything is flushed and
//! the superblock is marked clean. Each step has a timeout, and ends at once if no other member keeps running. So a
//! whole cluster stops quickly, and any of its members may come back first [R6].

use std::time::Duration;

use super::Replica;
use super::io::Output;
use super::local::stop_phase::Stop;
use crate::meta::CleanMark;
use crate::types::{Nanos, SuperblockTrust};
use crate::wire::{PeerMsg, STOPPING};

/// How long a stopping primary tries to hand its role over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping member waits for the primary to remove it from the in-sync set.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// A stop waits at most this long for a flush of the ack set. After that it flushes only the local disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Begins a clean stop: the primary role is handed over, requests drain, data and metadata are flushed, and the
    /// superblock is marked clean. Ends with [`Output::Stopped`].
    pub fn begin_stop(&mut self, now: Nanos) {
        self.advance(now, true);
        if self.local.stop.is_no() {
            self.local.stop = Stop::Leaving { until: now.after(HANDOVER_TIMEOUT), told: false };
        }
        self.maintain();
    }

    /// True once a stop has begun.
    #[must_use]
    pub fn stopping(&self) -> bool {
        !self.local.stop.is_no()
    }

    pub(super) fn pump_stop(&mut self) {
        match &self.local.stop {
            Stop::No | Stop::Done => {}
            Stop::Leaving { until, told } => {
                let until = *until;
                let told = *told;
                self.pump_leaving(until, told);
            }
            Stop::Draining { until } => {
                let drained = match &mut self.primary {
                    Some(primary) => primary.drain_for_stop(),
                    None => self.secondary.is_idle(),
                };
                if self.local.failure.is_none() && !drained && self.local.now < *until {
                    return;
                }
                self.say_goodbye(); // a primary announces its stop only after the ack set has flushed
                if self.local.failure.is_some() {
                    self.stopped();
                } else {
                    self.clear_intents(true);
                    let flush = self.local.flusher.request();
                    // The drain may have timed out with local writes still pending. They would reach the disk after the
                    // clean mark, so the mark is set only if there are none.
                    let idle = self.primary.as_ref().is_none_or(|p| p.started() == 0);
                    // A doubtful superblock gets no clean mark: writing the mark would make its two copies equal, and
                    // the next start would trust that superblock [R16].
                    let is_sound = self.local.metadata.trust == SuperblockTrust::Sound;
                    let clean = idle && is_sound && self.local.disk.locks.is_empty();
                    self.local.stop = Stop::Flushing { flush, sums: self.local.sums.save_all(), clean };
                }
            }
            // A disk that fails now may lack acknowledged writes, or may never complete the metadata: no clean mark.
            Stop::Flushing { .. } | Stop::Saving { .. } | Stop::Marking { .. }
                if self.local.failure.is_some() =>
            {
                self.stopped();
            }
            Stop::Flushing { flush, sums, clean }
                if self.local.flusher.redeemed(*flush)
                    && sums.iter().all(|t| self.local.sums.redeemed(*t)) =>
            {
                let clean = *clean;
                self.clear_intents(true);
                let tickets = self.local.metadata.save_all();
                self.local.stop = Stop::Saving { tickets, clean };
            }
            Stop::Saving { clean: false, .. } => self.stopped(),
            Stop::Saving { tickets, .. } if tickets.iter().all(|t| self.local.metadata.redeemed(*t)) => {
                let incarnation = self.local.incarnation();
                let epoch = self.local.metadata.superblock().epoch;
                let has_doubt = self.local.sums.has_doubt();
                let version = self.local.metadata.change_superblock(|sb| {
                    sb.sums.is_settled = sb.sums.is_used() && !has_doubt;
                    sb.clean = Some(CleanMark { incarnation, epoch });
                });
                self.local.stop = Stop::Marking { version };
            }
            Stop::Marking { version } if self.local.metadata.superblock_durable(*version) => {
                if !self.local.sums.has_doubt() {
                    self.local.sums.end_recent();
                }
                self.stopped();
            }
            Stop::Flushing { .. } | Stop::Saving { .. } | Stop::Marking { .. } => {}
        }
    }

    fn stopped(&mut self) {
        debug_assert!(
            !matches!(self.local.stop, Stop::No | Stop::Done),
            "a stop ends once, after it has begun"
        );
        self.local.stop = Stop::Done;
        self.local.out.push_back(Output::Stopped);
    }

    fn pump_leaving(&mut self, until: Nanos, told: bool) {
        let leaves = self.local.now < until && self.local.failure.is_none() && self.local.is_member();
        if leaves && let Some(primary) = &mut self.primary {
            if primary.hands_over(&mut self.local) {
                return;
            }
        } else if leaves {
            if !told {
                self.clear_intents(true); // only a member may clear intent bits, so do it before the removal
                self.say_goodbye();
                self.local.stop = Stop::Leaving { until: self.local.now.after(LEAVE_TIMEOUT), told: true };
            }
            if self.primary_stays() {
                return;
            }
        }
        self.local.stop = Stop::Draining { until: self.local.now.after(FLUSH_TIMEOUT) };
        self.pump_stop();
    }

    /// True if another replica is primary, is connected and keeps running, so that it can remove this member.
    fn primary_stays(&self) -> bool {
        self.local
            .config
            .as_ref()
            .and_then(|c| c.primary)
            .is_some_and(|p| !self.local.is_me(p) && self.local.stays(p))
    }

    fn say_goodbye(&mut self) {
        let reign = self.local.reign();
        for session in self.local.sessions() {
            self.local.send(session, PeerMsg::Failed { reign, reason: STOPPING.into() });
        }
    }
}
