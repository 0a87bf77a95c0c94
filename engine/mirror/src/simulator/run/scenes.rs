//! Runs with chosen events, for what the seeds do not check or seldom reach.

use blkrepl_cluster::mirrors::{Position, Start};

use super::{FIRST_BLOCKS, Run, STORMY_STEPS, start};
use crate::TroubleKind;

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

/// A new mirror of one volume whose calls never fail.
fn fresh(is_level_held: bool) -> Run {
    let run = (0..100).map(start).find(|run| run.world.borrow().sites[0].volumes.len() == 1).unwrap();
    run.world.borrow_mut().failing = 0;
    run.world.borrow_mut().is_level_held = is_level_held;
    run
}

/// The same, right after an exact pass.
fn steady() -> Run {
    let mut run = fresh(false);
    until(&mut run, |run| passes(run) == 4);
    run
}

fn position(run: &Run) -> Option<Position> {
    run.world.borrow().sites[1].record()?.position.clone()
}

fn live(run: &Run, site: usize) -> Vec<u32> {
    run.world.borrow().sites[site].volumes[0].live.clone()
}

/// Overwrites the whole volume of the source.
fn fill(run: &Run, value: u32) {
    let volume = &mut run.world.borrow_mut().sites[0].volumes[0];
    (0..volume.live.len()).for_each(|block| volume.write(block, value));
    volume.flush();
}

/// The source gets an image with the point of its first copy, is overwritten, and boots from the image when `is_due`.
fn go_back_into_the_first_copy(is_level_held: bool, is_due: impl Fn(&Position) -> bool) {
    let mut run = fresh(is_level_held);
    run.world.borrow_mut().sites[0].volumes[0].grow(20 * FIRST_BLOCKS);
    fill(&run, 1);
    until(&mut run, |run| position(run).is_some());
    run.set_back(0);
    fill(&run, 2);
    until(&mut run, |run| position(run).is_some_and(|position| is_due(&position)));
    assert!(live(&run, 1).contains(&2));
    run.set_back(0);
    assert!(!live(&run, 0).contains(&2));
    until(&mut run, |run| run.caught_up().is_some());
}

#[test]
fn p41_a_first_copy_compares_what_a_source_that_went_back_cannot_vouch_for() {
    for is_level_held in [false, true] {
        go_back_into_the_first_copy(is_level_held, |at| at.pass.is_some_and(|pass| pass.cursor.block > 30));
    }
}

#[test]
fn p42_a_loose_pass_is_no_base_for_a_source_that_went_back_into_it() {
    for is_level_held in [false, true] {
        go_back_into_the_first_copy(is_level_held, |at| at.pass.is_none());
    }
}

#[test]
fn a_first_copy_of_a_busy_source_resumes_at_its_voucher() {
    let mut run = fresh(false);
    run.world.borrow_mut().sites[0].volumes[0].grow(20 * FIRST_BLOCKS);
    fill(&run, 1);
    until(&mut run, |run| position(run).is_some());
    fill(&run, 2);
    let cursor = |run: &Run| position(run).and_then(|at| at.pass).map(|pass| pass.cursor.block);
    until(&mut run, |run| cursor(run) > Some(60));
    let voucher = position(&run).unwrap().voucher.unwrap();
    assert!(voucher.until.block > 10);
    run.strike(0, 5);
    until(&mut run, |run| {
        let position = position(run).unwrap();
        assert!(
            position.pass.is_none_or(|pass| position.start == Start::Blank && pass.cursor >= voucher.until)
        );
        position.pass.is_none()
    });
    until(&mut run, |run| run.caught_up().is_some());
}

#[test]
fn p27_a_position_is_void_if_the_source_lacks_the_point_of_its_pass() {
    let mut run = steady();
    run.set_back(0);
    fill(&run, 7);
    until(&mut run, |run| live(run, 1).contains(&7));
    run.set_back(0);
    let arrived = run.world.borrow().sites[1].report.passes;
    until(&mut run, |run| run.world.borrow().sites[1].report.passes > arrived + 2);
    assert_eq!(live(&run, 1), live(&run, 0));
}

#[test]
fn p22_a_voucher_that_was_cut_after_a_forced_promotion_does_not_count() {
    for steps in 0..100 {
        let mut run = fresh(false);
        fill(&run, 1);
        until(&mut run, |run| position(run).is_some());
        // A replica falls out of sync, and is promoted by force at each step of the first copy.
        run.strike(0, 9);
        fill(&run, 2);
        run.run_for(steps, |_| false);
        run.strike(0, 9);
        until(&mut run, |run| run.world.borrow().sites[1].recovery().is_some());
    }
}

#[test]
fn p43_a_standby_that_has_lost_its_snapshots_still_keeps_its_newer_data() {
    let mut run = steady();
    run.set_back(0);
    fill(&run, 7);
    until(&mut run, |run| run.caught_up().is_some() && position(run).unwrap().pass.is_none());
    run.strike(1, 15);
    run.set_back(0);
    until(&mut run, |run| {
        assert_eq!(live(run, 1), [7; FIRST_BLOCKS]);
        run.world.borrow().sites[1]
            .report
            .trouble
            .as_ref()
            .is_some_and(|why| why.kind == TroubleKind::Diverged)
    });
    assert_eq!(run.world.borrow().sites[1].recovery(), Some(vec![vec![7; FIRST_BLOCKS]]));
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
