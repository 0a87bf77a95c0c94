//! Hundreds of volumes: their commands share log entries, and their state travels in pieces. Dozens of nodes: their
//! renewals share confirmations.

use super::*;
use crate::pieces::PIECE_LEN;
use crate::rpc::ReplyBody;

const COUNT: u128 = 500;

/// Runs one task for each volume, all at once.
async fn for_all<F: Future<Output = ()> + Send + 'static>(task: impl Fn(VolumeId) -> F) {
    let tasks: Vec<_> = (0..COUNT).map(|id| tokio::spawn(task(VolumeId(id)))).collect();
    for task in tasks {
        task.await.unwrap();
    }
}

/// Has `node`, the primary, make a proposal for each volume. Like a replica, it retries while the outcome is unknown.
async fn propose_all(g: &Group, node: u64, number: u64, kind: ProposalKind) {
    let state = g.wait(node, "nothing", |_| true).await;
    let by = g.member(node);
    for_all(|volume| {
        let control = g.node(node).clone();
        let expected_epoch = state.volumes[&volume].epoch;
        let proposal = Proposal { id: ProposalId(number), volume, expected_epoch, by, kind };
        async move {
            loop {
                match control.propose(proposal).await {
                    ProposalOutcome::Unknown => {}
                    outcome => break assert_eq!(outcome, ProposalOutcome::Applied),
                }
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_many_volumes_fail_over_together_and_a_returning_node_gets_them_in_pieces() {
    let mut g = Group::new().await;
    for id in 1..=3 {
        g.wait(id, "the level", |s| s.level == Level::NEWEST).await;
    }
    // The primary does not lead, so its commands have to be forwarded.
    let (old, new) = if g.leader() == 1 { (2, 1) } else { (1, 2) };
    let first = g.member(old);
    let next = g.member(new);
    for_all(|id| {
        let control = g.node(old).clone();
        let op = ClusterOp::CreateVolume {
            id,
            name: format!("v{}", id.0),
            geometry: Geometry::new(1 << 20, 4096, 65536).unwrap(),
            settings: VolumeSettings::default(),
            replicas: vec![NodeId(1), NodeId(2)],
            first,
            lineage: LineageId(1),
            home: None,
        };
        let request = control.inner().next_request();
        async move {
            while let Err(e) = control.submit_as(request, op.clone()).await {
                assert!(matches!(e, SubmitError::Unknown(_)), "{e}");
            }
        }
    })
    .await;
    propose_all(&g, old, 1, ProposalKind::Join(next)).await;
    let report = blkrepl_cluster::fixture::Cluster::pair().report(next.incarnation).report;
    let lease = g.node(old).leases();
    g.kill(old).await;
    (0..COUNT).for_each(|id| g.node(new).set_volume_report(VolumeId(id), Health::Healthy, report));
    g.wait(new, "a failover", |s| s.volumes.values().any(|v| v.primary == Some(next))).await;
    assert!(boot_time() >= lease.borrow().until, "[R1]: before the old lease was over");
    g.wait(new, "all failovers", |s| {
        s.volumes.len() as u128 == COUNT && s.volumes.values().all(|v| v.primary == Some(next))
    })
    .await;
    assert_eq!(g.node(new).counts().failovers.len() as u128, COUNT);
    propose_all(&g, new, 1, ProposalKind::Remove(first)).await;
    let state = g.wait(new, "nothing", |_| true).await;
    assert!(u128::from(state.applied.0) < COUNT, "{} entries for {} commands", state.applied, 4 * COUNT);
    assert!(blkrepl_cluster::codec::encode_state(&*state).unwrap().len() > 2 * PIECE_LEN);

    for id in [new, 3] {
        g.wait(id, "the removals", |s| s.applied >= state.applied).await;
        let raft = &g.node(id).inner().raft;
        while raft.metrics().borrow().purged.is_none_or(|last| last.index < state.applied.0) {
            raft.trigger().snapshot().await.unwrap();
            raft.trigger().purge_log(state.applied.0).await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
    }
    g.start(old).await;
    g.wait(old, "the snapshot", |s| s.volumes == state.volumes).await;
    propose_all(&g, new, 2, ProposalKind::Bump).await;
    let state = g.wait(new, "nothing", |_| true).await;
    for id in 1..=3 {
        g.wait(id, "the last proposals", |s| s.applied >= state.applied).await;
    }
    for id in 1..=3 {
        g.kill(id).await;
    }
    for id in 1..=3 {
        g.start(id).await;
        assert!(g.node(id).cluster_state().borrow().volumes == state.volumes, "node {id}, without a quorum");
        g.kill(id).await;
    }
}

/// In a batch, a promotion would pass the leader without the wait for the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_the_leader_takes_no_batch_from_another_node() {
    let mut g = Group::new().await;
    g.wait(1, "the level", |s| s.level == Level::NEWEST).await;
    let inner = Arc::clone(g.node(1).inner());
    let reply = inner.submit_here(Command::new(inner.next_request(), ClusterOp::Batch(Vec::new()))).await;
    assert!(matches!(&reply, ReplyBody::Declined(why) if why.contains("only the leader")), "{reply:?}");
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_renewals_in_a_large_cluster_opens_no_connection_for_each() {
    const RENEWALS: u64 = 60;
    let g = Group::new().await;
    for (id, addr) in (4..=8).map(NodeId).zip(free_addrs(5)) {
        let database = init(tempfile::tempdir().unwrap().path(), id).unwrap();
        let addrs = NodeAddrs { control: addr.to_string(), ..NodeAddrs::default() };
        let name = format!("n{}", id.0);
        let record =
            NodeRecord { id, name, kind: NodeKind::Data, addrs, database, incarnation: None, os_boot: 0 };
        g.node(1).submit(ClusterOp::AddNode(record)).await.unwrap();
    }
    let leader = g.leader();
    g.wait(leader, "all nodes", |state| state.nodes.len() == 8).await;
    let inner = g.node(leader).inner();
    let connects = || (1..=3).map(|id| inner.peers.connects(NodeId(id))).sum::<u64>();
    let before = connects();
    let renew = |nonce| {
        let inner = Arc::clone(inner);
        let (renewal, changes) = lock(&inner.reports).renewal(inner.me, g.member(leader), nonce);
        tokio::spawn(async move { inner.grant(renewal, changes).await })
    };
    let mut confirmed = 0;
    for renewal in Vec::from_iter((0..RENEWALS).map(renew)) {
        confirmed += u64::from(!matches!(renewal.await.unwrap(), ReplyBody::NotLeader(_)));
    }
    let opened = connects() - before;
    assert!(confirmed > 0 && opened < RENEWALS / 3, "{confirmed} renewals have opened {opened} connections");
}
