//! The copier as a driver sees it.
//!
//! The driver's side of the contract:
//! - Every input of a client goes to [`Copier::handle_client`] or [`Copier::handle_trim`] instead of the core.
//!   Without a store it goes straight on.
//! - A reply of the core on a connection that the copier [owns](Copier::owns) goes to [`Copier::handle_reply`].
//! - Before it waits, the driver calls [`Copier::pump`], and carries out the outputs of the core and of the copier.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use blkrepl_core::replica::{ClientError, ClientInput, ClientRequest, ConnId, Cookie, ReplyData, Served};
use blkrepl_core::types::{Nanos, Reign};

use crate::interface::{Command, Inventory, Output, PointId, SnapshotError, Ticket};
use crate::session::{Engine, Host, Memory, Session};

/// The copier's own connections to the core have ids from here on.
const OWN_CONNS_START: u64 = 1 << 63;

/// Keeps the snapshots of one volume while its replica is primary, and does nothing otherwise.
#[derive(Default)]
pub struct Copier {
    /// The session, with the reign and the id of the store that it belongs to.
    session: Option<((Reign, u64), Session)>,
    sessions_begun: u64,
    has_store_2: bool,
    /// The connections that read a snapshot.
    readers: BTreeMap<ConnId, PointId>,
    /// The connections whose writes must not evict a snapshot.
    sparing: BTreeMap<ConnId, PointId>,
    /// The commands that have not been answered.
    open: BTreeSet<Ticket>,
    out: VecDeque<Output>,
}

impl Copier {
    /// True if the copier, and not a client, has made the requests of this connection.
    #[must_use]
    pub fn owns(conn: ConnId) -> bool {
        conn.0 >= OWN_CONNS_START
    }

    /// Lets the copier write version 2 of the store, and ask for a larger store, once that `is_read_by_all` nodes.
    pub fn offer_store_2(&mut self, is_read_by_all: impl FnOnce() -> bool) {
        self.has_store_2 = self.has_store_2 || is_read_by_all();
    }

    /// Makes a new connection read the snapshot `id` instead of the live volume.
    pub fn open_reader(&mut self, conn: ConnId, id: PointId) {
        self.readers.insert(conn, id);
    }

    /// Makes the writes of a new connection fail with [`ClientError::NoSpace`] rather than evict the snapshot `id`.
    /// No other connection may write meanwhile.
    pub fn spare(&mut self, conn: ConnId, id: PointId) {
        self.sparing.insert(conn, id);
    }

    /// True if the connection reads a snapshot.
    #[must_use]
    pub fn is_reader(&self, conn: ConnId) -> bool {
        self.readers.contains_key(&conn)
    }

    /// Handles a client's request, or the end of its connection.
    pub fn handle_client(
        &mut self,
        now: Nanos,
        input: ClientInput,
        engine: &mut dyn Engine,
        memory: &mut dyn Memory,
    ) {
        self.follow(now, engine, memory);
        let mut host = Host { now, engine, memory, out: &mut self.out };
        let session = self.session.as_mut().map(|(_, session)| session);
        match input {
            ClientInput::Closed(conn) => {
                self.readers.remove(&conn);
                self.sparing.remove(&conn);
                session.inspect(|session| session.closed(&mut host, conn));
                host.engine.handle_client(now, input);
            }
            ClientInput::Request(request) => match (self.readers.get(&request.conn), session) {
                (None, None) => host.engine.handle_client(now, input),
                (None, Some(session)) => {
                    session.request(&mut host, request, self.sparing.get(&request.conn).copied())
                }
                (Some(snapshot), session) => {
                    host.discard(&request);
                    match session {
                        Some(session) => session.read(*snapshot, request),
                        None => host.out.push_back(Output::CloseReader(request.conn)),
                    }
                }
            },
        }
    }

    /// Handles a request to zero a range that the client has only trimmed. It fails rather than crowd the store.
    pub fn handle_trim(
        &mut self,
        now: Nanos,
        request: ClientRequest,
        engine: &mut dyn Engine,
        memory: &mut dyn Memory,
    ) {
        self.follow(now, engine, memory);
        if let Some((_, session)) = self.session.as_ref()
            && !self.is_reader(request.conn)
        {
            session.expect_trim(&request);
        }
        self.handle_client(now, ClientInput::Request(request), engine, memory);
    }

    /// Handles an operator's command. The answer is an output with the same ticket.
    pub fn handle_command(
        &mut self,
        now: Nanos,
        ticket: Ticket,
        command: Command,
        engine: &mut dyn Engine,
        memory: &mut dyn Memory,
    ) {
        self.follow(now, engine, memory);
        self.open.insert(ticket);
        match &mut self.session {
            Some((_, session)) => session.command(ticket, command),
            None => self.out.push_back(Output::Answer(ticket, Err(SnapshotError::NoStore))),
        }
    }

