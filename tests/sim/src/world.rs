//! The whole cluster, its clients, and one event after the other.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_cluster::ClusterState;
use blkrepl_core::meta::DataIdentity;
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{ClientInput, ConnId, DiskOpId};
use blkrepl_core::types::{
    Durability, Geometry, Incarnation, NodeId, REGION_SIZE_DEFAULT, VolumeId, VolumeSettings,
};
use blkrepl_core::wire::PeerMsg;
use blkrepl_snapshots::PointId;

use crate::checksums::Checksums;
use crate::client::{Client, ClientEvent};
use crate::clock::{Clock, DRIFT_PPM_MAX, MS, NEVER, S, Time, US};
use crate::content::{BLOCK, SECTORS, at};
use crate::control::queue::Queue;
use crate::control::{ControlOutput, ControlPlane, Model, Run};
use crate::disk::Disk;
use crate::fault::{FaultKind, Strike};
use crate::grants::Fenced;
use crate::history::History;
use crate::lockstep::Real;
use crate::net::{Conn, Frame, Link};
use crate::node::{Mail, Node, Phase};
use crate::operator::Operator;
use crate::options::{BLOCKS_MAX, Options};
use crate::outcome::{Invariant, Outcome, Stats, Violation};
use crate::rng::Rng;
use crate::runner::Simulation;
use crate::services::Services;
use crate::snapshots::Snapshots;
use crate::trace::Trace;

/// The id of the first volume. Further volumes have the next ids.
pub(crate) const FIRST_VOLUME: VolumeId = VolumeId(9);
const _: () = assert!(REGION_SIZE_DEFAULT >= 65536);
/// Most events at one time: more are a circle.
const AT_ONCE_MAX: u64 = 100_000;

/// Something that happens.
#[derive(Debug)]
pub(crate) enum Event {
    /// At a data node, in this run of its process (and for most, of the replica in it).
    Node(NodeId, Life, NodeEvent),
    /// The oldest frame that this end of the connection has sent arrives.
    Frame(usize, usize),
    /// This end hears that the other is closed.
    Closed(usize, usize),
    Client(usize, ClientEvent),
    Strike(u32),
    /// A process that is down is started.
    Start(NodeId),
    /// The data object is one machine away: an operator looks at what cannot be used.
    Operator,
    /// An operator sees whether all replicas are ready for so many blocks, and gives up at that time.
    Resize(u64, Time),
    /// The checks of everything at once, and the next phase if it is time.
    Check,
    /// Supervisors, their nodes and the operator of services take a turn.
    Services,
    /// The nodes say how often their metadata was written.
    NoteWrites,
    /// An operator copies a disk, or puts a copy back.
    Restore,
    /// The operator of snapshots takes a turn.
    Snapshots,
    /// That operator ends the hold for a point in several volumes.
    Cut(NodeId, PointId),
    /// The operator of grants takes a turn.
    Grants,
    /// The operator of checksums takes a turn.
    Checksums,
    /// The nodes draw new turns for resyncs, until that time and from this seed.
    Turns(Time, u64),
}

/// What the world of one volume tells [`Several`](crate::several::Several).
pub(crate) enum Notice {
    /// A process has started, with this random number.
    Started(NodeId, u64),
    /// A process is gone; true: with the machine's power.
    Crashed(NodeId, bool),
    Paused(NodeId, Time),
    /// A process begins a clean stop.
    Stops(NodeId),
    /// This end of a connection has a frame to send.
    Sent {
        conn: usize,
        side: usize,
        message: PeerMsg,
        frame: Frame,
    },
    /// A frame or a signal has arrived at this end of a connection.
    Arrived {
        conn: usize,
        side: usize,
        frame: Frame,
    },
}

/// A run of a node's process, and of the replica in it, which may be made anew while the process goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Life {
    pub(crate) boot: u64,
    pub(crate) replica: u64,
}

/// Something that happens at a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Tick,
    /// The copier works.
    Pump,
    EndBatch,
    Disk(DiskOpId),
    Open,
    Mail,
    Dial(NodeId),
    /// A connection is there: this end of it goes to the replica.
    Up(usize, usize),
    Request(ConnId, usize),
    ClientGone(ConnId),
    /// A replica is to be made anew, by then.
    Recreate(Time),
    /// The replica gets the newest turns.
    Turns,
    /// The process ends by itself.
    Exit,
}

/// How far a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The volume does not exist, or is not served yet.
    Founding,
    /// Faults strike until then.
    Faults {
        until: Time,
    },
    /// Faults are over: everything has to come back by then.
    Healing {
        by: Time,
    },
    /// The clients have stopped; what is under way ends, then everything is compared.
    Ending {
        at: Time,
        by: Time,
    },
    Over,
}

