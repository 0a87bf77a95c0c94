//! A *session*: the copier's work on one store in one reign. It runs the tasks, carries out what they ask, and passes
//! waiting requests to the core.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use blkrepl_core::replica::{
    ClientError, ClientInput, ClientOp, ClientRequest, ConnId, Cookie, Holder, Replica, ReplyData, Served,
    StoreHold,
};
use blkrepl_core::types::{BlockRange, Nanos, NodeId, STORE_OFFSET, Store};
use blkrepl_core::wire::{BufId, Payload, Run};
use blkrepl_core::zeroes::is_zero;

use crate::change_set::ChangeSet;
use crate::interface::{Answer, Command, Inventory, Output, PointId, SnapshotError, Ticket};
use crate::keep::{Streams, next_batch};
use crate::layout::BLOCK;
use crate::points::{TURN_TIMEOUT, cut_group};
use crate::repeats::Write;
use crate::room::note_refusal;
use crate::sets::RUNS_PER_SLICE;
use crate::state::{Action, Group, Loaded, Others, Reply, State, View, Work, key_of};
use crate::tasks::Shared;
use crate::zeroes::next_surveys;

/// The core as the copier sees it. [`Replica`] documents the methods.
#[expect(missing_docs, reason = "each forwards to the method of the same name")]
pub trait Engine {
    fn served(&self) -> Option<Served>;
    fn handle_client(&mut self, now: Nanos, input: ClientInput);
    fn writing_since(&self) -> Option<Nanos>;
    fn may_cut(&self) -> bool;
    fn changes(&self, from: u64, max: usize) -> Vec<Run>;
    fn repairs(&self) -> u64;
    fn replace_changes(&mut self, now: Nanos, runs: &[Run]);
    fn bad_blocks(&self) -> Vec<BlockRange>;
    fn current_stores(&self) -> Vec<NodeId>;
    fn lacks_replica(&self) -> bool;
    fn inspect(&mut self, now: Nanos, request: ClientRequest, holder: Holder);
    fn relax_store_hold(&mut self, now: Nanos, hold: StoreHold);
    fn give_up_store(&mut self, now: Nanos);
}

impl Engine for Replica {
    fn served(&self) -> Option<Served> {
        Self::served(self)
    }
    fn handle_client(&mut self, now: Nanos, input: ClientInput) {
        Self::handle_client(self, now, input);
    }
    fn writing_since(&self) -> Option<Nanos> {
        Self::writing_since(self)
    }
    fn may_cut(&self) -> bool {
        Self::may_cut(self)
    }
    fn changes(&self, from: u64, max: usize) -> Vec<Run> {
        Self::changes(self, from, max)
    }
    fn repairs(&self) -> u64 {
        Self::repairs(self)
    }
    fn replace_changes(&mut self, now: Nanos, runs: &[Run]) {
        Self::replace_changes(self, now, runs);
    }
    fn bad_blocks(&self) -> Vec<BlockRange> {
        Self::bad_blocks(self)
    }
    fn current_stores(&self) -> Vec<NodeId> {
        Self::current_stores(self)
    }
    fn lacks_replica(&self) -> bool {
        Self::lacks_replica(self)
    }
    fn inspect(&mut self, now: Nanos, request: ClientRequest, holder: Holder) {
        Self::inspect(self, now, request, holder);
    }
    fn relax_store_hold(&mut self, now: Nanos, hold: StoreHold) {
        Self::relax_store_hold(self, now, hold);
    }
    fn give_up_store(&mut self, now: Nanos) {
        Self::give_up_store(self, now);
    }
}

/// The driver's buffers.
pub trait Memory {
    /// A new buffer that begins with `bytes`, and their checksum. The caller has the only reference. The bytes are
    /// whole blocks, except in the answer to a reader of a snapshot.
    fn put(&mut self, bytes: &[u8]) -> Payload;
    /// `len` bytes of a buffer, from byte `skip` on.
    fn get(&self, buf: BufId, skip: usize, len: usize) -> Vec<u8>;
    /// Drops a reference.
    fn release(&mut self, buf: BufId);
}

/// What a session works with during one call of the driver.
pub(crate) struct Host<'a> {
    pub(crate) now: Nanos,
    pub(crate) engine: &'a mut dyn Engine,
    pub(crate) memory: &'a mut dyn Memory,
    pub(crate) out: &'a mut VecDeque<Output>,
}

