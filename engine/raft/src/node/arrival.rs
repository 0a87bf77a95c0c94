//! Checks at the start of a node. A new incarnation may be a second process with the identity of a running node [R30],
//! or may start from a database that was rolled back [R13]. Its boot counter shows neither. So the new incarnation
//! queries the other nodes before it stands for election, and they check that the node's previous incarnation is gone
//! before they accept the new one. Unreachable nodes are not waited for.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::command::{ClusterOp, Command};
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Incarnation, NodeId};
use openraft::raft::VoteRequest;

use super::inner::Inner;
use super::{elections, renew};
use crate::database::Remembers;
use crate::lock;
use crate::rpc::{ReplyBody, RequestBody, Sender};
use crate::runtime::{Instant, spawn};
use crate::type_config::{LogId, Vote};

/// Timeout for the probe that checks whether the incarnation that the cluster state records for a node still runs.
const ALIVE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a probe that found no live incarnation stays valid before it is repeated.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the other nodes to report their last log entry. Before it answers, each node may probe this node's
/// registered incarnation.
const LOG_TIMEOUT: Duration = Duration::from_millis(500);

/// Queries the other nodes, and lets this incarnation register and stand for election unless their answers show that
/// its database was copied or rolled back.
pub(super) async fn arrive(inner: Arc<Inner>, remembers: Remembers) {
    let state = inner.current();
    let listens = inner.options.founders.iter().find(|f| f.id == inner.me).map(|f| &f.addrs.control);
    let has_moved = state.nodes.get(&inner.me).is_some_and(|me| Some(&me.addrs.control) != listens);
    if has_moved && let Some(living) = inner.living_run(&inner.peers.me()).await {
        return inner.give_up(living).await;
    }
    inner.spawn_vital("renew", renew::renew(Arc::clone(&inner)));
    inner.spawn_vital("register_second", renew::register_second(Arc::clone(&inner)));
    let theirs = inner.last_entry_of_others(&state).await;
    // The only voter takes part in every election, so it must know of every leader.
    let alone = if inner.voters().into_iter().eq([inner.me]) {
        inner.database().map(|database| database.vote())
    } else {
        None
    };
    if theirs.into_iter().any(|last| has_forgotten(inner.me, remembers, alone, last)) {
        return inner.give_up(state.newest(inner.me).unwrap_or(inner.incarnation)).await;
    }
    elections::stand(inner).await;
}

/// True if `theirs`, the last log entry of another node, shows that this node's database was rolled back: this node
/// wrote the entry as leader and lacks it, or is the only voter and does not know the leader that wrote it. `alone` is
/// this node's present vote if it is the only voter. A leader stores an entry before it sends it.
fn has_forgotten(me: NodeId, remembers: Remembers, alone: Option<Vote>, theirs: LogId) -> bool {
    let author = theirs.leader_id;
    // Ignore an entry from a leadership older than this node's stored vote: a later leader may have truncated that
    // entry, so its absence proves no rollback.
    let wrote_it = author.node_id == me.0 && author >= remembers.vote.leader_id;
    let lacks_it = Some(theirs) > remembers.last_entry;
    let forgot = wrote_it && lacks_it || alone.is_some_and(|vote| author > vote.leader_id);
    forgot && !mutated(Mutation::StartsUnasked)
}

/// True if a leader's entry would replace an entry that is applied here, which means that the leader has forgotten a
/// committed entry. Within one log, an entry never comes from a later leadership than the entries after it.
pub(super) fn contradicts(applied: Option<LogId>, entry: LogId) -> bool {
    applied.is_some_and(|applied| entry.index <= applied.index && entry.leader_id > applied.leader_id)
        && !mutated(Mutation::ForgetfulLeaderFollowed)
}

/// If the command registers a new incarnation on another machine, at another address or after a reboot, returns the
/// node. The node's previous incarnation may then still run: only a start with the same OS boot id and address proves
/// that the previous process has ended [R2].
pub(super) fn replaced_elsewhere(state: &ClusterState, command: &Command) -> Option<NodeId> {
    let ClusterOp::Register { node, incarnation, os_boot, addrs } = &command.op else { return None };
    let known = state.nodes.get(node)?;
    let replaces = known.incarnation.is_some_and(|run| run.boot < incarnation.boot);
    let same_place = known.os_boot == *os_boot && known.addrs.control == addrs.control;
    (replaces && !same_place && !mutated(Mutation::RegisterAtOnce)).then_some(*node)
}

