//! The record of a volume's verifications, and how requests and findings change it. Pure.

use blkrepl_engine::types::VolumeId;
use serde::{Deserialize, Serialize};

use crate::admin::verify::{FlawWord, Found, Last, RangeView, Run, RunState, Summary, Version, Wanted};
use crate::admin::{Refusal, RefusalKind};

/// Ranges that a run lists. Further ones are only counted.
pub const RANGES_MAX: usize = 1000;

/// What nodes keep, and tell each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The volume.
    pub volume: VolumeId,
    /// Of two records the one with the higher version counts.
    pub version: Version,
    /// The newest run.
    pub run: Run,
    /// The last one that finished.
    pub last: Option<Last>,
}

impl Record {
    /// What follows on `before` when the primary of `reign` has changed the run.
    pub fn after(before: Option<&Self>, volume: VolumeId, reign: u64, run: Run) -> Self {
        // A recovered cluster may count its reigns from a lower one.
        let (earlier, number) = before.map(|record| record.version).unwrap_or_default();
        let version = (reign.max(earlier), number.saturating_add(1));
        let finished =
            (run.state == RunState::Finished).then_some(Last { time: run.updated, found: run.found });
        Self { volume, version, run, last: finished.or(before.and_then(|record| record.last)) }
    }

    /// For `status`.
    pub fn summary(&self) -> Summary {
        let Run { state, done_bytes, found, .. } = self.run;
        Summary { state, done_bytes, found, last: self.last }
    }
}

impl Run {
    /// One that begins `now`.
    pub fn new(repair_from: Option<String>, total_bytes: u64, now: u64) -> Self {
        Self {
            state: RunState::Running,
            note: None,
            repair_from,
            by_majority: false,
            started: now,
            updated: now,
            done_bytes: 0,
            total_bytes,
            found: Found::default(),
            ranges: Vec::new(),
            more_ranges: false,
        }
    }

    /// Counts further ranges, and lists them as far as there is room.
    pub fn add(&mut self, ranges: Vec<RangeView>) {
        for range in &ranges {
            let sum = match range.flaw {
                _ if range.repaired => &mut self.found.repaired_bytes,
                FlawWord::Differs => &mut self.found.differing_bytes,
                FlawWord::Unreadable => &mut self.found.unreadable_bytes,
            };
            *sum = sum.saturating_add(range.length);
        }
        fn sort_of(range: &RangeView) -> (&str, &str, FlawWord, bool) {
            (&range.node, &range.primary, range.flaw, range.repaired)
        }
        self.ranges.extend(ranges);
        self.ranges.sort_by(|a, b| (sort_of(a), a.offset).cmp(&(sort_of(b), b.offset)));
        self.ranges.dedup_by(|next, before| {
            let joins = sort_of(next) == sort_of(before)
                && before.offset.saturating_add(before.length) == next.offset;
            before.length = before.length.saturating_add(if joins { next.length } else { 0 });
            joins
        });
        self.ranges.sort_by_key(|range| range.offset);
        self.more_ranges |= self.ranges.len() > RANGES_MAX;
        self.ranges.truncate(RANGES_MAX);
    }
}

/// What a run needs to know of its volume.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Bytes.
    pub size: u64,
    /// How many copies it has.
    pub replicas: usize,
}

