//! Tests of complete nodes over loopback TCP: founding, failover, restart, and refusal of lost and foreign databases.

mod copies;
mod ending;
mod level;
mod many;
mod voters;

use std::net::{SocketAddr, TcpListener as StdListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixListener};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::{Duration, Instant};

use blkrepl_cluster::command::{ClusterOp, Command};
use blkrepl_cluster::level::Level;
use blkrepl_cluster::state::{Duty, NodeRecord, VolumeRecord};
use blkrepl_core::types::{
    Epoch, Geometry, Health, LineageId, Member, ProposalId, ProposalKind, SuperblockTrust, VolumeSettings,
};
use tempfile::TempDir;
use tokio::time::sleep;

use super::*;
use crate::join::init_joining;
use crate::lock;
use crate::recover::{RECOVERED_EPOCH_STEP, recover_force};

const VOL: VolumeId = VolumeId(77);

/// Three nodes: 1 and 2 data, 3 witness. Node 4 (data) may be added.
struct Group {
    dirs: Vec<TempDir>,
    addrs: Vec<SocketAddr>,
    nodes: Vec<Option<Control>>,
    /// Node 1 has stopped serving by itself, as a primary does before it proposes a move [R18].
    stopped: AtomicBool,
}

/// Finds `n` loopback addresses with unused ports, and never returns one twice. The ports lie below the kernel's
/// ephemeral range, so that no outgoing connection takes a node's port while the node restarts.
fn free_addrs(n: usize) -> Vec<SocketAddr> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Start at an offset that depends on the process id, so that parallel test processes rarely try the same ports.
    let start = (std::process::id() % 8000) as u16;
    let candidates =
        (0..8000_u16).map(|_| 12_000 + start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % 8000);
    let addrs = candidates.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let free: Vec<_> =
        addrs.filter(|addr| claim(addr.port()) && StdListener::bind(addr).is_ok()).take(n).collect();
    assert_eq!(free.len(), n, "no free ports on loopback");
    free
}

/// Reserves a port against other tests until this process ends, by binding the abstract socket name that
/// `tests/src/claims.rs` uses for that port.
fn claim(port: u16) -> bool {
    let name = UnixAddr::from_abstract_name(format!("blkrepl-tests/port/{port}")).unwrap();
    UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
}

fn kind(id: u64) -> NodeKind {
    if id == 3 { NodeKind::Witness } else { NodeKind::Data }
}

impl Group {
    fn founder(&self, id: u64) -> Founder {
        let control = self.addrs[id as usize - 1].to_string();
        let addrs = NodeAddrs { control, ..NodeAddrs::default() };
        Founder { id: NodeId(id), name: format!("n{id}"), kind: kind(id), addrs }
    }

    fn options(&self, id: u64) -> ControlOptions {
        let dir = self.dirs[id as usize - 1].path();
        let mut options = ControlOptions::new(dir, NodeId(id), self.addrs[id as usize - 1]);
        options.founders = (1..=3).map(|id| self.founder(id)).collect();
        if id > 3 {
            options.founders.push(self.founder(id));
        }
        options
    }

    async fn start(&mut self, id: u64) {
        let options = self.options(id);
        self.nodes[id as usize - 1] = Some(start(options, boot_time).await.unwrap());
    }

    /// Stops a node without telling the others, to whom it looks like a crash.
    async fn kill(&mut self, id: u64) {
        let node = self.nodes[id as usize - 1].take().unwrap();
        node.shutdown().await;
    }

    fn node(&self, id: u64) -> &Control {
        self.nodes[id as usize - 1].as_ref().unwrap()
    }

    async fn new() -> Self {
        let dirs: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
        let mut group = Self {
            dirs,
            addrs: free_addrs(4),
            nodes: vec![None, None, None, None],
            stopped: AtomicBool::new(false),
        };
        for id in 1..=3 {
            init(group.dirs[id as usize - 1].path(), NodeId(id)).unwrap();
            group.start(id).await;
        }
        for id in 1..=3 {
            group
                .wait(id, "registered nodes", |s| {
                    s.nodes.values().filter(|n| n.incarnation.is_some()).count() == 3
                })
                .await;
        }
        group
    }

    async fn wait(&self, id: u64, what: &str, until: impl Fn(&ClusterState) -> bool) -> Arc<ClusterState> {
        let mut state = self.node(id).cluster_state();
        let deadline = Instant::now() + Duration::from_secs(20);
        while Instant::now() < deadline {
            let now = Arc::clone(&state.borrow_and_update());
            if until(&now) {
                return now;
            }
            let _ = tokio::time::timeout(Duration::from_millis(50), state.changed()).await;
        }
        panic!("node {id} waits in vain for {what}: {:?}", state.borrow());
    }

