//! Shared flushes of the local data object: one flush serves all callers that asked before it started.
//!
//! A caller gets a ticket, which is *redeemed* once all writes that had completed before are stable. A flush that is
//! already in flight does not redeem a new ticket, because that flush may have begun before those writes completed.

/// A handle for waiting on a flush. It is *redeemed* once all writes that had completed at its issue are stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FlushTicket(u64);

/// Decides when to flush the data object. At most one flush is in flight.
#[derive(Debug, Default)]
pub(crate) struct Flusher {
    started: u64,
    completed: u64,
    wanted: bool,
}

impl Flusher {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Requests a flush, and returns a ticket that only a flush started after this call redeems.
    pub(crate) fn request(&mut self) -> FlushTicket {
        self.wanted = true;
        FlushTicket(self.started + 1)
    }

    pub(crate) fn redeemed(&self, ticket: FlushTicket) -> bool {
        self.completed >= ticket.0
    }

    /// True if the caller must submit a flush now. That flush then counts as started.
    pub(super) fn poll_start(&mut self) -> bool {
        let start = self.wanted && self.started == self.completed;
        if start {
            self.wanted = false;
            self.started += 1;
        }
        start
    }

    pub(crate) fn handle_done(&mut self) {
        assert!(self.completed < self.started, "flush completed that was not started");
        self.completed = self.started;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_flush_in_flight_does_not_cover_what_completed_after_it_began() {
        let mut flusher = Flusher::new();
        let first = flusher.request();
        assert!(flusher.poll_start());
        let second = flusher.request();
        assert!(!flusher.poll_start(), "one at a time");
        flusher.handle_done();
        assert!(flusher.redeemed(first) && !flusher.redeemed(second));
        assert!(flusher.poll_start());
        flusher.handle_done();
        assert!(flusher.redeemed(second));
        assert!(!flusher.poll_start());
    }

    proptest! {
        /// A ticket is redeemed exactly when a flush that began after the request has completed. At most one flush is
        /// in flight, and no flush starts unless a ticket waits.
        #[test]
        fn a_ticket_is_redeemed_exactly_by_a_flush_that_began_after_it(
            steps in prop::collection::vec(0u8..3, 1..60)
        ) {
            let mut flusher = Flusher::new();
            let mut asked: Vec<(usize, FlushTicket)> = Vec::new();
            let mut over: Vec<usize> = Vec::new();
            let mut in_flight = None;
            for (now, step) in steps.into_iter().enumerate() {
                match step {
                    0 => asked.push((now, flusher.request())),
                    1 => {
                        let served = |at: usize| over.iter().chain(&in_flight).any(|start| *start > at);
                        let waits = asked.iter().any(|(at, _)| !served(*at));
                        prop_assert_eq!(flusher.poll_start(), waits && in_flight.is_none());
                        in_flight = in_flight.or(waits.then_some(now));
                    }
                    _ => if let Some(start) = in_flight.take() {
                        flusher.handle_done();
                        over.push(start);
                    },
                }
                for (at, ticket) in &asked {
                    prop_assert_eq!(flusher.redeemed(*ticket), over.iter().any(|start| start > at));
                }
            }
        }
    }

    #[test]
    fn requests_before_the_start_share_one_flush() {
        let mut flusher = Flusher::new();
        assert_eq!(flusher.request(), flusher.request());
    }
}
