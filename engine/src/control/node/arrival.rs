//! A run that begins may be a second process with a living node's identity [R30], or may start from a store that was
//! set back [R13]. Its boot counter shows neither. So the run asks the other nodes before it stands for election, and
//! they ask for its predecessor before they believe it. Whoever cannot be reached is not waited for.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::VoteRequest;

use crate::mutation::{Mutation, mutated};
use crate::types::{Incarnation, NodeId};

use super::super::command::{ClusterOp, Command};
use super::super::lock;
use super::super::raft::{LogId, Vote};
use super::super::rpc::{ReplyBody, RequestBody, Sender};
use super::super::runtime::{Instant, spawn};
use super::super::state::ClusterState;
use super::super::store::Remembers;
use super::inner::Inner;
use super::{elections, renew};

/// How long the registered run of a node may take to show that it is alive.
const ALIVE_DEADLINE: Duration = Duration::from_millis(300);
/// For how long its silence counts before it is asked again.
const SILENCE_HOLDS: Duration = Duration::from_secs(2);
/// How long the other nodes may take to say where their logs end. Each may ask for the registered run first.
const LOG_DEADLINE: Duration = Duration::from_millis(500);

/// Asks the other nodes, and lets this run register and stand for election unless they know better.
pub(super) async fn arrive(inner: Arc<Inner>, remembers: Remembers) {
    let state = inner.current();
    let listens = inner.options.founders.iter().find(|f| f.id == inner.me).map(|f| &f.addrs.control);
    let has_moved = state.nodes.get(&inner.me).is_some_and(|me| Some(&me.addrs.control) != listens);
    if has_moved && let Some(living) = inner.living_run(&inner.peers.me()).await {
        return inner.give_up(living).await;
    }
    inner.spawn_vital("renew", renew::renew(Arc::clone(&inner)));
    let theirs = inner.last_entry_of_others(&state).await;
    // The only voter takes part in every election.
    let alone = inner.store().filter(|_| inner.voters().into_iter().eq([inner.me])).map(|store| store.vote());
    if theirs.into_iter().any(|last| has_forgotten(inner.me, remembers, alone, last)) {
        return inner.give_up(state.newest(inner.me).unwrap_or(inner.incarnation)).await;
    }
    elections::stand(inner).await;
}

/// True if another node has an entry that this one must have known of: as its author, or as the only voter, whose
/// present vote is `alone`. A leader stores an entry before it sends it.
fn has_forgotten(me: NodeId, remembers: Remembers, alone: Option<Vote>, theirs: LogId) -> bool {
    let author = theirs.leader_id;
    // A later leader may have cut older entries off, but then this node has voted since.
    let wrote_it = author.node_id == me.0 && author >= remembers.vote.leader_id;
    let lacks_it = Some(theirs) > remembers.last_entry;
    let forgot = wrote_it && lacks_it || alone.is_some_and(|vote| author > vote.leader_id);
    forgot && !mutated(Mutation::StartsUnasked)
}

/// True if a leader's entry takes the place of one that is applied here: that leader has forgotten what was committed.
/// In one log no entry has a later author than those behind it.
pub(super) fn contradicts(applied: Option<LogId>, entry: LogId) -> bool {
    applied.is_some_and(|applied| entry.index <= applied.index && entry.leader_id > applied.leader_id)
        && !mutated(Mutation::ForgetfulLeaderFollowed)
}

/// The node of which a command registers a run on another machine, or after a reboot. Only on one running machine and
/// at one address does a new run prove that the run before it has ended [R2].
pub(super) fn replaced_elsewhere(state: &ClusterState, command: &Command) -> Option<NodeId> {
    let ClusterOp::Register { node, incarnation, os_boot, addrs } = &command.op else { return None };
    let known = state.nodes.get(node)?;
    let replaces = known.incarnation.is_some_and(|run| run.boot < incarnation.boot);
    let same_place = known.os_boot == *os_boot && known.addrs.control == addrs.control;
    (replaces && !same_place && !mutated(Mutation::RegisterAtOnce)).then_some(*node)
}

impl Inner {
    /// The registered run of the sender's node, if that is another run than the sender, and answers.
    pub(super) async fn living_run(&self, sender: &Sender) -> Option<Incarnation> {
        let known =
            self.current().nodes.get(&sender.node).filter(|node| node.store == sender.store).cloned()?;
        let registered = known.incarnation.filter(|run| *run != sender.incarnation)?;
        let silent = lock(&self.silent).get(&sender.node).copied();
        let was_asked =
            silent.is_some_and(|(run, at)| run == sender.incarnation && at.elapsed() < SILENCE_HOLDS);
        if was_asked || mutated(Mutation::R30) {
            return None;
        }
        let found = self.peers.identify(sender.node, ALIVE_DEADLINE).await.ok();
        // The original may have restarted since a copy was taken.
        let is_twin = |found: &Sender| {
            let is_asker = sender.node == self.me;
            found.store == sender.store
                && found.incarnation != sender.incarnation
                && (found.incarnation == registered || is_asker)
        };
        if let Some(living) = found.filter(is_twin) {
            return Some(living.incarnation);
        }
        lock(&self.silent).insert(sender.node, (sender.incarnation, Instant::now()));
        None
    }

    /// Where the logs of the other nodes end. A candidacy that nobody can grant asks for it, in every release.
    async fn last_entry_of_others(self: &Arc<Self>, state: &ClusterState) -> Vec<LogId> {
        let counts =
            |node: &NodeId| *node != self.me && !state.only_votes(*node) && !state.only_votes(self.me);
        let ask = |node| {
            let (peers, question) = (self.peers.clone(), VoteRequest::new(Vote::default(), None));
            spawn(async move { peers.call(node, RequestBody::Vote(question), LOG_DEADLINE).await })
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

    /// As leader, registers a run once the run before it can serve nothing any more, and has no service [R30].
    pub(super) async fn register_elsewhere(&self, node: NodeId, command: Command) -> ReplyBody {
        match self.hold_node(node) {
            Some((leadership, held)) => self.propose_held(leadership, command, held).await,
            // The node asks again.
            None => ReplyBody::NotLeader(*self.leader.borrow()),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::super::super::command::RequestId;
    use super::super::super::fixture::{Cluster, member};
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
        let (known, incarnation) = (&state.nodes[&NodeId(1)], member(1, 2).incarnation);
        let waits = |os_boot, control: &str| {
            let mut addrs = known.addrs.clone();
            addrs.control = control.into();
            let op = ClusterOp::Register { node: known.id, incarnation, os_boot, addrs };
            let request = RequestId { node: known.id, incarnation, volume: None, number: 1 };
            replaced_elsewhere(&state, &Command { request, only_under: None, op }).is_some()
        };
        assert!(!waits(known.os_boot, &known.addrs.control));
        assert!(waits(known.os_boot + 1, &known.addrs.control) && waits(known.os_boot, "elsewhere:1"));
    }
}
