//! Decides which pieces of a routine's work get a turn now. Pure: times are those of any clock that does not go back.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_api::Refusal;

/// The limits of a routine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// The most turns at one time.
    pub(super) turns_max: usize,
    /// A turn that has lasted so long counts for an eighth, so that slow work holds up no other.
    pub(super) slow: Option<Duration>,
    /// The pause after a first failure, and the longest pause. Each further failure doubles the pause.
    pub(super) pause: (Duration, Duration),
}

/// A piece of work that is wanted now.
pub(super) struct Wanted<K, S> {
    pub(super) key: K,
    /// A change of this gives the work its next turn at once.
    pub(super) situation: S,
    /// The time from a good turn to the next in the same situation; `None`: there is no next.
    pub(super) rest: Option<Duration>,
}

/// A turn that begins.
pub(super) struct Turn<K, S> {
    pub(super) key: K,
    pub(super) situation: S,
    /// How many turns in a row have failed in this situation.
    pub(super) failures: u32,
    /// Why the last turn has failed, in whichever situation.
    pub(super) last_failure: Option<Refusal>,
}

/// The last turn of a piece of work.
struct Last<S> {
    situation: S,
    begun: Duration,
    /// `None` while it lasts.
    ended: Option<Duration>,
    failures: u32,
    failure: Option<Refusal>,
    /// The last round in which the work was wanted.
    round: u64,
}

pub(super) struct Queue<K, S> {
    pace: Pace,
    last: BTreeMap<K, Last<S>>,
    round: u64,
}

impl<K: Ord + Clone, S: PartialEq + Clone> Queue<K, S> {
    pub(super) fn new(pace: Pace) -> Self {
        Self { pace, last: BTreeMap::new(), round: 0 }
    }

    /// Begins the turns that are due, as far as the limit allows. The work that has waited longest comes first. Work
    /// waits while its situation `collides` with that of a turn that lasts.
    pub(super) fn next(
        &mut self,
        wanted: Vec<Wanted<K, S>>,
        collides: fn(&S, &S) -> bool,
        now: Duration,
    ) -> Vec<Turn<K, S>> {
        self.round += 1;
        let mut due = Vec::new();
        for one in wanted {
            let Some(last) = self.last.get_mut(&one.key) else {
                due.push((None, one));
                continue;
            };
            last.round = self.round;
            if last.is_due(&one, self.pace, now) {
                due.push((last.ended, one));
            }
        }
        self.last.retain(|_, last| last.round == self.round || last.ended.is_none());
        due.sort_by_key(|(ended, _)| *ended);
        let lasting = self.last.values().filter(|last| last.ended.is_none());
        let is_slow = |last: &&Last<S>| self.pace.slow.is_some_and(|slow| now >= last.begun + slow);
        let slow = lasting.clone().filter(is_slow).count();
        let turns_max = self.pace.turns_max + slow - slow / 8;
        let mut busy = Vec::from_iter(lasting.map(|last| last.situation.clone()));
        let mut turns = Vec::new();
        for (_, Wanted { key, situation, .. }) in due {
            if busy.len() < turns_max && !busy.iter().any(|other| collides(other, &situation)) {
                busy.push(situation.clone());
                turns.push(self.begin(key, situation, now));
            }
        }
        turns
    }

    fn begin(&mut self, key: K, situation: S, now: Duration) -> Turn<K, S> {
        let before = self.last.remove(&key);
        let failures =
            before.as_ref().filter(|last| last.situation == situation).map_or(0, |last| last.failures);
        let last = Last {
            situation: situation.clone(),
            begun: now,
            ended: None,
            failures,
            failure: None,
            round: self.round,
        };
        self.last.insert(key.clone(), last);
        Turn { key, situation, failures, last_failure: before.and_then(|last| last.failure) }
    }

    /// True if this work was wanted in the last round.
    pub(super) fn is_wanted(&self, key: &K) -> bool {
        self.last.get(key).is_some_and(|last| last.round == self.round)
    }

    /// Notes the end of a turn.
    pub(super) fn end(&mut self, key: &K, result: Result<(), Refusal>, now: Duration) {
        if let Some(last) = self.last.get_mut(key) {
            last.ended = Some(now);
            last.failures = if result.is_ok() { 0 } else { last.failures.saturating_add(1) };
            last.failure = result.err();
        }
    }
}

impl<S: PartialEq> Last<S> {
    fn is_due<K>(&self, wanted: &Wanted<K, S>, pace: Pace, now: Duration) -> bool {
        let Some(ended) = self.ended else { return false };
        let (first, longest) = pace.pause;
        let pause = match self.failures {
            0 => wanted.rest,
            count => Some(first.saturating_mul(1 << (count - 1).min(16)).min(longest)),
        };
        self.situation != wanted.situation || pause.is_some_and(|pause| now >= ended + pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn queue(turns_max: usize) -> Queue<char, u8> {
        Queue::new(Pace { turns_max, slow: None, pause: (2 * SECOND, 5 * SECOND) })
    }

    /// The keys whose turns begin. Equal situations above 100 collide.
    fn next(queue: &mut Queue<char, u8>, keys: &str, situation: u8, second: u32) -> String {
        let wanted = keys.chars().map(|key| Wanted { key, situation, rest: Some(100 * SECOND) }).collect();
        let turns = queue.next(wanted, |one, other| one == other && *one > 100, second * SECOND);
        turns.iter().map(|turn| turn.key).collect()
    }

    #[test]
    fn slow_turns_let_others_begin_up_to_eight_times_the_limit() {
        let mut queue = Queue::new(Pace { slow: Some(10 * SECOND), ..queue(1).pace });
        let begun = Vec::from_iter((0..20).map(|step| next(&mut queue, "abcdefghij", 0, step * 5)));
        assert_eq!(begun.join("."), "a..b..c..d..e..f..g..h.....");
    }

    #[test]
    fn the_pause_after_failures_doubles_up_to_its_limit_and_ends_with_the_situation() {
        let mut queue = queue(1);
        let mut tries = Vec::new();
        for second in 0..20 {
            if next(&mut queue, "a", u8::from(second >= 17), second) == "a" {
                queue.end(&'a', Err(Refusal::failed("no")), second * SECOND);
                tries.push(second);
            }
        }
        assert_eq!(tries, [0, 2, 6, 11, 16, 17, 19]);
    }

    #[test]
    fn work_rests_after_a_good_turn_and_none_starves() {
        let mut queue = queue(2);
        assert_eq!([next(&mut queue, "abc", 0, 0), next(&mut queue, "abc", 1, 1)], ["ab", ""]);
        queue.end(&'b', Ok(()), SECOND);
        queue.end(&'a', Ok(()), 2 * SECOND);
        assert_eq!(next(&mut queue, "abc", 1, 3), "cb");
        queue.end(&'b', Ok(()), 3 * SECOND);
        assert_eq!([next(&mut queue, "b", 1, 102), next(&mut queue, "b", 1, 103)], ["", "b"]);
    }

    #[test]
    fn a_turn_that_is_no_longer_wanted_keeps_others_out_until_it_ends() {
        let mut queue = queue(8);
        assert_eq!([next(&mut queue, "a", 200, 0), next(&mut queue, "b", 200, 1)], ["a", ""]);
        assert!(!queue.is_wanted(&'a'));
        queue.end(&'a', Ok(()), SECOND);
        assert_eq!(next(&mut queue, "b", 200, 2), "b");
    }
}