    fn volume(&self, id: u64) -> VolumeRecord {
        self.node(id).cluster_state().borrow().volumes[&VOL].clone()
    }

    fn member(&self, id: u64) -> Member {
        Member { node: NodeId(id), incarnation: self.node(id).incarnation() }
    }

    /// Makes node `id` report a healthy replica that was in sync as the incarnation `run`.
    fn report(&self, id: u64, run: Option<Incarnation>) {
        let v = self.volume(id);
        let report = ReplicaReport {
            trust: SuperblockTrust::Sound,
            epoch: v.epoch,
            reign: v.reign,
            lineage: v.lineage,
            member: run,
            inconsistent: false,
            clean: false,
            same_os_boot: true,
        };
        self.node(id).set_volume_report(VOL, Health::Healthy, report);
    }

    async fn propose(&self, id: u64, number: u64, kind: ProposalKind) -> ProposalOutcome {
        let expected_epoch = self.volume(id).epoch;
        let by = self.member(id);
        let proposal = Proposal { id: ProposalId(number), volume: VOL, expected_epoch, by, kind };
        self.node(id).propose(proposal).await
    }

    /// Creates a volume on nodes 1 and 2, with `primary` as its primary. Both replicas are in sync and report as
    /// healthy.
    async fn create_volume(&self, primary: u64) {
        let other = 3 - primary;
        let op = ClusterOp::CreateVolume {
            id: VOL,
            name: "vol0".into(),
            geometry: Geometry::new(1 << 20, 4096, 65536).unwrap(),
            settings: VolumeSettings::default(),
            replicas: vec![NodeId(1), NodeId(2)],
            first: self.member(primary),
            lineage: LineageId(1),
            home: None,
        };
        self.node(3).submit(op).await.unwrap();
        self.wait(primary, "the volume", |s| s.volumes.contains_key(&VOL)).await;
        let join = ProposalKind::Join(self.member(other));
        assert_eq!(self.propose(primary, 1, join).await, ProposalOutcome::Applied);
        for id in [1, 2] {
            self.wait(id, "the join", |s| s.volumes.get(&VOL).is_some_and(|v| v.in_sync.len() == 2)).await;
            self.report(id, Some(self.node(id).incarnation()));
        }
        sleep(Duration::from_millis(600)).await;
    }

    fn leader(&self) -> u64 {
        (1..=3).find_map(|id| self.nodes[id - 1].as_ref()?.leader()).map_or(0, |n| n.0)
    }

    /// Makes sure that a data node is the leader, so that one node can be both leader and primary. Returns that node.
    async fn lead_from_data(&mut self) -> u64 {
        if self.leader() == 3 {
            self.kill(3).await;
            self.wait(1, "another leader", |_| true).await;
            while self.leader() == 3 || self.leader() == 0 {
                sleep(Duration::from_millis(20)).await;
            }
            self.start(3).await;
            let run = self.node(3).incarnation();
            self.wait(1, "the witness", |s| s.newest(NodeId(3)) == Some(run)).await;
        }
        self.leader()
    }

