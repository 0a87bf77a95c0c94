//! The record of a volume's verifications, and how requests and findings change it. Pure.

use blkrepl_api::request::Verify;
use blkrepl_api::verify::{LastResult, RunState, VerifyRun};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_core::types::VolumeId;
use blkrepl_membership::cluster::calls::payload::VerifyRecord;

/// Builds the successor of the record `before`, with a higher version. `run` is the new state of the verification,
/// as set by the primary of `reign`.
pub fn successor(
    before: Option<&VerifyRecord>,
    volume: VolumeId,
    reign: u64,
    run: VerifyRun,
) -> VerifyRecord {
    // A recovered cluster may restart its reigns at a lower number, and the version must not decrease.
    let (earlier, number) = before.map(|record| record.version).unwrap_or_default();
    let version = (reign.max(earlier), number.saturating_add(1));
    let finished =
        (run.state == RunState::Finished).then_some(LastResult { time: run.updated, found: run.found });
    VerifyRecord { volume, version, run, last: finished.or(before.and_then(|record| record.last)) }
}

/// The properties of a volume that a verification run depends on.
#[derive(Clone, Copy, Debug)]
pub struct VolumeLayout {
    /// The volume's size in bytes.
    pub size: u64,
    /// The number of the volume's replicas.
    pub replicas: usize,
    /// The volume has checksums.
    pub has_checksums: bool,
}

impl VolumeLayout {
    /// True if a repair without a named source does not simply copy the primary. With checksums, two copies that differ
    /// and are both sound stay as they are.
    pub fn has_votes(self) -> bool {
        self.replicas > 2 || self.has_checksums
    }
}

