//! Tests of nodes that lose power during a change of voters.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::codec;
use openraft::{EntryPayload, Membership};

use super::*;
use crate::database::open_uncounted;
use crate::type_config::{Entry, LogId};

/// The leader was making one other node the only voter, and the third node is gone for good. Only the leader has the
/// second of the two log entries of that membership change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r31_a_leader_is_elected_when_only_the_outgoing_leader_has_the_end_of_a_change() {
    let mut g = Group::new().await;
    for id in 1..=3 {
        g.wait(id, "the feature level", |s| s.level == Level::NEWEST).await;
    }
    let outgoing = g.leader();
    let heir = if outgoing == 1 { 2 } else { 1 };
    let stored = Arc::clone(&g.node(outgoing).inner().raft.metrics().borrow().membership_config);
    let nodes: BTreeMap<_, _> = stored.nodes().map(|(id, node)| (*id, node.clone())).collect();
    for id in [6 - outgoing - heir, heir, outgoing] {
        g.kill(id).await;
    }

    let open = |id: u64| open_uncounted(&System::new(boot_time), &g.options(id).dir, NodeId(id)).unwrap().0;
    let mut log = open(outgoing).entries(..).unwrap();
    let old = BTreeSet::from([1, 2, 3]);
    let new = BTreeSet::from([heir]);
    for sets in [vec![old, new.clone()], vec![new]] {
        let last = log.last().unwrap().log_id;
        let payload = EntryPayload::Membership(Membership::new(sets, nodes.clone()));
        log.push(Entry { log_id: LogId::new(last.leader_id, last.index + 1), payload });
    }
    let log: Vec<_> = log.iter().map(|entry| (entry.log_id.index, codec::encode(entry).unwrap())).collect();
    open(outgoing).append(&log).unwrap();
    open(heir).append(&log[..log.len() - 1]).unwrap();

    g.start(outgoing).await;
    g.start(heir).await;
    for id in [outgoing, heir] {
        let run = g.member(id);
        g.wait(heir, "a registered run", |s| s.is_newest(run)).await;
    }
    g.kill(outgoing).await;
    g.kill(heir).await;
}
