//! The links between the nodes, as `engine/reactor` drives them: production's [`Switchboard`] and [`Detour`] decide.
//!
//! Each node has one reactor. Its sessions queue their frames until the end of its turn. A link and a session's own
//! connection have delays and faults of their own, so either may overtake the other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use blkrepl_core::link::{Batch, Detour, FarEnd, Lane, Route, Switchboard};
use blkrepl_core::types::{Member, Nanos, NodeId};
use blkrepl_core::wire::{PeerMsg, SessionId, Signal};

use crate::clock::{MS, S, Time, US};
use crate::content::at;
use crate::control::queue::Queue;
use crate::fault::FaultKind;
use crate::net::Frame;
use crate::outcome::Invariant;
use crate::rng::Rng;
use crate::world::{Stage, World};

/// One end of a connection in the world of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) volume: usize,
    pub(super) conn: usize,
    pub(super) side: usize,
}

/// One end of a session.
struct Session {
    place: Place,
    id: SessionId,
    ends: [Member; 2],
    detour: Detour,
    queued: Vec<Frame>,
    /// What has arrived on the session's own connection, and on the link.
    own: VecDeque<Frame>,
    carried: VecDeque<Frame>,
    /// How many frames the replica has sent, and has received.
    sent: u64,
    received: u64,
}

impl Session {
    fn node(&self) -> NodeId {
        self.ends[self.place.side].node
    }

    fn is_open(&self, worlds: &[World]) -> bool {
        worlds[self.place.volume].conns[self.place.conn].ends[self.place.side].session.is_some()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Handshake,
    Up,
    Closed,
}

/// A link. Side 0 has dialed.
struct Link {
    ends: [Member; 2],
    phases: [Phase; 2],
    /// The reactor of side 1.
    reactor: u64,
    /// What each side has sent, and has not arrived.
    sent: [VecDeque<(Signal, Vec<Frame>)>; 2],
    last_at: [Time; 2],
}

#[derive(Debug)]
enum Event {
    /// A node's reactor ends a turn.
    Turn(NodeId),
    /// This side of a link is past the handshake.
    Up(u64, usize),
    /// The oldest thing that this side has sent arrives.
    Arrives(u64, usize),
    /// This side hears that the link has ended.
    Closed(u64, usize),
    /// The reactors check their links, and a fault may strike.
    Check,
}

/// The links of all nodes, and all ends of sessions.
pub(super) struct Links {
    rng: Rng,
    queue: Queue<Event>,
    turn_max: Time,
    boards: BTreeMap<NodeId, Switchboard>,
    /// The nodes for which a turn is planned.
    turning: BTreeSet<NodeId>,
    /// The channel of each end that has been used, and the ends that are open, by channel.
    channels: BTreeMap<Place, u64>,
    sessions: BTreeMap<u64, Session>,
    links: Vec<Link>,
}

fn far(member: Member) -> FarEnd {
    FarEnd { member, is_plain: true, path: 0 }
}

impl Links {
    pub(super) fn new(mut rng: Rng, world: &World) -> Self {
        let mut queue = Queue::default();
        queue.push(S, Event::Check);
        let boards = world.ids().map(|id| (id, Switchboard::new(id.0))).collect();
        Self {
            turn_max: rng.pick(&[MS, 4 * MS, 12 * MS]),
            rng,
            queue,
            boards,
            turning: Default::default(),
            channels: Default::default(),
            sessions: Default::default(),
            links: Default::default(),
        }
    }

    pub(super) fn next_at(&self) -> Time {
        self.queue.next_at()
    }

    fn board(&mut self, id: NodeId) -> &mut Switchboard {
        self.boards.get_mut(&id).expect("only data nodes have sessions")
    }

    /// The session at `place`, unless it has ended.
    fn session(&mut self, world: &World, place: Place) -> Option<&mut Session> {
        let ends = world.conns[place.conn].ends;
        let id = ends[place.side].session?;
        let fresh = self.channels.len() as u64;
        let channel = *self.channels.entry(place).or_insert(fresh);
        if channel == fresh {
            let ends = ends.map(|end| Member { node: end.node, incarnation: end.incarnation });
            let peer = ends[1 - place.side];
            self.board(ends[place.side].node).open(channel, far(peer));
            let detour = Detour::new(channel, peer.node, place.side == 0);
            self.sessions.insert(
                channel,
                Session {
                    place,
                    id,
                    ends,
                    detour,
                    queued: Default::default(),
                    own: Default::default(),
                    carried: Default::default(),
                    sent: Default::default(),
                    received: Default::default(),
                },
            );
        }
        self.sessions.get_mut(&channel)
    }