/// What is drawn once per run.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) data: u64,
    pub(crate) geometry: Geometry,
    pub(crate) settings: VolumeSettings,
    pub(crate) lease: Duration,
    pub(crate) clients: u64,
    /// Pace of the clients: mean pause between two bursts of one client.
    pub(crate) pause: Time,
    pub(crate) burst_max: u64,
    pub(crate) reads: u64,
    pub(crate) flushes: u64,
    pub(crate) partial: u64,
    pub(crate) hot_blocks: u64,
    /// How long faults strike.
    pub(crate) faults_for: Time,
    pub(crate) net_max: Time,
    pub(crate) disk_max: Time,
}

impl Shape {
    fn draw(rng: &mut Rng, options: &Options) -> Self {
        let data = if rng.chance(300) { 3 } else { 2 };
        let blocks = rng.pick(&[24, 48, 64, 128]);
        let blocks = options.blocks.unwrap_or(blocks).clamp(1, BLOCKS_MAX);
        let ms = |n: u64| Duration::from_millis(n);
        let peer_timeout = ms(rng.pick(&[200, 300, 500, 1000]));
        let settings = VolumeSettings {
            durability: if rng.chance(100) { Durability::Always } else { Durability::Flush },
            peer_timeout,
            disk_timeout: ms(rng.pick(&[1500, 4000, 30_000])),
            intent_regions_max: u32::try_from(rng.pick(&[1, 2, 4, 256])).expect("small"),
            resync_window_bytes: u32::try_from(rng.pick(&[4096, 65536, 4 << 20])).expect("small"),
            resync_latency_budget: ms(rng.pick(&[1, 10, 1000])),
            checksums: options.checksums && rng.chance(850),
        };
        let clients = rng.between(1, 4);
        // A run of a service takes some seconds to lapse.
        let faults_for = (rng.between(4, 16) + if options.services { 10 } else { 0 }) * S;
        let burst_max = rng.pick(&[1_u64, 2, 6, 16]);
        let per_client = (u64::from(options.ops) / clients).max(1);
        Self {
            data: options.data_nodes.map_or(data, u64::from).clamp(2, 3),
            geometry: Geometry::new(blocks * BLOCK, 4096, 65536).expect("sound sizes"),
            settings,
            lease: ms(rng.pick(&[300, 500, 1000, 1500])),
            clients,
            // So that the operations last about as long as the faults.
            pause: faults_for * burst_max.div_ceil(2) / per_client,
            burst_max,
            reads: rng.between(100, 600),
            flushes: rng.between(10, 120),
            partial: rng.between(0, 500),
            hot_blocks: rng.pick(&[2, 6, 24]),
            faults_for: faults_for * if options.lulls { 15 } else { 1 },
            net_max: rng.pick(&[100 * US, 500 * US, 3 * MS]),
            disk_max: rng.pick(&[200 * US, MS, 5 * MS]),
        }
    }
}

/// The simulated cluster with one volume and its clients, advanced one event at a time.
pub(crate) struct World {
    pub(crate) volume_id: VolumeId,
    /// What the other volumes have not heard yet; `None` if there are none.
    pub(crate) notices: Option<Vec<Notice>>,
    /// False while another volume is not served yet.
    pub(crate) may_strike: bool,
    pub(crate) now: Time,
    /// Events at this time so far.
    at_once: u64,
    pub(crate) rng: Rng,
    pub(crate) options: Options,
    pub(crate) shape: Shape,
    pub(crate) stage: Stage,
    pub(crate) queue: Queue<Event>,
    pub(crate) control: Rc<RefCell<dyn ControlPlane>>,
    pub(crate) committed: Arc<ClusterState>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) witness_up: bool,
    pub(crate) witness_boot: u64,
    pub(crate) conns: Vec<Conn>,
    pub(crate) links: Rc<RefCell<Vec<Link>>>,
    pub(crate) clients: Vec<Client>,
    pub(crate) history: History,
    pub(crate) operator: Operator,
    pub(crate) services: Option<Services>,
    pub(crate) snapshots: Snapshots,
    pub(crate) checksums: Checksums,
    pub(crate) fenced: Fenced,
    /// Draws what a disk, a session or a sentry is like, apart from the schedule.
    pub(crate) traits: Rng,
    pub(crate) strikes: Vec<Strike>,
    pub(crate) struck: Vec<bool>,
    pub(crate) stats: Stats,
    pub(crate) trace: Trace,
    pub(crate) violation: Option<Violation>,
    /// The newest reign in which an answer was given.
    pub(crate) answered_reign: u64,
    /// Number of answered requests at the last check of whether the clients make progress.
    pub(crate) answered_seen: u64,
    pub(crate) served_at: Time,
}

