//! Who votes: the leader keeps the Raft group in step with the nodes of the cluster state.
//!
//! The number of voters is odd, because an even number tolerates no more failures than one voter fewer. Further nodes
//! only follow the log, and replace a voter that leaves or stays silent. The whole set of voters is replaced in one
//! membership change, once the new voters hold the log. Each step is derived from the current state alone, so the next
//! leader continues where a dead leader stopped. The voters spread over the zones.

use std::collections::BTreeSet;
use std::time::Duration;

use blkrepl_cluster::level::Level;
use blkrepl_cluster::state::{ClusterState, Duty, NodeKind, NodeRecord};
use blkrepl_core::types::NodeId;
use openraft::{ChangeMembers, Membership, RaftMetrics};

use super::inner::Inner;
use crate::runtime::{Instant, timeout_at};
use crate::type_config::RaftNode;

/// How long one step of a membership change may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// A node can become a voter once it lacks at most this many log entries.
const LAG_MAX: u64 = 16;
/// Maximum number of voters. Limited because every commit waits for a majority of them.
const VOTERS_MAX: usize = 7;
/// A voter that has been silent for this long is replaced by a node that answers, if there is one.
pub(super) const VOTER_SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A majority of the new voters must have answered within this time, because they count towards the quorum as soon as
/// they are proposed.
const NEW_VOTER_SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the leader sees of a node.
#[derive(Clone, Copy, Debug)]
struct VoterCandidate {
    /// The node holds the log, or nearly all of it.
    follows: bool,
    /// The node has answered within `VOTER_SILENCE_TIMEOUT`, or the leader was elected less than that time ago.
    answers: bool,
    /// The node has answered within `NEW_VOTER_SILENCE_TIMEOUT`.
    is_here: bool,
    /// The node is the leader.
    leads: bool,
}

impl Inner {
    /// As leader since `since`, takes the next step towards the membership that the cluster state wants.
    pub(super) async fn reconcile_membership(&self, since: Instant) {
        let state = self.current();
        let metrics = self.raft.metrics().borrow().clone();
        let Some(replication) = metrics.replication.as_ref() else {
            return;
        };
        if state.cluster.is_none() {
            return;
        }
        let last = metrics.last_log_index.unwrap_or(0);
        let seen = |node: NodeId| {
            let log = replication.get(&node.0).copied().flatten().map_or(0, |log| log.index);
            // A new leader has not heard from every node yet, so it assumes that all nodes answer.
            let answers = since.elapsed() < VOTER_SILENCE_TIMEOUT
                || self.peers.answered_within(node, VOTER_SILENCE_TIMEOUT);
            let me = node == self.me;
            let is_here = me || self.peers.answered_within(node, NEW_VOTER_SILENCE_TIMEOUT);
            VoterCandidate {
                follows: me || log > 0 && log + LAG_MAX >= last,
                answers: me || answers,
                is_here,
                leads: me,
            }
        };
        let Some(change) = next_change(&state, &metrics, seen) else { return };
        tracing::info!(?change, "changes the Raft membership");
        // A former voter keeps following the log until it is removed from the cluster state.
        let changing = self.raft.change_membership(change, true);
        match timeout_at(Instant::now() + STEP_TIMEOUT, changing).await {
            Ok(Ok(_)) => {}
            Ok(Err(e)) => tracing::warn!(%e, "could not change the Raft membership; will try again"),
            Err(_) => tracing::warn!("no quorum to change the Raft membership; will try again"),
        }
    }

    /// Nodes that vote, as far as this node knows.
    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        self.raft.metrics().borrow().membership_config.membership().voter_ids().map(NodeId).collect()
    }
}

/// The voters that the cluster depends on. While the voters change, those are still the old ones.
pub(super) fn settled(membership: &Membership<u64, RaftNode>) -> BTreeSet<NodeId> {
    membership.get_joint_config().first().into_iter().flatten().copied().map(NodeId).collect()
}