    /// Handles the core's reply on a connection that the copier owns. The buffer of a read stays the core's.
    pub fn handle_reply(
        &self,
        conn: ConnId,
        cookie: Cookie,
        result: Result<ReplyData, ClientError>,
        memory: &dyn Memory,
    ) {
        if let Some((_, session)) = self.session.as_ref().filter(|(_, session)| session.conn == conn) {
            session.reply(cookie, result, memory);
        }
    }

    /// True if the reply to this request may have content that the core has not checked, because the copier checks it.
    #[must_use]
    pub fn checks_itself(&self, conn: ConnId, cookie: Cookie) -> bool {
        // The replies to a session that has ended are dropped.
        let is_checked = |session: &Session| session.conn != conn || session.inspects(cookie);
        Self::owns(conn) && self.session.as_ref().is_none_or(|(_, session)| is_checked(session))
    }

    /// True if the driver need not call [`Self::pump`], because the volume has no store here and nothing is left to do.
    #[must_use]
    pub fn rests(&self, engine: &dyn Engine) -> bool {
        self.session.is_none()
            && self.out.is_empty()
            && engine.served().is_none_or(|served| served.store.is_none())
    }

    /// Does the work that the inputs since the last call allow. The more inputs one call follows, the more writes share
    /// a batch of copies.
    pub fn pump(&mut self, now: Nanos, engine: &mut dyn Engine, memory: &mut dyn Memory) {
        let served = self.follow(now, engine, memory);
        if let (Some((_, session)), Some(Served { store: Some(store), size, .. })) =
            (&mut self.session, served)
        {
            session.pump(
                &mut Host { now, engine, memory, out: &mut self.out },
                store,
                size,
                self.has_store_2,
            );
        }
    }

    /// Takes the next action for the driver to perform, if there is one.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.out.pop_front()?;
        if let Output::Answer(ticket, _) = &output {
            self.open.remove(ticket);
        }
        Some(output)
    }

    /// When the driver must call [`Self::pump`] at the latest. A time in the past means at once.
    #[must_use]
    pub fn poll_deadline(&self) -> Option<Nanos> {
        if self.out.is_empty() { self.session.as_ref()?.1.deadline() } else { Some(Nanos(0)) }
    }

    /// The points of the volume; `None` unless this replica is primary and has read its store.
    #[must_use]
    pub fn inventory(&self) -> Option<Arc<Inventory>> {
        self.session.as_ref()?.1.inventory()
    }

    /// True if the inventory may have changed since [`Self::inventory`] was last called.
    #[must_use]
    pub fn has_news(&self) -> bool {
        self.session.as_ref().is_none_or(|(_, session)| session.has_news())
    }

    /// Ends the session if its reign or its store is gone, and begins a session if one is due.
    fn follow(&mut self, now: Nanos, engine: &mut dyn Engine, memory: &mut dyn Memory) -> Option<Served> {
        let served = engine.served();
        let store = served.and_then(|served| Some((served.reign, served.store?)));
        let wanted = store.map(|(reign, store)| (reign, store.id));
        if let Some(((reign, _), session)) = self.session.take_if(|(of, _)| Some(*of) != wanted) {
            let goes_on = served.is_some_and(|served| served.reign == reign);
            self.end(session, goes_on, now, engine, memory);
        }
        if let Some((reign, store)) = store
            && self.session.is_none()
        {
            self.sessions_begun += 1;
            let size = served.map_or(0, |served| served.size);
            let session = Session::new(ConnId(OWN_CONNS_START + self.sessions_begun), store, size);
            self.session = Some(((reign, store.id), session));
        }
        served
    }

    /// Ends a session. If the reign `goes_on`, the waiting requests go to the core: either there are no snapshots any
    /// more, or the replica has failed and starts no request. Otherwise the core has closed their connections [R23].
    fn end(
        &mut self,
        session: Session,
        goes_on: bool,
        now: Nanos,
        engine: &mut dyn Engine,
        memory: &mut dyn Memory,
    ) {
        let mut host = Host { now, engine, memory, out: &mut self.out };
        host.engine.handle_client(now, ClientInput::Closed(session.conn));
        for request in session.end() {
            if goes_on && !Self::owns(request.conn) {
                host.engine.handle_client(now, ClientInput::Request(request));
            } else {
                host.discard(&request);
            }
        }
        let answered =
            |output: &Output| if let Output::Answer(ticket, _) = output { Some(*ticket) } else { None };
        let answered: BTreeSet<Ticket> = self.out.iter().filter_map(answered).collect();
        let open = self.open.difference(&answered);
        self.out.extend(open.map(|ticket| Output::Answer(*ticket, Err(SnapshotError::Interrupted))));
        self.out.extend(self.readers.keys().map(|conn| Output::CloseReader(*conn)));
    }
}