    /// A replica sends a frame.
    pub(super) fn queue(&mut self, world: &World, place: Place, message: &PeerMsg, mut frame: Frame) {
        let Some(session) = self.session(world, place) else { return };
        session.detour.note(message, session.queued.is_empty());
        frame.number = session.sent;
        session.sent += 1;
        session.queued.push(frame);
        let node = session.node();
        self.plan_turn(world.now, node);
    }

    fn plan_turn(&mut self, now: Time, node: NodeId) {
        if self.turning.insert(node) {
            self.queue.push(now + self.rng.between(US, self.turn_max), Event::Turn(node));
        }
    }

    /// A frame or a signal arrives on a session's own connection.
    pub(super) fn arrive(&mut self, worlds: &mut [World], place: Place, frame: Frame) {
        if let Some(session) = self.session(&worlds[place.volume], place) {
            session.own.push_back(frame);
            read(session, worlds);
        }
    }

    /// A process is gone, and with it its ends of the links. Without power, the other ends hear nothing of that.
    pub(super) fn crash(&mut self, world: &mut World, id: NodeId, power: bool) {
        let Some(board) = self.boards.get_mut(&id) else { return };
        *board = Switchboard::new(id.0);
        for link in 0..self.links.len() as u64 {
            if let Some(side) = self.links[at(link)].ends.iter().position(|end| end.node == id) {
                self.shut(world, link, side, !power);
            }
        }
    }

    /// Lets the next thing happen.
    pub(super) fn advance(&mut self, worlds: &mut [World]) {
        let (now, event) = self.queue.pop().expect("a check is always planned");
        let boards = &mut self.boards;
        self.sessions.retain(|channel, session| {
            let is_open = session.is_open(worlds);
            if !is_open {
                boards.entry(session.node()).and_modify(|board| board.leave(*channel));
            }
            is_open
        });
        let until = self.held_until(&worlds[0], &event);
        if until > now {
            return self.queue.push(until, event);
        }
        match event {
            Event::Turn(node) => self.turn(worlds, node),
            Event::Up(link, side) => self.up(&mut worlds[0], link, side),
            Event::Arrives(link, from) => self.arrives(worlds, link, 1 - from),
            Event::Closed(link, side) => self.close(worlds, link, side, true),
            Event::Check => self.check(worlds),
        }
    }

    /// Until when an event waits for a process that stands still, or for the network.
    fn held_until(&self, world: &World, event: &Event) -> Time {
        let (link, to) = match *event {
            Event::Turn(node) => return world.node_ref(node).paused_until,
            Event::Check => return 0,
            Event::Arrives(link, from) => (link, 1 - from),
            Event::Up(link, side) | Event::Closed(link, side) => (link, side),
        };
        let Link { ends, phases, .. } = &self.links[at(link)];
        let is_early = matches!(event, Event::Arrives(..)) && phases[to] == Phase::Handshake;
        let blocked = world.link_ref(ends[1 - to].node, ends[to].node).blocked_until;
        blocked.max(world.node_ref(ends[to].node).paused_until).max(if is_early { world.now + MS } else { 0 })
    }

    fn turn(&mut self, worlds: &mut [World], node: NodeId) {
        self.turning.remove(&node);
        let ready = self.sessions.iter().filter(|(_, s)| s.node() == node && !s.queued.is_empty());
        for channel in ready.map(|(channel, _)| *channel).collect::<Vec<_>>() {
            let mut session = self.sessions.remove(&channel).expect("it was just found");
            self.route(&mut worlds[session.place.volume], &mut session);
            self.sessions.insert(channel, session);
        }
        self.board(node).end_turn();
    }

