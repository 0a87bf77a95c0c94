//! A copier on a model of the core. A test chooses which requests end, and what a failover or a power loss keeps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::replica::{
    ClientError, ClientInput, ClientOp, ClientRequest, ConnId, Cookie, Holder, ReplyData, Served, StoreHold,
};
use blkrepl_core::types::{BlockRange, Extent, Nanos, NodeId, Reign, STORE_OFFSET, Store};
use blkrepl_core::wire::{BufId, Payload, Run};

use crate::layout::{BLOCK, Layout};
use crate::waiting::is_write;
use crate::{
    Answer, Command, Copier, Engine, Inventory, Memory, NewPoint, Notice, Origin, Output, PointId, RoomWish,
    SnapshotError, Ticket,
};

/// The blocks of a chunk.
pub(super) const CHUNK: u64 = 4;
pub(super) const CLIENT: ConnId = ConnId(1);

#[derive(Default)]
pub(super) struct Buffers(BTreeMap<BufId, Vec<u8>>, u32);

impl Memory for Buffers {
    fn put(&mut self, bytes: &[u8]) -> Payload {
        self.1 += 1;
        self.0.insert(BufId(self.1), bytes.to_vec());
        Payload { buf: BufId(self.1), len: bytes.len() as u32, check: 0 }
    }

    fn get(&self, buf: BufId, skip: usize, len: usize) -> Vec<u8> {
        self.0[&buf][skip..skip + len].to_vec()
    }

    fn release(&mut self, buf: BufId) {
        assert!(self.0.remove(&buf).is_some(), "{buf:?} is released twice");
    }
}

/// The model of the core.
#[derive(Default)]
pub(super) struct Disk {
    /// The versions of each block that a power loss may leave, oldest first. An empty version is a hole.
    pub(super) blocks: BTreeMap<u64, Vec<Vec<u8>>>,
    pub(super) queue: Vec<ClientRequest>,
    pub(super) size: u64,
    pub(super) store: Option<Store>,
    /// Reads and writes of these blocks fail.
    pub(super) bad: BTreeSet<u64>,
    /// The core knows the `bad` blocks, as with checksums.
    pub(super) lists_bad: bool,
    pub(super) bad_for_writes: BTreeSet<u64>,
    pub(super) gives_up: bool,
    /// The blocks of each other replica, as a test has noted them. Its node's id is its place here.
    pub(super) others: Vec<BTreeMap<u64, Vec<Vec<u8>>>>,
    pub(super) lacks_replica: bool,
    pub(super) hold: StoreHold,
    /// The reads in the queue that ask for another replica's copy.
    inspections: BTreeMap<Cookie, NodeId>,
    /// It shows no holes, like a block device.
    pub(super) is_dense: bool,
    reign: u64,
    changes: BTreeSet<u64>,
}

pub(super) fn blocks_of(request: &ClientRequest) -> std::ops::Range<u64> {
    request.offset / BLOCK..(request.offset + request.len).div_ceil(BLOCK)
}

pub(super) fn is_live_write(request: &ClientRequest) -> bool {
    is_write(request) && request.offset < STORE_OFFSET
}

pub(super) fn is_catalog_write(request: &ClientRequest) -> bool {
    is_write(request) && (Layout::catalog(0)..Layout::catalog(2)).contains(&request.offset)
}

/// The first block of the table.
pub(super) fn table() -> u64 {
    Layout::catalog(2) / BLOCK
}

/// The first block of the first slot.
pub(super) fn first_slot() -> u64 {
    Layout::new(Store { id: 7, size: 2 << 20 }, 0).slot(0) / BLOCK
}

impl Engine for Disk {
    fn served(&self) -> Option<Served> {
        Some(Served { reign: Reign(self.reign), store: self.store, size: self.size })
    }

    fn handle_client(&mut self, _: Nanos, input: ClientInput) {
        if let ClientInput::Request(request) = input {
            if is_live_write(&request) {
                self.changes.extend(blocks_of(&request));
            }
            self.queue.push(request);
        }
    }

    fn writing_since(&self) -> Option<Nanos> {
        self.queue.iter().any(is_live_write).then_some(Nanos(0))
    }

    fn may_cut(&self) -> bool {
        true
    }

    fn changes(&self, from: u64, max: usize) -> Vec<Run> {
        self.changes.range(from..).take(max).map(|block| Run { start: *block, count: 1 }).collect()
    }

    fn repairs(&self) -> u64 {
        0
    }

    fn replace_changes(&mut self, _: Nanos, runs: &[Run]) {
        self.changes = runs.iter().flat_map(|run| run.start..run.start + run.count).collect();
    }

