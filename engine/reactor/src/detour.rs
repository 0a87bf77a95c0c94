//! Carries out what a session's [`Detour`] decides: moves its batches to the link, and takes its frames from there.

use std::cell::RefCell;
use std::rc::Rc;

use blkrepl_core::link::{Batch, Detour, Route};
use blkrepl_core::wire::{PeerMsg, SIGNAL_LEN, SIGNAL_MAGIC, Signal};

use crate::buffers::Buffers;
use crate::clock::boot_time;
use crate::error::ConnectionError;
use crate::frames::whole_frame;
use crate::handle::DialLink;
use crate::links::Links;
use crate::outgoing::Outgoing;
use crate::socket::Broken;

/// One session's access to the links of its reactor.
pub(super) struct LinkUser {
    pub(super) detour: Detour,
    pub(super) links: Rc<RefCell<Links>>,
    /// Given on the node that has dialed the session.
    pub(super) dial: Option<DialLink>,
}

impl LinkUser {
    /// Moves the batch in `outgoing` to the link, if it is to take the detour. The caller then sends what is left.
    pub(super) fn route(&mut self, outgoing: &mut Outgoing, buffers: &mut Buffers) {
        let len = outgoing.queued_len();
        let mut links = self.links.borrow_mut();
        if len == 0 {
            return;
        }
        match links.route(&mut self.detour, Batch { len, must_wait: outgoing.is_sending() }) {
            Route::Own => {}
            Route::Link(lane, signal) => {
                links.carry(lane, len, |out| outgoing.move_queued(buffers, out));
                if let Some(signal) = signal {
                    outgoing.push_head(|out| signal.encode(out));
                }
            }
            Route::Return(lane) => links.carry(lane, SIGNAL_LEN, |out| Signal::Return.encode(out)),
            Route::Offer(signal) => outgoing.push_head(|out| signal.encode(out)),
            Route::Bind(link, signal) => links.queue(link, |out| signal.encode(out)),
            Route::Dial(reactor) => {
                let is_due = links.board.may_dial(self.detour.channel(), reactor, boot_time());
                if is_due && let Some(dial) = &self.dial {
                    dial();
                }
            }
        }
    }

    /// The next message that has come over the link, while [`Detour::reads_link`] holds. `None` if there is none yet,
    /// or if the sender has returned to the session's own connection.
    pub(super) fn next(
        &mut self,
        version: u16,
        buffers: &mut Buffers,
    ) -> Result<Option<PeerMsg>, ConnectionError> {
        self.links.borrow_mut().take(self.detour.channel(), |bytes| match bytes.first_chunk::<SIGNAL_LEN>() {
            _ if bytes.is_empty() => Ok((0, None)),
            Some(signal) if signal.starts_with(&SIGNAL_MAGIC) => {
                self.detour.handle_carried(Signal::decode(signal)?)?;
                Ok((SIGNAL_LEN, None))
            }
            _ => whole_frame(bytes, version, buffers).map(|(len, found)| (len, Some(found))),
        })
    }

    /// Why the session has to end, if its link has failed.
    pub(super) fn broken(&self) -> Option<Broken> {
        self.links.borrow_mut().broken(self.detour.channel())
    }
}

impl Drop for LinkUser {
    fn drop(&mut self) {
        self.links.borrow_mut().leave(self.detour.channel());
    }
}
