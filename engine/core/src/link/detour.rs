//! Decides, batch by batch, whether a session's frames go over its own connection or take the *detour* over a link, and
//! from which of the two connections the session reads its next frame.
//!
//! A session takes the detour once it has sent several small batches while other sessions to the same node did so too.
//! It returns for a large batch, for any frame that is not part of a client's write or flush, and when the link falls
//! behind. So a resync or a greedy client never queues in front of other volumes' writes, and pings still test the
//! session's own connection.
//!
//! Invariant [R34]: each direction of a session uses one connection at a time. The last thing that the sender puts on a
//! connection is the signal that names the other one, and the receiver changes over exactly there.

use super::switchboard::{Lane, Switchboard};
use crate::mutation::{Mutation, mutated};
use crate::types::NodeId;
use crate::wire::{CARRIED_LEN_MAX, PeerMsg, Signal};

/// A session takes the detour after this many small batches in a crowd. Each change costs a send of its own.
const STREAK_MIN: u8 = 8;

/// What a session has queued in one turn of its reactor.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// Its length in bytes.
    pub len: usize,
    /// The session's own connection is busy with an earlier send, so the queue cannot leave on it now.
    pub must_wait: bool,
}

/// What the driver does with a batch. Unless the route is [`Route::Link`], the batch goes over the own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Nothing else.
    Own,
    /// Move the batch to the lane, and then send the signal, if any, over the own connection.
    Link(Lane, Option<Signal>),
    /// Put [`Signal::Return`] on the lane.
    Return(Lane),
    /// Send the signal behind the batch.
    Offer(Signal),
    /// Send the signal over this link.
    Bind(u64, Signal),
    /// Dial a link to this reactor of the other node, if [`Switchboard::may_dial`] agrees.
    Dial(u64),
}

/// A signal has arrived where the protocol does not allow it. The session has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Misplaced(pub Signal);

/// Which end of the session this is.
#[derive(Debug)]
enum End {
    /// This node has dialed the session, and dials links. `offer`: the other node's channel and reactor.
    Dialing {
        offer: Option<(u64, u64)>,
    },
    Answering {
        has_offered: bool,
    },
}

/// One session's use of a link.
#[derive(Debug)]
pub struct Detour {
    channel: u64,
    node: NodeId,
    end: End,
    /// The small batches that were sent in a crowd since the last batch that was not small.
    streak: u8,
    /// Something in the queue must go over the session's own connection.
    stays: bool,
    /// The lane on which the last batch has left.
    sends: Option<Lane>,
    receives: bool,
}

impl Detour {
    /// For the session to `node` that has this channel.
    #[must_use]
    pub fn new(channel: u64, node: NodeId, has_dialed: bool) -> Self {
        let end =
            if has_dialed { End::Dialing { offer: None } } else { End::Answering { has_offered: false } };
        Self { channel, node, end, streak: 0, stays: false, sends: None, receives: false }
    }

    /// The session's channel.
    #[must_use]
    pub fn channel(&self) -> u64 {
        self.channel
    }

    /// The other node's reactor, if this node has dialed the session and got an offer.
    #[must_use]
    pub fn offered_reactor(&self) -> Option<u64> {
        let End::Dialing { offer } = &self.end else { return None };
        offer.map(|(_, reactor)| reactor)
    }

    /// Call this for each message that is queued. `is_first`: the queue was empty.
    pub fn note(&mut self, message: &PeerMsg, is_first: bool) {
        use PeerMsg::{Flush, FlushAck, Intend, Stable, Write, WriteAck, Zero};
        let may_leave = matches!(
            message,
            Intend { .. }
                | Write { .. }
                | Zero { .. }
                | WriteAck { .. }
                | Flush { .. }
                | FlushAck { .. }
                | Stable { .. }
        );
        self.stays = !may_leave || (self.stays && !is_first);
    }

    /// Routes a batch that is not empty. `keeps_up` tells whether a link is open and has room for more.
    pub fn route(&mut self, board: &mut Switchboard, batch: Batch, keeps_up: impl Fn(u64) -> bool) -> Route {
        let is_small = !self.stays && batch.len <= CARRIED_LEN_MAX;
        let is_crowded = is_small && board.is_crowded(self.node);
        self.streak = if is_small { self.streak.saturating_add(is_crowded.into()) } else { 0 };
        if let Some(lane) = self.sends {
            if is_small && keeps_up(lane.link) {
                return Route::Link(lane, None);
            }
            self.sends = None;
            self.streak = 0;
            return Route::Return(lane);
        }
        if !is_crowded || self.streak < STREAK_MIN {
            return Route::Own;
        }
        let Some(lane) = board.lane(self.channel) else { return self.seek_link(board) };
        // The signal has to leave at once, or the next batch would take it along to the link.
        if batch.must_wait || !keeps_up(lane.link) {
            return Route::Own;
        }
        self.sends = Some(lane);
        Route::Link(lane, Some(Signal::Detour))
    }

    /// The next step toward a lane: the answering node offers, and the dialing node dials and binds.
    fn seek_link(&mut self, board: &mut Switchboard) -> Route {
        let own = self.channel;
        match &mut self.end {
            &mut End::Dialing { offer: Some((channel, reactor)) } if !board.has_link(own) => {
                let link = board.bind(own, reactor);
                link.map_or(Route::Dial(reactor), |link| Route::Bind(link, Signal::Bind { channel, own }))
            }
            End::Answering { has_offered: has_offered @ false } => {
                *has_offered = true;
                self.stays = true;
                Route::Offer(board.offer(own))
            }
            End::Dialing { .. } | End::Answering { .. } => Route::Own,
        }
    }

    /// True while the session's next frames come over the link.
    #[must_use]
    pub fn reads_link(&self) -> bool {
        self.receives
    }

    /// True while they come over its own connection.
    #[must_use]
    pub fn reads_own(&self) -> bool {
        !self.receives || mutated(Mutation::R34)
    }

    /// Handles a signal that is next on the session's own connection.
    ///
    /// # Errors
    /// The signal does not belong there.
    pub fn handle_own(&mut self, signal: Signal) -> Result<(), Misplaced> {
        match (signal, &mut self.end) {
            (Signal::Detour, _) => self.receives = true,
            (Signal::Offer { channel, reactor }, End::Dialing { offer }) => *offer = Some((channel, reactor)),
            _ => return Err(Misplaced(signal)),
        }
        Ok(())
    }

    /// Handles a signal that is next among the session's frames on the link.
    ///
    /// # Errors
    /// The signal does not belong there.
    pub fn handle_carried(&mut self, signal: Signal) -> Result<(), Misplaced> {
        if signal != Signal::Return {
            return Err(Misplaced(signal));
        }
        self.receives = false;
        Ok(())
    }
}
