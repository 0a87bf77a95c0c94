//! An idle replica needs almost no timer ticks, so that idle volumes use almost no CPU time.
//!
//! A replica is idle when it has had no work for a while, and nothing is left that a tick would advance. Any input that
//! changes this wakes it. Safety does not depend on ticks: the lease is checked when an answer is sent [R26].
//!
//! An idle replica rarely pings, so a peer's silence is no sign of failure. The peer timeout counts from when the
//! replica woke, and an unanswered ping wakes the replica. A peer that is not idle sends its own pings, which an idle
//! replica answers.

use std::time::Duration;

use super::Replica;
use super::peer::keepalive::FULL_SIZE_INTERVAL;
use crate::types::{ConfigView, Nanos};

/// A replica may be idle after this time without work.
const IDLE_AFTER: Duration = Duration::from_secs(10);

impl Replica {
    /// True while the replica needs no ticks, except for a rare ping, as long as its lease is renewed.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.has_rested()
            && self.local.is_member()
            && self.local.config_usable()
            && !self.is_changing()
            && !self.growing.is_under_way()
            && !self.room.is_under_way()
            && self.local.broken_store.is_none()
            && self.local.write_trouble().is_none()
            && self.local.disk.is_idle()
            && self.local.sums.is_idle()
            && !self.local.has_recent()
            && self.secondary.is_idle()
            && (self.local.metadata.intent().is_empty() || self.keeps_intents())
            && !self.local.metadata.has_unsaved_clears()
            && self.local.intents.touched() < self.local.recorded
            && self.local.peers.values().all(|peer| !peer.echo.waits())
            && self.primary.as_ref().is_none_or(|primary| primary.may_idle(&self.local))
    }

    /// True while intent bits wait for the end of a pause. An idle replica's next tick is then more than a ping.
    #[must_use]
    pub fn keeps_intents(&self) -> bool {
        self.local.keeps_intents_until().is_some()
    }

    /// True if no client, peer or config has given the replica work for a while.
    pub(super) fn has_rested(&self) -> bool {
        self.local.now >= self.local.last_active.after(IDLE_AFTER)
    }

    /// The time between pings. An idle secondary waits twice as long as an idle primary, so normally only the primary
    /// pings.
    pub(super) fn ping_interval(&self, idle: bool) -> Duration {
        let awake = self.local.settings().peer_timeout / 4;
        match (idle, &self.primary) {
            (false, _) => awake,
            (true, Some(_)) => awake.max(FULL_SIZE_INTERVAL),
            (true, None) => awake.max(FULL_SIZE_INTERVAL) * 2,
        }
    }

    /// When an idle replica needs its next tick: to ping a connected peer, or to clear its intent map.
    pub(super) fn next_idle_tick(&self) -> Option<Nanos> {
        let connected = self.local.peers.values().filter(|peer| peer.session.is_some());
        let pings = connected.map(|peer| peer.last_sent.after(self.ping_interval(true)));
        let due = pings.chain(self.local.keeps_intents_until()).min()?;
        Some(due.max(self.local.next_tick))
    }

    /// Ignores the peers' silence until `now`, because this replica was idle.
    pub(super) fn excuse_silence(&mut self, now: Nanos) {
        self.local.peers.values_mut().for_each(|peer| peer.excused = now);
    }

    /// Shortens the timeout for the old primary: if it lost its role while the volume was idle, it is most likely
    /// gone. It gets a quarter of the usual time to answer, so that the failover takes little longer than under load.
    pub(super) fn doubt_old_primary(&mut self, old: Option<&ConfigView>) {
        let limit = self.local.settings().peer_timeout;
        if let Some(peer) = old.and_then(|old| self.local.peers.get_mut(&old.primary?.node)) {
            peer.excused = peer.excused.before(limit * 3 / 4);
        }
    }
}
