//! The order of the queue in chosen cases, and its bounds in random ones.

use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;
const TARGET: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);

fn at(seconds: u64) -> Nanos {
    Nanos(seconds * 1_000_000_000)
}

fn claim(copies: usize, bytes_left: u64) -> ResyncClaim {
    ResyncClaim { copies, bytes_left, usable_shares: WINDOW_SHARES, steps: 0 }
}

/// A queue with these resyncs, of the volumes 0, 1 and so on.
fn queue_of(resyncs: &[(NodeId, ResyncClaim)]) -> Queue {
    let mut queue = Queue::default();
    for (volume, resync) in (0..).zip(resyncs) {
        assert!(queue.claim(at(0), VolumeId(volume), &[*resync]));
    }
    queue
}

/// The volumes that get a turn, with their shares.
fn plan(queue: &mut Queue, second: u64, budget: u32) -> Vec<(u128, u8)> {
    let turns = queue.plan(at(second), budget, &BTreeMap::new());
    turns.into_iter().map(|(volume, targets)| (volume.0, targets[0].1)).collect()
}

/// Reports progress of a volume's resync.
fn step(queue: &mut Queue, second: u64, volume: u128, target: NodeId) {
    let old = queue.entries[&(VolumeId(volume), target)].claim;
    assert!(!queue.claim(
        at(second),
        VolumeId(volume),
        &[(target, ResyncClaim { steps: old.steps + 1, ..old })]
    ));
}

#[test]
fn a_few_resyncs_all_get_a_whole_window() {
    let mut queue =
        queue_of(&[claim(1, TIB), claim(2, MIB), claim(1, 4096), claim(2, TIB)].map(|c| (TARGET, c)));
    assert_eq!(plan(&mut queue, 0, 64), [(0, 16), (1, 16), (2, 16), (3, 16)]);
}

#[test]
fn fewest_copies_go_first_and_then_least_to_copy() {
    let mut queue = queue_of(&[claim(2, 100 * MIB), claim(1, 2 * TIB), claim(1, TIB)].map(|c| (TARGET, c)));
    assert_eq!(plan(&mut queue, 0, 16), [(2, 16)]);
    assert_eq!([0, 1, 2].map(|volume| queue.ahead((VolumeId(volume), TARGET))), [2, 1, 0]);
    for (done, next) in [(2, 1), (1, 0)] {
        assert!(queue.claim(at(1), VolumeId(done), &[]));
        assert_eq!(plan(&mut queue, 1, 16), [(next, 16)]);
    }
    queue.claim(at(1), VolumeId(7), &[(TARGET, claim(1, TIB))]);
    assert_eq!(plan(&mut queue, 1, 16), [(7, 16)], "a running resync yields to a volume with fewer copies");
}

#[test]
fn short_resyncs_pass_long_ones_with_fewer_copies_but_take_only_a_quarter() {
    let mut resyncs = vec![(TARGET, claim(2, MIB)); 100];
    resyncs.push((TARGET, claim(1, TIB)));
    assert_eq!(plan(&mut queue_of(&resyncs), 0, 8), [(0, 1), (1, 1), (100, 6)]);
}

#[test]
fn what_a_resync_cannot_use_goes_to_the_next() {
    let slowed = ResyncClaim { usable_shares: 1, ..claim(1, TIB) };
    assert_eq!(plan(&mut queue_of(&[(TARGET, slowed), (TARGET, claim(2, TIB))]), 0, 16), [(0, 1), (1, 15)]);
}

#[test]
fn a_target_with_little_room_leaves_the_budget_to_the_others() {
    let mut queue = queue_of(&[(TARGET, claim(1, TIB)), (TARGET, claim(1, TIB)), (OTHER, claim(2, TIB))]);
    let turns = queue.plan(at(0), 16, &BTreeMap::from([(TARGET, 3)]));
    assert_eq!(turns, Turns::from([(VolumeId(0), vec![(TARGET, 3)]), (VolumeId(2), vec![(OTHER, 13)])]));
}