    /// True if node `id` believes that it may serve the volume right now.
    fn serves(&self, id: u64) -> bool {
        let Some(node) = &self.nodes[id as usize - 1] else { return false };
        if id == 1 && self.stopped.load(Ordering::SeqCst) {
            return false;
        }
        let state = node.cluster_state();
        let primary = state.borrow().volumes.get(&VOL).and_then(|v| v.primary);
        let until = node.leases().borrow().until(VOL);
        primary == Some(self.member(id)) && until.is_some_and(|until| boot_time() < until)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_a_primary_that_also_leads_is_replaced_after_its_lease_and_comes_back_as_a_secondary() {
    let mut g = Group::new().await;
    let leader = g.lead_from_data().await;
    let other = 3 - leader;
    g.create_volume(leader).await;
    assert!(g.serves(leader) && !g.serves(other));
    let old = g.member(leader);
    let last_until = g.node(leader).leases().borrow().until(VOL).unwrap();

    g.kill(leader).await;
    let to = g.member(other);
    let state = g.wait(other, "the failover", |s| s.volumes[&VOL].primary == Some(to)).await;
    assert!(boot_time() >= last_until, "[R1]: before the old lease was over");
    assert_eq!(state.volumes[&VOL].in_sync.len(), 2, "[R9]: a promotion changes only the primary");
    while !g.serves(other) {
        sleep(Duration::from_millis(5)).await;
    }

    // The old primary restarts as a new incarnation. The in-sync set still names its old incarnation.
    g.start(leader).await;
    let run = g.node(leader).incarnation();
    assert!(run.boot > old.incarnation.boot);
    g.wait(other, "the new run", |s| s.newest(NodeId(leader)) == Some(run)).await;
    assert_eq!(g.propose(other, 1, ProposalKind::Remove(old)).await, ProposalOutcome::Applied);
    let join = ProposalKind::Join(g.member(leader));
    assert_eq!(g.propose(other, 2, join).await, ProposalOutcome::Applied);
    g.report(leader, Some(run));
    sleep(Duration::from_secs(2)).await;
    assert_eq!(g.volume(other).primary, Some(to), "no rule moves the primary back");
    assert!(g.serves(other) && !g.serves(leader));
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r6_after_all_nodes_restarted_an_eligible_member_takes_over() {
    let mut g = Group::new().await;
    g.create_volume(1).await;
    let named = [g.node(1).incarnation(), g.node(2).incarnation()];
    for id in 1..=3 {
        g.kill(id).await;
    }
    for id in 1..=3 {
        g.start(id).await;
    }
    // The stored cluster state is available at once, before a leader is elected.
    assert_eq!(g.volume(1).in_sync.len(), 2);
    g.report(1, Some(named[0]));
    g.report(2, Some(named[1]));
    let state = g.wait(1, "a primary", |s| s.volumes[&VOL].in_sync.len() == 1).await;
    let v = &state.volumes[&VOL];
    assert_eq!(v.primary, Some(g.member(1)), "the last primary breaks the tie");
    assert_eq!(v.reign.0, v.epoch.0);
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_r18_moves_unhealthy_primaries_and_forces_never_make_two_primaries() {
    let g = Arc::new(Group::new().await);
    g.create_volume(1).await;
    // Checks throughout the test that the two data nodes never both believe that they may serve.
    let watcher = tokio::spawn({
        let g = Arc::clone(&g);
        async move {
            loop {
                assert!(!(g.serves(1) && g.serves(2)), "two primaries");
                sleep(Duration::from_millis(1)).await;
            }
        }
    });
    // A move, and then a proposal that still expects the epoch before the move.
    let epoch = g.volume(1).epoch;
    g.stopped.store(true, Ordering::SeqCst);
    assert_eq!(g.propose(1, 5, ProposalKind::Move(g.member(2))).await, ProposalOutcome::Applied);
    assert_eq!(g.volume(1).primary, Some(g.member(2)), "the state arrives before the outcome");
    g.stopped.store(false, Ordering::SeqCst);
    let stale = Proposal {
        id: ProposalId(6),
        volume: VOL,
        expected_epoch: epoch,
        by: g.member(1),
        kind: ProposalKind::Bump,
    };
    assert!(matches!(g.node(1).propose(stale).await, ProposalOutcome::Refused(_)));
    // An operator's promotion is refused while the primary is alive: the operator has to use a move.
    g.wait(3, "the move", |s| s.volumes[&VOL].epoch > epoch).await;
    let v = g.volume(3);
    let op = ClusterOp::Promote { volume: VOL, expected_epoch: v.epoch, to: g.member(1), operator: true };
    let refused = g.node(3).submit(op).await;
    assert!(
        matches!(&refused, Err(SubmitError::Refused(why)) if why.to_string().contains("alive")),
        "{refused:?}"
    );
    // The primary's disk fails. The other node takes over, but only after the primary's lease has ended.
    g.report(2, Some(g.node(2).incarnation()));
    let until = g.node(2).leases().borrow().until;
    let sick = g.node(2).leader_view().is_some();
    let v = g.volume(2);
    let report = ReplicaReport {
        trust: SuperblockTrust::Sound,
        epoch: v.epoch,
        reign: v.reign,
        lineage: v.lineage,
        member: Some(g.node(2).incarnation()),
        inconsistent: false,
        clean: false,
        same_os_boot: true,
    };
    g.node(2).set_volume_report(VOL, Health::Unhealthy("disk".into()), report);
    let to = g.member(1);
    g.wait(1, "the failover", |s| s.volumes[&VOL].primary == Some(to)).await;
    assert!(boot_time() >= until, "before the old lease was over (leader: {sick})");
    // A forced promotion while the primary is alive waits for the end of its lease, and forks the lineage [R17].
    while !g.serves(1) {
        sleep(Duration::from_millis(5)).await;
    }
    let until = g.node(1).leases().borrow().until;
    let v = g.volume(1);
    let op = ClusterOp::ForcePromote {
        volume: VOL,
        expected_epoch: v.epoch,
        to: g.member(2),
        lineage: LineageId(2),
        fork_epoch: v.epoch,
    };
    g.node(3).submit(op).await.unwrap();
    assert!(boot_time() >= until, "[R1]: before the old lease was over");
    assert_eq!(g.volume(3).history.len(), 1);
    watcher.abort();
    assert!(watcher.await.unwrap_err().is_cancelled());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_a_node_that_lost_its_disk_is_refused_and_added_under_a_new_id() {
    let mut g = Group::new().await;
    g.kill(3).await;
    // Node 3 loses its disk, and gets an empty one.
    g.dirs[2] = tempfile::tempdir().unwrap();
    let refused = start(g.options(3), boot_time).await;
    assert!(matches!(refused, Err(ControlError::Missing(_))));
    init(g.dirs[2].path(), NodeId(3)).unwrap();
    g.start(3).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(g.node(3).cluster_state().borrow().cluster, None, "it takes part in nothing");
    assert_eq!(g.node(3).leader(), None);
    g.kill(3).await;
    // Nodes 1 and 2 still form a quorum, and replace node 3 by node 4.
    g.node(1).submit(ClusterOp::RemoveNode { node: NodeId(3) }).await.unwrap();
    let database = init(g.dirs[3].path(), NodeId(4)).unwrap();
    let Founder { id, name, kind, addrs } = g.founder(4);
    let record = NodeRecord { id, name, kind, addrs, database, incarnation: None, os_boot: 0 };
    g.node(2).submit(ClusterOp::AddNode(record)).await.unwrap();
    g.start(4).await;
    let run = g.node(4).incarnation();
    g.wait(1, "node 4", |s| s.newest(NodeId(4)) == Some(run)).await;
    // Node 4 votes, so the cluster survives the loss of node 2.
    sleep(Duration::from_secs(1)).await;
    g.kill(2).await;
    let lease = Duration::from_secs(2);
    g.node(4).submit(ClusterOp::SetLease { lease }).await.unwrap();
    assert_eq!(g.node(4).cluster_state().borrow().lease, lease);
    g.kill(1).await;
    g.kill(4).await;
}

/// The leader is removed from the cluster. A new node takes over its vote, and the old leader learns of its removal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_a_leader_that_leaves_hands_its_vote_over_and_ends() {
    let mut g = Group::new().await;
    let old = g.leader();
    let asked = if old == 1 { 2 } else { 1 };
    g.wait(asked, "the feature level", |s| s.level == Level::NEWEST).await;
    let name = "n4".to_owned();
    let kind = NodeKind::Data;
    let key = 5;
    g.node(asked)
        .submit(ClusterOp::Invite { name, kind, key, now: 0, expires: 1, vote_only: false })
        .await
        .unwrap();
    let cluster = g.node(asked).cluster_state().borrow().cluster.unwrap();
    let database = init_joining(g.dirs[3].path(), NodeId(4), cluster, 0).unwrap();
    // Node 4 waits to be admitted, and founds no cluster although its config names no other node.
    let mut options = g.options(4);
    options.founders = vec![g.founder(4)];
    g.nodes[3] = Some(start(options, boot_time).await.unwrap());
    sleep(Duration::from_secs(1)).await;
    assert_eq!(g.node(4).cluster_state().borrow().cluster, None);
    let addrs = g.founder(4).addrs;
    g.node(asked)
        .submit(ClusterOp::Admit { node: NodeId(4), key, database, addrs, public_key: None })
        .await
        .unwrap();
    let run = g.node(4).incarnation();
    g.wait(asked, "node 4", |s| s.newest(NodeId(4)) == Some(run)).await;
    assert_eq!(g.node(asked).voters().len(), 3, "an odd number votes");

    let node = NodeId(old);
    let duty = Some(Duty::Leaving);
    g.node(asked).submit(ClusterOp::SetDuty { node, duty }).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    while g.node(asked).voters().contains(&node) {
        assert!(Instant::now() < deadline, "it votes still: {:?}", g.node(asked).voters());
        sleep(Duration::from_millis(50)).await;
    }
    assert!(g.node(asked).voters().contains(&NodeId(4)));
    g.node(asked).submit(ClusterOp::RemoveNode { node }).await.unwrap();
    let mut failed = g.node(old).failed();
    let failed = tokio::time::timeout(Duration::from_secs(20), failed.wait_for(Option::is_some)).await;
    assert!(failed.unwrap().unwrap().as_deref().unwrap().contains("was removed from the cluster"));
    g.kill(old).await;
    let lease = Duration::from_secs(2);
    g.node(4).submit(ClusterOp::SetLease { lease }).await.unwrap();
}

/// The refusal must be permanent. Otherwise, after a few more starts, the restored database's boot counter would pass
/// the registered one, and the database would be accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_a_directory_that_was_restored_whole_is_refused_for_good() {
    let mut g = Group::new().await;
    let dir = g.dirs[2].path().to_owned();
    g.kill(3).await;
    let copy = |name: &str| std::fs::read(dir.join(name)).unwrap();
    let old = ["control.redb", "boot"].map(|name| (name, copy(name)));
    for _ in 0..2 {
        g.start(3).await;
        let run = g.node(3).incarnation();
        g.wait(1, "the new run", |s| s.newest(NodeId(3)) == Some(run)).await;
        g.kill(3).await;
    }
    let newest = g.node(1).cluster_state().borrow().newest(NodeId(3)).unwrap();
    for (name, bytes) in &old {
        std::fs::write(dir.join(name), bytes).unwrap();
    }
    g.start(3).await;
    assert!(g.node(3).incarnation().boot < newest.boot);
    let mut failed = g.node(3).failed();
    let failed = tokio::time::timeout(Duration::from_secs(20), failed.wait_for(Option::is_some)).await;
    assert!(failed.unwrap().unwrap().as_deref().unwrap().contains("rolled back or copied"));
    g.kill(3).await;
    for _ in 0..3 {
        let refused = start(g.options(3), boot_time).await;
        assert!(matches!(refused, Err(ControlError::Outdated { newest: known, .. }) if known == newest));
    }
    assert_eq!(g.node(1).cluster_state().borrow().newest(NodeId(3)), Some(newest));
    g.kill(1).await;
    g.kill(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_nothing_is_promoted_and_no_lease_is_renewed() {
    let mut g = Group::new().await;
    g.create_volume(1).await;
    g.kill(3).await;
    g.kill(2).await;
    sleep(Duration::from_millis(1800)).await;
    assert!(!g.serves(1), "its lease is over");
    let epoch = g.volume(1).epoch;
    let outcome = g.propose(1, 9, ProposalKind::Bump).await;
    assert_eq!(outcome, ProposalOutcome::Unknown);
    assert_eq!(g.volume(1).epoch, epoch);
    // Nodes 2 and 3 return. The cluster works again, and the `Bump` has taken effect at most once.
    g.start(2).await;
    g.start(3).await;
    let state = g.wait(1, "a quorum", |s| s.newest(NodeId(2)) == Some(g.node(2).incarnation())).await;
    assert!(state.volumes[&VOL].epoch <= Epoch(epoch.0 + 1));
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_calls_reach_the_handler_of_another_node_and_of_this_one() {
    let g = Group::new().await;
    assert!(g.node(1).call(NodeId(2), b"x".to_vec(), Delivery::Once).await.is_err(), "nobody answers yet");
    let handler: AdminHandler = Arc::new(|_, mut bytes| {
        bytes.reverse();
        Box::pin(async move { bytes })
    });
    for id in 1..=2 {
        g.node(id).set_admin_handler(Arc::clone(&handler));
        assert_eq!(g.node(1).call(NodeId(id), b"abc".to_vec(), Delivery::Once).await.unwrap(), b"cba");
    }
    assert!(g.node(1).call(NodeId(2), vec![0; ADMIN_BYTES_MAX + 1], Delivery::Once).await.is_err());
    assert!(g.node(1).call(NodeId(9), vec![], Delivery::Once).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_call_reaches_a_node_that_has_just_restarted() {
    let mut g = Group::new().await;
    for _ in 0..3 {
        g.kill(2).await;
        // These failures raise the backoff to its maximum.
        for _ in 0..10 {
            sleep(Duration::from_millis(40)).await;
            g.node(1).call(NodeId(2), Vec::new(), Delivery::Once).await.unwrap_err();
        }
        g.start(2).await;
        g.node(2).set_admin_handler(Arc::new(|_, bytes| Box::pin(async move { bytes })));
        assert_eq!(g.node(1).call(NodeId(2), b"x".to_vec(), Delivery::Once).await.unwrap(), b"x");
    }
}

/// Otherwise the node would keep renewing its lease although one of its tasks has ended.
#[tokio::test]
async fn a_node_whose_task_panics_says_that_it_failed() {
    fn broken() -> Nanos {
        panic!("no clock")
    }
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), NodeId(1)).unwrap();
    let addr = free_addrs(1)[0];
    let mut options = ControlOptions::new(dir.path(), NodeId(1), addr);
    let addrs = NodeAddrs { control: addr.to_string(), ..NodeAddrs::default() };
    options.founders = vec![Founder { id: NodeId(1), name: "n1".into(), kind: NodeKind::Data, addrs }];
    let taken = std::net::TcpListener::bind(addr).unwrap();
    let text = start(options.clone(), broken).await.err().unwrap().to_string();
    assert!(text.contains(&addr.to_string()) && text.contains("[listen] control"), "{text}");
    drop(taken);
    options.lease = Duration::from_millis(1);
    let text = start(options.clone(), broken).await.err().unwrap().to_string();
    assert!(text.contains("lease_ms"), "{text}");
    options.lease = Duration::from_millis(1500);
    let node = start(options, broken).await.unwrap();
    let mut failed = node.failed();
    let failed = tokio::time::timeout(Duration::from_secs(20), failed.wait_for(Option::is_some)).await;
    let text = failed.unwrap().unwrap().clone().unwrap();
    assert!(text.contains("panicked"), "{text}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r17_r19_a_forced_recovery_makes_a_new_cluster_that_refuses_the_old_voters() {
    let mut g = Group::new().await;
    g.create_volume(2).await;
    let before = g.volume(1);
    let old_cluster = g.node(1).cluster_state().borrow().cluster;
    let named = g.node(1).incarnation();
    let in_use = recover_force(g.dirs[0].path(), NodeId(1));
    assert!(matches!(in_use, Err(ControlError::InUse(_))));
    for id in 1..=3 {
        g.kill(id).await;
    }
    let report = recover_force(g.dirs[0].path(), NodeId(1)).unwrap();
    assert_eq!((report.old_cluster, report.nodes_lost.len()), (old_cluster, 2));
    assert!(report.volumes[0].was_in_sync && report.dropped.is_empty());

    // Node 1 serves again on its own, without a forced promotion because it was in sync. It refuses the old voters.
    for id in 1..=3 {
        g.start(id).await;
    }
    g.report(1, Some(named));
    let run = g.node(1).incarnation();
    let state = g.wait(1, "a primary", |s| s.volumes[&VOL].primary.map(|m| m.incarnation) == Some(run)).await;
    let v = &state.volumes[&VOL];
    assert!(v.epoch.0 > before.epoch.0 + RECOVERED_EPOCH_STEP);
    assert_eq!(v.history.last().map(|f| (f.lineage, f.fork_epoch)), Some((before.lineage, before.epoch)));
    assert_ne!(v.lineage, before.lineage);
    assert_eq!(v.replicas.len(), 1, "the lost replica is forgotten");
    assert_eq!(state.cluster, Some(report.cluster));
    while !g.serves(1) {
        sleep(Duration::from_millis(5)).await;
    }
    sleep(Duration::from_secs(1)).await;
    for id in 2..=3 {
        assert_eq!(
            g.node(id).cluster_state().borrow().cluster,
            old_cluster,
            "node {id} stays in the old one"
        );
    }
    assert_eq!(g.node(1).cluster_state().borrow().nodes.len(), 1);

    // Added again, with a new database, node 2 takes part.
    g.kill(2).await;
    g.dirs[1] = tempfile::tempdir().unwrap();
    let database = init(g.dirs[1].path(), NodeId(2)).unwrap();
    let Founder { id, name, kind, addrs } = g.founder(2);
    let record = NodeRecord { id, name, kind, addrs, database, incarnation: None, os_boot: 0 };
    g.node(1).submit(ClusterOp::AddNode(record)).await.unwrap();
    g.start(2).await;
    let run = g.node(2).incarnation();
    g.wait(2, "node 2", |s| s.newest(NodeId(2)) == Some(run)).await;
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[test]
fn a_node_that_never_belonged_to_a_cluster_is_not_recovered() {
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), NodeId(1)).unwrap();
    for _ in 0..2 {
        let error = recover_force(dir.path(), NodeId(1)).unwrap_err();
        assert!(error.to_string().contains("never belonged to a cluster"), "{error}");
    }
}

#[tokio::test]
async fn strangers_that_say_nothing_do_not_keep_the_nodes_apart() {
    let group = Group::new().await;
    group.create_volume(1).await;
    let mut silent = Vec::new();
    for addr in &group.addrs[..3] {
        for _ in 0..2 * server::CONNECTIONS_MAX {
            silent.push(tokio::net::TcpStream::connect(addr).await.unwrap());
        }
    }
    // Restart one node, so that it has to open new connections while the silent connections fill the limit.
    let mut group = group;
    let away = if group.leader() == 2 { 3 } else { 2 };
    let boot = group.node(away).incarnation().boot;
    group.kill(away).await;
    group.start(away).await;
    let known = |s: &ClusterState| s.newest(NodeId(away)).is_some_and(|i| i.boot > boot);
    group.wait(1, "the new run is registered", known).await;
}

#[tokio::test]
async fn strangers_that_say_something_else_are_hung_up_on_and_do_no_harm() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let group = Group::new().await;
    for addr in &group.addrs[..3] {
        for said in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 64], &[0; 64]] {
            let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
            stream.write_all(said).await.unwrap();
            let mut answer = Vec::new();
            // The read may fail with a connection reset, because the node closes the connection without reading all
            // input.
            let _ =
                tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut answer)).await.unwrap();
            assert!(answer.is_empty(), "{answer:?}");
        }
    }
    group.create_volume(1).await;
}

/// A node founds no cluster if an address in its config leads to the wrong node, or to a node of another cluster.
#[tokio::test]
async fn r13_a_cluster_is_founded_by_the_nodes_of_the_config_only() {
    let group = Group::new().await;
    let dir = tempfile::tempdir().unwrap();
    init(dir.path(), NodeId(1)).unwrap();
    let mut options = group.options(1);
    options.dir = dir.path().to_path_buf();
    options.listen = group.addrs[3];
    options.founders[0].addrs.control = group.addrs[3].to_string();
    for swapped in [false, true] {
        if swapped {
            let witness = options.founders[2].addrs.control.clone();
            options.founders[1].addrs.control = witness;
        }
        let stranger = start(options.clone(), boot_time).await.unwrap();
        sleep(Duration::from_millis(700)).await;
        assert_eq!(stranger.cluster_state().borrow().cluster, None);
        assert_eq!(stranger.leader(), None);
        stranger.shutdown().await;
    }
    assert_eq!(group.node(2).cluster_state().borrow().nodes.len(), 3);
    group.create_volume(1).await;
}

/// A deposed leader may get a snapshot in place of its own entries, and openraft then never answers the callers that
/// wait for those entries. So a command needs a timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_nobody_can_commit_is_answered_all_the_same() {
    let mut g = Group::new().await;
    let leader = g.leader();
    for other in (1..=3).filter(|id| *id != leader) {
        g.kill(other).await;
    }
    let inner = g.node(leader).inner();
    let op = ClusterOp::SetLease { lease: Duration::from_secs(2) };
    let command = Command::new(inner.next_request(), op);
    let reply = tokio::time::timeout(Duration::from_secs(15), inner.submit_here(command)).await;
    assert!(matches!(reply, Ok(ReplyBody::Failed(_))), "{reply:?}");
}

