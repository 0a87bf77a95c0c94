//! Schedules written out: a database that was rolled back, a recovery without a quorum, slow disks. Tests only.

use std::time::Duration;

use blkrepl_cluster::{ClusterOp, ClusterState, NodeKind};
use blkrepl_core::types::{Incarnation, NodeId};

use super::cluster::{Cluster, Setup, Stepped, Up};
use super::host::Now;
use crate::clock::{Clock, MS, S, Time};
use crate::rng::Rng;

pub(super) fn founded() -> Cluster {
    let mut cluster = started(0, 5);
    assert!(run(&mut cluster, 3 * S).is_empty());
    cluster
}

/// Three nodes that have just started, on disks that take so long to flush.
fn started(flush: Time, seed: u64) -> Cluster {
    started_with(3, flush, seed)
}

/// The same for so many nodes. The third is a witness.
pub(super) fn started_with(nodes: u64, flush: Time, seed: u64) -> Cluster {
    let setup = Setup {
        founders: (1..=nodes)
            .map(|id| (id, if id == 3 { NodeKind::Witness } else { NodeKind::Data }))
            .collect(),
        lease: Duration::from_millis(1500),
        renew: Duration::from_millis(400),
        heartbeat: Duration::from_millis(100),
        election: (Duration::from_millis(400), Duration::from_millis(800)),
    };
    let mut cluster = Cluster::new(setup, Now::default(), Rng::new(seed));
    for id in 1..=nodes {
        cluster.add(id, Clock::new(0, S, 0));
        cluster.machines.get_mut(&id).expect("it was added").flush = flush;
        cluster.start(id);
    }
    cluster
}

/// Lets time go on; gives the nodes that ended.
pub(super) fn run(cluster: &mut Cluster, time: Time) -> Vec<(u64, String)> {
    let end = cluster.now.get() + time;
    let mut ended = Vec::new();
    while cluster.now.get() < end {
        if let Stepped::Broken(why) = cluster.step(end) {
            panic!("{why}");
        }
        for (id, why) in cluster.look() {
            cluster.kill(id, false);
            ended.push((id, why));
        }
    }
    ended
}

pub(super) fn state(cluster: &Cluster, id: u64) -> ClusterState {
    ClusterState::clone(&cluster.up(id).expect("it runs").state.borrow())
}

fn newest(cluster: &Cluster, id: u64) -> Incarnation {
    state(cluster, 1).newest(NodeId(id)).expect("it is registered")
}

#[test]
fn r13_a_database_that_was_rolled_back_is_not_believed_however_often_it_starts() {
    let mut cluster = founded();
    let image = cluster.machines[&3].disk.image();
    for _ in 0..3 {
        cluster.kill(3, true);
        cluster.start(3);
        assert!(run(&mut cluster, 2 * S).is_empty());
    }
    let known = newest(&cluster, 3);
    assert_eq!(known.boot, 4);
    cluster.kill(3, true);
    cluster.machines[&3].disk.restore(image);
    for _ in 0..8 {
        cluster.start(3);
        let ended = run(&mut cluster, 2 * S);
        assert!(matches!(&ended[..], [(3, why)] if why.contains("rolled back or copied")), "{ended:?}");
    }
    assert_eq!(newest(&cluster, 3), known);
}

#[test]
fn r13_an_empty_database_under_a_known_id_takes_part_in_nothing() {
    let mut cluster = founded();
    let known = newest(&cluster, 3);
    cluster.kill(3, true);
    cluster.replace_disk(3);
    cluster.start(3);
    assert!(run(&mut cluster, 5 * S).is_empty());
    assert_eq!(state(&cluster, 3).cluster, None);
    assert_eq!(newest(&cluster, 3), known);
}

#[test]
fn r19_after_a_recovery_the_old_voters_are_refused_and_the_new_cluster_works() {
    let mut cluster = founded();
    let old = state(&cluster, 1).cluster;
    (1..=3).for_each(|id| cluster.kill(id, true));
    cluster.recover(1).expect("it belonged to a cluster");
    cluster.start(1);
    cluster.start(2);
    assert!(run(&mut cluster, 10 * S).is_empty());
    let new = state(&cluster, 1);
    assert_ne!(new.cluster, old);
    assert_eq!(cluster.up(1).expect("it runs").control.leader(), Some(NodeId(1)));
    assert_eq!(new.newest(NodeId(1)), Some(cluster.up(1).expect("it runs").control.incarnation()));
    // The old voter hears nothing, and alone it has no quorum.
    assert_eq!(state(&cluster, 2).cluster, old);
    assert_eq!(cluster.up(2).expect("it runs").control.leader(), None);
}