    fn route(&mut self, world: &mut World, session: &mut Session) {
        let Place { conn, side, .. } = session.place;
        let node = session.node();
        let batch =
            Batch { len: session.queued.iter().map(Frame::len).sum(), must_wait: self.rng.chance(50) };
        let links = &self.links;
        let has_room = self.rng.chance(980);
        let keeps_up = |link| has_room && links[at(link)].phases[side] == Phase::Up;
        let board = self.boards.get_mut(&node).expect("only data nodes have sessions");
        match session.detour.route(board, batch, keeps_up) {
            Route::Own => {}
            Route::Link(lane, signal) => {
                world.stats.saw(if signal.is_some() { "detour begun" } else { "batch carried" });
                self.carry(world, lane, side, std::mem::take(&mut session.queued));
                session.queued.extend(signal.map(Frame::of_signal));
            }
            Route::Return(lane) => {
                world.stats.saw("detour ended");
                self.carry(world, lane, side, vec![Frame::of_signal(Signal::Return)]);
            }
            Route::Offer(signal) => session.queued.push(Frame::of_signal(signal)),
            Route::Bind(link, signal) => self.send(world, link, side, (signal, Vec::new())),
            Route::Dial(reactor) => {
                if board.may_dial(session.detour.channel(), reactor, Nanos(world.now)) {
                    self.dial(world, session.ends, reactor);
                }
            }
        }
        if batch.must_wait {
            return self.plan_turn(world.now, node);
        }
        session.queued.drain(..).for_each(|frame| world.transmit(conn, side, frame));
    }

    fn dial(&mut self, world: &mut World, ends: [Member; 2], reactor: u64) {
        let link = self.links.len() as u64;
        let phases = [Phase::Handshake; 2];
        self.links.push(Link { ends, phases, reactor, sent: Default::default(), last_at: [0; 2] });
        for side in 0..2 {
            self.queue.push(world.now + 4 * world.latency(ends[0].node, ends[1].node), Event::Up(link, side));
        }
    }

    fn up(&mut self, world: &mut World, link: u64, side: usize) {
        let Link { ends, phases, reactor, .. } = self.links[at(link)];
        let node = world.node_ref(ends[side].node);
        let lives = phases[side] == Phase::Handshake && node.is_up() && node.me() == ends[side];
        if lives && self.board(node.id).add(link, far(ends[1 - side]), (side == 0).then_some(reactor)) {
            self.links[at(link)].phases[side] = Phase::Up;
            world.stats.saw("link up");
        } else {
            self.shut(world, link, side, true);
        }
    }

    fn carry(&mut self, world: &mut World, Lane { link, channel }: Lane, side: usize, frames: Vec<Frame>) {
        let len = frames.iter().map(Frame::len).sum();
        self.send(world, link, side, (Signal::Frames { channel, len }, frames));
    }

    fn send(&mut self, world: &mut World, id: u64, side: usize, mut what: (Signal, Vec<Frame>)) {
        let link = &mut self.links[at(id)];
        if link.phases[side] != Phase::Up {
            return;
        }
        let from = link.ends[side].node;
        let to = link.ends[1 - side].node;
        if let Some(frame) = what.1.first_mut() {
            world.damage_on_its_way(from, to, frame);
        }
        link.last_at[side] = link.last_at[side].max(world.now + world.latency(from, to));
        link.sent[side].push_back(what);
        self.queue.push(link.last_at[side], Event::Arrives(id, side));
    }

    fn arrives(&mut self, worlds: &mut [World], id: u64, side: usize) {
        let link = &mut self.links[at(id)];
        let node = link.ends[side].node;
        let is_up = link.phases[side] == Phase::Up;
        let Some((signal, frames)) = link.sent[1 - side].pop_front() else { return };
        if !is_up {
            return;
        }
        let board = self.board(node);
        board.hear(id);
        match signal {
            Signal::Frames { channel, .. } if board.is_bound(id, channel) => {
                let session = self.sessions.get_mut(&channel).expect("a bound channel is open");
                session.carried.extend(frames);
                read(session, worlds);
            }
            Signal::Frames { .. } => worlds[0].stats.saw("frames for an ended session"),
            Signal::Bind { channel, own } => {
                if let Some(answer) = board.handle_bind(id, channel, own) {
                    self.send(&mut worlds[0], id, side, (answer, Vec::new()));
                }
            }
            _ => {}
        }
    }

    /// One side closes its socket. If it `tells`, the other side hears of that behind what was sent before.
    fn shut(&mut self, world: &mut World, id: u64, side: usize, tells: bool) {
        let link = &mut self.links[at(id)];
        if std::mem::replace(&mut link.phases[side], Phase::Closed) != Phase::Closed && tells {
            let arrival = world.now + world.latency(link.ends[side].node, link.ends[1 - side].node);
            self.queue.push(arrival.max(link.last_at[side]), Event::Closed(id, 1 - side));
        }
    }

