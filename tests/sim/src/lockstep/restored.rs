//! Schedules written out: machines that are restored or cloned while they run, and a node that rejoins. Tests only.

use std::time::Duration;

use blkrepl_cluster::{ClusterOp, NodeAddrs};
use blkrepl_core::types::NodeId;

use super::cluster::Cluster;
use super::net::{Link, addr_of};
use super::recovery::{founded, leader, registered, run, started_with, state, until};
use crate::clock::{MS, S};

fn submit(cluster: &mut Cluster, at: u64, op: ClusterOp) {
    cluster.with(at, |process, control| {
        let control = control.clone();
        process.start(async move { assert!(control.submit(op).await.is_ok()) });
    });
    assert!(run(cluster, S / 2).is_empty());
}

/// Backs a node up, lets the log grow, and leaves the node switched off and restored.
fn restore(cluster: &mut Cluster, id: u64) {
    let image = cluster.machines[&id].disk.image();
    for _ in 0..3 {
        submit(cluster, id, ClusterOp::SetLease { lease: Duration::from_millis(1500) });
    }
    cluster.kill(id, true);
    cluster.machines[&id].disk.restore(image);
}

#[track_caller]
fn alone_is_refused(cluster: &mut Cluster, id: u64) {
    let ended = run(cluster, 4 * S);
    assert!(
        matches!(&ended[..], [(who, why)] if *who == id && why.contains("rolled back or copied")),
        "{ended:?}"
    );
}

fn cut(cluster: &Cluster, a: u64, b: u64, cut: bool) {
    for (from, to) in [(a, b), (b, a)] {
        cluster.net.set_link(from, to, Link { cut, ..Link::default() });
    }
}

fn a_follower(cluster: &Cluster) -> u64 {
    (1..=3).rev().find(|id| Some(*id) != leader(cluster)).expect("there are two")
}

#[test]
fn r13_a_follower_whose_log_shrank_is_refused_ends_nobody_and_rejoins() {
    let mut cluster = founded();
    let leads = leader(&cluster).expect("there is one");
    let id = a_follower(&cluster);
    restore(&mut cluster, id);
    for _ in 0..2 {
        cluster.start(id);
        alone_is_refused(&mut cluster, id);
    }
    assert_eq!(leader(&cluster), Some(leads));

    let node = NodeId(id);
    let known = state(&cluster, leads);
    submit(&mut cluster, leads, ClusterOp::InviteAgain { node, key: 7, expires: 1 });
    let clock = cluster.machines[&id].clock;
    let starts = known.newest(node).expect("it has run").boot;
    cluster.add_joining(id, clock, known.cluster.expect("it is founded"), starts);
    let database = cluster.machines[&id].database;
    let addrs = NodeAddrs { control: addr_of(id), ..NodeAddrs::default() };
    submit(&mut cluster, leads, ClusterOp::Admit { node, key: 7, database, addrs, public_key: None });
    cluster.start(id);
    assert!(run(&mut cluster, 5 * S).is_empty());
    assert!(registered(&cluster));
    cluster.kill(leads, true);
    until(&mut cluster, 5 * S, "it votes", |c| leader(c).is_some());
}

/// Two nodes, and the one that votes.
fn pair() -> (Cluster, u64) {
    let mut cluster = started_with(2, 0, 5);
    assert!(run(&mut cluster, 5 * S).is_empty());
    let voter = leader(&cluster).expect("there is one");
    assert_eq!(cluster.up(voter).expect("it runs").control.voters().len(), 1);
    (cluster, voter)
}

#[test]
fn r13_the_only_voter_is_refused_before_it_leads_if_it_was_restored() {
    let (mut cluster, voter) = pair();
    restore(&mut cluster, voter);
    cluster.take_applied();
    let before = state(&cluster, 3 - voter);
    cluster.start(voter);
    alone_is_refused(&mut cluster, voter);
    assert!(
        cluster
            .take_applied()
            .iter()
            .all(|(_, state)| state.newest(NodeId(voter)) == before.newest(NodeId(voter)))
    );
    assert_eq!(state(&cluster, 3 - voter), before);
}

#[test]
fn r13_a_leader_that_has_forgotten_committed_entries_is_refused_by_the_node_that_has_them() {
    let (mut cluster, voter) = pair();
    restore(&mut cluster, voter);
    let before = state(&cluster, 3 - voter);
    cut(&cluster, 1, 2, true);
    cluster.start(voter);
    assert!(run(&mut cluster, 2 * S).is_empty(), "nobody tells it");
    cut(&cluster, 1, 2, false);
    alone_is_refused(&mut cluster, voter);
    assert_eq!(state(&cluster, 3 - voter), before);
}

#[test]
fn r30_a_clone_is_refused_by_its_original_or_by_whoever_reaches_both() {
    for (of_leader, reaches_original) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut cluster = founded();
        let leads = leader(&cluster);
        let id = match leads {
            Some(leader) if of_leader => leader,
            _ => a_follower(&cluster),
        };
        let clone = cluster.start_clone(id);
        cut(&cluster, id, clone, !reaches_original);
        alone_is_refused(&mut cluster, clone);
        assert!(registered(&cluster) && leader(&cluster) == leads);
    }
}

#[test]
fn r30_a_clone_of_a_node_that_is_cut_off_gets_no_lease_while_that_node_has_one() {
    let mut cluster = founded();
    let id = a_follower(&cluster);
    let clone = cluster.start_clone(id);
    (1..=3).chain([clone]).filter(|other| *other != id).for_each(|other| cut(&cluster, id, other, true));
    let has_lease = |cluster: &Cluster, id| {
        let until = cluster.up(id).map(|up| up.leases.borrow().until);
        cluster.lease_end(&cluster.machines[&id], until) > Some(cluster.now.get())
    };
    assert!(run(&mut cluster, 10 * MS).is_empty() && has_lease(&cluster, id));
    until(&mut cluster, 10 * S, "the clone takes over", |c| has_lease(c, clone));
    assert!(!has_lease(&cluster, id));
}
