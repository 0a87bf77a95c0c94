//! How a node votes while a membership change that takes away its vote is half done [R31].
//!
//! A change of voters takes two entries: after the first, both sets of voters must agree; after the second, only the
//! new set. If only an outgoing voter has the second entry, the other nodes still need its vote. But its log is the
//! longest, so Raft makes it refuse every candidate; and openraft lets no node stand that is not a voter in its own
//! log. No leader would ever be elected again.
//!
//! So the outgoing voter ignores the entries that such a candidate lacks. This is safe: every entry after the first
//! membership entry is committed by a majority of the new set, and a candidate that holds the first entry needs the
//! votes of such a majority, too.

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::NodeId;
use openraft::EntryPayload;

use super::inner::Inner;
use crate::type_config::{Entry, LogId};

impl Inner {
    /// The last log id by which a candidate's vote request is judged. Normally that is the candidate's own last log id.
    /// If the candidate only lacks the end of a membership change that takes away this node's vote, it is this node's
    /// last log id [R31].
    pub(super) async fn credited_entry(&self, candidate: Option<LogId>) -> Option<LogId> {
        let Some((theirs, database)) = candidate.zip(self.database()) else { return candidate };
        if self.voters().contains(&self.me) {
            return candidate;
        }
        // Ignore a read error: a failing database also stops Raft, and the candidate then gets that error.
        let read = database.run(move |db| Ok((db.purged()?, db.entries(theirs.index..)?)));
        let (purged, tail) = read.await.unwrap_or_default();
        match tail.last() {
            Some(last) if lacks_only_the_departure(self.me, theirs, purged, &tail) => Some(last.log_id),
            _ => candidate,
        }
    }
}

/// True if this node's log holds the candidate's last entry, and the next membership entry after it gives this node no
/// vote. `tail` is the log from the candidate's last index on, and `purged` the last entry that a snapshot has
/// replaced.
fn lacks_only_the_departure(me: NodeId, theirs: LogId, purged: Option<LogId>, tail: &[Entry]) -> bool {
    let holds = purged == Some(theirs) || tail.first().is_some_and(|first| first.log_id == theirs);
    let mut lacked = tail.iter().filter(|entry| entry.log_id.index > theirs.index);
    let next = lacked.find_map(|entry| match &entry.payload {
        EntryPayload::Membership(membership) => Some(membership),
        _ => None,
    });
    let departs = next.is_some_and(|next| next.voter_ids().all(|voter| voter != me.0));
    holds && departs || mutated(Mutation::R31)
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, Membership};

    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 3), index)
    }

    #[test]
    fn r31_only_a_candidate_that_needs_the_new_voters_may_lack_entries() {
        let voters = |sets: &[&[u64]]| {
            let sets = sets.iter().map(|set| set.iter().copied().collect()).collect();
            EntryPayload::Membership(Membership::new(sets, ()))
        };
        let blank = || EntryPayload::Blank;
        let payloads = [blank(), voters(&[&[1, 2, 3], &[1]]), blank(), voters(&[&[1]]), blank()];
        let log: Vec<Entry> =
            (0..).zip(payloads).map(|(index, payload)| Entry { log_id: id(2, index), payload }).collect();
        let grants = |me, theirs: LogId| {
            lacks_only_the_departure(NodeId(me), theirs, None, &log[theirs.index as usize..])
        };
        assert!(grants(3, id(2, 1)) && grants(3, id(2, 2)));
        assert!(!grants(3, id(2, 0)), "the old voters alone could elect it");
        assert!(!grants(3, id(1, 2)), "its log is another one");
        assert!(!grants(1, id(2, 2)), "this node stays a voter");
        assert!(!grants(3, id(2, 5)), "its log is longer");
        let after_a_snapshot =
            |theirs| lacks_only_the_departure(NodeId(3), theirs, Some(id(2, 1)), &log[2..]);
        assert!(after_a_snapshot(id(2, 1)) && !after_a_snapshot(id(2, 0)));
    }
}