    /// A reactor closes a link, and ends the link's sessions.
    fn close(&mut self, worlds: &mut [World], link: u64, side: usize, tells: bool) {
        self.shut(&mut worlds[0], link, side, tells);
        let node = self.links[at(link)].ends[side].node;
        for channel in self.board(node).close(link) {
            let session = &self.sessions[&channel];
            let world = &mut worlds[session.place.volume];
            world.note(node, format_args!("ends a session with its link"));
            world.stats.saw("session ended with its link");
            world.close_session(node, session.id);
            world.settle(node);
        }
    }

    fn check(&mut self, worlds: &mut [World]) {
        let now = worlds[0].now;
        self.queue.push(now + self.rng.between(10 * MS, 500 * MS), Event::Check);
        for node in
            worlds[0].ids().filter(|id| worlds[0].node_ref(*id).paused_until <= now).collect::<Vec<_>>()
        {
            for (link, verdict) in self.board(node).check(Nanos(now)) {
                let side = usize::from(self.links[at(link)].ends[0].node != node);
                match verdict {
                    None => self.send(&mut worlds[0], link, side, (Signal::Alive, Vec::new())),
                    Some(_) => {
                        worlds[0].stats.saw("link given up");
                        self.close(worlds, link, side, true);
                    }
                }
            }
        }
        let is_allowed = worlds[0].options.faults.has(FaultKind::ConnectionLoss);
        if is_allowed && matches!(worlds[0].stage, Stage::Faults { .. }) {
            self.strike(worlds);
        }
    }

    /// A link or a session's own connection stalls, as after a lost packet; or a link breaks.
    fn strike(&mut self, worlds: &mut [World]) {
        let open = (0..self.links.len() as u64).filter(|link| self.links[at(*link)].phases == [Phase::Up; 2]);
        let open: Vec<u64> = open.collect();
        let places: Vec<Place> = self.sessions.values().map(|session| session.place).collect();
        if open.is_empty() || places.is_empty() {
            return;
        }
        let id = self.rng.pick(&open);
        let side = at(self.rng.below(2));
        let now = worlds[0].now;
        let link = &mut self.links[at(id)];
        let until = now + self.rng.skewed(MS, 400 * MS);
        match self.rng.below(20) {
            0..7 => link.last_at[side] = link.last_at[side].max(until),
            7..14 => {
                let Place { volume, conn, side } = self.rng.pick(&places);
                let last_at = &mut worlds[volume].conns[conn].last_at[side];
                *last_at = until.max(*last_at);
            }
            14 if worlds[0].node_ref(link.ends[side].node).paused_until <= now => {
                // The end of what this side has sent is lost, and the other side may not hear of the break.
                link.sent[side].truncate(at(self.rng.below(link.sent[side].len() as u64 + 1)));
                let tells = self.rng.chance(700);
                self.close(worlds, id, side, tells);
            }
            _ => {}
        }
    }
}

/// Gives a replica the frames that have arrived for it, and checks their order [R34].
fn read(session: &mut Session, worlds: &mut [World]) {
    while session.is_open(worlds) {
        let detour = &mut session.detour;
        let node = session.ends[session.place.side].node;
        let world = &mut worlds[session.place.volume];
        let is_carried = detour.reads_link() && !session.carried.is_empty();
        let from = if is_carried { &mut session.carried } else { &mut session.own };
        let Some(frame) = (is_carried || detour.reads_own()).then(|| from.pop_front()).flatten() else {
            if !session.own.is_empty() || !session.carried.is_empty() {
                world.stats.saw("frames wait for the other connection");
            }
            return;
        };
        if let Some(signal) = frame.signal() {
            let handled = if is_carried { detour.handle_carried(signal) } else { detour.handle_own(signal) };
            if let Err(misplaced) = handled {
                return world.broke(Invariant::FramesInOrder, format!("{node} finds {misplaced:?}"));
            }
        } else if frame.number == session.received || frame.damaged {
            session.received += 1;
            world.deliver(node, session.id, frame);
        } else {
            let text =
                format!("{node} gets frame {} of a session before frame {}", frame.number, session.received);
            return world.broke(Invariant::FramesInOrder, text);
        }
    }
}