#[test]
fn a_stuck_resync_loses_its_turn_until_it_makes_progress() {
    let mut queue = queue_of(&[(TARGET, claim(1, TIB)), (TARGET, claim(2, TIB))]);
    assert_eq!(plan(&mut queue, 0, 16), [(0, 16)]);
    assert_eq!(plan(&mut queue, 1, 16), [(0, 16)]);
    assert_eq!(plan(&mut queue, 2, 16), [(1, 16)]);
    assert_eq!(plan(&mut queue, 3, 16), [(1, 16)], "the time without a turn does not count");
    assert_eq!(plan(&mut queue, 3, 32), [(0, 16), (1, 16)], "it may have what nobody else wants");
    step(&mut queue, 3, 0, TARGET);
    assert_eq!(plan(&mut queue, 3, 16), [(0, 16)]);
}

#[test]
fn a_hung_target_with_many_volumes_delays_another_target_only_once() {
    let mut resyncs = vec![(TARGET, claim(1, TIB)); 1000];
    resyncs.push((OTHER, claim(2, TIB)));
    let mut queue = queue_of(&resyncs);
    assert_eq!(plan(&mut queue, 0, 16), [(0, 16)]);
    assert_eq!(plan(&mut queue, 2, 16), [(1000, 16)]);
}

#[test]
fn the_oldest_resync_gets_a_quarter_after_a_minute_and_loses_it_if_it_is_stuck() {
    let mut queue = queue_of(&[(TARGET, claim(2, TIB))]);
    queue.claim(at(30), VolumeId(1), &[(TARGET, claim(1, TIB))]);
    assert_eq!(plan(&mut queue, 59, 16), [(1, 16)]);
    assert_eq!(plan(&mut queue, 60, 16), [(0, 4), (1, 12)]);
    step(&mut queue, 62, 1, TARGET);
    assert_eq!(plan(&mut queue, 62, 16), [(1, 16)]);
}

fn any_resync() -> impl Strategy<Value = (NodeId, ResyncClaim)> {
    (2u64..5, 1usize..3, 1..64 * MIB, 1..=WINDOW_SHARES).prop_map(|(target, copies, bytes, usable_shares)| {
        (NodeId(target), ResyncClaim { usable_shares, ..claim(copies, bytes) })
    })
}

proptest! {
    /// No limit is exceeded, and no share stays unused while a resync could take it.
    #[test]
    fn the_budget_is_kept_and_used(
        resyncs in prop::collection::vec(any_resync(), 0..40), budget in 1u32..=64, room in 1u32..=64,
        seconds in prop::collection::vec(0u64..40, 1..5),
    ) {
        let mut queue = queue_of(&resyncs);
        let rooms = BTreeMap::from([(TARGET, room)]);
        let mut now = 0;
        let most = |to: bool| 16 * resyncs.iter().filter(|(target, _)| (*target == TARGET) == to).count() as u32;
        for passed in seconds {
            now += passed;
            let turns: Vec<(NodeId, u8)> = queue.plan(at(now), budget, &rooms).into_values().flatten().collect();
            let given = |to: bool| -> u32 {
                turns.iter().filter(|(target, _)| (*target == TARGET) == to).map(|turn| u32::from(turn.1)).sum()
            };
            prop_assert!(turns.iter().all(|(_, shares)| (1..=WINDOW_SHARES).contains(shares)));
            prop_assert!(given(true) <= room);
            prop_assert_eq!(given(true) + given(false), budget.min(most(true).min(room) + most(false)));
        }
    }

    /// Every resync that can make progress ends, although others are stuck and more urgent ones never stop coming.
    #[test]
    fn no_resync_starves(
        resyncs in prop::collection::vec((any_resync(), any::<bool>()), 1..6), budget in 1u32..=16,
    ) {
        let mut queue = queue_of(&resyncs.iter().map(|(resync, _)| *resync).collect::<Vec<_>>());
        let mut healthy: Vec<u128> = (0..).zip(&resyncs).filter(|(_, (_, hangs))| !hangs).map(|(v, _)| v).collect();
        for second in 0..80 {
            for urgent in 100..116 {
                queue.claim(at(second), VolumeId(urgent), &[]);
                queue.claim(at(second), VolumeId(urgent), &[(NodeId(9), claim(1, 1))]);
            }
            for (volume, _) in plan(&mut queue, second, budget) {
                if healthy.contains(&volume) {
                    healthy.retain(|other| *other != volume);
                    queue.claim(at(second), VolumeId(volume), &[]);
                }
            }
        }
        prop_assert!(healthy.is_empty(), "{:?} never got a turn", healthy);
    }
}
