//! The jobs that fill volumes.

use blkrepl_snapshots::PointId;

use super::*;
use crate::fill::{CopyJob, Fill};
use crate::jobs::{ENDED_MAX, Import, OwnSnapshot};
use crate::life::LifeOp;
use crate::service::{ServiceOp, ServiceSpec};

fn with_service() -> Bench {
    let mut b = Bench::new("aa", [(8, vec![0, 1])]);
    let spec =
        ServiceSpec { start: vec![crate::service::Step::Exec("true".into())], ..ServiceSpec::default() };
    b.c.must(ClusterOp::Service(ServiceOp::Create { name: "db".into(), spec: spec.into(), enabled: true }));
    b
}

fn restore() -> Task {
    Task::Import(Import {
        volumes: vec!["v100".into()],
        stopped: ["db".into()].into(),
        snapshot: None,
        node: None,
    })
}

fn fill(is_finished: bool) -> ClusterOp {
    let job = (!is_finished).then(Box::<CopyJob>::default);
    let fill = Fill { is_finished, job, ..Fill::new(PointId(1), "a copy".into()) };
    ClusterOp::SetFill { volume: V, unfinished: is_finished.then_some(fill.source), fill: Some(fill) }
}

impl Bench {
    fn is_enabled(&self) -> bool {
        self.c.state.services.by_name["db"].enabled
    }

    fn end_of(&self, job: u64) -> Option<&End> {
        self.c.state.jobs.get(job).unwrap().end.as_ref()
    }

    fn begin_clone(&mut self) {
        self.c.must(fill(false));
        self.begin(Task::Clone(V));
    }
}

#[test]
fn the_service_of_a_killed_command_starts_again_and_that_of_a_running_one_does_not() {
    let mut b = with_service();
    b.begin(restore());
    for _ in 0..5 {
        b.run(10);
        b.c.must(ClusterOp::Job(JobOp::Beat(1, Box::default())));
    }
    // No report could be committed for an hour.
    b.run(1);
    b.now += Duration::from_secs(3600);
    b.run(1);
    assert_eq!((b.is_enabled(), b.end_of(1)), (false, None));
    b.planner = Planner::default();
    b.run(15);
    assert!(b.is_enabled() && matches!(b.end_of(1), Some(End::Failed(_))));
    // The command was only cut off from its node.
    b.c.must(ClusterOp::Job(JobOp::End(1, End::Done)));
    assert_eq!(b.end_of(1), Some(&End::Done));
}

#[test]
fn a_restore_that_a_cancellation_has_come_too_late_for_is_done() {
    let mut b = with_service();
    b.begin(restore());
    b.c.must(ClusterOp::Job(JobOp::End(1, End::Cancelled("by root".into()))));
    b.c.must(ClusterOp::Job(JobOp::End(1, End::Done)));
    assert_eq!(b.end_of(1), Some(&End::Done));
}

#[test]
fn the_job_of_a_silent_command_is_stuck_while_that_command_holds_its_volume() {
    let mut b = with_service();
    b.begin(restore());
    b.c.must(fill(false));
    let by = member(FIRST, 1);
    b.c.must(ClusterOp::Attach { volume: V, client: "host".into(), by, tenure: None, writes: true });
    b.run(60);
    assert!(b.end_of(1).is_none() && b.c.state.jobs.all[0].progress.obstacle.is_some());
    b.c.must(ClusterOp::Evict { volume: V, client: "host".into() });
    b.run(10);
    assert!(b.is_enabled() && b.end_of(1).is_some());
}

#[test]
fn a_job_starts_no_service_that_an_operator_or_a_later_job_has_stopped() {
    let stop = || ClusterOp::Service(ServiceOp::Enable { name: "db".into(), enabled: false });
    let end = |job| ClusterOp::Job(JobOp::End(job, End::Done));
    let mut b = with_service();
    b.begin(restore());
    b.begin(restore());
    b.c.must(end(1));
    assert!(!b.is_enabled() && b.c.state.jobs.has_stopped("db"));
    b.c.must(stop());
    b.c.must(end(2));
    assert!(!b.is_enabled());
    let order = Order { task: restore(), command: String::new(), by: String::new(), time: 0 };
    assert!(b.c.refused(ClusterOp::Job(JobOp::Begin(order.into()))).contains("was stopped meanwhile"));
}

#[test]
fn the_snapshot_of_a_killed_rehearsal_goes_after_its_clones_are_whole() {
    let mut b = Bench::new("aa", [(8, vec![0, 1])]);
    let snapshot = Some(OwnSnapshot { volumes: vec![V], name: "held".into() });
    b.begin(Task::Import(Import {
        volumes: vec!["v100".into()],
        stopped: BTreeSet::new(),
        snapshot,
        node: None,
    }));
    b.begin_clone();
    b.run(600);
    assert_eq!((b.deleted_snapshots, b.end_of(1), b.end_of(2)), (0, None, None));
    assert!(!b.c.state.jobs.get(1).unwrap().progress.is_stalled);
    b.c.must(fill(true));
    b.run(3);
    assert_eq!((b.deleted_snapshots, b.end_of(1), b.end_of(2)), (1, Some(&End::Done), Some(&End::Done)));
}

#[test]
fn the_job_of_a_clone_follows_its_copy_and_ends_it_when_it_is_cancelled() {
    let mut b = Bench::new("aa", [(8, vec![0, 1])]);
    b.begin_clone();
    let copy = CopyJob { point: Some(PointId(1)), done_bytes: 6 * MIB + 100, ..CopyJob::default() };
    b.c.must(ClusterOp::Life(V, LifeOp::Copy(member(FIRST, 1), copy)));
    assert_eq!(b.c.state.jobs.get(1).unwrap().progress.left, 25);
    assert_eq!(b.planner.needs(&b.c.state), None);
    b.c.must(ClusterOp::Job(JobOp::End(1, End::Cancelled("by root".into()))));
    assert!(b.volume().copy_job().is_none() && matches!(b.end_of(1), Some(End::Cancelled(_))));
}

#[test]
fn many_clones_push_no_other_job_off_the_record() {
    let mut b = Bench::new("aa", [(8, vec![0, 1])]);
    b.carry_out(Task::Rebalance { only_primaries: true });
    for _ in 0..2 * ENDED_MAX {
        b.begin_clone();
        b.c.must(fill(true));
    }
    assert_eq!((b.end_of(1), b.c.state.jobs.listed().len()), (Some(&End::Done), ENDED_MAX + 1));
}