impl Host<'_> {
    pub(crate) fn discard(&mut self, request: &ClientRequest) {
        if let ClientOp::Write(payload) = request.op {
            self.memory.release(payload.buf);
        }
    }
}

pub(crate) struct Session {
    pub(crate) conn: ConnId,
    shared: Shared,
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    streams: Streams,
}

impl Session {
    pub(crate) fn new(conn: ConnId, store: Store, volume_size: u64) -> Self {
        let shared = Shared::new(State::new(conn, store, volume_size));
        let mut session = Self { conn, tasks: Vec::new(), shared, streams: Streams::default() };
        session.spawn(session.shared.clone().load());
        session
    }

    /// Ends the session, and returns the requests that still waited.
    pub(crate) fn end(self) -> Vec<ClientRequest> {
        self.shared.borrow().waiting.take_all()
    }

    /// Passes a request for the live volume to the core, or has it wait. It will not evict the snapshot `spared`.
    pub(crate) fn request(&self, host: &mut Host<'_>, request: ClientRequest, spared: Option<PointId>) {
        let mut state = self.shared.borrow();
        if let Some(spared) = spared {
            state.sparing.insert(request.conn, spared);
        }
        pass_or_wait(&mut state, host, request);
        if !state.waiting.is_empty() || state.holds > 0 {
            state.deadline = Some(host.now);
        }
    }

    /// Notes that the request which comes next is a trim.
    pub(crate) fn expect_trim(&self, request: &ClientRequest) {
        self.shared.borrow().zeroings.entry(key_of(request)).or_default().is_trim = true;
    }

    pub(crate) fn closed(&self, host: &mut Host<'_>, conn: ConnId) {
        let mut state = self.shared.borrow();
        state.sparing.remove(&conn);
        state.take_waiting(conn).iter().for_each(|request| host.discard(request));
        state.deadline = Some(host.now);
    }

    pub(crate) fn read(&mut self, snapshot: PointId, request: ClientRequest) {
        self.spawn(self.shared.clone().serve(snapshot, request));
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.push(Box::pin(task));
        self.shared.borrow().deadline = Some(Nanos(0));
    }

    pub(crate) fn reply(&self, cookie: Cookie, result: Result<ReplyData, ClientError>, memory: &dyn Memory) {
        let reply = result.map(|data| match data {
            ReplyData::None => Reply::Done,
            ReplyData::Read { buf, skip, len, .. } => {
                Reply::Bytes(memory.get(buf, skip as usize, len as usize))
            }
            ReplyData::Extents(extents) => Reply::Extents(extents),
        });
        let mut state = self.shared.borrow();
        let now = state.view.now;
        state.inspections.remove(&cookie);
        if !state.repeats.answered(cookie, reply.is_err(), now) {
            state.replies.insert(cookie, reply);
        }
        state.deadline = Some(now);
    }

    pub(crate) fn command(&mut self, ticket: Ticket, command: Command) {
        match &command {
            // The driver has just seen that no client writes, and none may until the rollback is on record.
            Command::Rollback(_) => self.shared.borrow().holds += 1,
            Command::Hold(new) => _ = self.shared.borrow().groups.entry(new.id).or_insert(Group::Asked),
            _ => {}
        }
        self.spawn(run(self.shared.clone(), ticket, command));
    }

    pub(crate) fn inventory(&self) -> Option<Arc<Inventory>> {
        let mut state = self.shared.borrow();
        state.is_listable().then(|| state.inventory())
    }

    pub(crate) fn inspects(&self, cookie: Cookie) -> bool {
        self.shared.borrow().inspections.contains(&cookie)
    }

    pub(crate) fn has_news(&self) -> bool {
        self.shared.borrow().inventory.is_none()
    }

    pub(crate) fn deadline(&self) -> Option<Nanos> {
        let state = self.shared.borrow();
        state.deadline.into_iter().chain(state.repeats.deadline()).min()
    }

