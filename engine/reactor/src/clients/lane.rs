//! A connection whose requests come from a ublk queue. Its socket only tells when it has ended, so the rules for
//! sessions, permissions and memory are those of any other connection.

use blkrepl_core::replica::ConnId;

use super::{Clients, Connection};
use crate::client::{ClientFrame, FrontRequest};
use crate::ring::Io;
use crate::ublk::Lane;

impl Clients {
    /// Calls the client's keeper, if the last request has offered a queue.
    #[cold]
    pub(super) fn take_offer(&mut self, io: &Io, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(&conn).filter(|it| it.lane.is_none())
            && let Some((offer, codec)) = connection.protocol.take_offer()
        {
            connection.lane = self.queues.borrow_mut().call(offer, codec, (io.owner(), conn));
        }
    }
}

impl Connection {
    /// `None` while the requests come over the socket.
    #[inline]
    pub(super) fn lane(&self) -> Option<&Lane> {
        self.lane.as_deref().filter(|lane| lane.is_used())
    }

    pub(super) fn next_of(&self, lane: &Lane) -> Option<ClientFrame> {
        if self.socket.staging.len() > 0 {
            return Some(ClientFrame::Violation("a request beside those of the ublk queue".into()));
        }
        Some(ClientFrame::Request(self.protocol.vet(lane.with(|tags| tags.take_in_turn())??)))
    }

    /// Answers a request of the queue. `result` has the data of a read, or is `None` for a failure. False if the
    /// connection has no queue.
    #[inline]
    pub(super) fn answer_lane(&mut self, front: &FrontRequest, result: Option<&[u8]>) -> bool {
        let Some(lane) = self.lane() else { return false };
        lane.with(|tags| {
            // A copy fails while this process is being killed. The request must then wait for the next holder.
            if result.is_none_or(|data| data.is_empty() || tags.copy_in(front.handle, 0, data)) {
                tags.answer(front.handle, result.is_some());
            } else {
                let _is_dead_already =
                    rustix::net::shutdown(&**self.socket.fd(), rustix::net::Shutdown::Both);
            }
        });
        self.lane_answers += 1;
        true
    }
}
