//! Decides which resyncs of a node run, and how much each may have in flight. It does no I/O and reads no clock.
//!
//! The unit is the *share*, a sixteenth of a volume's resync window. Resyncs rank by risk: fewest in-sync copies first,
//! then least to copy. The shares of the budget are given out in four passes:
//!
//! 1. Up to a quarter goes to the oldest resync, if it is overdue. So no resync starves.
//! 2. Up to a quarter goes to short resyncs, one share each. So these never wait for long resyncs.
//! 3. By rank, a short or stuck resync gets one share, and any other resync gets what it can use.
//! 4. By rank, the rest fills the turns up to whole windows.
//!
//! A resync is *stuck* if it has made no progress in its turn. It ranks last until it makes progress. The other resyncs
//! to its target are likely to get stuck too, so they rank behind those to other targets for a while.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_core::types::{Nanos, NodeId, ResyncClaim, VolumeId, WINDOW_SHARES};

/// A resync with at most this much left is short.
const SHORT_BYTES_MAX: u64 = 16 << 20;
/// A resync is overdue after this time in the queue.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);
/// A resync is stuck after this time with a turn and without progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the resyncs to the target of a stuck resync rank lower, unless one of them makes progress.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(30);

/// A resync: its volume and its target.
pub(super) type ResyncId = (VolumeId, NodeId);
/// The resyncs that may run: for each volume, the targets with their shares.
pub(super) type Turns = BTreeMap<VolumeId, Vec<(NodeId, u8)>>;

struct Entry {
    claim: ResyncClaim,
    /// When the resync entered the queue, or last wasted a turn.
    since: Nanos,
    /// When the resync last made progress, or got its turn.
    moved: Nanos,
    is_stuck: bool,
    shares: u8,
    /// How many resyncs have a turn or a better rank.
    ahead: u64,
}

impl Entry {
    fn is_short(&self) -> bool {
        self.claim.bytes_left <= SHORT_BYTES_MAX
    }
}

/// The resyncs from this node that have blocks left.
#[derive(Default)]
pub(super) struct Queue {
    entries: BTreeMap<ResyncId, Entry>,
    /// When a resync to each target got stuck, if none has made progress since.
    doubted: BTreeMap<NodeId, Nanos>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The target of each resync, with repetitions.
    pub(super) fn targets(&self) -> impl Iterator<Item = NodeId> {
        self.entries.keys().map(|(_, target)| *target)
    }

    /// How many resyncs go before this one, as of the last plan.
    pub(super) fn ahead(&self, id: ResyncId) -> u64 {
        self.entries.get(&id).map_or(0, |entry| entry.ahead)
    }

    /// Replaces the claims of a volume. True if a resync has entered or left the queue.
    pub(super) fn claim(&mut self, now: Nanos, volume: VolumeId, claims: &[(NodeId, ResyncClaim)]) -> bool {
        let known = self.entries.range((volume, NodeId(0))..=(volume, NodeId(u64::MAX))).map(|(id, _)| *id);
        let over: Vec<ResyncId> = known.filter(|id| claims.iter().all(|(to, _)| *to != id.1)).collect();
        for id in &over {
            self.entries.remove(id);
        }
        let before = self.entries.len();
        for &(target, claim) in claims {
            let new = Entry { claim, since: now, moved: now, is_stuck: false, shares: 0, ahead: 0 };
            let entry = self.entries.entry((volume, target)).or_insert(new);
            if claim.steps > entry.claim.steps {
                entry.moved = now;
                entry.is_stuck = false;
                self.doubted.remove(&target);
            }
            entry.claim = claim;
        }
        !over.is_empty() || self.entries.len() > before
    }

    /// Gives out `budget` shares. The resyncs to a node in `rooms` get no more than its number together.
    pub(super) fn plan(&mut self, now: Nanos, budget: u32, rooms: &BTreeMap<NodeId, u32>) -> Turns {
        self.find_stuck(now);
        let mut ranked: Vec<(ResyncId, &mut Entry)> =
            self.entries.iter_mut().map(|(id, e)| (*id, e)).collect();
        ranked.sort_by_key(|((_, target), e)| {
            (e.is_stuck, self.doubted.contains_key(target), e.claim.copies, e.claim.bytes_left, e.since)
        });
        let shares = allot(now, &ranked, budget, rooms.clone());
        let mut turns = Turns::new();
        let mut ahead = shares.iter().filter(|shares| **shares > 0).count() as u64;
        for (((volume, target), entry), shares) in ranked.into_iter().zip(shares) {
            if entry.shares == 0 {
                entry.moved = now;
            }
            entry.shares = shares;
            entry.ahead = if shares > 0 { 0 } else { ahead };
            if shares > 0 {
                turns.entry(volume).or_default().push((target, shares));
            } else {
                ahead += 1;
            }
        }
        turns.values_mut().for_each(|targets| targets.sort_unstable());
        turns
    }

    fn find_stuck(&mut self, now: Nanos) {
        self.doubted.retain(|_, since| now.since(*since) < DOUBT_TIMEOUT);
        for ((_, target), entry) in &mut self.entries {
            if entry.shares > 0 && now.since(entry.moved) >= PROGRESS_TIMEOUT {
                if !entry.is_stuck {
                    self.doubted.insert(*target, now);
                }
                entry.is_stuck = true;
                entry.since = now;
            }
        }
    }
}

/// The shares of each of the `ranked` resyncs.
fn allot(
    now: Nanos,
    ranked: &[(ResyncId, &mut Entry)],
    budget: u32,
    mut rooms: BTreeMap<NodeId, u32>,
) -> Vec<u8> {
    let mut shares = vec![0u8; ranked.len()];
    let mut left = budget;
    // Raises the shares of a resync towards `wanted`, and returns whether it has got any more.
    let mut raise = |at: usize, wanted: u8| {
        let room = rooms.entry(ranked[at].0.1).or_insert(u32::MAX);
        let free = u8::try_from(left.min(*room)).unwrap_or(u8::MAX);
        let more = wanted.min(WINDOW_SHARES).saturating_sub(shares[at]).min(free);
        shares[at] += more;
        left -= u32::from(more);
        *room -= u32::from(more);
        more > 0
    };
    let wanted = |e: &Entry| if e.is_short() || e.is_stuck { 1 } else { e.claim.usable_shares };
    let quarter = u8::try_from(budget.div_ceil(4)).unwrap_or(u8::MAX);
    let all = || ranked.iter().map(|(_, entry)| &**entry).enumerate();

    let oldest = all().min_by_key(|(_, entry)| entry.since);
    if let Some((at, entry)) = oldest.filter(|(_, entry)| now.since(entry.since) >= OVERDUE_AFTER) {
        raise(at, wanted(entry).min(quarter));
    }
    let mut lane = quarter;
    for (at, _) in all().filter(|(_, entry)| entry.is_short() && !entry.is_stuck) {
        lane -= u8::from(lane > 0 && raise(at, 1));
    }
    for (at, entry) in all() {
        raise(at, wanted(entry));
    }
    for (at, _) in all() {
        raise(at, WINDOW_SHARES);
    }
    shares
}