impl World {
    /// A world around the modelled control plane. No node has started.
    pub(crate) fn new(seed: u64, options: &Options) -> Self {
        let mut rng = Rng::new(seed);
        let shape = Shape::draw(&mut rng, options);
        let control = Rc::new(RefCell::new(Model::new(rng.fork(), shape.data, shape.lease)));
        Self::around(control, FIRST_VOLUME, seed, rng, shape, options)
    }

    /// A world around the control plane of production.
    pub(crate) fn lockstep(seed: u64, options: &Options) -> Self {
        let mut rng = Rng::new(seed);
        let shape = Shape::draw(&mut rng, options);
        let control = Rc::new(RefCell::new(Real::new(rng.fork(), shape.data, shape.lease)));
        Self::around(control, FIRST_VOLUME, seed, rng, shape, options)
    }

    /// The world of the volume with this number, on the machines of this world.
    pub(crate) fn neighbour(&self, number: u8, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let Shape { data, lease, faults_for, net_max, .. } = self.shape;
        let own = Shape::draw(&mut rng, &self.options);
        let pause = own.pause * (faults_for / S) / (own.faults_for / S);
        let shape = Shape { data, lease, faults_for, net_max, pause, ..own };
        let volume_id = VolumeId(FIRST_VOLUME.0 + u128::from(number));
        let mut next = Self::around(Rc::clone(&self.control), volume_id, seed, rng, shape, &self.options);
        next.nodes.iter_mut().zip(&self.nodes).for_each(|(node, same)| node.clock = same.clock);
        Self { links: Rc::clone(&self.links), ..next }
    }

    fn around(
        control: Rc<RefCell<dyn ControlPlane>>,
        volume_id: VolumeId,
        seed: u64,
        mut rng: Rng,
        shape: Shape,
        options: &Options,
    ) -> Self {
        let ppm = |rng: &mut Rng| {
            let half = DRIFT_PPM_MAX.unsigned_abs();
            i64::try_from(rng.between(0, 2 * half)).unwrap_or(0) - DRIFT_PPM_MAX
        };
        let committed = control.borrow().committed();
        let boots = control.borrow().boots();
        let drifts = rng.chance(500);
        let mut nodes = Vec::new();
        for id in 1..=shape.data {
            let drawn = ppm(&mut rng);
            let clock = Clock::new(0, rng.between(1, 900) * S, if drifts { drawn } else { 0 });
            let disk = Disk::blank(
                shape.geometry,
                volume_id,
                DataIdentity([u8::try_from(id).expect("few nodes"); 32]),
            );
            let mut node = Node::new(NodeId(id), clock, disk);
            node.incarnation.boot = boots;
            node.starts = boots;
            nodes.push(node);
        }
        let links = at(shape.data + 2);
        let sectors = shape.geometry.blocks() * SECTORS;
        let clients = (0..shape.clients).map(|_| Client::new(shape.data, &mut rng)).collect();
        let mut world = Self {
            volume_id,
            notices: None,
            may_strike: true,
            now: 0,
            at_once: 0,
            options: options.clone(),
            stage: Stage::Founding,
            queue: Queue::default(),
            control,
            committed,
            nodes,
            witness_up: false,
            witness_boot: boots,
            conns: Vec::new(),
            links: Rc::new(RefCell::new(vec![Link::default(); links * links])),
            clients,
            history: History::new(sectors),
            operator: Operator::default(),
            services: options.services.then(|| Services::new(seed)),
            snapshots: Snapshots::new(seed),
            checksums: Checksums::new(seed),
            fenced: Fenced::new(),
            traits: Rng::new(!seed),
            strikes: Vec::new(),
            struck: Vec::new(),
            stats: Stats::default(),
            trace: Trace::new(options.trace),
            violation: None,
            answered_reign: 0,
            answered_seen: 0,
            served_at: 0,
            rng,
            shape,
        };
        world.queue.push(10 * MS, Event::Check);
        world
    }

    // Who is who.

    pub(crate) fn witness(&self) -> NodeId {
        NodeId(self.shape.data + 1)
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[at(id.0 - 1)]
    }