    /// Runs the tasks and passes on waiting requests, until neither goes on.
    pub(crate) fn pump(&mut self, host: &mut Host<'_>, store: Store, volume_size: u64, has_store_2: bool) {
        let turn = {
            let mut state = self.shared.borrow();
            state.layout.store = store;
            state.deadline = None;
            state.has_store_2 = has_store_2;
            if state.loaded == Loaded::All && state.table.slots != state.layout.slots() {
                let slots = state.layout.slots();
                state.table.resize(slots);
                state.inventory = None;
            }
            let bad = host.engine.bad_blocks();
            if bad != state.bad {
                state.bad = bad;
                state.inventory = None;
            }
            while let Some((cookie, Write { offset, bytes, fua, .. })) = state.repeats.next(host.now) {
                act(&mut state, host, Action::Request { cookie, offset, work: Work::Write { bytes, fua } });
            }
            state.view.now = host.now;
            state.view.turn + 1
        };
        let mut has_moved = !self.tasks.is_empty() || !self.shared.borrow().waiting.is_empty();
        while has_moved {
            self.shared.with(|state| {
                let may_cut = host.engine.may_cut();
                let repairs = host.engine.repairs();
                let is_asked = state.holds > 0 || state.is_commanded;
                let writing_since = if is_asked { host.engine.writing_since() } else { None };
                let is_quiet = state.holds > 0 && writing_since.is_none();
                state.view =
                    View { now: host.now, turn, volume_size, may_cut, is_quiet, writing_since, repairs };
                state.deadline = None;
            });
            let before = self.tasks.len();
            self.tasks
                .retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            let state = &mut *self.shared.borrow();
            has_moved = std::mem::take(&mut state.has_moved)
                || self.tasks.len() < before
                || !state.actions.is_empty();
            if has_moved {
                state.inventory = None;
            }
            while let Some(action) = state.actions.pop_front() {
                act(state, host, action);
            }
            for request in state.waiting.take_all() {
                pass_or_wait(state, host, request);
            }
            if state.waiting.is_empty() {
                state.blank = ChangeSet::default();
            }
            for request in next_surveys(state) {
                self.tasks.push(Box::pin(self.shared.clone().survey(request, state.cuts)));
                has_moved = true;
            }
            while let Some(batch) = next_batch(state, &mut self.streams) {
                let spared = state.sparing.values().copied().collect();
                self.tasks.push(Box::pin(self.shared.clone().keep(batch, spared)));
                has_moved = true;
            }
        }
        if self.shared.borrow().may_have_free_bad() {
            self.spawn(self.shared.clone().mend_free_slots());
        }
        let state = self.shared.borrow();
        if state.catalog.rollback.is_some() && state.waiting.iter().any(|request| request.conn != self.conn) {
            host.out.push_back(Output::CloseLive);
        }
    }
}

fn pass_or_wait(state: &mut State, host: &mut Host<'_>, request: ClientRequest) {
    if state.admits(&request) {
        state.passes(&request);
        host.engine.handle_client(host.now, ClientInput::Request(request));
    } else {
        state.waiting.push(request);
    }
}

fn act(state: &mut State, host: &mut Host<'_>, action: Action) {
    match action {
        Action::Request { cookie, offset, work } => {
            let (op, len, fua) = match work {
                Work::Read(len) => (ClientOp::Read, len, false),
                Work::Write { bytes, fua } => {
                    let write = (ClientOp::Write(host.memory.put(&bytes)), bytes.len() as u64, fua);
                    if offset >= STORE_OFFSET {
                        state.repeats.keep(cookie, offset, bytes, fua, host.now);
                    }
                    write
                }
                Work::Zero(len) => (ClientOp::Zero, len, false),
                Work::Extents { len, max } => (ClientOp::Extents { max }, len, false),
                Work::Flush => (ClientOp::Flush, 0, false),
            };
            let request = ClientRequest { conn: state.conn, cookie, op, offset, len, fua };
            if offset >= STORE_OFFSET {
                host.engine.handle_client(host.now, ClientInput::Request(request));
            } else {
                pass_or_wait(state, host, request);
            }
        }
        Action::ReadChanges(cookie, from) => {
            state.replies.insert(cookie, Ok(Reply::Runs(host.engine.changes(from, RUNS_PER_SLICE))));
        }
        Action::ReplaceChanges(runs) => host.engine.replace_changes(host.now, &runs),
        Action::ListOthers(cookie) => {
            let others =
                Others { nodes: host.engine.current_stores(), is_one_away: host.engine.lacks_replica() };
            state.replies.insert(cookie, Ok(Reply::Others(others)));
        }
        Action::ReadCopy { cookie, holder, offset, len } => {
            let request =
                ClientRequest { conn: state.conn, cookie, op: ClientOp::Read, offset, len, fua: false };
            if let Some(holder) = holder {
                state.inspections.insert(cookie);
                host.engine.inspect(host.now, request, holder);
            } else {
                host.engine.handle_client(host.now, ClientInput::Request(request));
            }
        }
        Action::RelaxHold(hold) => host.engine.relax_store_hold(host.now, hold),
        Action::GiveUp => host.engine.give_up_store(host.now),
        Action::Refuse => {
            let conns = Vec::from_iter(state.sparing.keys().copied());
            for request in conns.into_iter().flat_map(|conn| state.take_waiting(conn)) {
                host.discard(&request);
                let ClientRequest { conn, cookie, .. } = request;
                host.out.push_back(Output::Reply { conn, cookie, result: Err(ClientError::NoSpace) });
            }
        }
        Action::FailTrim(key @ (conn, cookie, _)) => {
            state.zeroings.remove(&key);
            if !state.waiting.take_if(|request| key_of(request) == key).is_empty() {
                // Not `NoSpace`, for which qemu pauses its guest by default.
                host.out.push_back(Output::Reply { conn, cookie, result: Err(ClientError::Io) });
            }
        }
        Action::Reply(conn, cookie, result) => {
            let result = result.map(|reply| match reply {
                Reply::Bytes(bytes) => {
                    let buf = host.memory.put(&bytes).buf;
                    ReplyData::Read { buf, skip: 0, len: bytes.len() as u32, zero: is_zero(&bytes) }
                }
                Reply::Extents(extents) => ReplyData::Extents(extents),
                Reply::Done | Reply::Runs(_) | Reply::Others(_) => ReplyData::None,
            });
            host.out.push_back(Output::Reply { conn, cookie, result });
        }
        Action::Output(output) => host.out.push_back(output),
    }
}

