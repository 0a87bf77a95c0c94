//! Rest: a replica with nothing to do wants no ticks, so that idle volumes cost next to nothing.
//!
//! It rests once nobody has asked anything of it for a while, and nothing that a tick would move on is left. Any input
//! that changes this ends the rest. No safety hangs on it: an answer is judged by the lease when it leaves [R26].
//!
//! At rest pings are rare, so a peer's silence says nothing. It counts from the end of the rest, and a ping without an
//! answer ends the rest. A peer that does not rest asks for itself, and gets its answers.

use std::time::Duration;

use crate::types::{ConfigView, Nanos};

use super::Replica;
use super::keepalive::FULL_SIZE_EVERY;
use super::peer::Peer;
use super::primary::Primary;

/// For so long nobody has asked anything of a replica that rests.
const REST_AFTER: Duration = Duration::from_secs(10);

impl Primary {
    fn has_nothing_to_do(&self) -> bool {
        let flushes = self.round.is_some() || self.flush_wanted || self.clearable_untold;
        !self.is_changing() && !flushes && self.ops.is_empty() && self.held.is_empty()
    }
}

impl Replica {
    /// True while nothing hangs on time but a rare ping, and that the lease goes on.
    #[must_use]
    pub fn rests(&self) -> bool {
        self.now >= self.stirred.after(REST_AFTER)
            && self.is_member()
            && self.config_usable()
            && !self.is_changing()
            && !self.growing.is_under_way()
            && self.disk.is_idle()
            && self.following.is_idle()
            && self.store.intent().is_empty()
            && !self.store.has_unsaved_clears()
            && self.intents.touched() < self.recorded
            && self.peers.values().all(|peer| !peer.echo.waits())
            && self.primary.as_ref().is_none_or(|primary| self.may_rest_as(primary))
    }

    /// A member without a session is about to be removed, and any other replica with one is about to be resynced.
    fn may_rest_as(&self, primary: &Primary) -> bool {
        let settled = |(node, peer): (_, &Peer)| match peer.session {
            Some(_) => primary.acks.contains_key(node) && self.is_well(*node),
            None => !primary.acks.contains_key(node),
        };
        primary.has_nothing_to_do() && self.lease_valid() && self.peers.iter().all(settled)
    }

    /// The pause between pings. At rest a secondary leaves them to the primary, as long as that sends them.
    pub(super) fn ping_pause(&self, rests: bool) -> Duration {
        let awake = self.settings().peer_timeout / 4;
        match (rests, &self.primary) {
            (false, _) => awake,
            (true, Some(_)) => awake.max(FULL_SIZE_EVERY),
            (true, None) => awake.max(FULL_SIZE_EVERY) * 2,
        }
    }

    /// When a replica at rest wants its next tick, if it has anybody to ping.
    pub(super) fn next_ping_at_rest(&self) -> Option<Nanos> {
        let connected = self.peers.values().filter(|peer| peer.session.is_some());
        let due = connected.map(|peer| peer.last_sent.after(self.ping_pause(true))).min()?;
        Some(due.max(self.next_tick))
    }

    /// The replica has rested until `now`.
    pub(super) fn excuse_silence(&mut self, now: Nanos) {
        self.peers.values_mut().for_each(|peer| peer.excused = now);
    }

    /// A primary that has lost its role while all rested is most likely gone. It gets a quarter of the usual time to
    /// answer, so that a failover takes little longer than under load.
    pub(super) fn doubt_old_primary(&mut self, old: Option<&ConfigView>) {
        let limit = self.settings().peer_timeout;
        if let Some(peer) = old.and_then(|old| self.peers.get_mut(&old.primary?.node)) {
            peer.excused = peer.excused.before(limit * 3 / 4);
        }
    }
}
