//! Runs with chosen events, for what the seeds do not check or seldom reach.

use super::{Run, STORMY_STEPS, start};

fn passes(run: &Run) -> u64 {
    run.world.borrow().sites[0].report.passes
}

/// Advances to the first step at which `holds`.
fn until(run: &mut Run, holds: impl Fn(&Run) -> bool) {
    let end = run.step + STORMY_STEPS;
    while !holds(run) {
        run.advance();
        assert!(run.step < end && run.is_clean(), "{}", run.world.borrow().trace.join("\n"));
    }
}

/// A mirror of one volume whose calls never fail, right after an exact pass.
fn steady() -> Run {
    let mut run = (0..100).map(start).find(|run| run.world.borrow().sites[0].volumes.len() == 1).unwrap();
    run.world.borrow_mut().failing = 0;
    until(&mut run, |run| passes(run) == 4);
    run
}

#[test]
fn both_sites_know_the_unsent_bytes_from_pass_to_pass() {
    let mut run = steady();
    let unsent = |run: &Run| run.world.borrow().sites.each_ref().map(|site| site.report.heard?.unsent);
    until(&mut run, |run| {
        run.use_volumes(0);
        assert!(!unsent(run).contains(&None), "after {} passes", passes(run));
        passes(run) == 10
    });
    assert!(!unsent(&run).contains(&Some(0)));
    until(&mut run, |run| unsent(run) == [Some(0); 2]);
}

#[test]
fn the_recovery_point_heals_a_source_that_has_lost_the_writes_of_a_pass() {
    let mut run = steady();
    let block_at = |run: &Run, site: usize| run.world.borrow().sites[site].volumes[0].live[0];
    let before = block_at(&run, 0);
    // A replica falls out of sync, and is promoted by force once the standby has a later write.
    run.strike(0, 9);
    run.world.borrow_mut().sites[0].volumes[0].write(0, before + 1);
    until(&mut run, |run| block_at(run, 1) != before);
    run.tasks.clear();
    run.strike(0, 9);
    run.world.borrow_mut().sites[0].volumes[0].lost.insert(0);
    until(&mut run, |run| run.world.borrow().sites[0].volumes[0].lost.is_empty() && passes(run) > 4);
    assert_eq!([block_at(&run, 0), block_at(&run, 1)], [before; 2]);
}