    fn bad_blocks(&self) -> Vec<BlockRange> {
        if !self.lists_bad {
            return Vec::new();
        }
        self.bad.iter().map(|block| BlockRange::between(*block, block + 1)).collect()
    }

    fn current_stores(&self) -> Vec<NodeId> {
        (0..self.others.len() as u64).map(NodeId).collect()
    }

    fn lacks_replica(&self) -> bool {
        self.lacks_replica
    }

    fn inspect(&mut self, _: Nanos, request: ClientRequest, holder: Holder) {
        if let Holder::Other(node) = holder {
            self.inspections.insert(request.cookie, node);
        }
        self.queue.push(request);
    }

    fn relax_store_hold(&mut self, _: Nanos, hold: StoreHold) {
        self.hold = self.hold.max(hold);
    }

    fn give_up_store(&mut self, _: Nanos) {
        self.gives_up = true;
    }
}

impl Disk {
    fn block(&self, block: u64) -> &[u8] {
        self.blocks.get(&block).and_then(|versions| versions.last()).map_or(&[], Vec::as_slice)
    }

    fn land(&mut self, request: &ClientRequest, buffers: &Buffers, is_stable: bool) {
        for (at, block) in blocks_of(request).enumerate() {
            let content = match request.op {
                ClientOp::Write(payload) => buffers.get(payload.buf, at * BLOCK as usize, BLOCK as usize),
                _ => Vec::new(),
            };
            let versions = self.blocks.entry(block).or_insert_with(|| vec![Vec::new()]);
            versions.retain(|_| !is_stable);
            versions.push(content);
        }
    }

    fn execute(&mut self, request: &ClientRequest, buffers: &mut Buffers) -> Result<ReplyData, ClientError> {
        if Copier::owns(request.conn)
            && let Some(node) = self.inspections.remove(&request.cookie)
        {
            let blocks = self.others[node.0 as usize].clone();
            return Self { blocks, ..Self::default() }.execute(request, buffers);
        }
        if blocks_of(request).any(|block| {
            self.bad.contains(&block) || is_write(request) && self.bad_for_writes.contains(&block)
        }) {
            return Err(ClientError::Io);
        }
        match request.op {
            ClientOp::Write(_) | ClientOp::Zero => self.land(request, buffers, request.fua),
            ClientOp::Flush => {
                self.blocks.values_mut().for_each(|versions| _ = versions.drain(..versions.len() - 1))
            }
            ClientOp::Read => {
                let mut bytes = Vec::new();
                for (count, block) in (1..).zip(blocks_of(request)) {
                    bytes.extend_from_slice(self.block(block));
                    bytes.resize(count * BLOCK as usize, 0);
                }
                let buf = buffers.put(&bytes).buf;
                let skip = (request.offset % BLOCK) as u32;
                return Ok(ReplyData::Read { buf, skip, len: request.len as u32, zero: false });
            }
            ClientOp::Extents { .. } => {
                let is_hole = |block| self.block(block).is_empty() && !self.is_dense;
                let holes: Vec<bool> = blocks_of(request).map(is_hole).collect();
                let extent =
                    |same: &[bool]| Extent { len: same.len() as u64 * BLOCK, hole: same[0], dirty: false };
                return Ok(ReplyData::Extents(holes.chunk_by(|a, b| a == b).map(extent).collect()));
            }
        }
        Ok(ReplyData::None)
    }
}

/// What a client was answered. Of each block that it has read, only the first byte is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Got {
    Done,
    Blocks(Vec<u8>),
    Extents(Vec<Extent>),
}

#[derive(Default)]
pub(super) struct Rig {
    pub(super) disk: Disk,
    pub(super) copier: Copier,
    buffers: Buffers,
    now: Nanos,
    next: u64,
    pub(super) replies: BTreeMap<Cookie, Result<Got, ClientError>>,
    pub(super) answers: BTreeMap<Ticket, Result<Answer, SnapshotError>>,
    pub(super) notices: Vec<Notice>,
    /// The wishes for a larger store. They are refused at once, unless the test answers them.
    pub(super) wishes: Vec<RoomWish>,
    pub(super) answers_wishes: bool,
    /// How often the connections to the live volume were closed.
    pub(super) closings: u32,
}

pub(super) fn point(id: u128) -> NewPoint {
    NewPoint {
        id: PointId(id),
        name: format!("p{id}"),
        time: 0,
        origin: Origin::Manual,
        group: 1,
        keeps_content: true,
        transient_since: None,
        is_pinned: false,
    }
}

