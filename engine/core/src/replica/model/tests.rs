//! Checks the model of the data path exhaustively, and checks that it fails when a rule is disabled.
//!
//! The tests with `in_wide_bounds` in their names take long, so only `tests/run --long` runs them.

use stateright::{Checker, HasDiscoveries, Model, Property};

use super::action::{Action, Without};
use super::state::{Broken, Phase, Proposal, State, bit};
use super::step::Bounds;

/// Two data nodes.
const TWO: Bounds = Bounds {
    nodes: 2,
    writes: 2,
    powers: 2,
    kills: 1,
    removals: 1,
    lapses: 1,
    writes_through: None,
    without: None,
    visible_only: false,
};

/// Three data nodes.
const THREE: Bounds = Bounds { nodes: 3, writes: 1, powers: 1, kills: 0, removals: 2, lapses: 0, ..TWO };

/// Two data nodes, in bounds that `cargo test` can afford.
const SMALL: Bounds = Bounds { writes: 1, powers: 1, removals: 0, ..TWO };

const INVARIANTS: &str = "no invariant is broken";
const ENDS_WELL: &str = "where nothing more happens, the volume serves, in sync and equal everywhere";

#[derive(Clone, Debug)]
struct DataPath(Bounds);

impl Model for DataPath {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.0.initial()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.0.candidates(state, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        self.0.next(state, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties =
            vec![Property::<Self>::always(INVARIANTS, |_, s: &State| s.world.broken.is_none())];
        if self.0.without.is_none() {
            properties.push(Property::<Self>::always(ENDS_WELL, |m, s| m.ends_well(s)));
        }
        properties
    }
}

impl DataPath {
    /// True unless `s` is a final state in which the volume is unserved, degraded or unequal (invariants 6 and 10).
    fn ends_well(&self, s: &State) -> bool {
        let busy = |n: u8| {
            let node = s.node(n);
            let behind = node.config.epoch != s.committed.epoch || node.proposal != Proposal::None;
            !node.up || behind || node.primary.write.id > 0
        };
        if (0..self.0.nodes).any(busy) {
            return true;
        }
        let mut actions = Vec::new();
        self.0.candidates(s, &mut actions);
        if actions.iter().any(|a| self.0.next(s, *a).is_some()) {
            return true;
        }
        let primary = s.node(s.committed.primary);
        let well = |n: u8| s.alive(&s.committed, n) && s.node(n).data == primary.data && !s.node(n).intent;
        (0..self.0.nodes).all(well)
            && s.committed.members() == bit(self.0.nodes) - 1
            && primary.primary.phase == Phase::Serving
    }
}

/// Checks every reachable state within the bounds.
fn exhaust(name: &str, bounds: Bounds) {
    blkrepl_testkit::exhaust::exhaust(&format!("data path, {name}"), DataPath(bounds));
}

/// Finds the shortest run that breaks an invariant when `rule` is disabled.
fn break_without(rule: Without, visible_only: bool) -> Option<(Broken, Vec<Action>, usize)> {
    let bounds = match rule {
        Without::R12Receiver | Without::R12Join => THREE,
        Without::R12Copy => Bounds { powers: 0, removals: 1, lapses: 2, ..THREE },
        Without::R32Member => Bounds { writes_through: Some(0b01), ..SMALL },
        Without::R32Reign => Bounds { writes_through: Some(0b00), ..SMALL },
        _ => TWO,
    };
    let model = DataPath(Bounds { without: Some(rule), visible_only, ..bounds });
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let path = checker.discovery(INVARIANTS)?;
    let broken = path.last_state().world.broken?;
    Some((broken, path.into_actions(), checker.unique_state_count()))
}

#[test]
fn model_of_the_data_path_in_small() {
    exhaust("in small", SMALL);
}

#[test]
fn r32_model_of_the_data_path_with_flushes_that_take_no_round() {
    for nodes in [0b00, 0b01] {
        exhaust("early flushes", Bounds { writes_through: Some(nodes), ..SMALL });
    }
    for rule in [Without::R32Member, Without::R32Reign] {
        assert!(break_without(rule, true).is_some(), "nothing broke without {rule:?}");
    }
}

#[test]
#[ignore = "millions of states: tests/run"]
fn model_of_the_data_path_with_two_nodes() {
    exhaust("two nodes", TWO);
}

#[test]
#[ignore = "millions of states: tests/run"]
fn model_of_the_data_path_with_three_nodes() {
    exhaust("three nodes", THREE);
}

#[test]
#[ignore = "wide bounds: tests/run --long"]
fn model_of_the_data_path_with_two_nodes_in_wide_bounds() {
    exhaust("two nodes, wide", Bounds { writes: 3, powers: 2, kills: 2, removals: 2, lapses: 2, ..TWO });
}

/// With both faults in one run, the states are too many for a slice.
#[test]
#[ignore = "wide bounds: tests/run --long"]
fn model_of_the_data_path_with_three_nodes_in_wide_bounds() {
    exhaust("three nodes, a kill", Bounds { kills: 1, ..THREE });
    exhaust("three nodes, a lost lease", Bounds { lapses: 1, ..THREE });
}

#[test]
#[ignore = "wide bounds: tests/run --long"]
fn r32_model_of_the_data_path_with_early_flushes_in_wide_bounds() {
    for nodes in 0..=0b11 {
        exhaust("two nodes, early flushes", Bounds { writes_through: Some(nodes), ..TWO });
    }
    exhaust("three nodes, early flushes", Bounds { writes_through: Some(0b011), ..THREE });
}

#[test]
#[ignore = "millions of states: tests/run"]
fn model_of_the_data_path_fails_without_each_rule() {
    use Without as W;
    let rules = [
        W::R3,
        W::R4Entering,
        W::R4Flush,
        W::R4Set,
        W::R5Flush,
        W::R5Bitmaps,
        W::R5Outside,
        W::R6,
        W::R8,
        W::R9Flush,
        W::R9Promotion,
        W::R10,
        W::R11,
        W::R11Read,
        W::R11Clear,
        W::R12Receiver,
        W::R12Removal,
        W::R12Copy,
        W::R12Join,
        W::R14,
    ];
    let mut survivors = Vec::new();
    for rule in rules {
        // Without `R12Copy`, clients see an error only after more changes of primary than the bounds allow.
        let seen: &[bool] = if rule == W::R12Copy { &[false] } else { &[false, true] };
        for visible_only in seen.iter().copied() {
            let to = if visible_only { "what clients can see" } else { "any invariant" };
            match break_without(rule, visible_only) {
                Some((broken, run, states)) => {
                    let steps = run.len();
                    println!(
                        "MODEL without {rule:?}: {broken:?} after {steps} steps ({to}; {states} states)"
                    );
                }
                None => survivors.push((rule, to)),
            }
        }
    }
    assert!(survivors.is_empty(), "nothing broke without {survivors:?}");
}
