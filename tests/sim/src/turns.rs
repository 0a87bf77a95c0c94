//! The queue of resyncs, as a replica sees it on a node with many volumes: turns come and go at any moment.

use blkrepl_core::types::{NodeId, WINDOW_SHARES};

use crate::clock::{MS, S, Time};
use crate::rng::Rng;
use crate::world::{Event, NodeEvent, World};

impl World {
    /// For a while, every node gives and withholds turns at random.
    pub(crate) fn strike_turns(&mut self, rng: &mut Rng) -> bool {
        self.draw_turns(self.now + rng.skewed(500 * MS, 16 * S), rng.next());
        true
    }

    /// Gives each replica new turns. From `until` on, every resync has a whole window again.
    pub(crate) fn draw_turns(&mut self, until: Time, seed: u64) {
        let mut rng = Rng::new(seed);
        let is_over = self.now >= until;
        for id in self.ids() {
            let mut draw = || if is_over { WINDOW_SHARES } else { rng.pick(&[0, 0, 0, 1, 5, WINDOW_SHARES]) };
            let turns = self.ids().map(|target| (target, draw())).filter(|(_, shares)| *shares > 0).collect();
            self.node(id).turns = turns;
            self.at_node(0, id, NodeEvent::Turns);
        }
        if !is_over {
            self.schedule(rng.skewed(MS, 2 * S), Event::Turns(until, rng.next()));
        }
    }

    pub(crate) fn give_turns(&mut self, id: NodeId) {
        let turns = self.node_ref(id).turns.clone();
        self.note(id, format_args!("has the turns {turns:?}"));
        self.input(id, |replica, now| replica.set_resync_turns(now, turns));
        let peers = self.node_ref(id).replica.as_ref().map(|replica| replica.status().peers);
        for peer in peers.unwrap_or_default() {
            if peer.resync_waits.is_some_and(|waits| waits.ahead.is_some()) {
                self.stats.saw(if peer.resync.is_some() { "resync lost its turn" } else { "resync queued" });
            }
        }
    }
}