impl Rig {
    /// A volume of `chunks` chunks, with a store of `store_mib` MiB: 32 slots for 2 MiB, and 64 for each further one.
    pub(super) fn new(chunks: u64, store_mib: u64) -> Self {
        let store = Some(Store { id: 7, size: store_mib << 20 });
        let mut rig =
            Self { disk: Disk { size: chunks * CHUNK * BLOCK, store, ..Disk::default() }, ..Self::default() };
        rig.run();
        rig
    }

    /// The same with version 2 of the store.
    pub(super) fn of_version_2(chunks: u64, store_mib: u64) -> Self {
        let mut rig = Self::new(chunks, store_mib);
        rig.copier.offer_store_2(|| true);
        rig
    }

    fn note(&mut self, cookie: Cookie, result: Result<ReplyData, ClientError>) {
        let got = result.map(|data| match data {
            ReplyData::None => Got::Done,
            ReplyData::Extents(extents) => Got::Extents(extents),
            ReplyData::Read { buf, skip, len, .. } => {
                let bytes = self.buffers.get(buf, skip as usize, len as usize);
                self.buffers.release(buf);
                Got::Blocks(bytes.into_iter().step_by(BLOCK as usize).collect())
            }
        });
        assert!(self.replies.insert(cookie, got).is_none(), "{cookie:?} is answered twice");
    }

    pub(super) fn pump(&mut self) {
        loop {
            self.copier.pump(self.now, &mut self.disk, &mut self.buffers);
            while let Some(output) = self.copier.poll_output() {
                match output {
                    Output::Reply { cookie, result, .. } => self.note(cookie, result),
                    Output::Answer(ticket, answer) => assert!(self.answers.insert(ticket, answer).is_none()),
                    Output::Notice(Notice::WantsRoom(wish)) => {
                        self.wishes.push(wish);
                        if !self.answers_wishes {
                            self.begin(Command::RefuseRoom(wish));
                        }
                    }
                    Output::Notice(notice) => self.notices.push(notice),
                    Output::CloseReader(conn) => self.close(conn),
                    Output::CloseLive => {
                        self.closings += 1;
                        self.close(CLIENT);
                    }
                }
            }
            if self.copier.poll_deadline().is_none_or(|at| at > self.now) {
                return;
            }
        }
    }

    /// Ends the request at this place of the queue, unless it has to wait for an earlier write, as in the core.
    pub(super) fn finish(&mut self, at: usize) -> bool {
        let request = self.disk.queue[at];
        let overlaps = |other: &ClientRequest| {
            other.offset < request.offset + request.len && request.offset < other.offset + other.len
        };
        if self.disk.queue[..at].iter().any(|other| is_write(other) && overlaps(other)) {
            return false;
        }
        self.disk.queue.remove(at);
        let result = self.disk.execute(&request, &mut self.buffers);
        if let ClientOp::Write(payload) = request.op {
            self.buffers.release(payload.buf);
        }
        if Copier::owns(request.conn) {
            self.copier.handle_reply(request.conn, request.cookie, result.clone(), &self.buffers);
            if let Ok(ReplyData::Read { buf, .. }) = result {
                self.buffers.release(buf);
            }
        } else {
            self.note(request.cookie, result);
        }
        self.pump();
        true
    }

    /// Ends all requests but those that `stays` picks, and those behind them.
    pub(super) fn run_but(&mut self, stays: impl Fn(&ClientRequest) -> bool) {
        self.pump();
        while (0..self.disk.queue.len()).any(|at| !stays(&self.disk.queue[at]) && self.finish(at)) {}
    }

    pub(super) fn run(&mut self) {
        self.run_but(|_| false);
    }

    pub(super) fn wait(&mut self, time: Duration) {
        self.now = self.now.after(time);
        self.pump();
    }

    /// Runs until the copier has stopped repeating the writes that fail.
    pub(super) fn outlast_repeats(&mut self) {
        for _ in 0..4 {
            self.run();
            self.wait(crate::repeats::REPEAT_TIMEOUT);
        }
        self.run();
    }

    pub(super) fn request(&mut self, conn: ConnId, op: ClientOp, blocks: std::ops::Range<u64>) -> Cookie {
        self.next += 1;
        let cookie = Cookie(self.next);
        let offset = blocks.start * BLOCK;
        let len = (blocks.end - blocks.start) * BLOCK;
        let input = ClientInput::Request(ClientRequest { conn, cookie, op, offset, len, fua: false });
        self.copier.handle_client(self.now, input, &mut self.disk, &mut self.buffers);
        cookie
    }

    /// Begins to fill blocks with a value; 0 zeroes them.
    pub(super) fn begin_write(&mut self, blocks: std::ops::Range<u64>, value: u8) -> Cookie {
        let bytes = vec![value; ((blocks.end - blocks.start) * BLOCK) as usize];
        let op = if value == 0 { ClientOp::Zero } else { ClientOp::Write(self.buffers.put(&bytes)) };
        self.request(CLIENT, op, blocks)
    }