impl Inner {
    /// Probes the sender's node for a second live process. Returns the registered incarnation if it differs from the
    /// sender and still answers. If the sender is this node, any other incarnation of its database counts.
    pub(super) async fn living_run(&self, sender: &Sender) -> Option<Incarnation> {
        let known = self
            .current()
            .nodes
            .get(&sender.node)
            .filter(|node| node.database == sender.database)
            .cloned()?;
        let registered = known.incarnation.filter(|run| *run != sender.incarnation)?;
        let silent = lock(&self.silent).get(&sender.node).copied();
        let was_asked =
            silent.is_some_and(|(run, at)| run == sender.incarnation && at.elapsed() < PROBE_INTERVAL);
        if was_asked || mutated(Mutation::R30) {
            return None;
        }
        let found = self.peers.identify(sender.node, ALIVE_TIMEOUT).await.ok();
        // Look for a second process with the sender's database id. Normally only the incarnation in the cluster state
        // counts. When this node checks itself, any other incarnation counts: this database may be a copy, and the
        // original node may have restarted since the copy was taken.
        let is_twin = |found: &Sender| {
            let is_asker = sender.node == self.me;
            found.database == sender.database
                && found.incarnation != sender.incarnation
                && (found.incarnation == registered || is_asker)
        };
        if let Some(living) = found.filter(is_twin) {
            return Some(living.incarnation);
        }
        lock(&self.silent).insert(sender.node, (sender.incarnation, Instant::now()));
        None
    }

    /// Asks the other nodes for their last log ids; vote-only nodes neither ask nor are asked. The query is a vote
    /// request that no node can grant, because every release answers a vote request with its last log id.
    async fn last_entry_of_others(self: &Arc<Self>, state: &ClusterState) -> Vec<LogId> {
        let counts =
            |node: &NodeId| *node != self.me && !state.only_votes(*node) && !state.only_votes(self.me);
        let ask = |node| {
            let peers = self.peers.clone();
            let question = VoteRequest::new(Vote::default(), None);
            spawn(async move { peers.call(node, RequestBody::Vote(question), LOG_TIMEOUT).await })
        };
        let asked: Vec<_> = state.nodes.keys().copied().filter(counts).map(ask).collect();
        let mut found = Vec::new();
        for answer in asked {
            if let Ok(Ok(ReplyBody::Vote(response))) = answer.await {
                found.extend(response.last_log_id);
            }
        }
        found
    }

    /// As leader, registers a new incarnation of `node` once the previous incarnation's lease is over and the node has
    /// no service run [R30].
    pub(super) async fn register_elsewhere(&self, node: NodeId, command: Command) -> ReplyBody {
        match self.hold_node(node) {
            Some((leadership, held)) => self.propose_held(leadership, command, held).await,
            // `NotLeader` makes the node retry.
            None => ReplyBody::NotLeader(*self.leader.borrow()),
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::command::RequestId;
    use blkrepl_cluster::fixture::{Cluster, member};
    use openraft::CommittedLeaderId;

    use super::*;

    fn entry(term: u64, author: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, author), index)
    }

    #[test]
    fn r13_a_node_has_forgotten_what_it_wrote_as_leader_or_elected_as_the_only_voter() {
        let vote = Vote::new(3, 1);
        let remembers = Remembers { vote, last_entry: Some(entry(3, 1, 20)) };
        let forgot = |alone, theirs| has_forgotten(NodeId(1), remembers, alone, theirs);
        assert!(forgot(None, entry(3, 1, 21)) && forgot(None, entry(5, 1, 30)));
        assert!(forgot(Some(vote), entry(4, 2, 21)));
        for theirs in [entry(3, 1, 20), entry(2, 1, 25), entry(4, 2, 21)] {
            assert!(!forgot(None, theirs), "{theirs}");
        }
    }

    #[test]
    fn r13_no_leader_has_a_later_entry_in_the_place_of_an_applied_one() {
        let applied = Some(entry(3, 1, 20));
        assert!(contradicts(applied, entry(4, 1, 20)));
        assert!(!contradicts(applied, entry(4, 1, 21)) && !contradicts(applied, entry(2, 2, 12)));
    }

    #[test]
    fn r30_only_a_run_on_the_same_running_machine_and_address_ends_a_lease_at_once() {
        let state = Cluster::pair().state;
        let known = &state.nodes[&NodeId(1)];
        let incarnation = member(1, 2).incarnation;
        let waits = |os_boot, control: &str| {
            let mut addrs = known.addrs.clone();
            addrs.control = control.into();
            let op = ClusterOp::Register { node: known.id, incarnation, os_boot, addrs };
            let request = RequestId { node: known.id, incarnation, volume: None, number: 1 };
            replaced_elsewhere(&state, &Command::new(request, op)).is_some()
        };
        assert!(!waits(known.os_boot, &known.addrs.control));
        assert!(waits(known.os_boot + 1, &known.addrs.control) && waits(known.os_boot, "elsewhere:1"));
    }
}
