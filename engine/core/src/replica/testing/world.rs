//! The test world: simulated nodes, links and a committed config, advanced one step at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::meta::{DataIdentity, Image, Part, Superblock};
use crate::types::{
    BlockIndex, BlockRange, ClusterId, ConfigView, ConfiguredReplica, Epoch, Extent, Geometry, Incarnation,
    LineageId, LogIndex, Member, Nanos, NodeId, Proposal, ProposalId, ProposalOutcome, Reign, ReplicaSlot,
    SlotSet, VolumeId, VolumeSettings,
};
use crate::wire::{BaseContent, BufId, PROTOCOL_VERSION_MAX, Payload, PeerMsg, SessionId};

use super::super::io::{
    ClientInput, ClientOp, ClientRequest, ConnId, Cookie, DiskOp, DiskRequest, Event, Lease, Output,
    PeerInput, ReplyData, SumsContext,
};
use super::super::{Boot, RecentMemory, Replica, SumsCache, Verified};
use super::breaks::{is_large, kind_of};
use super::history::{Change, Flushable};
use super::{History, Rng, TestDisk};

pub(in crate::replica) const BLOCK: u64 = 4096;
const LEASE: u64 = 1_500_000_000;

pub(in crate::replica) fn node(n: u64) -> NodeId {
    NodeId(n)
}

#[derive(Debug, Clone)]
pub(in crate::replica) struct Options {
    pub(in crate::replica) replicas: u64,
    pub(in crate::replica) blocks: u64,
    pub(in crate::replica) seed: u64,
    pub(in crate::replica) settings: VolumeSettings,
    /// The nodes that take their disks for disks without a volatile cache. These disks have one all the same.
    pub(in crate::replica) writes_through: &'static [u64],
    /// The protocol version of all sessions.
    pub(in crate::replica) version: u16,
    /// The bytes of sums that each replica may keep in memory.
    pub(in crate::replica) sums_cache: u64,
    /// A replica that starts may record hashes as its sums.
    pub(in crate::replica) hashes: bool,
    pub(in crate::replica) intent_keep: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let settings = VolumeSettings { intent_regions_max: 64, ..VolumeSettings::default() };
        Self {
            replicas: 2,
            blocks: 64,
            seed: 1,
            settings,
            writes_through: &[],
            version: PROTOCOL_VERSION_MAX,
            sums_cache: 1 << 20,
            hashes: true,
            intent_keep: Duration::ZERO,
        }
    }
}

/// Selects disk operations that do not complete while the `Hang` is set on their node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::replica) enum Hang {
    Read,
    /// Writes to this block.
    Write(u64),
    Flush,
    /// Metadata writes whose offset lies in this range (start, end).
    Meta(u64, u64),
}

impl Hang {
    fn holds(self, op: &DiskOp) -> bool {
        match (self, op) {
            (Self::Read, DiskOp::Read { .. }) | (Self::Flush, DiskOp::Flush) => true,
            (Self::Write(block), DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. }) => {
                blocks.contains(BlockIndex(block))
            }
            (Self::Meta(from, to), DiskOp::MetaWrite { offset, .. }) => (from..to).contains(offset),
            _ => false,
        }
    }
}

#[derive(Debug)]
pub(super) struct Buf {
    pub(super) tags: Vec<u64>,
    refs: u32,
}

/// A client request that has not been answered yet.
#[derive(Debug, Clone)]
pub(super) enum Asked {
    Write(Vec<(u64, Change)>),
    Read { first: u64 },
    Extents { first: u64 },
    Flush(Flushable),
}

