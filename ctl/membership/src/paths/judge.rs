//! Decides which of a route's two paths is used. It counts rounds of probes, and reads no clock.
//!
//! A path is judged only against the other path: a round without an answer counts against it only if the other path
//! answered. So a busy machine or a dead node, which affect both paths alike, change nothing.

use blkrepl_api::paths::PathState;

/// A path is down after this many rounds in which only the other path answered.
const MISSES_MAX: u32 = 4;
/// Misses in a row after which a returning path starts its probation again. A single one is jitter.
const UNSTEADY_MISSES: u32 = 2;
/// Answers that a path has to give before it is up again: at first, and at most.
const PROBATION: (u32, u32) = (100, 3200);
/// A path that fails again before it has been up for this many answers gets twice its last probation.
const RELAPSE_ANSWERS: u32 = 1200;
/// Rounds without any answer after which the other node counts as silent.
const SILENT_ROUNDS: u32 = 20;

#[derive(Clone, Copy, Debug, Default)]
struct Path {
    /// Rounds since its last answer in which the other path answered.
    misses: u32,
    /// Answers since it was last unsteady while down, or since it came up.
    answers: u32,
    /// The probation after its last failure; zero if it has never failed.
    probation: u32,
    is_down: bool,
}

impl Path {
    fn answer(&mut self) {
        self.misses = 0;
        self.answers = self.answers.saturating_add(1);
        if self.is_down && self.answers >= self.probation {
            self.is_down = false;
            self.answers = 0;
        }
    }

    fn miss(&mut self) {
        self.misses = self.misses.saturating_add(1);
        if !self.is_down && self.misses >= MISSES_MAX {
            let doubled = if self.answers < RELAPSE_ANSWERS { self.probation * 2 } else { 0 };
            self.is_down = true;
            self.probation = doubled.clamp(PROBATION.0, PROBATION.1);
        }
        if self.is_down && self.misses >= UNSTEADY_MISSES {
            self.answers = 0;
        }
    }
}

/// The verdict on both paths of a route. Index 0 is the preferred path.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Judge {
    paths: [Path; 2],
    silent_rounds: u32,
    uses_fallback: bool,
}

impl Judge {
    /// Counts a round, in which each path has answered a probe or not.
    pub(super) fn round(&mut self, answered: [bool; 2]) {
        if answered == [false; 2] {
            self.silent_rounds = self.silent_rounds.saturating_add(1);
            return;
        }
        self.silent_rounds = 0;
        for (path, answered) in self.paths.iter_mut().zip(answered) {
            if answered { path.answer() } else { path.miss() }
        }
        // A path that is still on probation is better than a dead one.
        if self.paths[usize::from(self.uses_fallback)].misses >= MISSES_MAX {
            self.uses_fallback = !self.uses_fallback;
        } else if !self.paths[0].is_down {
            self.uses_fallback = false;
        }
    }

    pub(super) fn uses_fallback(&self) -> bool {
        self.uses_fallback
    }

    pub(super) fn states(&self) -> [PathState; 2] {
        self.paths.map(|path| match path {
            _ if self.silent_rounds >= SILENT_ROUNDS => PathState::Silent,
            Path { misses: MISSES_MAX.., .. } => PathState::Down,
            Path { is_down: true, .. } => PathState::Returning,
            _ => PathState::Up,
        })
    }
}

#[cfg(test)]
mod tests {
    use PathState::{Down, Returning, Silent, Up};
    use proptest::prelude::*;

    use super::*;

    const BOTH: [bool; 2] = [true, true];
    const PREFERRED: [bool; 2] = [true, false];
    const FALLBACK: [bool; 2] = [false, true];
    const NEITHER: [bool; 2] = [false, false];

    fn after(judge: &mut Judge, rounds: u32, answered: [bool; 2]) -> ([PathState; 2], bool) {
        (0..rounds).for_each(|_| judge.round(answered));
        (judge.states(), judge.uses_fallback())
    }

    /// Cuts the preferred path, and counts the rounds that it then needs to be used again.
    fn probation(judge: &mut Judge) -> usize {
        assert_eq!(after(judge, MISSES_MAX, FALLBACK), ([Down, Up], true));
        (1..).find(|_| !after(judge, 1, BOTH).1).unwrap()
    }

    #[test]
    fn a_few_lost_probes_a_stall_and_a_dead_node_change_no_path() {
        let judge = &mut Judge::default();
        for _ in 0..10 {
            assert_eq!(after(judge, MISSES_MAX - 1, FALLBACK), ([Up, Up], false));
            assert_eq!(after(judge, 1000, NEITHER), ([Silent, Silent], false));
            assert_eq!(after(judge, 1, BOTH), ([Up, Up], false));
        }
    }

    #[test]
    fn a_path_that_fails_again_soon_waits_longer() {
        let judge = &mut Judge::default();
        let waits: Vec<usize> = (0..7).map(|_| probation(judge)).collect();
        assert_eq!(waits, [100, 200, 400, 800, 1600, 3200, 3200]);
        after(judge, RELAPSE_ANSWERS, BOTH);
        assert_eq!(probation(judge), 100);
    }

    #[test]
    fn an_unsteady_path_is_used_only_if_the_other_one_dies() {
        let judge = &mut Judge::default();
        after(judge, MISSES_MAX, FALLBACK);
        for _ in 0..10 {
            assert_eq!(after(judge, PROBATION.0 - 1, BOTH), ([Returning, Up], true));
            after(judge, UNSTEADY_MISSES, FALLBACK);
        }
        assert_eq!(after(judge, MISSES_MAX, PREFERRED), ([Returning, Down], false));
    }

    proptest! {
        #[test]
        fn the_path_in_use_is_never_down(spells in prop::collection::vec((1..9u32, any::<[bool; 2]>()), 0..60)) {
            let judge = &mut Judge::default();
            for (rounds, answered) in spells {
                let (states, uses_fallback) = after(judge, rounds, answered);
                prop_assert_ne!(states[usize::from(uses_fallback)], Down);
            }
        }
    }
}
