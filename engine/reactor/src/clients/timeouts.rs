//! Finds the connections that are unread, stalled or idle for too long.

use std::time::Duration;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::ConnId;
use blkrepl_core::types::Nanos;

use super::{Clients, Connection, ConnectionState, OWED_LIMITS};
use crate::client::CloseReason;
use crate::ring::Io;

impl Clients {
    /// The earliest time at which a connection may have to be closed as unread, stalled or idle.
    pub(crate) fn deadline(&self, io: &Io) -> Option<Nanos> {
        let mut unread: Option<Nanos> = None;
        let mut owing: Option<Nanos> = None;
        for connection in self.connections.values() {
            unread = Nanos::earlier(unread, connection.stale_since());
            owing = Nanos::earlier(owing, connection.owes_since);
        }
        let unread = unread.map(|at| at.after(self.unread_max));
        let owed = owing.map(|at| at.after(self.owed_max()));
        let stalled = self.waiting_since(io).and_then(|waiting| {
            let holding = self.connections.values().filter(|c| c.holds_up());
            let owing = holding.filter_map(|c| c.owes_since).min()?;
            Some(owing.max(waiting).after(self.stall_max()))
        });
        let idle = (self.idle_max.is_some() && !self.connections.is_empty()).then_some(self.idle_check);
        [unread, owed, stalled, idle].into_iter().fold(None, Nanos::earlier)
    }

    /// The stalled connections that starve others: their clients have not read replies or sent an announced payload for
    /// `stall_max`, while another connection has waited as long for client bytes. Closing them frees the bytes before
    /// the waiting connections reach `unread_max` themselves.
    pub(crate) fn stalled(&self, io: &Io, now: Nanos) -> Vec<ConnId> {
        let over = |since: Nanos| since.after(self.stall_max()) <= now;
        if !self.waiting_since(io).is_some_and(over) {
            return Vec::new();
        }
        self.select(|c| c.holds_up() && c.owes_since.is_some_and(over))
    }

    /// Connections that have sent no request for `idle_max` and have nothing in flight. The search runs four times per
    /// `idle_max`.
    pub(crate) fn idle(&mut self, now: Nanos) -> Vec<ConnId> {
        let Some(idle_max) = self.idle_max else { return Vec::new() };
        if now < self.idle_check {
            return Vec::new();
        }
        self.idle_check = now.after(idle_max / 4);
        self.select(|c| {
            matches!(c.state, ConnectionState::Header)
                // A ublk device is no forgotten connection, and may have no keeper to make another.
                && c.lane().is_none()
                && c.unanswered == 0
                && c.active_at.after(idle_max) <= now
        })
    }

    /// When the first connection in line began to wait for client bytes.
    fn waiting_since(&self, io: &Io) -> Option<Nanos> {
        let (conn, _) = self.first_in_turn(io)?;
        self.connections.get(&conn)?.unread_since
    }

    fn owed_max(&self) -> Duration {
        self.unread_max * OWED_LIMITS
    }

    fn stall_max(&self) -> Duration {
        self.unread_max / 4
    }

    /// Connections that have been unread for too long [R24], or that have stalled for so long that they are closed even
    /// if no other connection waits.
    pub(crate) fn expired(&self, now: Nanos) -> Vec<(ConnId, CloseReason)> {
        let over = |since: Option<Nanos>, limit| since.is_some_and(|since: Nanos| since.after(limit) <= now);
        let end = |c: &Connection| {
            if over(c.stale_since(), self.unread_max) && !mutated(Mutation::R24) {
                return Some(CloseReason::Unread);
            }
            over(c.owes_since, self.owed_max()).then_some(CloseReason::Stalled)
        };
        self.connections.iter().filter_map(|(id, c)| Some((*id, end(c)?))).collect()
    }
}
