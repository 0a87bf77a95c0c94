//! Tests of heartbeats over a link whose latency exceeds the heartbeat interval, with tokio's clock paused.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicU64;

use blkrepl_cluster::fixture::{Cluster, member};
use blkrepl_core::types::Nanos;
use tokio::io::DuplexStream;

use super::*;
use crate::database::DatabaseWorker;
use crate::environment::{BoxFuture, ControlListener, DatabaseDir};

const HEARTBEAT: Duration = Duration::from_millis(33);

/// A simulated network link to node 2, with a simulated follower at its end.
struct Link {
    follower: Sender,
    handshake_ms: AtomicU64,
    dialled: AtomicU64,
    heard: Arc<AtomicU64>,
}

const REMOVED: NodeId = NodeId(9);

/// Answers each heartbeat after its caller has given up.
async fn follow(mut stream: DuplexStream, from: Sender, heard: Arc<AtomicU64>) -> io::Result<()> {
    while let Some(Ok(request)) = rpc::read_frame::<RpcRequest>(&mut stream).await? {
        let mut body = ReplyBody::Speaks(Speaks::OURS);
        if request.greets().is_none() {
            heard.fetch_add(1, Ordering::Relaxed);
            sleep(HEARTBEAT * 3 / 2).await;
            body = ReplyBody::Append(AppendEntriesResponse::Success);
        }
        rpc::write_frame(&mut stream, &RpcReply { from, body }).await?;
    }
    Ok(())
}

impl Environment for Link {
    fn connect(&self, _: NodeId, _: String) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        self.dialled.fetch_add(1, Ordering::Relaxed);
        let handshake = Duration::from_millis(self.handshake_ms.load(Ordering::Relaxed));
        let (near, far) = tokio::io::duplex(4096);
        spawn(follow(far, self.follower, Arc::clone(&self.heard)));
        Box::pin(async move {
            sleep(handshake).await;
            Ok(Box::new(near) as Box<dyn Stream>)
        })
    }

    fn now(&self) -> Nanos {
        unreachable!("calls go by the runtime's clock")
    }

    fn random(&self) -> io::Result<u128> {
        unreachable!("calls draw no number")
    }

    fn listen(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ControlListener>>> {
        unreachable!("calls do not listen")
    }

    fn database_dir(&self, _: &Path) -> Box<dyn DatabaseDir> {
        unreachable!("calls store nothing")
    }

    fn start_database(&self, _: DatabaseWorker) -> io::Result<()> {
        unreachable!("calls store nothing")
    }
}

fn leader_with(handshake_ms: u64) -> (RaftClient, Arc<Link>) {
    let mut state = Cluster::pair().state;
    state.retired.insert(REMOVED);
    let sender = |id| Sender {
        cluster: state.cluster,
        node: NodeId(id),
        database: state.nodes[&NodeId(id)].database,
        incarnation: member(id, 1).incarnation,
    };
    let me = sender(1);
    let follower = sender(2);
    let handshake_ms = handshake_ms.into();
    let dialled = 0.into();
    let link = Arc::new(Link { follower, handshake_ms, dialled, heard: Arc::default() });
    let peers = Peers::new(Arc::clone(&link) as _, me, BTreeMap::new(), watch::channel(Arc::new(state)).1);
    (peers.voter(2, &RaftNode { database: follower.database, addr: "follower:1".into() }), link)
}

async fn beat(leader: &RaftClient, times: u32) {
    for _ in 0..times {
        tokio::join!(leader.follows(Vote::new_committed(1, 1), HEARTBEAT), sleep(HEARTBEAT));
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_arrive_although_handshake_and_answer_take_longer_than_one_of_them() {
    let (leader, link) = leader_with(100);
    beat(&leader, 100).await;
    let [heard, dialled] = [&*link.heard, &link.dialled].map(|count| count.load(Ordering::Relaxed));
    assert!(heard >= 98 && dialled <= 6, "{heard} heartbeats arrived, over {dialled} connections");
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_is_off_ties_up_few_connections_and_is_found_soon_when_it_is_back() {
    for beats in 1..100 {
        let (leader, link) = leader_with(u64::from(u32::MAX));
        beat(&leader, beats).await;
        let detached = Arc::strong_count(&lock(&leader.peers.inner.targets)[&NodeId(2)].detached) - 1;
        assert!(detached <= IDLE_MAX, "{detached} appends wait");
        link.handshake_ms.store(1, Ordering::Relaxed);
        beat(&leader, 9).await;
        assert!(link.heard.load(Ordering::Relaxed) > 0, "it is not found after {beats} heartbeats in vain");
    }
}

#[tokio::test(start_paused = true)]
async fn no_connection_to_a_removed_node_stays_open() {
    let (leader, _) = leader_with(1);
    let (near, mut far) = tokio::io::duplex(1);
    lock(&leader.peers.inner.targets).entry(REMOVED).or_default().idle.push(Box::new(near));
    beat(&leader, 1).await;
    assert!(tokio::io::AsyncWriteExt::write_all(&mut far, &[0]).await.is_err());
}
