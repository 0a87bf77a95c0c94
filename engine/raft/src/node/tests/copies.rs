//! Tests of nodes that start from a copy of their directory.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r30_a_copy_of_a_running_leader_is_refused_and_the_leader_stays() {
    let mut g = Group::new().await;
    let id = g.leader();
    let mut options = g.options(id);
    for file in ["control.redb", "boot"] {
        let database = g.node(id).inner().database().unwrap();
        let path = options.dir.join(file);
        // Read the file on the database's thread, so that no write is half done.
        let bytes = database.run(move |_| Ok(std::fs::read(path).unwrap())).await.unwrap();
        std::fs::write(g.dirs[3].path().join(file), bytes).unwrap();
    }
    options.dir = g.dirs[3].path().into();
    options.listen = g.addrs[3];
    options.founders[id as usize - 1].addrs.control = g.addrs[3].to_string();
    let copy = start(options, boot_time).await.unwrap();
    let mut failed = copy.failed();
    let why = tokio::time::timeout(Duration::from_secs(20), failed.wait_for(Option::is_some)).await;
    assert!(why.unwrap().unwrap().as_ref().is_some_and(|why| why.contains("rolled back or copied")));
    assert!(g.node(id).cluster_state().borrow().is_newest(g.member(id)));
    assert_eq!(*g.node(id).failed().borrow(), None);
    copy.shutdown().await;
    for id in 1..=3 {
        g.kill(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r30_a_leader_does_not_lead_on_after_its_start() {
    let mut g = Group::new().await;
    let leader = g.leader();
    for id in [leader].into_iter().chain((1..=3).filter(|id| *id != leader)) {
        g.kill(id).await;
    }
    g.start(leader).await;
    let vote = g.node(leader).inner().database().unwrap().vote();
    assert!(!vote.is_committed(), "{vote}");
    g.kill(leader).await;
}
