//! Decides what to do about one block that fails its checksum on the primary, from what the other replicas have said.

use crate::mutation::{Mutation, mutated};
use crate::types::{BlockSums, NodeId, Sum};

/// What another replica is to the primary, for one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It is a member, so it holds every acknowledged write.
    Member,
    /// It was a member when all members crashed, and holds every write that was flushed by then [C3].
    MemberAtCrash { lacks_block: bool },
    /// Its content may be of any age. `lacks_block`: its dirty bitmap marks the block.
    Outsider { lacks_block: bool },
}

/// What another replica says about the block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Testimony {
    pub(super) node: NodeId,
    pub(super) standing: Standing,
    pub(super) sums: BlockSums,
}

/// What the primary does about the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The content is right, and the sum was wrong or out of date.
    Keep,
    /// The right content is on this node, and has this sum.
    Fetch(NodeId, Sum),
}

/// The remedy that the testimonies allow, if any [C3, C5].
pub(super) fn find(own: BlockSums, is_in_doubt: bool, heard: &[Testimony]) -> Option<Remedy> {
    let is_current = |one: &&Testimony| match one.standing {
        Standing::Member => true,
        Standing::MemberAtCrash { .. } => is_in_doubt,
        Standing::Outsider { .. } => mutated(Mutation::C5),
    };
    let current = || heard.iter().filter(is_current);
    // The sum of a block in doubt may be that of older content, so it proves nothing.
    let matches =
        |one: &&Testimony| !is_in_doubt && one.sums.found == own.stored && own.stored != Sum::NO_MATCH;
    // A blank replica would match every sum that a lost page has turned into that of zeroes.
    let may_match = |one: &&Testimony| match one.standing {
        Standing::Member => true,
        Standing::MemberAtCrash { lacks_block } | Standing::Outsider { lacks_block } => {
            !lacks_block || own.stored != Sum::ZEROES
        }
    };
    let fetch = |one: &Testimony| Remedy::Fetch(one.node, one.sums.found);
    if current().any(|one| one.sums.found == own.found && !one.sums.fails()) {
        return Some(Remedy::Keep);
    }
    let best = current().find(matches).or_else(|| current().find(|one| one.sums.passes()));
    best.or_else(|| heard.iter().filter(may_match).find(matches)).map(fetch)
}

/// The last resort: another replica's content may match the sum here, though that replica has named it by a sum of the
/// other kind [C14]. The primary computes both kinds of what it fetches, and discards what does not match.
pub(super) fn try_other_kind(own: BlockSums, is_in_doubt: bool, heard: &[Testimony]) -> Option<Remedy> {
    // Zeroes have one sum in both kinds.
    if is_in_doubt || [Sum::NO_MATCH, Sum::ZEROES].contains(&own.stored) {
        return None;
    }
    let may_match = |one: &&Testimony| ![Sum::NO_MATCH, Sum::ZEROES, own.found].contains(&one.sums.found);
    heard.iter().find(may_match).map(|one| Remedy::Fetch(one.node, own.stored))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: Sum = Sum(10);
    const ROTTEN: Sum = Sum(11);
    const OLD: Sum = Sum(12);
    const OUTSIDER: Standing = Standing::Outsider { lacks_block: true };
    const AT_CRASH: Standing = Standing::MemberAtCrash { lacks_block: true };

    /// The remedy for a block with this content and sum, if each other replica has a standing, content and sum.
    fn remedy(own: (Sum, Sum), is_in_doubt: bool, others: &[(Standing, Sum, Sum)]) -> Option<Remedy> {
        let testimony = |(n, &(standing, found, stored))| Testimony {
            node: NodeId(n),
            standing,
            sums: BlockSums { found, stored },
        };
        let heard: Vec<Testimony> = (2..).zip(others).map(testimony).collect();
        find(BlockSums { found: own.0, stored: own.1 }, is_in_doubt, &heard)
    }

    #[test]
    fn c5_a_member_heals_if_it_passes_there_or_matches_here_and_an_outsider_must_match_here() {
        let heals = |other| remedy((ROTTEN, RIGHT), false, &[other]);
        let fetched = Some(Remedy::Fetch(NodeId(2), RIGHT));
        for standing in [Standing::Member, AT_CRASH, OUTSIDER] {
            for stored in [RIGHT, OLD, Sum::UNKNOWN] {
                assert_eq!(heals((standing, RIGHT, stored)), fetched);
            }
            assert_eq!(heals((standing, ROTTEN, RIGHT)), None, "both have lost the same write");
            assert_eq!(heals((standing, OLD, Sum::UNKNOWN)), None);
        }
        assert_eq!(remedy((ROTTEN, OLD), false, &[(Standing::Member, RIGHT, RIGHT)]), fetched);
        assert_eq!(heals((OUTSIDER, OLD, OLD)), None);
        assert_eq!(heals((AT_CRASH, OLD, OLD)), None);
    }

    #[test]
    fn a_member_that_agrees_outweighs_an_outsider_that_matches_a_stale_sum() {
        let others = [(OUTSIDER, OLD, OLD), (Standing::Member, RIGHT, RIGHT)];
        assert_eq!(remedy((RIGHT, OLD), false, &others), Some(Remedy::Keep));
    }

    #[test]
    fn a_blank_replica_does_not_heal_with_zeroes() {
        assert_eq!(remedy((RIGHT, Sum::ZEROES), false, &[(OUTSIDER, Sum::ZEROES, Sum::ZEROES)]), None);
        let current = (Standing::Outsider { lacks_block: false }, Sum::ZEROES, Sum::ZEROES);
        assert_eq!(
            remedy((ROTTEN, Sum::ZEROES), false, &[current]),
            Some(Remedy::Fetch(NodeId(2), Sum::ZEROES))
        );
    }

    #[test]
    fn c3_in_doubt_only_content_that_passes_on_a_member_at_the_crash_counts() {
        let settles = |other| remedy((RIGHT, OLD), true, &[other]);
        assert_eq!(settles((OUTSIDER, OLD, OLD)), None);
        assert_eq!(settles((AT_CRASH, OLD, RIGHT)), None);
        assert_eq!(settles((AT_CRASH, RIGHT, RIGHT)), Some(Remedy::Keep));
        assert_eq!(settles((AT_CRASH, OLD, OLD)), Some(Remedy::Fetch(NodeId(2), OLD)));
    }
}
