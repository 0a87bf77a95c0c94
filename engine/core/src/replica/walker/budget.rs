//! Limits the chunks that a resync has in flight, so that client requests stay within the latency budget.
//!
//! The only setting is the volume's `resync_latency_budget`: during a resync, at most one client request in a hundred
//! should take longer. The limit on chunks in flight is halved when more requests are late, and grows by one chunk
//! otherwise, as in congestion control (additive increase, multiplicative decrease: Chiu and Jain, 1989). The rate
//! never falls below a floor of one batch per tick, so that a resync ends under any client load. Without clients the
//! limit grows to the whole window.
//!
//! The budget decides only when the next chunk may begin, not what is copied.

use std::time::Duration;

use crate::types::Nanos;

/// How often the limit on chunks in flight is adjusted.
const ADJUST_INTERVAL: Duration = Duration::from_millis(100);
/// Clients count as idle after this time without a request. Also the longest wait for enough latency samples.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// Answers needed to estimate the 99th percentile of the latency.
const ANSWERS_MIN: u32 = 100;
/// The limit on chunks in flight when idle clients become active, or when a resync begins under client load.
const START: usize = 2;
/// At the minimum rate of one batch per tick, a batch grows by one chunk per this many answered client requests: a disk
/// that serves many requests can also serve the extra chunk.
const ANSWERS_PER_CHUNK: u64 = 8;

/// Limits the chunks that a resync has in flight, based on the latency that clients see.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The most chunks in flight. 0 selects the minimum rate: one batch of chunks per tick.
    limit: usize,
    /// The total number of client requests answered.
    served: u64,
    /// Answers since the last adjustment, and how many of them exceeded the budget.
    answers: u32,
    late: u32,
    judged: Nanos,
    /// When the last client request arrived.
    asked: Option<Nanos>,
}

impl Budget {
    pub(crate) fn new(now: Nanos) -> Self {
        Self { limit: usize::MAX, served: 0, answers: 0, late: 0, judged: now, asked: None }
    }

    /// Records the arrival of a client request. If clients were idle, the limit drops to `START` at most.
    pub(crate) fn asked(&mut self, now: Nanos) {
        if self.is_idle(now) {
            self.limit = self.limit.min(START);
            self.judge_from(now);
        }
        self.asked = Some(now);
    }

    /// Records the `latency` of a client request, which counts as late if it exceeds `budget`.
    pub(crate) fn answered(&mut self, latency: Duration, budget: Duration) {
        self.served += 1;
        self.answers = self.answers.saturating_add(1);
        self.late = self.late.saturating_add(u32::from(latency > budget));
    }

    /// Resets the limit and the samples when a resync begins: earlier latencies say nothing about this resync.
    pub(crate) fn begin(&mut self, now: Nanos) {
        self.limit = if self.is_idle(now) { usize::MAX } else { START };
        self.judge_from(now);
    }

    /// Adjusts the limit if that is due. `window` is the most chunks in flight; `waiting` is true if a client request
    /// is outstanding.
    pub(crate) fn tick(&mut self, now: Nanos, window: usize, waiting: bool) {
        debug_assert!(self.late <= self.answers, "more answers are late than were given");
        let elapsed = now.since(self.judged);
        if elapsed < ADJUST_INTERVAL {
            return;
        }
        let late = self.late > self.answers.max(ANSWERS_MIN) / 100;
        let few_in_time = self.answers > 0 && self.late == 0 && elapsed >= IDLE_AFTER;
        let limit = self.limit.min(window);
        self.limit = if late {
            limit / 2
        } else if self.answers >= ANSWERS_MIN || few_in_time {
            limit + 1
        } else if self.answers == 0 && !waiting && self.is_idle(now) {
            limit.max(1) * 2
        } else {
            return; // too few latency samples yet
        };
        self.judge_from(now);
    }

    /// The most chunks in flight, capped at `window`. 0 selects the minimum rate: one batch of chunks per tick.
    pub(crate) fn limit(&self, window: usize) -> usize {
        self.limit.min(window)
    }

    /// How many requests of clients were answered so far.
    pub(super) fn served(&self) -> u64 {
        self.served
    }