/// A change of primary cannot be committed in time, and is refused once a quorum is back. The volume must not stay
/// excluded from the primary's leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_an_exclusion_ends_with_a_change_whose_fate_was_unknown_for_long() {
    let mut g = Group::new().await;
    let leader = g.lead_from_data().await;
    g.create_volume(leader).await;
    // The witness holds no replica, so this command will be refused when it is applied.
    let op = ClusterOp::ForcePromote {
        volume: VOL,
        expected_epoch: g.volume(leader).epoch,
        to: g.member(3),
        lineage: LineageId(2),
        fork_epoch: Epoch(0),
    };
    for other in (1..=3).filter(|id| *id != leader) {
        g.kill(other).await;
    }
    let inner = Arc::clone(g.node(leader).inner());
    let excluded = || lock(&inner.lead).table.excluded(NodeId(leader)).contains(&VOL);
    let leadership = lock(&inner.lead).table.leadership().unwrap();
    let (held, _) = inner.exclude_primary(leadership, VOL, g.volume(leader).epoch).ok().unwrap();
    let command = Command::new(inner.next_request(), op);
    let reply = inner.propose_held(leadership, command, held).await;
    assert!(matches!(reply, ReplyBody::Failed(_)), "{reply:?}");
    assert!(excluded());
    for other in (1..=3).filter(|id| *id != leader) {
        g.start(other).await;
    }
    let deadline = Instant::now() + Duration::from_secs(20);
    while excluded() {
        assert!(Instant::now() < deadline, "the volume is excluded for good");
        sleep(Duration::from_millis(20)).await;
    }
}

