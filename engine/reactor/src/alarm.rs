//! Plans the io_uring timers that end the event loop's waits, so that most waits need no timeout argument.
//!
//! A timeout passed with a wait makes the kernel set up and cancel a timer in each turn of the loop, which is four
//! times for a single client write. A timer operation stays pending from turn to turn, and completes like any other
//! operation: a wait for `want` completions also ends when `want` timers expire. All pending timers expire at the same
//! time.
//!
//! Invariant: [`Alarm::plan`] allows a wait without a timeout only if one timer is pending for each wanted completion,
//! and none expires later than the wait's deadline. Every other wait gets a timeout.
//!
//! Never does: setting a timer. This module decides how many timers to set, and `ring.rs` submits them.

use blkrepl_core::types::Nanos;

/// The most timers that are pending at once. A wait for more completions than this gets a timeout instead.
const TIMERS_MAX: usize = 4;

/// How a wait for completions is made to end at its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WakePlan {
    /// Timers end the wait. The caller first sets this many additional timers, to expire at [`Alarm::at`].
    Timers(usize),
    /// The caller passes a timeout to the wait.
    Timeout,
}

/// The number of pending timers, and their expiry time.
#[derive(Debug)]
pub(super) struct Alarm {
    at: Nanos,
    set: usize,
    refused: bool,
}

impl Alarm {
    pub(super) fn new() -> Self {
        Self { at: Nanos(0), set: 0, refused: false }
    }

    /// The time at which all pending timers expire.
    pub(super) fn at(&self) -> Nanos {
        self.at
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.set == 0
    }

    /// Chooses between io_uring timers and a timeout, so that a wait for `want` completions ends by `deadline`. If the
    /// result asks for additional timers, they already count as pending, so the caller must set them.
    pub(super) fn plan(&mut self, want: usize, deadline: Nanos) -> WakePlan {
        let later = self.set > 0 && deadline < self.at;
        if self.refused || later || want > TIMERS_MAX {
            return WakePlan::Timeout;
        }
        if self.set == 0 {
            self.at = deadline;
        }
        let more = want.saturating_sub(self.set);
        self.set += more;
        WakePlan::Timers(more)
    }

    /// Records the completion of a timer. Any result but `ETIME` means that the kernel refused the timer: kernels
    /// before 5.15 have no timers on `CLOCK_BOOTTIME`.
    pub(super) fn ended(&mut self, result: i32) {
        self.set = self.set.checked_sub(1).expect("a timer that ends was set");
        self.refused |= result != -libc::ETIME;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_has_as_many_timers_as_it_wants_completions() {
        let mut alarm = Alarm::new();
        assert_eq!(alarm.plan(1, Nanos(50)), WakePlan::Timers(1));
        assert_eq!(alarm.plan(1, Nanos(60)), WakePlan::Timers(0), "one that ends earlier will do");
        assert_eq!(alarm.plan(3, Nanos(70)), WakePlan::Timers(2));
        assert_eq!(alarm.at(), Nanos(50));
        alarm.ended(-libc::ETIME);
        assert_eq!(alarm.plan(3, Nanos(70)), WakePlan::Timers(1));
        for _ in 0..3 {
            alarm.ended(-libc::ETIME);
        }
        assert_eq!(alarm.plan(2, Nanos(70)), WakePlan::Timers(2));
        assert_eq!(alarm.at(), Nanos(70));
    }

    #[test]
    fn timers_that_end_too_late_or_are_too_few_are_not_relied_on() {
        let mut alarm = Alarm::new();
        assert_eq!(alarm.plan(TIMERS_MAX + 1, Nanos(50)), WakePlan::Timeout);
        assert_eq!(alarm.plan(TIMERS_MAX, Nanos(50)), WakePlan::Timers(TIMERS_MAX));
        assert_eq!(alarm.plan(1, Nanos(49)), WakePlan::Timeout);
        assert_eq!(alarm.plan(1, Nanos(50)), WakePlan::Timers(0));
    }

    #[test]
    fn a_kernel_that_refuses_timers_is_not_asked_again() {
        let mut alarm = Alarm::new();
        assert_eq!(alarm.plan(1, Nanos(50)), WakePlan::Timers(1));
        alarm.ended(-libc::EINVAL);
        assert_eq!(alarm.plan(1, Nanos(50)), WakePlan::Timeout);
    }
}
