//! The driver's side of the contract with the copier, as `engine/reactor/src/volume/snapshots.rs` keeps it: the inputs
//! of clients pass through the copier, and after some inputs, or at its deadline, the copier is pumped.

use std::collections::BTreeMap;
use std::fmt;

use blkrepl_core::replica::{
    ClientError, ClientInput, ClientOp, ClientRequest, ConnId, Cookie, Replica, ReplyData,
};
use blkrepl_core::types::{Nanos, NodeId, Store};
use blkrepl_core::wire::{BufId, Payload};
use blkrepl_snapshots::{Catalog, Command, Copier, Memory, Output, PointId, Ticket};

use super::book::State;
use super::memory::Pages;
use crate::clock::{Time, US};
use crate::content::{SECTOR, Tags, at};
use crate::node::Node;
use crate::world::{NodeEvent, World};

/// The copier of a replica, and what its driver has in hand.
#[derive(Default)]
pub(crate) struct Driver {
    pub(super) copier: Copier,
    /// When the next pump is planned.
    pump_at: Option<Time>,
    pub(super) commands: BTreeMap<Ticket, Asked>,
    /// Each read of a snapshot has a connection of its own.
    pub(super) readers: BTreeMap<ConnId, Reader>,
    /// The reign in which the book was last compared with this copier's inventory.
    pub(super) listed_in: u64,
    /// The copier's wish for a larger store, until it is answered.
    pub(super) wish: Option<blkrepl_snapshots::RoomWish>,
    /// The copier has wished for a larger store.
    pub(super) has_wished: bool,
    /// The catalogs that the copier has given to the core since they were last checked.
    pub(super) written_catalogs: Vec<Catalog>,
    /// The last catalog that was checked. The copier writes each one twice, and again if a write fails.
    pub(super) checked_catalog: Option<Catalog>,
    /// The disk has refused to make or to write a store.
    pub(crate) store_failed: bool,
}

/// A command that is not answered yet.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) command: Command,
    pub(super) at: Time,
    /// For the changes of the live volume: the states that the volume has had since.
    pub(super) states: Vec<State>,
}

/// A read of a snapshot that is not answered yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader {
    pub(super) point: PointId,
    pub(super) first: u64,
    pub(super) count: u64,
}

impl Driver {
    pub(crate) fn checks_itself(&self, conn: ConnId, cookie: Cookie) -> bool {
        self.copier.checks_itself(conn, cookie)
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "commands {:?}, readers {:?}, {:?}",
            self.commands.keys(),
            self.readers,
            self.copier.inventory()
        )
    }
}

/// Every second request for zeroes is a trim.
pub(super) fn is_trim(op: usize) -> bool {
    op.is_multiple_of(2)
}

/// Some stores stay at version 1, and do not grow by themselves.
pub(super) fn may_have_version_1(store: Store) -> bool {
    store.id.is_multiple_of(4)
}

/// A node's buffers, as the copier sees them.
struct Buffers<'a> {
    node: &'a mut Node,
    pages: &'a mut Pages,
    store: Option<Store>,
}

impl Memory for Buffers<'_> {
    fn put(&mut self, bytes: &[u8]) -> Payload {
        self.node
            .driver
            .written_catalogs
            .extend(self.store.and_then(|store| Catalog::decode(bytes, store.id)));
        self.node.new_buf(Tags::new(self.pages.tags(bytes)))
    }

    fn get(&self, buf: BufId, skip: usize, len: usize) -> Vec<u8> {
        let sector = at(SECTOR);
        let tags = self.node.tags(buf);
        self.pages.bytes(&tags[skip / sector..(skip + len).div_ceil(sector)])[skip % sector..][..len].to_vec()
    }

    fn release(&mut self, buf: BufId) {
        self.node.release(buf);
    }
}

impl World {
    /// Calls the copier of a node, which may call the core. Nothing that follows from it is carried out yet.
    fn call_copier(&mut self, id: NodeId, call: impl FnOnce(&mut Copier, &mut Replica, &mut dyn Memory)) {
        let n = &mut self.nodes[at(id.0 - 1)];
        let Some(mut replica) = n.replica.take() else { return };
        let mut copier = std::mem::take(&mut n.driver.copier);
        let store = replica.served().and_then(|served| served.store);
        call(&mut copier, &mut replica, &mut Buffers { node: n, pages: &mut self.snapshots.pages, store });
        n.replica = Some(replica);
        n.driver.copier = copier;
    }

    /// Gives a client's input to the copier, which passes it on to the core.
    pub(crate) fn give_client(&mut self, id: NodeId, now: Nanos, input: ClientInput) {
        let trim = match input {
            ClientInput::Request(request)
                if request.op == ClientOp::Zero && is_trim(at(request.cookie.0)) =>
            {
                Some(request)
            }
            _ => None,
        };
        self.call_copier(id, |copier, replica, memory| match trim {
            Some(request) => copier.handle_trim(now, request, replica, memory),
            None => copier.handle_client(now, input, replica, memory),
        });
    }

