//! Tests of the notice that a node's process has ended [R33].

use blkrepl_cluster::state::LEASE_MAX;
use tokio::net::TcpStream;

use super::*;

/// Delivers the notice to each of its receivers, and returns how many have accepted it.
async fn deliver(notice: &EndNotice) -> usize {
    let mut accepted = 0;
    for to in &notice.receivers {
        let mut stream = TcpStream::connect(&to.addrs[0]).await.unwrap();
        accepted += usize::from(notice.deliver(to, &mut stream).await.is_ok());
    }
    accepted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r33_a_notice_ends_the_lease_of_its_own_incarnation_and_of_no_later_one() {
    let mut g = Group::new().await;
    let leader = g.lead_from_data().await;
    let other = 3 - leader;
    g.wait(leader, "the feature level", |s| s.level == Level::NEWEST).await;
    g.create_volume(leader).await;
    // A new leader would wait this long without the notice, which is longer than the test waits.
    g.node(leader).submit(ClusterOp::SetLease { lease: LEASE_MAX }).await.unwrap();
    let notice = g.node(leader).end_notice().unwrap();
    let ended = boot_time();
    g.kill(leader).await;
    assert_eq!(deliver(&notice).await, 2);
    let to = g.member(other);
    g.wait(other, "the failover", |s| s.volumes[&VOL].primary == Some(to)).await;
    assert!(boot_time().since(ended) < LEASE_MAX);

    g.start(leader).await;
    let run = g.member(leader);
    for id in [other, 3] {
        g.wait(id, "the new run", |s| s.is_newest(run)).await;
    }
    assert_eq!(deliver(&notice).await, 0, "the notice is out of date");
    for id in 1..=3 {
        g.kill(id).await;
    }
}