/// The run that a request begins or goes on with, where `primary` serves the volume. `None`: `before` is the answer.
///
/// # Errors
/// The request would undo what an operator has chosen before.
pub fn next_run(
    before: Option<&Run>,
    wanted: &Wanted,
    primary: &str,
    shape: Shape,
    now: u64,
) -> Result<Option<Run>, Refusal> {
    let (name, source) = (&wanted.volume, wanted.repair.then(|| primary.to_owned()));
    let by_majority = wanted.repair && wanted.from.is_none() && shape.replicas > 2;
    let new = Run { by_majority, ..Run::new(source, shape.size, now) };
    let Some(run) = before.filter(|_| !wanted.restart) else { return Ok(Some(new)) };
    let is_same = if run.by_majority { by_majority } else { run.repair_from == new.repair_from };
    match (run.state, &run.repair_from) {
        (RunState::Running, _) if is_same || !wanted.repair => Ok(None),
        (RunState::Running, _) => Err(RefusalKind::InUse.with(format!(
            "another run on {name} is under way ({}). Wait for it, or use `blkrepl volume verify {name} --stop`",
            run.line()
        ))),
        _ if wanted.max_age_s.is_some_and(|age| now.abs_diff(run.updated) < age) => Ok(None),
        (RunState::Stopped, _) if is_same => {
            Ok(Some(Run { state: RunState::Running, note: None, updated: now, ..run.clone() }))
        }
        (RunState::Stopped, Some(earlier)) if wanted.repair && wanted.from.is_none() => {
            Err(RefusalKind::Invalid.with(format!(
                "a repair of {name} from {earlier} is unfinished, and {primary} is primary now. Say whose copy is \
                 right: `--from {earlier}` goes on, `--from {primary}` begins anew"
            )))
        }
        _ => Ok(Some(new)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(node: &str, offset: u64) -> RangeView {
        let (node, primary) = (node.into(), "n1".into());
        RangeView { offset, length: 10, node, flaw: FlawWord::Differs, primary, repaired: false }
    }

    #[test]
    fn adjacent_ranges_of_one_copy_are_one_and_all_are_counted() {
        let mut run = Run::new(None, 1 << 30, 0);
        run.add(vec![range("n2", 10), range("n3", 20), range("n2", 0)]);
        run.add(vec![range("n2", 20), RangeView { repaired: true, ..range("n2", 30) }]);
        let listed: Vec<_> = run.ranges.iter().map(|r| (r.node.as_str(), r.offset, r.length)).collect();
        assert_eq!(listed, [("n2", 0, 30), ("n3", 20, 10), ("n2", 30, 10)]);
        assert!(!run.more_ranges);
        run.add((10..5010).map(|n| range("n2", n * 20)).collect());
        assert_eq!((run.ranges.len(), run.more_ranges), (RANGES_MAX, true));
        assert_eq!(run.found, Found { differing_bytes: 50_040, unreadable_bytes: 0, repaired_bytes: 10 });
    }

    #[test]
    fn a_change_makes_a_newer_record_and_the_last_result_stays() {
        let finished = Run { state: RunState::Finished, ..Run::new(None, 9, 100) };
        let first = Record::after(None, VolumeId(1), 5, finished);
        for reign in [4, 5, 6] {
            let next = Record::after(Some(&first), VolumeId(1), reign, Run::new(None, 9, 200));
            assert!(next.version > first.version);
            assert_eq!(next.last.map(|last| last.time), Some(100));
        }
    }

    #[test]
    fn a_majority_decides_among_three_unless_a_copy_is_named() {
        let repair = Wanted { repair: true, ..Wanted::default() };
        let named = Wanted { from: Some("n2".into()), ..repair.clone() };
        let next = |before: Option<&Run>, wanted: &Wanted, replicas| {
            let next = next_run(before, wanted, "n2", Shape { size: 9, replicas }, 150);
            next.map(|run| run.map(|run| (run.by_majority, run.done_bytes))).map_err(|refusal| refusal.kind)
        };
        assert_eq!(next(None, &repair, 3), Ok(Some((true, 0))));
        assert_eq!(next(None, &repair, 2), Ok(Some((false, 0))));
        assert_eq!(next(None, &named, 3), Ok(Some((false, 0))));
        let running = Run { by_majority: true, done_bytes: 7, ..Run::new(Some("n2".into()), 9, 100) };
        assert_eq!(next(Some(&running), &named, 3), Err(RefusalKind::InUse));
        let stopped = Run { state: RunState::Stopped, repair_from: Some("n1".into()), ..running };
        assert_eq!(next(Some(&stopped), &repair, 3), Ok(Some((true, 7))), "also under another primary");
        assert_eq!(next(Some(&stopped), &named, 3), Ok(Some((false, 0))));
    }

    #[test]
    fn a_request_joins_resumes_begins_or_is_refused() {
        use RunState::{Finished, Running, Stopped};
        // Where the run stands after the request at n2, if it changes.
        let next = |state, from: Option<&str>, wanted: &Wanted| {
            let before = Run { state, done_bytes: 7, ..Run::new(from.map(str::to_owned), 9, 100) };
            let next = next_run(Some(&before), wanted, "n2", Shape { size: 9, replicas: 2 }, 150);
            next.map(|run| run.map(|run| run.done_bytes)).map_err(|refusal| refusal.kind)
        };
        let (look, repair) = (Wanted::default(), Wanted { repair: true, ..Wanted::default() });
        assert_eq!(next(Running, Some("n2"), &look), Ok(None));
        assert_eq!(next(Running, None, &repair), Err(RefusalKind::InUse));
        assert_eq!(next(Running, None, &Wanted { restart: true, ..repair.clone() }), Ok(Some(0)));
        assert_eq!(next(Stopped, None, &look), Ok(Some(7)));
        assert_eq!(next(Stopped, None, &repair), Ok(Some(0)));
        assert_eq!(next(Stopped, Some("n2"), &look), Ok(Some(0)), "nothing is written without --repair");
        assert_eq!(next(Stopped, Some("n2"), &repair), Ok(Some(7)));
        assert_eq!(next(Stopped, Some("n1"), &repair), Err(RefusalKind::Invalid));
        assert_eq!(next(Stopped, Some("n1"), &Wanted { from: Some("n2".into()), ..repair }), Ok(Some(0)));
        assert_eq!(next(Finished, None, &Wanted { max_age_s: Some(51), ..Wanted::default() }), Ok(None));
        assert_eq!(next(Finished, None, &Wanted { max_age_s: Some(50), ..Wanted::default() }), Ok(Some(0)));
    }
}