#[derive(Debug)]
pub(in crate::replica) struct Node {
    pub(in crate::replica) replica: Option<Replica>,
    pub(in crate::replica) incarnation: Incarnation,
    pub(in crate::replica) disk: TestDisk,
    pub(super) os_boot: u128,
    /// A power loss leaves it as it is, so that the replica has to notice the new boot.
    pub(super) recent: Option<RecentMemory>,
    pub(in crate::replica) pending: VecDeque<DiskRequest>,
    pub(in crate::replica) disk_paused: bool,
    pub(in crate::replica) hangs: Vec<Hang>,
    /// The node is cut off from the control plane: it gets no config, no lease and no outcome of a proposal.
    pub(in crate::replica) cut_off: bool,
    seen: LogIndex,
    pub(super) outcomes: VecDeque<(ProposalId, ProposalOutcome)>,
    pub(super) bufs: BTreeMap<u32, Buf>,
    next_buf: u32,
    pub(in crate::replica) lease_until: u64,
    pub(super) asked: BTreeMap<(ConnId, Cookie), Asked>,
    next_cookie: u64,
    conn: u64,
    pub(in crate::replica) events: Vec<Event>,
    pub(super) verified: Vec<Verified>,
    pub(in crate::replica) stopped: bool,
}

impl Node {
    /// The indices in `pending` of the disk requests that are neither paused nor hung.
    fn returning(&self) -> Vec<usize> {
        let returns = |r: &DiskRequest| !self.disk_paused && !self.hangs.iter().any(|h| h.holds(&r.op));
        (0..self.pending.len()).filter(|at| returns(&self.pending[*at])).collect()
    }

    /// Asserts that `op` overlaps no disk write in flight [R7].
    fn assert_alone(&self, op: &DiskOp) {
        let written = |op: &DiskOp| match op {
            DiskOp::Write { blocks, .. } | DiskOp::Zero { blocks, .. } => Some(*blocks),
            _ => None,
        };
        let Some(blocks) = written(op) else { return };
        let other = self.pending.iter().find(|r| written(&r.op).is_some_and(|b| b.overlaps(&blocks)));
        assert!(other.is_none(), "two disk writes on one block [R7]: {other:?} and {op:?}");
    }
}