/// First one node moves to another address, which the others learn only from its registration. Then all nodes move
/// while all are down, and only their configs have the new addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_found_where_they_registered_and_where_the_config_has_them() {
    let mut g = Group::new().await;
    let moved = free_addrs(4);
    g.kill(1).await;
    let old = std::mem::replace(&mut g.addrs[0], moved[0]);
    g.start(1).await;
    let run = g.node(1).incarnation();
    g.wait(3, "node 1 at its new address", |s| s.newest(NodeId(1)) == Some(run)).await;
    // Nodes 1 and 3 need each other for a quorum, and node 3 has the old address of node 1 in its config.
    g.kill(2).await;
    let voter = g.node(3).inner().peers.clone();
    assert_eq!(voter.addrs(NodeId(1)), [moved[0].to_string(), old.to_string()]);
    let op = ClusterOp::SetLease { lease: Duration::from_secs(2) };
    let deadline = Instant::now() + Duration::from_secs(20);
    while let Err(e) = g.node(3).submit(op.clone()).await {
        assert!(Instant::now() < deadline, "{e}");
    }
    for id in [1, 3] {
        g.kill(id).await;
    }
    // At their old addresses, another process answers, or accepts connections and sends nothing.
    let strangers = g.addrs.clone();
    g.addrs = free_addrs(4);
    for (addr, silent) in strangers.into_iter().zip([false, true, false]) {
        let listener = tokio::net::TcpListener::bind(addr).await.unwrap();
        tokio::spawn(async move {
            let mut held = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                held.extend(silent.then_some(stream));
            }
        });
    }
    for id in 1..=3 {
        g.start(id).await;
    }
    for id in 1..=3 {
        let run = g.node(id).incarnation();
        g.wait(4 - id, "all nodes at their new addresses", |s| s.newest(NodeId(id)) == Some(run)).await;
    }
}