/// The run that a request begins or resumes on the node `primary`. `None` if the run `before` stays as it is.
///
/// # Errors
/// Another kind of run is under way, or an unfinished repair has another source than `primary`.
pub fn next_run(
    before: Option<&VerifyRun>,
    wanted: &Verify,
    primary: &str,
    shape: VolumeLayout,
    now: u64,
) -> Result<Option<VerifyRun>, Refusal> {
    let name = &wanted.volume;
    let source = wanted.repair.then(|| primary.to_owned());
    let by_majority = wanted.repair && wanted.from.is_none() && shape.has_votes();
    let new = VerifyRun { by_majority, ..VerifyRun::new(source, shape.size, now) };
    let Some(run) = before else { return Ok(Some(new)) };
    if wanted.restart {
        return Ok(Some(new));
    }
    let is_same = if run.by_majority { by_majority } else { run.repair_from == new.repair_from };
    match (run.state, &run.repair_from) {
        (RunState::Running, _) if is_same || !wanted.repair => Ok(None),
        (RunState::Running, _) => Err(RefusalKind::InUse.with(format!(
            "another run on {name} is under way ({}). Wait for it, or use `blkrepl volume verify {name} --stop`",
            run.line()
        ))),
        _ if wanted.max_age_s.is_some_and(|age| now.abs_diff(run.updated) < age) => Ok(None),
        (RunState::Stopped, _) if is_same => {
            Ok(Some(VerifyRun { state: RunState::Running, note: None, updated: now, ..run.clone() }))
        }
        (RunState::Stopped, Some(earlier)) if wanted.repair && wanted.from.is_none() => {
            Err(Refusal::invalid(format!(
                "a repair of {name} from {earlier} is unfinished, and {primary} is primary now. Say whose copy is \
                 right: `--from {earlier}` goes on, `--from {primary}` begins anew"
            )))
        }
        _ => Ok(Some(new)),
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::verify::{FlawWord, FlawedBytes, RANGES_MAX, RangeView};

    use super::*;

    fn range(node: &str, offset: u64) -> RangeView {
        let node = node.into();
        let primary = "n1".into();
        RangeView {
            offset,
            length: 10,
            node,
            flaw: FlawWord::Differs,
            primary,
            repaired: false,
            in_snapshot_space: false,
        }
    }

    #[test]
    fn adjacent_ranges_of_one_copy_are_one_and_all_are_counted() {
        let mut run = VerifyRun::new(None, 1 << 30, 0);
        run.add(vec![range("n2", 10), range("n3", 20), range("n2", 0)]);
        run.add(vec![range("n2", 20), RangeView { repaired: true, ..range("n2", 30) }]);
        let listed: Vec<_> = run.ranges.iter().map(|r| (r.node.as_str(), r.offset, r.length)).collect();
        assert_eq!(listed, [("n2", 0, 30), ("n3", 20, 10), ("n2", 30, 10)]);
        assert!(!run.more_ranges);
        run.add((10..5010).map(|n| range("n2", n * 20)).collect());
        assert_eq!((run.ranges.len(), run.more_ranges), (RANGES_MAX, true));
        assert_eq!(
            run.found,
            FlawedBytes { differing_bytes: 50_040, repaired_bytes: 10, ..FlawedBytes::default() }
        );
    }

    #[test]
    fn a_change_makes_a_newer_record_and_the_last_result_stays() {
        let finished = VerifyRun { state: RunState::Finished, ..VerifyRun::new(None, 9, 100) };
        let first = successor(None, VolumeId(1), 5, finished);
        for reign in [4, 5, 6] {
            let next = successor(Some(&first), VolumeId(1), reign, VerifyRun::new(None, 9, 200));
            assert!(next.version > first.version);
            assert_eq!(next.last.map(|last| last.time), Some(100));
        }
    }

    #[test]
    fn a_majority_decides_among_three_unless_a_copy_is_named() {
        let repair = Verify { repair: true, ..Verify::default() };
        let named = Verify { from: Some("n2".into()), ..repair.clone() };
        let next = |before: Option<&VerifyRun>, wanted: &Verify, replicas| {
            let next =
                next_run(before, wanted, "n2", VolumeLayout { size: 9, replicas, has_checksums: false }, 150);
            next.map(|run| run.map(|run| (run.by_majority, run.done_bytes))).map_err(|refusal| refusal.kind)
        };
        assert_eq!(next(None, &repair, 3), Ok(Some((true, 0))));
        assert_eq!(next(None, &repair, 2), Ok(Some((false, 0))));
        assert_eq!(next(None, &named, 3), Ok(Some((false, 0))));
        let running =
            VerifyRun { by_majority: true, done_bytes: 7, ..VerifyRun::new(Some("n2".into()), 9, 100) };
        assert_eq!(next(Some(&running), &named, 3), Err(RefusalKind::InUse));
        let stopped = VerifyRun { state: RunState::Stopped, repair_from: Some("n1".into()), ..running };
        assert_eq!(next(Some(&stopped), &repair, 3), Ok(Some((true, 7))), "also under another primary");
        assert_eq!(next(Some(&stopped), &named, 3), Ok(Some((false, 0))));
    }

    #[test]
    fn a_request_joins_resumes_begins_or_is_refused() {
        use RunState::{Finished, Running, Stopped};
        // `next` makes a request at n2, and returns the resulting run's `done_bytes`, or `None` if the run is
        // unchanged.
        let next = |state, from: Option<&str>, wanted: &Verify| {
            let before =
                VerifyRun { state, done_bytes: 7, ..VerifyRun::new(from.map(str::to_owned), 9, 100) };
            let next = next_run(
                Some(&before),
                wanted,
                "n2",
                VolumeLayout { size: 9, replicas: 2, has_checksums: false },
                150,
            );
            next.map(|run| run.map(|run| run.done_bytes)).map_err(|refusal| refusal.kind)
        };
        let look = Verify::default();
        let repair = Verify { repair: true, ..Verify::default() };
        assert_eq!(next(Running, Some("n2"), &look), Ok(None));
        assert_eq!(next(Running, None, &repair), Err(RefusalKind::InUse));
        assert_eq!(next(Running, None, &Verify { restart: true, ..repair.clone() }), Ok(Some(0)));
        assert_eq!(next(Stopped, None, &look), Ok(Some(7)));
        assert_eq!(next(Stopped, None, &repair), Ok(Some(0)));
        assert_eq!(next(Stopped, Some("n2"), &look), Ok(Some(0)), "nothing is written without --repair");
        assert_eq!(next(Stopped, Some("n2"), &repair), Ok(Some(7)));
        assert_eq!(next(Stopped, Some("n1"), &repair), Err(RefusalKind::Invalid));
        assert_eq!(next(Stopped, Some("n1"), &Verify { from: Some("n2".into()), ..repair }), Ok(Some(0)));
        assert_eq!(next(Finished, None, &Verify { max_age_s: Some(51), ..Verify::default() }), Ok(None));
        assert_eq!(next(Finished, None, &Verify { max_age_s: Some(50), ..Verify::default() }), Ok(Some(0)));
    }
}