    /// The core answers a request of the copier.
    pub(crate) fn answer_copier(
        &mut self,
        id: NodeId,
        conn: ConnId,
        cookie: Cookie,
        result: Result<ReplyData, ClientError>,
    ) {
        match result {
            Ok(_) => {}
            Err(_) if self.node_ref(id).driver.checks_itself(conn, cookie) => self.inspection_has_failed(),
            Err(error) => self.check_copier_error(id, error),
        }
        self.call_copier(id, |copier, _, memory| copier.handle_reply(conn, cookie, result, memory));
    }

    pub(super) fn command(&mut self, id: NodeId, command: Command) {
        self.snapshots.next_ticket += 1;
        let ticket = Ticket(self.snapshots.next_ticket);
        self.note("OPERATOR", format_args!("asks {id} {}: {command:?}", ticket.0));
        self.trace.mix(&[11, id.0, ticket.0]);
        self.snapshots.book.expect(&command);
        let asked = Asked { command: command.clone(), at: self.now, states: Vec::new() };
        self.node(id).driver.commands.insert(ticket, asked);
        let now = self.reads_time(id);
        self.call_copier(id, |copier, replica, memory| {
            copier.handle_command(now, ticket, command, replica, memory)
        });
        self.settle(id);
    }

    pub(super) fn read_snapshot(&mut self, id: NodeId, reader: Reader, op: ClientOp) {
        let n = self.node(id);
        let conn = ConnId(n.next_conn);
        n.next_conn += 1;
        n.driver.copier.open_reader(conn, reader.point);
        n.driver.readers.insert(conn, reader);
        self.note("OPERATOR", format_args!("asks {id} for {op:?} of {reader:?}"));
        let offset = reader.first * SECTOR;
        let len = reader.count * SECTOR;
        let request = ClientRequest { conn, cookie: Cookie(0), op, offset, len, fua: false };
        self.client_input(id, ClientInput::Request(request));
    }

    fn close_reader(&mut self, id: NodeId, conn: ConnId) {
        if self.node(id).driver.readers.remove(&conn).is_some() {
            let now = self.reads_time(id);
            self.give_client(id, now, ClientInput::Closed(conn));
        }
    }

    pub(crate) fn close_readers(&mut self, id: NodeId) {
        while let Some(conn) = self.node_ref(id).driver.readers.keys().next().copied() {
            self.close_reader(id, conn);
        }
    }

    /// Has the copier pumped soon after an input. Further inputs may come first, as in one turn of the reactor.
    pub(crate) fn wake_copier(&mut self, id: NodeId) {
        let n = self.node_ref(id);
        if n.replica.as_ref().is_some_and(|replica| !n.driver.copier.rests(replica)) {
            self.plan_pump(id, self.now);
        }
    }

    fn plan_pump(&mut self, id: NodeId, due: Time) {
        let at = due + self.snapshots.rng.skewed(US, 100 * US);
        if self.node_ref(id).driver.pump_at.is_none_or(|planned| planned > due + 100 * US) {
            self.node(id).driver.pump_at = Some(at);
            self.at_node(at - self.now, id, NodeEvent::Pump);
        }
    }

    pub(crate) fn pump_copier(&mut self, id: NodeId) {
        let time = self.now;
        if self.node(id).driver.pump_at.take_if(|planned| *planned <= time).is_none() {
            return;
        }
        self.perform_all(id);
        self.note_state(id);
        let now = self.reads_time(id);
        self.call_copier(id, |copier, replica, memory| {
            copier.offer_store_2(|| {
                replica
                    .served()
                    .and_then(|served| served.store)
                    .is_some_and(|store| !may_have_version_1(store))
            });
            copier.pump(now, replica, memory);
        });
        while let Some(output) = self.node(id).driver.copier.poll_output() {
            self.perform_for_copier(id, output);
        }
        self.check_inventory(id);
        self.check_evictions(id);
        self.perform_all(id);
        let n = self.node_ref(id);
        if let Some(due) = n.driver.copier.poll_deadline() {
            let due = if due <= now { time } else { n.clock.when(due).max(time) };
            self.plan_pump(id, due);
        }
    }

    fn perform_for_copier(&mut self, id: NodeId, output: Output) {
        match output {
            Output::Reply { conn, cookie, result } if self.node_ref(id).clients.contains_key(&conn) => {
                self.answer_leaves(id, conn, cookie, result);
            }
            Output::Reply { conn, result, .. } => {
                if let Some(reader) = self.node_ref(id).driver.readers.get(&conn).copied() {
                    self.check_read(id, reader, &result);
                }
                if let Ok(ReplyData::Read { buf, .. }) = result {
                    self.node(id).release(buf);
                }
                self.close_reader(id, conn);
            }
            Output::Answer(ticket, answer) => {
                self.note(id, format_args!("answers {}: {:?}", ticket.0, answer.as_ref().map(drop)));
                self.trace.mix(&[12, id.0, ticket.0, u64::from(answer.is_ok())]);
                let asked =
                    self.node(id).driver.commands.remove(&ticket).expect("a command is answered once");
                self.check_command(id, &asked, &answer);
            }
            Output::CloseReader(conn) => self.close_reader(id, conn),
            Output::CloseLive => self.close_clients(id),
            Output::Notice(notice) => {
                self.note(id, format_args!("{notice:?}"));
                self.check_notice(id, &notice);
            }
        }
    }
}