/// A message and the content that it carries.
pub(super) type OnWire = (PeerMsg, Option<Vec<u64>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Link(pub(super) NodeId, pub(super) NodeId);

#[derive(Debug)]
pub(in crate::replica) struct World {
    pub(in crate::replica) nodes: BTreeMap<NodeId, Node>,
    pub(super) options: Options,
    pub(in crate::replica) config: ConfigView,
    pub(super) slots_used: SlotSet,
    pub(in crate::replica) history: History,
    pub(in crate::replica) rng: Rng,
    pub(in crate::replica) now: u64,
    /// Messages under way, per direction, with their content copied out of the sender's buffers.
    pub(super) wires: BTreeMap<Link, VecDeque<OnWire>>,
    pub(super) sessions: BTreeMap<Link, SessionId>,
    pub(super) cut: BTreeSet<Link>,
    pub(super) silent: BTreeSet<Link>,
    /// Links that lose large packets. As in TCP, all later messages wait behind a lost packet.
    pub(super) narrow: BTreeSet<Link>,
    /// The block ranges that were sent as repair copies, which need no intent bit.
    pub(super) repairs: Vec<BlockRange>,
    pub(super) replaced: bool,
    /// The value of `Boot::failed` for the next replica that is started.
    pub(in crate::replica) failed: Option<String>,
    pub(in crate::replica) clogged: BTreeSet<NodeId>,
    next_session: u64,
    pub(super) next_tag: u64,
    pub(in crate::replica) proposals: Vec<(NodeId, Proposal)>,
    pub(in crate::replica) hold_proposals: bool,
    pub(in crate::replica) sent: BTreeMap<&'static str, u64>,
    pub(in crate::replica) acked_writes: u64,
    pub(in crate::replica) acked_flushes: u64,
    /// The last block status that a client was told.
    pub(in crate::replica) extents: Vec<Extent>,
    /// An error reply to a client does not fail the test.
    pub(in crate::replica) errors_allowed: bool,
    /// The number of error replies.
    pub(super) errors: u64,
}

impl World {
    /// Creates a volume with node 1 as primary and only member. The other replicas are new and all zeroes.
    pub(in crate::replica) fn new(options: &Options) -> Self {
        let geometry = Geometry::new(options.blocks * BLOCK, 4096, 65536).unwrap();
        let replicas = (1..=options.replicas).map(|n| ConfiguredReplica {
            node: node(n),
            slot: ReplicaSlot(u8::try_from(n - 1).unwrap()),
            since: Epoch(0),
            last_member: None,
        });
        let first = Member { node: node(1), incarnation: Incarnation { boot: 1, nonce: 1 } };
        let mut config = ConfigView {
            index: LogIndex(1),
            cluster: ClusterId(7),
            volume: VolumeId(9),
            epoch: Epoch(1),
            reign: Reign(1),
            primary: Some(first),
            in_sync: vec![first],
            replicas: replicas.collect(),
            lineage: LineageId(100),
            history: Vec::new(),
            geometry,
            settings: options.settings,
        };
        config.replicas[0].last_member = Some(first.incarnation);
        let mut world = Self {
            nodes: BTreeMap::new(),
            options: options.clone(),
            config,
            slots_used: SlotSet((1 << options.replicas) - 1),
            history: History::default(),
            rng: Rng::new(options.seed),
            now: 1_000_000_000,
            wires: BTreeMap::new(),
            sessions: BTreeMap::new(),
            cut: BTreeSet::new(),
            silent: BTreeSet::new(),
            narrow: BTreeSet::new(),
            repairs: Vec::new(),
            replaced: false,
            failed: None,
            clogged: BTreeSet::new(),
            next_session: 1,
            next_tag: 1,
            proposals: Vec::new(),
            hold_proposals: false,
            sent: BTreeMap::new(),
            acked_writes: 0,
            acked_flushes: 0,
            extents: Vec::new(),
            errors_allowed: false,
            errors: 0,
        };
        for n in 1..=options.replicas {
            world.add_node(node(n));
        }
        world
    }

    /// The disk of a new replica: all zeroes, with new metadata.
    pub(super) fn blank_disk(&self, id: NodeId) -> TestDisk {
        let geometry = self.config.geometry;
        let mine = self.config.slot(id).unwrap();
        // The first primary of a new volume is recorded as a member when its metadata is created.
        let first = if self.config.epoch == Epoch(1) { self.config.member(id) } else { None };
        let superblock = Superblock {
            cluster: self.config.cluster,
            volume: self.config.volume,
            node: id,
            slot: mine,
            geometry,
            grown_from: None,
            store_mark: Default::default(),
            sums: Default::default(),
            seq: 1,
            epoch: Epoch(0),
            reign: Reign(0),
            lineage: self.config.lineage,
            member: first.map(|m| m.incarnation),
            chain: Vec::new(),
            current: Incarnation { boot: 1, nonce: id.0 },
            os_boot: 5,
            inconsistent: None,
            base: BaseContent::Zero,
            identity: DataIdentity([0; 32]),
            clean: None,
        };
        let others = self.config.replicas.iter().filter(|r| r.node != id);
        let others: Vec<_> = others.map(|r| (r.slot, r.since)).collect();
        let mut image = Image::fresh(superblock, &others, true);
        let mut disk = TestDisk::new(geometry.blocks());
        for (offset, bytes) in image.encode_all() {
            disk.write_meta(offset, &bytes);
        }
        disk
    }

    pub(in crate::replica) fn add_node(&mut self, id: NodeId) {
        let disk = self.blank_disk(id);
        let fresh = Node {
            replica: None,
            incarnation: Incarnation { boot: 0, nonce: id.0 },
            disk,
            os_boot: 5,
            recent: Some(RecentMemory::default()),
            pending: VecDeque::new(),
            disk_paused: false,
            hangs: Vec::new(),
            cut_off: false,
            seen: LogIndex(0),
            outcomes: VecDeque::new(),
            bufs: BTreeMap::new(),
            next_buf: 1,
            lease_until: 0,
            asked: BTreeMap::new(),
            next_cookie: 1,
            conn: 1,
            events: Vec::new(),
            verified: Vec::new(),
            stopped: false,
        };
        self.nodes.insert(id, fresh);
        self.start(id);
    }

    /// Starts a new incarnation of the node, which opens the replica from the node's disk.
    pub(in crate::replica) fn start(&mut self, id: NodeId) {
        let now = Nanos(self.now);
        let mine = self.config.slot(id).unwrap();
        let slots: Vec<_> = self.config.replicas.iter().map(|r| r.slot).filter(|s| *s != mine).collect();
        let n = self.nodes.get_mut(&id).unwrap();
        assert!(n.replica.is_none(), "started twice");
        n.incarnation.boot += 1;
        let me = Member { node: id, incarnation: n.incarnation };
        let disk = &n.disk;
        let mut read = |offset: u64, out: &mut [u8]| -> Result<(), ()> {
            disk.read_meta(offset, out);
            Ok(())
        };
        let mut image = Image::read_written(&mut read, &slots, |_| true).expect("the superblock is readable");
        image.read_sums(Part::Volume, disk.sums.len() as u64, &mut |offset, out: &mut [u8]| {
            out.copy_from_slice(&disk.sums[usize::try_from(offset).unwrap()..][..out.len()]);
            Ok::<(), ()>(())
        });
        n.replica = Some(Replica::new(Boot {
            me,
            os_boot: n.os_boot,
            image,
            data_replaced: self.replaced,
            failed: self.failed.take(),
            intent_keep: self.options.intent_keep,
            writes_through: self.options.writes_through.contains(&id.0),
            sums: SumsContext {
                cache: SumsCache::new(self.options.sums_cache),
                recent: n.recent.clone(),
                unix_time: 1000,
            },
            now,
        }));
        if self.options.hashes
            && let Some(replica) = &mut n.replica
        {
            replica.allow_hashes(now);
        }
        n.seen = LogIndex(0);
        n.lease_until = 0;
        n.stopped = false;
        n.conn += 1;
        self.collect(id);
    }

    pub(super) fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|n| *n != id).collect()
    }

    pub(super) fn lose_clients(&mut self, id: NodeId) {
        let n = self.nodes.get_mut(&id).unwrap();
        n.conn += 1;
        for asked in std::mem::take(&mut n.asked).into_values() {
            if let Asked::Write(changes) = asked {
                for (block, _) in changes {
                    self.history.write_lost(block);
                }
            }
        }
    }

    pub(in crate::replica) fn image(&self, id: NodeId) -> Image {
        let disk = &self.nodes[&id].disk;
        let mut read = |offset: u64, out: &mut [u8]| -> Result<(), ()> {
            disk.read_meta(offset, out);
            Ok(())
        };
        let mine = self.config.slot(id);
        let slots: Vec<_> =
            self.config.replicas.iter().map(|r| r.slot).filter(|s| Some(*s) != mine).collect();
        Image::read(&mut read, &slots).expect("the superblock is readable")
    }

    /// Closes the node's client connection.
    pub(in crate::replica) fn close_clients(&mut self, id: NodeId) {
        let conn = ConnId(self.nodes[&id].conn);
        self.lose_clients(id);
        let now = Nanos(self.now);
        self.replica(id).handle_client(now, ClientInput::Closed(conn));
        self.collect(id);
    }

    /// Completes the metadata writes in flight of a node whose disk is paused, in order.
    pub(in crate::replica) fn complete_meta(&mut self, id: NodeId) {
        let is_meta = |r: &DiskRequest| matches!(r.op, DiskOp::MetaWrite { .. });
        while let Some(at) = self.nodes[&id].pending.iter().position(is_meta) {
            self.complete_disk(id, at);
        }
    }

    /// Writes a block even if an earlier write to that block is still unanswered; returns the tag.
    pub(in crate::replica) fn overwrite(&mut self, id: NodeId, block: u64) -> u64 {
        self.history.write_lost(block);
        self.write(id, block, false)
    }

    pub(in crate::replica) fn outcome(&mut self, id: NodeId, proposal: ProposalId, outcome: ProposalOutcome) {
        let now = Nanos(self.now);
        self.replica(id).handle_proposal(now, proposal, outcome);
        self.collect(id);
    }

    pub(in crate::replica) fn refuses(&mut self, proposal: Proposal) -> bool {
        matches!(self.apply(&proposal), ProposalOutcome::Refused(_))
    }

    /// The id under which `a` knows its session to `b`.
    pub(in crate::replica) fn session(&self, a: NodeId, b: NodeId) -> SessionId {
        self.sessions[&Link(a, b)]
    }

    fn connect_all(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for a in &ids {
            for b in ids.iter().filter(|b| *b > a) {
                let up = |n: &NodeId| self.nodes[n].replica.is_some();
                if up(a)
                    && up(b)
                    && !self.sessions.contains_key(&Link(*a, *b))
                    && !self.cut.contains(&Link(*a, *b))
                {
                    for (me, other) in [(*a, *b), (*b, *a)] {
                        let session = SessionId(self.next_session);
                        self.next_session += 1;
                        self.sessions.insert(Link(me, other), session);
                        let incarnation = self.nodes[&other].incarnation;
                        let input = PeerInput::Up {
                            session,
                            node: other,
                            incarnation,
                            version: self.options.version,
                        };
                        let now = Nanos(self.now);
                        self.nodes.get_mut(&me).unwrap().replica.as_mut().unwrap().handle_peer(now, input);
                    }
                    self.collect(*a);
                    self.collect(*b);
                }
            }
        }
    }

    // Outputs.

    pub(in crate::replica) fn replica(&mut self, id: NodeId) -> &mut Replica {
        self.nodes.get_mut(&id).unwrap().replica.as_mut().unwrap()
    }

    pub(in crate::replica) fn collect(&mut self, id: NodeId) {
        while let Some(out) = self.nodes.get_mut(&id).unwrap().replica.as_mut().and_then(Replica::poll_output)
        {
            self.output(id, out);
        }
        if self.nodes.get_mut(&id).unwrap().replica.as_mut().is_some_and(Replica::end_batch) {
            self.collect(id);
        }
    }

    fn output(&mut self, id: NodeId, out: Output) {
        let n = self.nodes.get_mut(&id).unwrap();
        match out {
            Output::Disk(request) => {
                if let DiskOp::Write { buf, .. }
                | DiskOp::FillEdges { buf, .. }
                | DiskOp::SumsOf(Payload { buf, .. }) = request.op
                {
                    n.bufs.get_mut(&buf.0).expect("a disk write names a live buffer").refs += 1;
                }
                n.assert_alone(&request.op);
                n.pending.push_back(request);
            }
            Output::Send(session, msg) => self.send(id, session, msg),
            Output::Reply { conn, cookie, result } => {
                let tags = match &result {
                    Ok(ReplyData::Read { buf, .. }) => Some(n.bufs[&buf.0].tags.clone()),
                    _ => None,
                };
                if let Some(asked) = n.asked.remove(&(conn, cookie)) {
                    assert!(result.is_ok() || self.errors_allowed, "{id} answers {asked:?} with {result:?}");
                    self.errors += u64::from(result.is_err());
                    match (result, asked) {
                        (Ok(ReplyData::Extents(extents)), Asked::Extents { first }) => {
                            self.extents_answered(id, first, extents);
                        }
                        (Ok(_), asked) => self.answered(id, asked, tags),
                        // A failed write may or may not have changed its blocks.
                        (Err(_), Asked::Write(changes)) => {
                            changes.iter().for_each(|(block, _)| self.history.write_lost(*block));
                        }
                        (Err(_), _) => {}
                    }
                }
            }
            Output::Release(buf) => Self::release(n, buf),
            Output::Propose(proposal) => self.proposals.push((id, proposal)),
            Output::CloseSession(session, reason) => {
                let link = self.sessions.iter().find(|(_, s)| **s == session).map(|(l, _)| *l);
                if let Some(Link(a, b)) = link {
                    assert!(!reason.contains("outside"), "{reason}");
                    self.disconnect(a, b);
                }
            }
            Output::CloseClients(_) => self.lose_clients(id),
            Output::Event(event) => n.events.push(event),
            Output::Verified(verified) => n.verified.push(verified),
            Output::Stopped => n.stopped = true,
        }
    }

    pub(super) fn release(n: &mut Node, buf: BufId) {
        let entry = n.bufs.get_mut(&buf.0).expect("released a buffer that does not exist");
        entry.refs -= 1;
        if entry.refs == 0 {
            n.bufs.remove(&buf.0);
        }
    }

    pub(super) fn new_buf(n: &mut Node, tags: Vec<u64>) -> Payload {
        let buf = BufId(n.next_buf);
        n.next_buf += 1;
        let len = u32::try_from(tags.len() as u64 * BLOCK).unwrap();
        n.bufs.insert(buf.0, Buf { tags, refs: 1 });
        Payload::new(buf, len)
    }

    fn send(&mut self, id: NodeId, session: SessionId, mut msg: PeerMsg) {
        let link = self.sessions.iter().find(|(l, s)| l.0 == id && **s == session).map(|(l, _)| *l);
        let Some(link) = link else { return };
        *self.sent.entry(kind_of(&msg)).or_default() += 1;
        let tags = msg.content_mut().map(|content| self.nodes[&id].bufs[&content.buf.0].tags.clone());
        self.check_intent_covers(id, &msg);
        self.wires.entry(link).or_default().push_back((msg, tags));
    }

    // Inputs.

    /// A client writes one block; returns the tag.
    pub(in crate::replica) fn write(&mut self, id: NodeId, block: u64, fua: bool) -> u64 {
        let tag = self.next_tag;
        self.write_bytes(id, block * BLOCK, BLOCK, fua);
        tag
    }

    /// A client writes any bytes; each block gets a tag of its own.
    pub(in crate::replica) fn write_bytes(&mut self, id: NodeId, offset: u64, len: u64, fua: bool) {
        let mut changes = Vec::new();
        for (block, whole) in blocks_of(offset, len) {
            let tag = self.next_tag;
            self.next_tag += 1;
            changes.push((block, if whole { Change::Whole(tag) } else { Change::Part(tag) }));
        }
        let tags = changes.iter().map(|(_, change)| change.tag()).collect();
        let payload = Self::new_buf(self.nodes.get_mut(&id).unwrap(), tags);
        self.change(id, ClientOp::Write(payload), (offset, len), fua, changes);
    }

    /// A client writes zeroes.
    pub(in crate::replica) fn zero_bytes(&mut self, id: NodeId, offset: u64, len: u64) {
        let change = |whole| if whole { Change::Whole(0) } else { Change::Part(0) };
        let changes = blocks_of(offset, len).map(|(block, whole)| (block, change(whole))).collect();
        self.change(id, ClientOp::Zero, (offset, len), false, changes);
    }

    fn change(
        &mut self,
        id: NodeId,
        op: ClientOp,
        (offset, len): (u64, u64),
        fua: bool,
        changes: Vec<(u64, Change)>,
    ) {
        for (block, change) in &changes {
            self.history.write_sent(*block, *change);
        }
        self.ask(id, op, (offset, len), fua, Asked::Write(changes));
    }

    pub(in crate::replica) fn read(&mut self, id: NodeId, block: u64) {
        self.read_blocks(id, block, 1);
    }

    pub(in crate::replica) fn read_blocks(&mut self, id: NodeId, first: u64, count: u64) {
        self.ask(id, ClientOp::Read, (first * BLOCK, count * BLOCK), false, Asked::Read { first });
    }

    /// Asks for the block status of the whole volume.
    pub(in crate::replica) fn extents(&mut self, id: NodeId) {
        let len = self.replica(id).geometry().size();
        self.ask(id, ClientOp::Extents { max: usize::MAX }, (0, len), false, Asked::Extents { first: 0 });
    }

    /// Records a block status reply. Each block of a hole is checked as if a read had returned zeroes.
    fn extents_answered(&mut self, id: NodeId, first: u64, extents: Vec<Extent>) {
        let blocks = extents.iter().flat_map(|e| (0..e.len / BLOCK).map(|_| *e));
        for (block, extent) in (first..).zip(blocks) {
            if extent.hole {
                self.history.read(block, 0, &id.to_string());
            }
        }
        self.extents = extents;
    }

    pub(in crate::replica) fn flush(&mut self, id: NodeId) {
        let sent = self.history.flush_sent();
        self.ask(id, ClientOp::Flush, (0, 0), false, Asked::Flush(sent));
    }

    fn ask(&mut self, id: NodeId, op: ClientOp, (offset, len): (u64, u64), fua: bool, asked: Asked) {
        let n = self.nodes.get_mut(&id).unwrap();
        let conn = ConnId(n.conn);
        let cookie = Cookie(n.next_cookie);
        n.next_cookie += 1;
        n.asked.insert((conn, cookie), asked);
        let request = ClientRequest { conn, cookie, op, offset, len, fua };
        let now = Nanos(self.now);
        self.replica(id).handle_client(now, ClientInput::Request(request));
        self.collect(id);
    }

    fn answered(&mut self, id: NodeId, asked: Asked, tags: Option<Vec<u64>>) {
        match asked {
            Asked::Write(changes) => {
                self.acked_writes += 1;
                for (block, change) in changes {
                    self.history.write_acked(block, change);
                    self.assert_on_all_members(block);
                }
            }
            Asked::Read { first } => {
                for (block, value) in (first..).zip(tags.expect("a read brings content")) {
                    self.history.read(block, value, &id.to_string());
                }
            }
            Asked::Extents { .. } => panic!("a block status is answered with extents"),
            Asked::Flush(sent) => {
                self.acked_flushes += 1;
                self.history.flush_acked(&sent);
            }
        }
    }

    /// Design invariant 1: an acknowledged write is present on every member of the committed set.
    fn assert_on_all_members(&self, block: u64) {
        let at = usize::try_from(block).unwrap();
        let allowed = self.history.allowed(block);
        for member in &self.config.in_sync {
            let n = &self.nodes[&member.node];
            if n.replica.is_none() || n.incarnation != member.incarnation {
                continue; // the member has died since it acknowledged the write
            }
            let held = n.disk.data[at];
            assert!(allowed.contains(&held), "{} lacks an acknowledged write of block {block}", member.node);
        }
        if let [only] = self.config.in_sync.as_slice() {
            let held = self.nodes[&only.node].disk.stable[at];
            assert!(allowed.contains(&held), "alone, and an acknowledged write is not stable [R14]");
        }
    }

    pub(in crate::replica) fn waiting(&self, id: NodeId) -> usize {
        self.nodes[&id].asked.len()
    }

    // Steps.

    /// Delivers the oldest message from `a` to `b`.
    pub(in crate::replica) fn deliver(&mut self, a: NodeId, b: NodeId) {
        let Some((mut msg, tags)) = self.wires.get_mut(&Link(a, b)).and_then(VecDeque::pop_front) else {
            return;
        };
        let Some(session) = self.sessions.get(&Link(b, a)).copied() else { return };
        let n = self.nodes.get_mut(&b).unwrap();
        if let Some(tags) = tags {
            let new = Self::new_buf(n, tags);
            match &mut msg {
                PeerMsg::Write { payload, .. } | PeerMsg::Copy { payload, .. } => *payload = new,
                PeerMsg::ReadReply { payload, .. } => *payload = Some(new),
                other => panic!("{other:?} carries no content"),
            }
        }
        let now = Nanos(self.now);
        self.replica(b).handle_peer(now, PeerInput::Msg(session, msg));
        self.collect(b);
    }

    /// Advances the time by `by`, connects the nodes, renews their leases, and runs their ticks.
    pub(in crate::replica) fn pass(&mut self, by: Duration) {
        self.now += u64::try_from(by.as_nanos()).unwrap();
        self.connect_all();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let n = self.nodes.get_mut(&id).unwrap();
            let Some(replica) = n.replica.as_mut() else { continue };
            // A node gets a lease only after it has applied the newest config [R1].
            if !n.cut_off && n.seen == self.config.index {
                n.lease_until = self.now + LEASE;
                replica.handle_lease(Nanos(self.now), Lease { until: Nanos(n.lease_until) });
            }
            if !replica.is_idle() || replica.poll_deadline().is_some_and(|due| due.0 <= self.now) {
                replica.handle_tick(Nanos(self.now));
            }
            self.collect(id);
        }
    }

    pub(in crate::replica) fn give_config(&mut self, id: NodeId) {
        let config = self.config.clone();
        let now = Nanos(self.now);
        let n = self.nodes.get_mut(&id).unwrap();
        n.seen = config.index;
        if let Some(replica) = n.replica.as_mut() {
            replica.handle_config(now, config);
        }
        self.collect(id);
    }

    /// Runs one random pending event, such as a disk completion or a message. Returns false if there is none.
    pub(in crate::replica) fn step(&mut self) -> bool {
        let mut choices: Vec<(u8, NodeId, NodeId)> = Vec::new();
        for (id, n) in &self.nodes {
            if n.replica.is_none() {
                continue;
            }
            if !n.returning().is_empty() {
                choices.push((0, *id, *id));
            }
            if !n.cut_off && n.seen < self.config.index {
                choices.push((1, *id, *id));
            }
            if !n.cut_off && !n.outcomes.is_empty() {
                choices.push((2, *id, *id));
            }
        }
        for (link, queue) in &self.wires {
            let stuck = self.narrow.contains(link) && queue.front().is_some_and(|(msg, _)| is_large(msg));
            if !queue.is_empty() && !stuck && !self.clogged.contains(&link.0) && !self.silent.contains(link) {
                choices.push((3, link.0, link.1));
            }
        }
        if !self.proposals.is_empty() && !self.hold_proposals {
            choices.push((4, NodeId(0), NodeId(0)));
        }
        if choices.is_empty() {
            return false;
        }
        let (what, a, b) = choices[usize::try_from(self.rng.below(choices.len() as u64)).unwrap()];
        match what {
            0 => {
                let returning = self.nodes[&a].returning();
                let at = usize::try_from(self.rng.below(returning.len() as u64)).unwrap();
                self.complete_disk(a, returning[at]);
            }
            1 => self.give_config(a),
            2 => {
                let (id, outcome) = self.nodes.get_mut(&a).unwrap().outcomes.pop_front().unwrap();
                let now = Nanos(self.now);
                self.replica(a).handle_proposal(now, id, outcome);
                self.collect(a);
            }
            3 => self.deliver(a, b),
            _ => {
                let (from, proposal) = self.proposals.remove(0);
                self.decide(from, proposal);
            }
        }
        true
    }

    /// Runs `step` until no event is pending, without advancing the time.
    pub(in crate::replica) fn settle(&mut self) {
        for _ in 0..200_000 {
            if !self.step() {
                return;
            }
        }
        panic!("does not settle");
    }

    /// Runs the world for `ticks` ticks of 50 ms, and handles all pending events after each.
    pub(in crate::replica) fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.settle();
            self.pass(Duration::from_millis(50));
        }
        self.settle();
    }
}

/// The blocks that a byte range touches, each with a flag that is true if the range covers the whole block.
fn blocks_of(offset: u64, len: u64) -> impl Iterator<Item = (u64, bool)> {
    let end = offset + len;
    let whole = move |block: u64| offset <= block * BLOCK && (block + 1) * BLOCK <= end;
    (offset / BLOCK..end.div_ceil(BLOCK)).map(move |block| (block, whole(block)))
}