/// The task of one command.
async fn run(shared: Shared, ticket: Ticket, command: Command) {
    let mut open = Some(ticket);
    let mut rolls_back = false;
    let outcome = match command {
        Command::List => {
            let listed =
                |state: &mut State| state.is_listable().then(|| Answer::Inventory(state.inventory()));
            shared.with(|state| state.inventory = None);
            shared.until_or(shared.now().after(TURN_TIMEOUT), listed).await.ok_or(SnapshotError::Busy)
        }
        Command::Settle => shared.empty_caches().await,
        Command::Create(new) => shared.in_turn(shared.create(new, false, &mut open)).await,
        Command::Hold(new) => {
            let id = new.id;
            let outcome = shared.in_turn(shared.create(new, true, &mut open)).await;
            shared.with(|state| state.groups.remove(&id));
            outcome
        }
        Command::Cut(id) => match shared.with(|state| cut_group(state, id, ticket)) {
            Some(outcome) => outcome,
            None => return,
        },
        Command::Release(id) => shared.with(|state| {
            let group = state.groups.get_mut(&id).filter(|group| !matches!(group, Group::Cut(_)));
            group.into_iter().for_each(|group| *group = Group::Released);
            Ok(Answer::Done)
        }),
        Command::Delete { id, keep_bookmark } => shared.in_turn(shared.delete(id, keep_bookmark)).await,
        Command::Discard { id, keep_bookmark } => shared.in_turn(shared.discard(id, keep_bookmark)).await,
        Command::Rename { id, name, origin } => shared.in_turn(shared.rename(id, name, origin)).await,
        Command::Pin { id, is_pinned } => shared.in_turn(shared.pin(id, is_pinned)).await,
        Command::RefuseRoom(wish) => Ok(shared.with(|state| note_refusal(state, wish, false))),
        Command::PostponeRoom(wish) => Ok(shared.with(|state| note_refusal(state, wish, true))),
        Command::Mark(runs) => shared.with(|state| {
            for run in runs {
                let count = run.end.min(state.view.volume_size / BLOCK).saturating_sub(run.start);
                state.marked.insert(Run { start: run.start, count });
            }
            Ok(Answer::Done)
        }),
        Command::Check { id, from } => shared.check(id, from).await,
        Command::Changes { since, until } => shared.in_turn(shared.compare(since, until)).await,
        Command::Rollback(id) => {
            let begun = shared.in_turn(shared.begin_rollback(id)).await;
            shared.with(|state| state.holds -= 1);
            rolls_back = begun == Ok(true);
            begun.map(|_| Answer::Done)
        }
    };
    if let Some(ticket) = open {
        shared.with(|state| state.output(Output::Answer(ticket, outcome)));
    }
    if rolls_back {
        shared.roll_back().await;
    }
}
