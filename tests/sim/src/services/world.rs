//! Services in the whole cluster: every data node runs them.

use std::sync::Arc;

use blkrepl_cluster::{ClusterOp, ClusterState, LeaseSnapshot};
use blkrepl_core::types::NodeId;

use super::{Outage, Output, TICK};
use crate::clock::{MS, S, Time};
use crate::control::Disturbance;
use crate::fault::FaultKind;
use crate::outcome::Invariant;
use crate::world::{Event, World};

impl World {
    pub(crate) fn tick_services(&mut self) {
        let awake = self.nodes.iter().filter(|n| n.is_up() && n.paused_until <= self.now);
        let awake: Vec<_> = awake.map(|n| n.me().node).collect();
        let Some(services) = &mut self.services else { return };
        services.tick(self.now, &awake);
        if services.is_late() {
            let text = format!("not every service runs after faults ended: {}", services.picture());
            self.broke(Invariant::Liveness, text);
        }
        self.schedule(TICK, Event::Services);
    }

    pub(crate) fn tell_services(&mut self, id: NodeId, state: &Arc<ClusterState>, lease: &LeaseSnapshot) {
        let n = self.node_ref(id);
        let is_up = n.is_up();
        let me = n.me();
        let clock = n.clock;
        if let Some(services) = self.services.as_mut()
            && is_up
        {
            services.hear(self.now, me, clock, state, lease);
        }
    }

    /// Does what the services ask for.
    pub(crate) fn hear_services(&mut self) {
        let Some(services) = &mut self.services else { return };
        for output in services.take_outputs() {
            match output {
                Output::Submit(at, op) => {
                    self.note("SERVICE", format_args!("{op:?}"));
                    self.submit(at, "service", ClusterOp::Service(op));
                }
                Output::Reset(id) => {
                    self.crash(id, true);
                    self.start_later(id, S);
                }
                Output::Outage(id, outage, length) => self.take_away(id, outage, length),
                Output::Saw(what, text) => {
                    self.stats.saw(what);
                    self.note("SERVICE", format_args!("{what}: {text}"));
                }
                Output::Broken(invariant, text) => self.broke(invariant, text),
            }
        }
    }

    fn take_away(&mut self, id: NodeId, outage: Outage, length: Time) {
        let kind = match outage {
            Outage::Pause => FaultKind::Pause,
            Outage::Isolate => FaultKind::Isolate,
            Outage::Crash => FaultKind::Crash,
            Outage::PowerLoss => FaultKind::PowerLoss,
        };
        if !self.options.faults.has(kind) || !self.node_ref(id).is_up() {
            return;
        }
        self.count(kind);
        self.note("FAULT", format_args!("{} of {id} for {} ms", kind.name(), length / MS));
        // A slow log leaves time for the node's return between the leader's judgement and its commit.
        let slow = FaultKind::SlowControl;
        if self.options.always.has(slow) || self.options.faults.has(slow) && self.rng.chance(300) {
            let factor = self.rng.between(10, 40);
            let until = self.now + length + S;
            self.control().disturb(self.now, Disturbance::Slow { factor, until });
        }
        match outage {
            Outage::Pause => self.pause(id, self.now + length),
            Outage::Isolate => self.isolate(id, self.now + length),
            Outage::Crash | Outage::PowerLoss => {
                self.crash(id, kind == FaultKind::PowerLoss);
                self.start_later(id, length);
            }
        }
    }
}