/// The next membership change that brings the Raft group closer to the nodes of the cluster state, if one is due.
fn next_change(
    state: &ClusterState,
    metrics: &RaftMetrics<u64, RaftNode>,
    seen: impl Fn(NodeId) -> VoterCandidate,
) -> Option<ChangeMembers<u64, RaftNode>> {
    // Change nothing until an entry of this term is committed. Until then the other voters' logs may diverge from this
    // log. If this leader gave up its vote and then lost power, it could not vote for any of those voters afterwards
    // [R31].
    metrics.last_applied.filter(|applied| applied.leader_id.term == metrics.current_term)?;
    let membership = metrics.membership_config.membership();
    if let [_, .., target] = membership.get_joint_config().as_slice() {
        // The group is still in joint consensus, as after a leader died during a change of voters. Finish that change.
        return Some(ChangeMembers::ReplaceAllVoters(target.clone()));
    }
    if let Some(new) = state.nodes.values().find(|node| membership.get_node(&node.id.0).is_none()) {
        let node = RaftNode { database: new.database, addr: new.addrs.control.clone() };
        return Some(ChangeMembers::AddNodes([(new.id.0, node)].into()));
    }
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    // A node that has rejoined leaves the group with its old database, and enters the group again with its new database
    // [R13].
    let is_stale = |id: &u64| {
        let databases = state.nodes.get(&NodeId(*id)).zip(membership.get_node(id));
        databases.is_none_or(|(node, member)| node.database != member.database)
    };
    if let Some(wanted) = wanted_voters(state, &voters, is_stale, seen).filter(|wanted| *wanted != voters) {
        return Some(ChangeMembers::ReplaceAllVoters(wanted));
    }
    let forgotten = |id: &u64| !voters.contains(id) && is_stale(id);
    let gone: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).filter(forgotten).collect();
    (!gone.is_empty()).then_some(ChangeMembers::RemoveNodes(gone))
}

/// The largest odd number up to `most` of which no zone needs to hold a majority; `most` if there is none.
fn count_for_zones(state: &ClusterState, able: &[&NodeRecord], most: usize) -> usize {
    let zones = state.nodes_by_zone();
    let sizes = || zones.values().map(|zone| able.iter().filter(|node| zone.contains(&node.id)).count());
    let survives = |count: &usize| sizes().map(|size| size.min(count / 2)).sum::<usize>() >= *count;
    (3..=most).rev().step_by(2).find(survives).unwrap_or(most)
}