/// The moved node has stood for election in vain, and knows no leader. It lacks entries, so no node votes for it,
/// and the leader still calls its old address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_moved_while_the_others_went_on_is_found_again() {
    let mut g = Group::new().await;
    g.kill(3).await;
    let lease = Duration::from_secs(2);
    let deadline = Instant::now() + Duration::from_secs(20);
    while let Err(e) = g.node(1).submit(ClusterOp::SetLease { lease }).await {
        assert!(Instant::now() < deadline, "{e}");
    }
    for id in [1, 2] {
        g.kill(id).await;
    }
    let old = std::mem::replace(&mut g.addrs[2], free_addrs(1)[0]);
    g.start(3).await;
    let run = g.node(3).incarnation();
    while g.node(3).leader().is_some() {
        assert!(Instant::now() < deadline, "it goes on following a leader that is gone");
        sleep(Duration::from_millis(20)).await;
    }
    // The others have its old address in their configs as well.
    g.addrs[2] = old;
    for id in [1, 2] {
        g.start(id).await;
    }
    g.wait(1, "node 3 at its new address", |s| s.newest(NodeId(3)) == Some(run)).await;
    g.wait(3, "what it lacked", |s| s.lease == lease).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_missing_is_named_with_the_address_where_it_is_looked_for() {
    let dirs: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
    let nodes = vec![None, None, None, None];
    let mut g = Group { dirs, addrs: free_addrs(4), nodes, stopped: AtomicBool::new(false) };
    for id in [2, 3] {
        init(g.dirs[id as usize - 1].path(), NodeId(id)).unwrap();
        g.start(id).await;
    }
    let missing = g.node(2).missing().await;
    let named: Vec<_> = missing.iter().map(|m| (m.node, m.addr.clone())).collect();
    assert_eq!(named, [(NodeId(1), g.addrs[0].to_string())]);
    assert!(missing[0].why.contains("refused"), "{missing:?}");
    init(g.dirs[0].path(), NodeId(1)).unwrap();
    g.start(1).await;
    g.wait(2, "the cluster", |s| s.nodes.len() == 3).await;
    assert_eq!(g.node(2).missing().await, []);
}
