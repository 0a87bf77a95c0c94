//! Tests of the feature level with complete nodes, and with an imitated node of the first release, which sends no
//! greeting.

use blkrepl_cluster::command::{Command, RequestId};
use blkrepl_cluster::level::Level;
use tokio::net::TcpStream;

use super::*;
use crate::rpc::{RpcReply, RpcRequest, Sender, read_frame, write_frame};

/// Registers a new incarnation of node 2 as the first release would, without a greeting. Returns the leader's reply.
async fn register_as_first_release(g: &Group, state: &ClusterState) -> ReplyBody {
    let me = &state.nodes[&NodeId(2)];
    let run = g.node(2).incarnation();
    let incarnation = Incarnation { boot: run.boot + 1, ..run };
    let from = Sender { cluster: state.cluster, node: me.id, database: me.database, incarnation };
    let request = RequestId { node: me.id, incarnation, volume: None, number: 1 };
    let op = ClusterOp::Register { node: me.id, incarnation, os_boot: 1, addrs: me.addrs.clone() };
    let leader = &state.nodes[&NodeId(g.leader())];
    let body = RequestBody::Submit(Command::new(request, op));
    let mut stream = TcpStream::connect(&leader.addrs.control).await.unwrap();
    write_frame(&mut stream, &RpcRequest { from, to: Some((leader.id, leader.database)), body })
        .await
        .unwrap();
    read_frame::<RpcReply>(&mut stream).await.unwrap().unwrap().unwrap().body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_one_release_raise_the_level_and_refuse_an_older_release_from_then_on() {
    let mut g = Group::new().await;
    let state = g.wait(g.leader(), "the newest level", |s| s.level == Level::NEWEST).await;
    let reply = register_as_first_release(&g, &state).await;
    assert!(
        matches!(&reply, ReplyBody::Declined(why) if why.contains("release on n2 is too old")),
        "{reply:?}"
    );
    let refused = g.node(g.leader()).refused();
    assert!(refused[&NodeId(2)].contains("release on n2 is too old"), "{refused:?}");
    // The level survives a restart.
    g.wait(1, "the newest level", |s| s.level == Level::NEWEST).await;
    g.kill(1).await;
    g.start(1).await;
    assert_eq!(g.node(1).cluster_state().borrow().level, Level::NEWEST);
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_forgets_a_lease_that_was_shortened() {
    let mut g = Group::new().await;
    g.wait(1, "the feature level", |s| s.level == Level::NEWEST).await;
    for lease in [2, 1].map(Duration::from_secs) {
        g.node(1).submit(ClusterOp::SetLease { lease }).await.unwrap();
    }
    g.wait(1, "the end of the long lease", |s| s.lease_longest == Duration::from_secs(1)).await;
    for id in 1..=3 {
        g.kill(id).await;
    }
}
