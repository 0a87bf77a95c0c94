//! What a leader knows of its followers' logs. A follower never loses an entry that it has acknowledged to the present
//! leader, unless its database was rolled back [R13]. openraft assumes that this never happens, and panics if it does.

use std::collections::BTreeMap;

use blkrepl_cluster::state::DatabaseId;
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{Incarnation, NodeId};

use crate::rpc::Sender;
use crate::type_config::Vote;

/// Tracks what each follower has acknowledged, to detect a follower whose log has shrunk.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// For each follower: its database id, the leader's vote under which it acknowledged entries, and the index of the
    /// last entry that it acknowledged.
    held: BTreeMap<NodeId, (DatabaseId, Vote, u64)>,
    /// The incarnations that were found to have lost entries.
    refused: BTreeMap<NodeId, Incarnation>,
}

impl Followers {
    /// Records that a follower has the log of `leader` up to `index`.
    pub(super) fn acknowledged(&mut self, follower: &Sender, leader: Vote, index: u64) {
        let before = self.held(follower.node, follower.database, leader).unwrap_or(0);
        self.held.insert(follower.node, (follower.database, leader, index.max(before)));
    }

    /// The last index that a follower has acknowledged to `leader`.
    pub(super) fn held(&self, node: NodeId, database: DatabaseId, leader: Vote) -> Option<u64> {
        let (of, to, index) = self.held.get(&node)?;
        ((*of, *to) == (database, leader)).then_some(*index)
    }

    /// Call when a follower lacks the entry at `index`; `held` is the last index that it had acknowledged before the
    /// request was sent. True if the follower has lost that entry; its incarnation is then refused from now on.
    pub(super) fn has_lost(&mut self, follower: &Sender, index: u64, held: Option<u64>) -> bool {
        let lost = held.is_some_and(|held| index <= held) && !mutated(Mutation::ShrunkLogBelieved);
        if lost {
            self.refused.insert(follower.node, follower.incarnation);
        }
        lost
    }

    /// True if this incarnation was found to have lost entries.
    pub(super) fn is_refused(&self, sender: &Sender) -> bool {
        self.refused.get(&sender.node) == Some(&sender.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r13_a_follower_that_lacks_what_it_has_acknowledged_to_this_leader_is_refused() {
        let run = |boot| Incarnation { boot, nonce: 0 };
        let follower =
            Sender { cluster: None, node: NodeId(2), database: DatabaseId(2), incarnation: run(1) };
        let leader = Vote::new_committed(3, 1);
        let mut followers = Followers::default();
        followers.acknowledged(&follower, leader, 9);
        assert_eq!(
            followers.held(NodeId(2), DatabaseId(2), Vote::new_committed(4, 1)),
            None,
            "it may be cut off"
        );
        assert_eq!(followers.held(NodeId(2), DatabaseId(7), leader), None, "it has rejoined");
        let held = followers.held(NodeId(2), DatabaseId(2), leader);
        let restored = Sender { incarnation: run(2), ..follower };
        assert!(!followers.has_lost(&restored, 10, held) && !followers.is_refused(&restored));
        assert!(followers.has_lost(&restored, 9, held) && followers.is_refused(&restored));
        assert!(!followers.is_refused(&follower));
    }
}
