//! Several volumes on the same nodes. Each volume has a [`World`] of its own, with its replicas, disks, clients, faults
//! and checks. The worlds share the time, the control plane, the network, the fate of each process, and the links.

mod links;

use std::rc::Rc;

use crate::control::ControlOutput;
use crate::operator::volume_of_ticket;
use crate::outcome::{Invariant, Outcome};
use crate::rng::Rng;
use crate::runner::Simulation;
use crate::world::{Notice, Stage, World};
use links::{Links, Place};

/// The worlds of all volumes, advanced together.
pub(crate) struct Several {
    worlds: Vec<World>,
    links: Links,
    /// The readable trace of all worlds.
    text: String,
}

impl Several {
    /// Puts further volumes beside that of `first`, whose nodes have not started yet.
    pub(crate) fn around(seed: u64, first: World) -> Self {
        let mut rng = Rng::new(seed.rotate_left(32));
        let mut worlds = vec![first];
        for number in 1..worlds[0].options.volumes {
            let next = worlds[0].neighbour(number, rng.next());
            worlds.push(next);
        }
        for world in &mut worlds {
            world.notices = Some(Vec::new());
            world.may_strike = false;
        }
        worlds[0].start_all();
        let mut all = Self { links: Links::new(rng, &worlds[0]), worlds, text: String::new() };
        all.settle();
        all
    }

    fn step(&mut self) {
        let times = self.worlds.iter().map(World::next_at).chain([self.links.next_at()]);
        let (at, next) = times.zip(0..).min().expect("there are links");
        self.worlds.iter_mut().for_each(|world| world.set_time(at));
        match self.worlds.get_mut(next) {
            Some(world) => world.advance(),
            None => self.links.advance(&mut self.worlds),
        }
        self.settle();
        if !self.worlds[0].may_strike && self.worlds.iter().all(World::is_served) {
            self.worlds.iter_mut().for_each(|world| world.may_strike = true);
        }
    }

    /// Passes on what the worlds and the control plane have to say, until none has anything left.
    fn settle(&mut self) {
        let control = Rc::clone(&self.worlds[0].control);
        loop {
            if let Some(from) =
                self.worlds.iter().position(|world| world.notices.iter().any(|n| !n.is_empty()))
            {
                for notice in self.worlds[from].notices.replace(Vec::new()).unwrap_or_default() {
                    self.pass_on(from, notice);
                }
                continue;
            }
            let Some(output) = control.borrow_mut().poll() else { break };
            let only = match &output {
                ControlOutput::Outcome { proposal, .. } => Some(proposal.volume),
                ControlOutput::Submitted { ticket, .. } => Some(volume_of_ticket(*ticket)),
                _ => None,
            };
            for world in self.worlds.iter_mut().filter(|world| only.is_none_or(|id| id == world.volume_id)) {
                world.hear(output.clone());
            }
        }
        for (number, world) in self.worlds.iter_mut().enumerate() {
            world.trace.take_lines().lines().for_each(|line| self.text += &format!("vol{number} {line}\n"));
        }
    }

    fn pass_on(&mut self, from: usize, notice: Notice) {
        let place = |conn, side| Place { volume: from, conn, side };
        match notice {
            Notice::Sent { conn, side, message, frame } => {
                self.links.queue(&self.worlds[from], place(conn, side), &message, frame);
            }
            Notice::Arrived { conn, side, frame } => {
                self.links.arrive(&mut self.worlds, place(conn, side), frame);
            }
            Notice::Started(id, nonce) => self.others(from).for_each(|world| _ = world.begin_run(id, nonce)),
            Notice::Crashed(id, power) => {
                self.others(from).for_each(|world| world.end_run(id, power));
                self.links.crash(&mut self.worlds[0], id, power);
            }
            Notice::Paused(id, until) => self.others(from).for_each(|world| world.stand_still(id, until)),
            Notice::Stops(id) => self.others(from).for_each(|world| _ = world.begin_stop(id)),
        }
    }

    fn others(&mut self, but: usize) -> impl Iterator<Item = &mut World> {
        self.worlds.iter_mut().enumerate().filter(move |(number, _)| *number != but).map(|(_, world)| world)
    }
}

impl Simulation for Several {
    fn run(&mut self) {
        while self.worlds.iter().all(|world| world.violation.is_none())
            && self.worlds.iter().any(|world| world.stage != Stage::Over)
        {
            self.step();
        }
    }

    fn broke(&mut self, invariant: Invariant, text: String) {
        self.worlds[0].broke(invariant, text);
    }

    fn outcome(&mut self) -> Outcome {
        let now = self.worlds[0].now;
        let mut all = Outcome { trace: std::mem::take(&mut self.text), ..Outcome::default() };
        for (number, world) in self.worlds.iter_mut().enumerate() {
            let Outcome { violation, stats, hash, trace, .. } = world.outcome();
            all.stats.add(&stats);
            all.hash = all.hash.rotate_left(7) ^ hash;
            all.trace += &trace;
            if let (None, Some(mut violation)) = (&all.violation, violation) {
                violation.text = format!("vol{number}: {}", violation.text);
                all.violation = Some(violation);
            }
        }
        all.stats.simulated = now;
        all
    }
}
