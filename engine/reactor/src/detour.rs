//! Decides, batch by batch, whether a session's frames go over its own connection or take the *detour* over a link
//! (`links.rs`), and puts the frames that arrive on the two connections back into their order.
//!
//! A *batch* is what a session has queued in one turn. A session takes the detour once it has sent several small
//! batches while other sessions to the same node did so too. It returns for a large batch, for any frame that is not
//! part of a client's write or flush, and when the link falls behind. So a resync or a greedy client never queues in
//! front of other volumes' writes, and pings still test the session's own connection.
//!
//! Invariant [R34]: each direction of a session uses one connection at a time. The last thing that the sender puts on a
//! connection is the signal that names the other one, and the receiver changes over exactly there.

use std::cell::RefCell;
use std::rc::Rc;

use blkrepl_core::types::NodeId;
use blkrepl_core::wire::{CARRIED_LEN_MAX, PeerMsg, SIGNAL_LEN, SIGNAL_MAGIC, Signal};

use crate::buffers::Buffers;
use crate::clock::boot_time;
use crate::error::ConnectionError;
use crate::frames::whole_frame;
use crate::handle::DialLink;
use crate::links::Links;
use crate::outgoing::Outgoing;
use crate::socket::Broken;

/// A session takes the detour after this many small batches in a crowd. Each change costs a send of its own.
const STREAK_MIN: u8 = 8;

/// Which end of the session this is.
enum End {
    /// This node has dialed the session, and dials links. `offer`: the other node's channel and reactor.
    Dialing {
        dial: DialLink,
        offer: Option<(u64, u64)>,
    },
    Answering {
        has_offered: bool,
    },
}

/// One session's use of a link.
pub(super) struct Detour {
    links: Rc<RefCell<Links>>,
    channel: u64,
    node: NodeId,
    end: End,
    /// The small batches that were sent in a crowd since the last batch that was not small.
    streak: u8,
    /// Something in the queue must go over the session's own connection.
    stays: bool,
    sends: bool,
    receives: bool,
}

impl Detour {
    /// `dial` is given on the node that has dialed the session.
    pub(super) fn new(links: Rc<RefCell<Links>>, channel: u64, node: NodeId, dial: Option<DialLink>) -> Self {
        let end =
            dial.map_or(End::Answering { has_offered: false }, |dial| End::Dialing { dial, offer: None });
        Self { links, channel, node, end, streak: 0, stays: false, sends: false, receives: false }
    }

    /// The other node's reactor, if this node has dialed the session and got an offer.
    pub(super) fn offered_reactor(&self) -> Option<u64> {
        let End::Dialing { offer, .. } = &self.end else { return None };
        offer.map(|(_, reactor)| reactor)
    }

    /// Call this before `message` is queued in `outgoing`.
    pub(super) fn note(&mut self, message: &PeerMsg, outgoing: &Outgoing) {
        use PeerMsg::{Flush, FlushAck, Stable, Write, WriteAck, Zero};
        let may_leave = matches!(
            message,
            Write { .. } | Zero { .. } | WriteAck { .. } | Flush { .. } | FlushAck { .. } | Stable { .. }
        );
        self.stays = !may_leave || (self.stays && outgoing.queued_len() > 0);
    }

    /// Moves the batch in `outgoing` to the link, if it is to take the detour. The caller then sends what is left.
    pub(super) fn route(&mut self, outgoing: &mut Outgoing, buffers: &mut Buffers) {
        let (len, mut links) = (outgoing.queued_len(), self.links.borrow_mut());
        if len == 0 {
            return;
        }
        let is_small = !self.stays && len <= CARRIED_LEN_MAX;
        let is_crowded = is_small && links.is_crowded(self.node);
        self.streak = if is_small { self.streak.saturating_add(is_crowded.into()) } else { 0 };
        let wants = if self.sends { is_small } else { is_crowded && self.streak >= STREAK_MIN };
        if wants && links.has_room(self.channel) {
            // The signal has to leave at once, or the next batch would take it along to the link.
            if self.sends || !outgoing.is_sending() {
                links.carry(self.channel, len, |out| outgoing.move_queued(buffers, out));
                if !std::mem::replace(&mut self.sends, true) {
                    outgoing.push_head(|out| Signal::Detour.encode(out));
                }
            }
        } else if self.sends {
            links.carry(self.channel, SIGNAL_LEN, |out| Signal::Return.encode(out));
            (self.sends, self.streak) = (false, 0);
        } else if wants {
            match &mut self.end {
                End::Dialing { dial, offer: Some(offer) } => {
                    let lacks_link = links.bind(self.channel, *offer, boot_time());
                    lacks_link.then(dial);
                }
                End::Answering { has_offered: has_offered @ false } => {
                    outgoing.push_head(|out| links.offer(self.channel).encode(out));
                    (*has_offered, self.stays) = (true, true);
                }
                End::Dialing { .. } | End::Answering { .. } => {}
            }
        }
    }

    /// True while the session's next frames come over the link.
    pub(super) fn receives(&self) -> bool {
        self.receives
    }

    /// Handles a signal from the session's own connection.
    pub(super) fn signal(&mut self, signal: Signal) -> Result<(), ConnectionError> {
        match (signal, &mut self.end) {
            (Signal::Detour, _) => self.receives = true,
            (Signal::Offer { channel, reactor }, End::Dialing { offer, .. }) => {
                *offer = Some((channel, reactor))
            }
            _ => return Err(ConnectionError::Misplaced(signal)),
        }
        Ok(())
    }

    /// The next message that has come over the link, while [`Self::receives`] holds. `None` if there is none yet, or if
    /// the sender has returned to the session's own connection.
    pub(super) fn next(&mut self, buffers: &mut Buffers) -> Result<Option<PeerMsg>, ConnectionError> {
        self.links.borrow_mut().take(self.channel, |bytes| match bytes.first_chunk::<SIGNAL_LEN>() {
            _ if bytes.is_empty() => (0, Ok(None)),
            Some(signal) if signal.starts_with(&SIGNAL_MAGIC) => match Signal::decode(signal) {
                Ok(Signal::Return) => {
                    self.receives = false;
                    (SIGNAL_LEN, Ok(None))
                }
                other => (0, Err(other.map_or_else(Into::into, ConnectionError::Misplaced))),
            },
            _ => whole_frame(bytes, buffers)
                .map_or_else(|error| (0, Err(error)), |(len, found)| (len, Ok(Some(found)))),
        })
    }

    /// Why the session has to end, if its link has failed.
    pub(super) fn broken(&self) -> Option<Broken> {
        self.links.borrow_mut().broken(self.channel)
    }
}

impl Drop for Detour {
    fn drop(&mut self) {
        self.links.borrow_mut().leave(self.channel);
    }
}
