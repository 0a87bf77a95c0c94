//! Seeds reach what matters, and the checks that no mutation proves can fail.

use blkrepl_cluster::service::{FENCE_TIME, Phase, Run, Service};
use blkrepl_core::types::{Incarnation, LogIndex, Nanos};

use super::*;
use crate::clock::{DRIFT_PPM_MAX, S};
use crate::lockstep::control;
use crate::{Options, Stats, run, run_lockstep};

/// The state at an index at which `db` has a run on a node.
fn state(applied: u64, id: u64, node: u64) -> ClusterState {
    let id = LogIndex(id);
    let node = NodeId(node);
    let run =
        Run { author: None, id, node, phase: Phase::Starting, pause_ms: 0, started: None, ending: None };
    let mut state = ClusterState { applied: LogIndex(applied), ..ClusterState::default() };
    state.services.hosts = [NodeId(1), NodeId(2)].into();
    state
        .services
        .by_name
        .insert("db".into(), Service { enabled: true, run: Some(run), ..Service::default() });
    state
}

fn broken(services: &mut Services) -> Option<Invariant> {
    services.take_outputs().into_iter().find_map(|output| match output {
        Output::Broken(invariant, _) => Some(invariant),
        _ => None,
    })
}

#[test]
fn programs_outlive_their_node_until_the_time_to_fence_is_over_on_its_clock() {
    let clock = Clock::new(0, 0, -DRIFT_PPM_MAX);
    let lease = |now| LeaseSnapshot { until: Nanos(now + S), excluded: Vec::new() };
    let fenced = clock.when(lease_end(&lease(0)).unwrap().after(FENCE_TIME));
    for (power, second_start, is_twice) in
        [(false, fenced - MS, true), (false, fenced, false), (true, MS, false)]
    {
        let mut services = Services::new(1);
        for (node, now) in [(1, 0), (2, second_start)] {
            let me = Member { node: NodeId(node), incarnation: Incarnation::default() };
            services.hear(now, me, clock, &Arc::new(state(node, node, node)), &lease(now));
            services.crash(me.node, power);
        }
        assert_eq!(broken(&mut services), is_twice.then_some(Invariant::OneServiceNode));
    }
}

#[test]
fn a_move_that_nobody_asked_for_is_a_fail_back() {
    for (asked, expected) in [(1, None), (2, Some(Invariant::NoFailback))] {
        let mut services = Services::new(1);
        services.checks.note_move("web", NodeId(asked));
        services.commit(0, &Arc::new(state(1, 1, 2)));
        let mut moved = state(2, 1, 2);
        let db = moved.services.by_name.get_mut("db").unwrap();
        db.target = Some(NodeId(1));
        db.run.as_mut().unwrap().ending = Some("moved".into());
        services.commit(S, &Arc::new(moved));
        assert_eq!(broken(&mut services), expected);
    }
}

#[test]
fn a_service_that_does_not_come_back_is_late() {
    let mut services = Services::new(1);
    services.commit(0, &Arc::new(state(1, 1, 1)));
    services.heal(0);
    for (now, is_late) in [(S, false), (60 * S, true)] {
        services.tick(now, &[]);
        assert_eq!((services.is_well(), services.is_late()), (false, is_late));
    }
}

#[test]
fn seeds_end_runs_in_every_way() {
    let mut stats = Stats::default();
    for seed in 1..=40 {
        let outcome = run(seed, &Options { ops: 50, services: true, ..Options::default() });
        assert!(outcome.is_clean(), "seed {seed}: {:?}", outcome.violation);
        stats.add(&outcome.stats);
    }
    for what in ["stopped", "failed", "barred", "aborted", "lapsed", "migrated", "watchdog fired"] {
        assert!(stats.coverage.contains_key(format!("service: {what}").as_str()), "never seen: {what}");
    }
}

#[test]
fn a_seed_with_services_is_the_same_every_time() {
    let options = Options { ops: 50, services: true, trace: true, ..Options::default() };
    let traces = || {
        let mut alone = String::new();
        control::run_with_services(1, Some(&mut alone)).unwrap();
        [alone, run(1, &options).trace, run_lockstep(1, &options).trace]
    };
    let first = traces();
    assert!(first.iter().all(|trace| trace.contains("service: started")));
    assert!(first == traces(), "another trace");
}
