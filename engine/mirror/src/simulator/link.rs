//! A connection between the sites. When it breaks, it loses what is under way, and each end notices in its own time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use crate::{Link, Message, Result, TroubleKind};

/// The most messages under way in one direction.
const QUEUE_LEN_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Wire {
    /// The messages for each site.
    queues: [VecDeque<Message>; 2],
    is_closed: bool,
}

pub(super) struct End {
    pub(super) wire: Rc<RefCell<Wire>>,
    pub(super) site: usize,
}

impl Wire {
    /// Breaks the connection. At most `kept` more messages arrive at each end.
    pub(super) fn cut(&mut self, kept: usize) {
        self.queues.iter_mut().for_each(|queue| queue.truncate(kept));
        self.is_closed = true;
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.wire.borrow_mut().is_closed = true;
    }
}

impl Link for End {
    async fn send(&mut self, message: Message) -> Result<()> {
        let has_room = |wire: &Wire| wire.is_closed || wire.queues[1 - self.site].len() < QUEUE_LEN_MAX;
        poll_fn(|_| if has_room(&self.wire.borrow()) { Poll::Ready(()) } else { Poll::Pending }).await;
        let mut wire = self.wire.borrow_mut();
        if !wire.is_closed {
            wire.queues[1 - self.site].push_back(message);
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<Message> {
        poll_fn(|_| {
            let mut wire = self.wire.borrow_mut();
            match wire.queues[self.site].pop_front() {
                Some(message) => Poll::Ready(Ok(message)),
                None if wire.is_closed => Poll::Ready(Err(TroubleKind::Link.with("closed"))),
                None => Poll::Pending,
            }
        })
        .await
    }
}