#[test]
fn a_power_cut_at_any_sync_leaves_a_database_that_starts_again() {
    for sync in 0..24 {
        let mut cluster = founded();
        let faults = super::disk::Faults { cut_after: Some(sync), ..Default::default() };
        cluster.machines[&3].disk.set_faults(faults);
        let mut cut = false;
        for _ in 0..20 {
            cut |= !run(&mut cluster, S / 2).is_empty();
            if cut {
                break;
            }
            cluster.kill(2, false);
            cluster.start(2);
        }
        assert!(cut, "sync {sync} never came");
        cluster.kill(3, true);
        cluster.start(3);
        assert!(run(&mut cluster, 3 * S).is_empty(), "sync {sync}");
        assert_eq!(newest(&cluster, 3).boot, 2, "sync {sync}");
    }
}

/// Lets time go on until something is so; gives how long that took.
pub(super) fn until(cluster: &mut Cluster, limit: Time, what: &str, so: impl Fn(&Cluster) -> bool) -> Time {
    let start = cluster.now.get();
    while !so(cluster) {
        assert!(cluster.now.get() < start + limit, "not within {} ms: {what}", limit / MS);
        assert!(run(cluster, 10 * MS).is_empty());
    }
    cluster.now.get() - start
}

pub(super) fn leader(cluster: &Cluster) -> Option<u64> {
    let of = |(_, up): (_, &Up)| up.control.leader().map(|id| id.0);
    let mut leaders = cluster.ups().map(of);
    let first = leaders.next()??;
    (cluster.up(first).is_some() && leaders.all(|other| other == Some(first))).then_some(first)
}

pub(super) fn registered(cluster: &Cluster) -> bool {
    cluster.ups().all(|(m, up)| up.state.borrow().newest(NodeId(m.id)) == Some(up.control.incarnation()))
}

#[test]
fn a_cluster_is_founded_and_elects_on_disks_that_take_half_a_second_to_flush() {
    // Two nodes that become candidates at the same moment split the vote. That is rare, and costs one round more.
    let mut elections = 0;
    let mut split = 0;
    for (flush, seed) in [0, 20, 80, 120, 500].into_iter().flat_map(|f| (1..=5).map(move |s| (f * MS, s))) {
        let mut cluster = started(flush, seed);
        let founded =
            until(&mut cluster, S + 60 * flush, "founded", |c| leader(c).is_some() && registered(c));
        for _ in 0..3 {
            let old = leader(&cluster).expect("there is one");
            cluster.kill(old, true);
            let round = S + 16 * flush;
            let elected = until(&mut cluster, 2 * round, "elected", |c| leader(c).is_some());
            elections += 1;
            split += u32::from(elected > round);
            println!("flush {} ms: founded {} ms, elected {} ms", flush / MS, founded / MS, elected / MS);
            cluster.start(old);
            // After a reboot it registers only when its lease is over for the new leader.
            until(&mut cluster, 3 * S + 40 * flush, "back", |c| leader(c).is_some() && registered(c));
        }
    }
    assert!(split * 25 <= elections, "{split} of {elections} elections took another round");
}

#[test]
fn leases_last_while_commands_are_written_to_slow_disks() {
    let flush = 500 * MS;
    let mut cluster = started(flush, 3);
    until(&mut cluster, 60 * S, "founded", |c| leader(c).is_some() && registered(c));
    assert!(run(&mut cluster, 5 * S).is_empty());
    let first = leader(&cluster);
    let mut submitted = 0;
    let end = cluster.now.get() + 60 * S;
    while cluster.now.get() < end {
        if cluster.now.get() / (4 * S) > submitted {
            submitted = cluster.now.get() / (4 * S);
            let lease = Duration::from_millis(1500);
            cluster.with(2, |process, control| {
                let control = control.clone();
                process.start(async move { drop(control.submit(ClusterOp::SetLease { lease }).await) });
            });
        }
        assert!(run(&mut cluster, 20 * MS).is_empty());
        assert_eq!(leader(&cluster), first, "the leader was replaced at {} ms", cluster.now.get() / MS);
        for (machine, up) in cluster.ups() {
            let until = cluster.lease_end(machine, Some(up.leases.borrow().until));
            assert!(
                until > Some(cluster.now.get()),
                "n{} has no lease at {} ms",
                machine.id,
                cluster.now.get() / MS
            );
        }
    }
}