    /// The most chunks in a batch, at the minimum rate of one batch per tick. `served` is the value of [`Self::served`]
    /// when the last chunk began.
    pub(super) fn batch(&self, served: u64, window: usize) -> usize {
        let earned = self.served.saturating_sub(served) / ANSWERS_PER_CHUNK;
        usize::try_from(1 + earned).map_or(window, |chunks| chunks.min(window))
    }

    fn is_idle(&self, now: Nanos) -> bool {
        self.asked.is_none_or(|at| now.since(at) >= IDLE_AFTER)
    }

    fn judge_from(&mut self, now: Nanos) {
        self.judged = now;
        self.answers = 0;
        self.late = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Duration = Duration::from_millis(10);
    const WINDOW: usize = 16;

    fn at(millis: u64) -> Nanos {
        Nanos(millis * 1_000_000)
    }

    /// Simulates `times` intervals of 100 ms from time `from`, each with `answers` requests, of which `late` are late.
    fn load(budget: &mut Budget, from: u64, times: u64, answers: u32, late: u32) {
        for step in 0..times {
            let now = from + step * 100;
            for n in 0..answers {
                budget.asked(at(now));
                let latency = if n < late { BUDGET * 2 } else { BUDGET };
                budget.answered(latency, BUDGET);
            }
            budget.tick(at(now + 100), WINDOW, false);
        }
    }

    #[test]
    fn without_clients_the_whole_window_is_used() {
        let mut budget = Budget::new(at(5000));
        budget.begin(at(5000));
        assert_eq!(budget.limit(WINDOW), WINDOW);
        budget.tick(at(6000), WINDOW, false);
        assert_eq!(budget.limit(WINDOW), WINDOW);
    }

    #[test]
    fn clients_that_come_back_find_little_in_their_way() {
        let mut budget = Budget::new(at(5000));
        budget.begin(at(5000));
        budget.asked(at(5001));
        assert_eq!(budget.limit(WINDOW), START);
    }

    #[test]
    fn requests_in_time_let_it_grow_by_one_late_ones_halve_it() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 4, 200, 2);
        assert_eq!(budget.limit(WINDOW), START + 4, "one in a hundred may be late");
        load(&mut budget, 5400, 1, 200, 3);
        assert_eq!(budget.limit(WINDOW), (START + 4) / 2);
    }

    #[test]
    fn it_goes_down_to_one_chunk_a_tick_and_comes_back() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 5, 10, 10);
        assert_eq!(budget.limit(WINDOW), 0);
        load(&mut budget, 5500, 3, 200, 0);
        assert_eq!(budget.limit(WINDOW), 3);
    }

    #[test]
    fn few_answers_are_gathered_before_it_grows_but_not_for_ever() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 9, 5, 0);
        assert_eq!(budget.limit(WINDOW), START, "45 answers tell nothing of one in a hundred");
        load(&mut budget, 5900, 1, 5, 0);
        assert_eq!(budget.limit(WINDOW), START + 1);
    }

    #[test]
    fn one_late_answer_of_few_is_no_sign() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 1, 10, 1);
        assert_eq!(budget.limit(WINDOW), START);
    }

    #[test]
    fn the_few_answers_of_a_slow_client_are_gathered_until_two_are_late() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 8, 0, 0);
        for second in 0..6 {
            load(&mut budget, 6000 + second * 900, 1, 1, 1);
            assert!(budget.limit(WINDOW) <= START, "it never grows, with every answer late");
        }
        assert_eq!(budget.limit(WINDOW), 0);
    }

    #[test]
    fn a_request_that_hangs_is_no_sign_of_idle_clients() {
        let mut budget = Budget::new(at(5000));
        budget.asked(at(5000));
        for tick in 0..100 {
            budget.tick(at(5000 + tick * 50), WINDOW, true);
        }
        assert_eq!(budget.limit(WINDOW), START);
    }

    #[test]
    fn what_was_never_used_is_not_saved_up() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 100, 200, 0);
        load(&mut budget, 15_000, 1, 200, 100);
        assert_eq!(budget.limit(WINDOW), WINDOW / 2);
    }

    #[test]
    fn when_clients_fall_silent_it_doubles_up_to_the_window() {
        let mut budget = Budget::new(at(5000));
        load(&mut budget, 5000, 5, 10, 10);
        for tick in 0..40 {
            budget.tick(at(5500 + tick * 50), WINDOW, false);
        }
        assert_eq!(budget.limit(WINDOW), WINDOW);
    }
}