    pub(crate) fn node_ref(&self, id: NodeId) -> &Node {
        &self.nodes[at(id.0 - 1)]
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.shape.data).map(NodeId)
    }

    pub(crate) fn control(&self) -> RefMut<'_, dyn ControlPlane + 'static> {
        self.control.borrow_mut()
    }

    pub(crate) fn link(&self, from: NodeId, to: NodeId) -> RefMut<'_, Link> {
        let width = at(self.shape.data + 2);
        RefMut::map(self.links.borrow_mut(), |links| &mut links[at(from.0) * width + at(to.0)])
    }

    pub(crate) fn link_ref(&self, from: NodeId, to: NodeId) -> Link {
        *self.link(from, to)
    }

    // What goes wrong, and what is seen.

    pub(crate) fn broke(&mut self, invariant: Invariant, text: String) {
        if self.violation.is_none() {
            self.trace.line(self.now, "BROKEN", format_args!("{invariant}: {text}"));
            self.violation = Some(Violation { invariant, text, at: self.now });
        }
    }

    pub(crate) fn note(&mut self, who: impl std::fmt::Display, what: std::fmt::Arguments<'_>) {
        self.trace.line(self.now, who, what);
    }

    // The loop.

    pub(crate) fn schedule(&mut self, after: Time, event: Event) {
        self.queue.push(self.now + after, event);
    }

    pub(crate) fn at_node(&mut self, after: Time, node: NodeId, event: NodeEvent) {
        let life = self.node_ref(node).life();
        self.schedule(after, Event::Node(node, life, event));
    }

    /// When the next thing happens, here or in the control plane.
    pub(crate) fn next_at(&self) -> Time {
        self.control().deadline().min(self.queue.next_at())
    }

    pub(crate) fn set_time(&mut self, at: Time) {
        assert!(at < NEVER, "nothing is left to happen");
        if std::mem::replace(&mut self.now, at) != at {
            self.at_once = 0;
        }
    }

    /// Lets the next thing happen, in a world that is alone.
    pub(crate) fn step(&mut self) {
        self.set_time(self.next_at());
        self.advance();
        self.hear_control();
        self.hear_services();
    }

    /// Runs the control plane, or else the event that is due.
    pub(crate) fn advance(&mut self) {
        if self.control().deadline() <= self.now {
            self.control().advance(self.now);
            self.trace.mix(&[1, self.now]);
        } else if let Some((_, event)) = self.queue.pop() {
            self.at_once += 1;
            if self.at_once > AT_ONCE_MAX {
                let text = format!("{AT_ONCE_MAX} events at one time, the last one {event:?}");
                return self.broke(Invariant::Liveness, text);
            }
            self.stats.events += 1;
            self.handle(event);
        }
    }

    /// Tells the other volumes, if there are any.
    pub(crate) fn tell(&mut self, notice: Notice) {
        if let Some(notices) = &mut self.notices {
            notices.push(notice);
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Node(id, life, event) => {
                let n = self.node_ref(id);
                let of_process = matches!(
                    event,
                    NodeEvent::Mail | NodeEvent::Open | NodeEvent::Recreate(_) | NodeEvent::Exit
                );
                if !n.is_up() || n.life().boot != life.boot || (!of_process && n.life() != life) {
                    return;
                }
                if n.paused_until > self.now {
                    let until = n.paused_until;
                    return self.queue.push(until, Event::Node(id, life, event));
                }
                self.handle_node(id, event);
            }
            Event::Frame(conn, from) => self.frame_arrives(conn, from),
            Event::Closed(conn, side) => self.hears_of_close(conn, side),
            Event::Client(client, event) => self.handle_client(client, event),
            Event::Strike(number) => self.strike(number),
            Event::Start(id) => self.start(id),
            Event::Operator => self.operate(),
            Event::Resize(blocks, by) => self.resize(blocks, by),
            Event::NoteWrites => self.note_writes(),
            Event::Restore => self.restore(),
            Event::Snapshots => self.use_snapshots(),
            Event::Checksums => self.use_checksums(),
            Event::Grants => self.use_grants(),
            Event::Cut(id, point) => self.cut(id, point),
            Event::Turns(until, seed) => self.draw_turns(until, seed),
            Event::Check => self.check(),
            Event::Services => self.tick_services(),
        }
    }

    fn handle_node(&mut self, id: NodeId, event: NodeEvent) {
        match event {
            NodeEvent::Tick => self.tick(id),
            NodeEvent::EndBatch => self.settle(id),
            NodeEvent::Pump => self.pump_copier(id),
            NodeEvent::Disk(op) => self.disk_done(id, op),
            NodeEvent::Open => self.open(id),
            NodeEvent::Mail => self.read_mail(id),
            NodeEvent::Dial(peer) => self.dial(id, peer),
            NodeEvent::Up(conn, side) => self.session_up(id, conn, side),
            NodeEvent::Request(conn, op) => self.request_arrives(id, conn, op),
            NodeEvent::ClientGone(conn) => {
                if !mutated(Mutation::R24) && self.node(id).clients.remove(&conn).is_some() {
                    self.client_input(id, ClientInput::Closed(conn));
                }
            }
            NodeEvent::Recreate(by) => self.recreate(id, by),
            NodeEvent::Turns => self.give_turns(id),
            NodeEvent::Exit => self.crash(id, false),
        }
    }

    /// Takes what the control plane has to say.
    pub(crate) fn hear_control(&mut self) {
        loop {
            let Some(output) = self.control().poll() else { return };
            self.hear(output);
        }
    }

    pub(crate) fn hear(&mut self, output: ControlOutput) {
        match output {
            ControlOutput::Update { node, state, lease } => {
                if node != self.witness() {
                    self.tell_services(node, &state, &lease);
                    self.post(node, Mail::Update(state, lease));
                }
            }
            ControlOutput::Outcome { node, proposal, outcome } => {
                self.post(node, Mail::Outcome(proposal, outcome));
            }
            ControlOutput::Submitted { node, ticket, result } => self.submitted(node, ticket, &result),
            ControlOutput::Committed { state } => {
                if let Some(services) = &mut self.services {
                    services.commit(self.now, &state);
                }
                self.committed(state);
            }
            ControlOutput::Refused { node, reason } => {
                self.broke(Invariant::Liveness, format!("{node} is refused by its own cluster: {reason}"));
            }
        }
    }

    pub(crate) fn post(&mut self, node: NodeId, mail: Mail) {
        let delay = self.rng.skewed(5 * US, 500 * US);
        let at = (self.now + delay).max(self.node_ref(node).mail_at);
        let n = self.node(node);
        n.mail_at = at;
        n.mail.push_back(mail);
        let life = n.life();
        self.queue.push(at, Event::Node(node, life, NodeEvent::Mail));
    }

    // Processes.

    pub(crate) fn start_all(&mut self) {
        (1..=self.shape.data + 1).for_each(|id| self.start(NodeId(id)));
    }

    pub(crate) fn is_up(&self, id: NodeId) -> bool {
        if id == self.witness() { self.witness_up } else { self.node_ref(id).is_up() }
    }

    /// Starts a node's process, unless it runs: a new incarnation.
    pub(crate) fn start(&mut self, id: NodeId) {
        let nonce = self.rng.next();
        if !self.is_up(id) {
            let run = self.begin_run(id, nonce);
            self.control().start(self.now, id, run);
            self.tell(Notice::Started(id, nonce));
        }
    }

    /// What the start of a process means for this volume.
    pub(crate) fn begin_run(&mut self, id: NodeId, nonce: u64) -> Run {
        if id == self.witness() {
            self.witness_up = true;
            self.witness_boot += 1;
            let incarnation = Incarnation::of_start(self.witness_boot, nonce);
            return Run { incarnation, os_boot: 1, clock: Clock::new(0, S, 0) };
        }
        let n = self.node(id);
        n.starts += 1;
        n.incarnation = Incarnation::of_start(n.starts, nonce);
        n.phase = Phase::Waiting;
        n.failed_before = None;
        let incarnation = n.incarnation;
        let os_boot = n.os_boot;
        let clock = n.clock;
        self.note(id, format_args!("starts as {incarnation}"));
        self.trace.mix(&[2, id.0, incarnation.boot]);
        Run { incarnation, os_boot, clock }
    }

    /// Counts a strike that took effect.
    pub(crate) fn count(&mut self, kind: FaultKind) {
        *self.stats.faults.entry(kind).or_default() += 1;
    }
}

impl Simulation for World {
    fn run(&mut self) {
        while self.violation.is_none() && self.stage != Stage::Over {
            self.step();
        }
    }

    fn broke(&mut self, invariant: Invariant, text: String) {
        Self::broke(self, invariant, text);
    }

    fn outcome(&mut self) -> Outcome {
        self.stats.simulated = self.now;
        self.stats.excused_reads = self.history.excused_reads;
        let trace = std::mem::replace(&mut self.trace, Trace::new(false));
        let (hash, trace) = trace.finish();
        let strikes = (0u32..).zip(&self.strikes).zip(&self.struck);
        let strikes = strikes.map(|((n, s), took)| (n, s.at, s.kind, *took)).collect();
        Outcome { violation: self.violation.take(), stats: self.stats.clone(), hash, trace, strikes }
    }
}