/// The next set of voters. `None` if the intended voters do not hold the log yet, or too few of them answer.
fn wanted_voters(
    state: &ClusterState,
    voters: &BTreeSet<u64>,
    is_stale: impl Fn(&u64) -> bool,
    seen: impl Fn(NodeId) -> VoterCandidate,
) -> Option<BTreeSet<u64>> {
    let votes = |node: &NodeRecord| voters.contains(&node.id.0);
    let stays =
        |node: &&NodeRecord| state.duties.get(&node.id) != Some(&Duty::Leaving) && !is_stale(&node.id.0);
    let (mut able, coming): (Vec<_>, Vec<_>) =
        state.nodes.values().filter(stays).partition(|node| votes(node) || seen(node.id).follows);
    let count = match able.len() {
        // Below this level all nodes vote, as they do with older releases.
        n if state.level < Level::REPLACING => n,
        0 => return None,
        n => count_for_zones(state, &able, ((n - 1) | 1).min(VOTERS_MAX)),
    };
    // A sole voter should be the last node to be switched off, and should hold data: avoid a drained node or a witness.
    let is_witness = |node: &NodeRecord| node.kind == NodeKind::Witness;
    let fails_alone = |node: &NodeRecord| count == 1 && (is_witness(node) || !state.does_full_part(node.id));
    // Among several voters, a witness comes before a data node that votes already: without a vote, it would do nothing.
    able.sort_by_key(|node| {
        let seen = seen(node.id);
        (!seen.answers, fails_alone(node), !seen.leads, !is_witness(node), !votes(node), node.id)
    });
    able.iter().find(|node| !state.only_votes(node.id))?;
    // A node that has just died is the last to get a vote, and the first to give its vote up if the group shrinks. A
    // sole voter is not chosen so fast.
    let shrinks = (2..voters.len()).contains(&count);
    let is_at_stake = |node: NodeId| shrinks || !voters.contains(&node.0);
    let is_gone = |node: NodeId| !seen(node).answers || is_at_stake(node) && !seen(node).is_here;
    let mut wanted = BTreeSet::new();
    while wanted.len() < count {
        let left = able.iter().map(|node| node.id).filter(|node| !wanted.contains(&node.0));
        // First choose two nodes that can lead: a leader and its successor.
        let next = left.min_by_key(|node| {
            let mates = state.zone_mates(*node, wanted.iter().copied().map(NodeId));
            (wanted.len() < 2 && state.only_votes(*node), is_gone(*node), mates)
        });
        wanted.insert(next?.0);
    }
    // If a joining node is still catching up on the log, keep the present voters rather than shrink the set briefly.
    let waits = wanted.len() < voters.len() && coming.iter().any(|node| seen(node.id).answers);
    let here = wanted.iter().filter(|id| seen(NodeId(**id)).is_here).count();
    (!waits && here > wanted.len() / 2).then_some(wanted)
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::command::ClusterOp;
    use blkrepl_cluster::fixture::{Cluster, record};

    use super::*;

    /// Nodes 1 to `count`; the third is a witness.
    fn state(count: u64) -> ClusterState {
        let mut c = Cluster::new(&[1, 2]);
        for id in 4..=count {
            c.must(ClusterOp::AddNode(record(id, NodeKind::Data)));
        }
        c.must(ClusterOp::RaiseLevel(Level::REPLACING));
        c.state
    }

    fn wanted(state: &ClusterState, voters: &[u64], silent: &[u64], behind: &[u64]) -> Vec<u64> {
        let seen = |node: NodeId| VoterCandidate {
            follows: !behind.contains(&node.0),
            answers: !silent.contains(&node.0),
            is_here: !silent.contains(&node.0),
            leads: false,
        };
        let voters = voters.iter().copied().collect();
        wanted_voters(state, &voters, |_| false, seen).unwrap_or(voters).into_iter().collect()
    }

    #[test]
    fn r31_a_new_leader_changes_no_voter_before_it_has_committed_an_entry() {
        let mut metrics = RaftMetrics::new_initial(1);
        metrics.last_applied = Some(openraft::LogId::new(openraft::CommittedLeaderId::new(1, 1), 9));
        let seen = |_| VoterCandidate { follows: true, answers: true, is_here: true, leads: false };
        let changes = [1, 2].map(|term| {
            metrics.current_term = term;
            next_change(&state(3), &metrics, seen).is_some()
        });
        assert_eq!(changes, [true, false]);
    }

    #[test]
    fn new_voters_count_only_when_the_old_ones_are_no_longer_needed() {
        let one = BTreeSet::from([1]);
        let three = BTreeSet::from([1, 2, 3]);
        assert_eq!(settled(&Membership::new(vec![one, three.clone()], ())), [NodeId(1)].into());
        assert_eq!(settled(&Membership::new(vec![three], ())).len(), 3);
    }

    #[test]
    fn an_odd_number_votes() {
        assert_eq!(wanted(&state(3), &[1], &[], &[]), [1, 2, 3]);
        assert_eq!(wanted(&state(4), &[1, 2, 3], &[], &[]), [1, 2, 3]);
        assert_eq!(wanted(&state(4), &[1, 2, 3, 4], &[], &[]), [1, 2, 3], "founded by four");
        assert_eq!(wanted(&state(5), &[1, 2, 3], &[], &[]), [1, 2, 3, 4, 5]);
        assert_eq!(wanted(&state(5), &[1, 2, 3], &[], &[5]), [1, 2, 3]);
        assert_eq!(wanted(&state(12), &[1, 2, 3], &[], &[]).len(), VOTERS_MAX);
        let mut old = state(4);
        old.level = Level::TENURES;
        assert_eq!(wanted(&old, &[1, 2, 3], &[], &[]), [1, 2, 3, 4]);
    }

    #[test]
    fn a_node_that_has_just_died_keeps_its_vote_only_while_the_group_stays_as_it_is() {
        let seen = |node: NodeId| VoterCandidate {
            follows: true,
            answers: true,
            is_here: node.0 != 2,
            leads: false,
        };
        let wanted = |state: &ClusterState, voters: &[u64]| {
            Vec::from_iter(wanted_voters(state, &voters.iter().copied().collect(), |_| false, seen).unwrap())
        };
        assert_eq!(wanted(&state(4), &[1, 2, 3]), [1, 2, 3]);
        let mut five = state(5);
        five.duties.insert(NodeId(5), Duty::Leaving);
        assert_eq!(wanted(&five, &[1, 2, 3, 4, 5]), [1, 3, 4]);
        assert_eq!(wanted(&five, &[1, 3, 5]), [1, 3, 4], "it gets no vote that becomes free");
    }

    #[test]
    fn a_witness_that_joins_three_data_nodes_gets_a_vote() {
        assert_eq!(wanted(&state(4), &[1, 2, 4], &[], &[]), [1, 2, 3]);
        assert_eq!(wanted(&state(4), &[1, 2, 4], &[3], &[]), [1, 2, 4], "it does not answer");
    }

    #[test]
    fn no_zone_holds_a_majority_of_the_voters_if_that_is_possible() {
        for (zones, expected) in [
            ("aabc", &[1, 3, 4][..]),
            ("aaaaabc", &[3, 6, 7]),
            ("aaaaabbc", &[1, 3, 6, 7, 8]),
            ("aaabbbccc", &[1, 2, 3, 4, 5, 7, 8]),
            ("aaabb", &[1, 2, 3, 4, 5]),
        ] {
            let mut state = state(zones.len() as u64);
            state.zones = (1..).map(NodeId).zip(zones.chars().map(String::from)).collect();
            assert_eq!(wanted(&state, &[1, 2, 3], &[], &[]), expected, "{zones}");
            assert_eq!(wanted(&state, expected, &[], &[]), expected, "{zones} does not settle");
        }
    }

    #[test]
    fn two_nodes_have_one_voter_and_it_stays_the_same() {
        let mut two = state(3);
        two.nodes.remove(&NodeId(3));
        assert_eq!(wanted(&two, &[2], &[], &[]), [2]);
        assert_eq!(wanted(&two, &[1, 2], &[], &[]), [1]);
    }

    #[test]
    fn a_voter_that_leaves_or_is_silent_gives_its_vote_to_one_that_holds_the_log() {
        let mut four = state(4);
        assert_eq!(wanted(&four, &[1, 2, 3], &[2], &[]), [1, 3, 4]);
        assert_eq!(wanted(&four, &[1, 2, 3], &[2, 4], &[]), [1, 2, 3], "neither answers");
        four.duties.insert(NodeId(2), Duty::Leaving);
        assert_eq!(wanted(&four, &[1, 2, 3], &[], &[]), [1, 3, 4]);
        assert_eq!(wanted(&four, &[1, 2, 3], &[], &[4]), [1, 2, 3], "not yet");
        assert_eq!(wanted(&four, &[1, 2, 3], &[4], &[4]), [1], "not to be waited for");
    }

    #[test]
    fn nobody_is_made_a_voter_who_would_leave_the_cluster_without_a_quorum() {
        let mut three = state(3);
        three.duties.insert(NodeId(3), Duty::Leaving);
        let voters = BTreeSet::from([1, 2, 3]);
        // The leader was only just elected, so it still assumes that node 1 answers, although node 1 is gone.
        let seen = |node: NodeId| VoterCandidate {
            follows: true,
            answers: true,
            is_here: node != NodeId(1),
            leads: false,
        };
        assert_eq!(wanted_voters(&three, &voters, |_| false, seen), None);
        let seen = |node: NodeId| VoterCandidate { answers: node != NodeId(1), ..seen(node) };
        assert_eq!(wanted_voters(&three, &voters, |_| false, seen), Some([2].into()));
    }

    #[test]
    fn the_only_vote_leaves_a_node_that_is_serviced() {
        let mut two = state(3);
        two.nodes.remove(&NodeId(3));
        two.duties.insert(NodeId(1), Duty::Drained);
        assert_eq!(wanted(&two, &[1], &[], &[]), [2]);
    }
}