    pub(super) fn write(&mut self, blocks: std::ops::Range<u64>, value: u8) {
        let cookie = self.begin_write(blocks, value);
        self.run();
        assert_eq!(self.replies.get(&cookie), Some(&Ok(Got::Done)), "a write fails or hangs");
    }

    pub(super) fn begin_trim(&mut self, blocks: std::ops::Range<u64>) -> Cookie {
        self.next += 1;
        let cookie = Cookie(self.next);
        let offset = blocks.start * BLOCK;
        let len = (blocks.end - blocks.start) * BLOCK;
        let request = ClientRequest { conn: CLIENT, cookie, op: ClientOp::Zero, offset, len, fua: false };
        self.copier.handle_trim(self.now, request, &mut self.disk, &mut self.buffers);
        cookie
    }

    pub(super) fn close(&mut self, conn: ConnId) {
        self.copier.handle_client(self.now, ClientInput::Closed(conn), &mut self.disk, &mut self.buffers);
    }

    pub(super) fn begin(&mut self, command: Command) -> Ticket {
        self.next += 1;
        self.copier.handle_command(self.now, Ticket(self.next), command, &mut self.disk, &mut self.buffers);
        self.pump();
        Ticket(self.next)
    }

    pub(super) fn command(&mut self, command: Command) -> Result<Answer, SnapshotError> {
        let ticket = self.begin(command);
        self.run();
        self.answers.remove(&ticket).expect("a command is answered")
    }

    pub(super) fn create(&mut self, id: u128) {
        assert_eq!(self.command(Command::Create(point(id))), Ok(Answer::Done));
    }

    pub(super) fn inventory(&mut self) -> Arc<Inventory> {
        let Ok(Answer::Inventory(inventory)) = self.command(Command::List) else { panic!("no inventory") };
        inventory
    }

    pub(super) fn changed(&mut self, since: u128, until: Option<u128>) -> Vec<u64> {
        let command = Command::Changes { since: PointId(since), until: until.map(PointId) };
        let Ok(Answer::Changes(set)) = self.command(command) else { panic!("no changes") };
        set.runs(0).flat_map(|run| run.start..run.start + run.count).collect()
    }

    pub(super) fn begin_reading(&mut self, id: u128, op: ClientOp, blocks: std::ops::Range<u64>) -> Cookie {
        let conn = ConnId(100 + id as u64);
        self.copier.open_reader(conn, PointId(id));
        let cookie = self.request(conn, op, blocks);
        self.pump();
        cookie
    }

    /// The first byte of each of these blocks of a snapshot.
    pub(super) fn read(&mut self, id: u128, blocks: std::ops::Range<u64>) -> Result<Vec<u8>, ClientError> {
        let cookie = self.begin_reading(id, ClientOp::Read, blocks);
        self.run();
        self.replies[&cookie]
            .clone()
            .map(|got| if let Got::Blocks(blocks) = got { blocks } else { panic!("{got:?}") })
    }

    /// The first byte of each block of the volume.
    pub(super) fn live(&self) -> Vec<u8> {
        (0..self.disk.size / BLOCK)
            .map(|block| self.disk.block(block).first().copied().unwrap_or(0))
            .collect()
    }

    /// Begins a new reign. The unanswered writes that `lands` picks are on the new primary, but not stable.
    pub(super) fn fail_over(&mut self, mut lands: impl FnMut(&ClientRequest) -> bool) {
        for request in std::mem::take(&mut self.disk.queue) {
            if is_write(&request) && lands(&request) {
                self.disk.land(&request, &self.buffers, false);
            }
            if let ClientOp::Write(payload) = request.op {
                self.buffers.release(payload.buf);
            }
        }
        self.disk.reign += 1;
        self.disk.hold = StoreHold::default();
        self.disk.inspections.clear();
        self.pump();
    }

    /// A power loss, after which a block has the version that `keeps` picks from so many.
    pub(super) fn lose_power(&mut self, mut keeps: impl FnMut(u64, usize) -> usize) {
        self.fail_over(|_| false);
        for (block, versions) in &mut self.disk.blocks {
            *versions = vec![versions.swap_remove(keeps(*block, versions.len()))];
        }
    }

    /// A power loss that keeps all writes to the volume, and no write to the store that is not stable.
    pub(super) fn lose_power_in_the_store(&mut self) {
        self.lose_power(|block, versions| if block * BLOCK < STORE_OFFSET { versions - 1 } else { 0 });
    }

    pub(super) fn leaks(&self) -> usize {
        self.buffers.0.len()
    }
}
