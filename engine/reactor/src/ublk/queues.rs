//! The queues that one thread holds, and the keepers that give it orders.
//!
//! A queue has one route at a time. When the route changes, the old one loses the queue at once: it gets no further
//! request, and its late answers touch no tag. The keeper gives each route a connection with a higher generation, so
//! the primary orders what the old route has begun before all that follows [R24].

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::time::Duration;

use blkrepl_core::replica::ConnId;
use rustix::io::Errno;
use rustix::net::{self, Shutdown};

use super::orders::{Order, SOCKET_FLAGS, is_root};
use super::relay::Relay;
use super::tags::Tags;
use crate::client::{QueueOffer, RelayCodec};
use crate::ring::{Hold, Io, Owner, QueueEvent, RingCompletion, RingToken};
use crate::socket::prepare_socket;

const KEEPERS_WAITING_MAX: i32 = 128;

/// The way from a queue to a client connection of one of the reactor's volumes.
pub(crate) struct Lane {
    client: (Owner, ConnId),
    state: RefCell<LaneState>,
}

enum LaneState {
    Offered,
    Open(Rc<RefCell<Tags>>),
    Closed,
}

impl Lane {
    /// True once the connection has had the queue. Its socket carries no request from then on.
    pub(crate) fn is_used(&self) -> bool {
        !matches!(*self.state.borrow(), LaneState::Offered)
    }

    /// Works on the queue, if this lane is its route.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Tags) -> T) -> Option<T> {
        if let LaneState::Open(tags) = &*self.state.borrow() {
            Some(work(&mut tags.borrow_mut()))
        } else {
            None
        }
    }
}

enum Route {
    Wait,
    /// With the client's end of the connection, which thus outlives the keeper.
    Serve(Weak<Lane>, OwnedFd),
    Relay(Box<Relay>),
    Fail,
    /// The kernel has ended the queue, or the thread is about to end.
    Ended,
}

struct Queue {
    tags: Rc<RefCell<Tags>>,
    listener: Rc<OwnedFd>,
    /// An index is used again, while operations for the device before may still complete.
    serial: u32,
    codec: RelayCodec,
    route: Route,
}

impl Queue {
    fn tags(&self) -> RefMut<'_, Tags> {
        self.tags.borrow_mut()
    }

    fn reroute(&mut self, io: &mut Io, route: Route) {
        match std::mem::replace(&mut self.route, route) {
            Route::Serve(lane, socket) => {
                lane.upgrade().map(|lane| lane.state.replace(LaneState::Closed));
                shut_down(&socket);
            }
            Route::Relay(relay) => relay.close(io),
            Route::Wait | Route::Fail | Route::Ended => {}
        }
        self.tags().recall();
    }
}

struct Keeper {
    socket: Rc<OwnedFd>,
    lane: Weak<Lane>,
    codec: RelayCodec,
}

pub(crate) struct Queues {
    pub(crate) io: Io,
    queues: BTreeMap<u32, Queue>,
    keepers: BTreeMap<(u32, u32), Keeper>,
    serial: u32,
    /// The queues that have had a completion since [`Self::next_client`] last ran out.
    touched: Vec<u32>,
}

fn shut_down(socket: &OwnedFd) {
    let _is_dead_already = net::shutdown(socket, Shutdown::Both);
}

fn listen(io: &mut Io, listener: OwnedFd, index: u32, serial: u32) -> Result<Rc<OwnedFd>, Errno> {
    // From now on, the kernel tells callers that this process listens.
    net::listen(&listener, KEEPERS_WAITING_MAX)?;
    rustix::io::ioctl_fionbio(&listener, true)?;
    let listener = Rc::new(listener);
    io.watch_input(&listener, RingToken::Queue(QueueEvent::Caller(index, serial)));
    Ok(listener)
}

impl Queues {
    pub(crate) fn new(io: Io) -> Self {
        Self { io, queues: BTreeMap::new(), keepers: BTreeMap::new(), serial: 0, touched: Vec::new() }
    }

    /// True if a queue may depend on this thread while all its volumes but one are idle.
    pub(crate) fn may_relay(&self) -> bool {
        self.queues.len() > 1 || self.queues.values().any(|queue| matches!(queue.route, Route::Relay(_)))
    }

    /// Answers the offer of a client connection; `None` if its keeper is on another machine.
    pub(crate) fn call(
        &mut self,
        offer: QueueOffer,
        codec: RelayCodec,
        client: (Owner, ConnId),
    ) -> Option<Rc<Lane>> {
        let lane = Rc::new(Lane { client, state: LaneState::Offered.into() });
        self.listen_to(offer.call()?, offer.index, Rc::downgrade(&lane), codec);
        Some(lane)
    }

    pub(super) fn listen_to(&mut self, socket: OwnedFd, index: u32, lane: Weak<Lane>, codec: RelayCodec) {
        let socket = Rc::new(socket);
        let serial = self.next_serial();
        self.io.watch_input(&socket, RingToken::Queue(QueueEvent::Order(index, serial)));
        self.keepers.insert((index, serial), Keeper { socket, lane, codec });
    }

    fn next_serial(&mut self) -> u32 {
        self.serial = self.serial.wrapping_add(1);
        self.serial
    }

    pub(crate) fn complete(&mut self, event: QueueEvent, done: RingCompletion) {
        use QueueEvent::{Caller, Fetched, Order, Relayed};
        let (Fetched(index, _) | Caller(index, _) | Order(index, _) | Relayed(index, _)) = event;
        if self.touched.last() != Some(&index) {
            self.touched.push(index);
        }
        match (event, self.queues.get_mut(&index)) {
            (Fetched(_, tag), Some(queue)) => {
                if !queue.tags().fetched(tag, done.result) {
                    self.end(index);
                }
            }
            (Caller(_, serial), Some(queue))
                if queue.serial == serial
                    && done.result > 0
                    && done.result & i32::from(libc::POLLHUP) == 0 =>
            {
                let caller = net::accept_with(&*queue.listener, SOCKET_FLAGS);
                let codec = queue.codec;
                self.io.watch_input(&queue.listener, done.token);
                if let Some(keeper) = caller.ok().filter(is_root) {
                    self.listen_to(keeper, index, Weak::new(), codec);
                }
            }
            (Order(_, serial), _) => self.hear(index, serial),
            (Relayed(..), Some(queue)) if matches!(&queue.route, Route::Relay(relay) if relay.event == event) =>
            {
                let Route::Relay(relay) = &mut queue.route else { return };
                if relay.complete(&mut self.io, &mut queue.tags.borrow_mut(), done).is_none() {
                    queue.reroute(&mut self.io, Route::Wait);
                }
            }
            _ => match done.hold {
                Hold::Buffer(buf) => self.io.buffers.release(buf),
                Hold::Message(mut message) => message.abandon(&mut self.io.buffers),
                Hold::Nothing | Hold::Word(_) => {}
            },
        }
    }

    /// Puts the new requests on their routes. Returns the connections that have got some, one with each call.
    pub(crate) fn next_client(&mut self) -> Option<(Owner, ConnId)> {
        loop {
            let index = self.touched.pop()?;
            let Some(queue) = self.queues.get_mut(&index) else { continue };
            match &mut queue.route {
                Route::Serve(lane, _) if lane.strong_count() > 0 => {
                    queue.tags.borrow_mut().begin_turn();
                    return lane.upgrade().map(|lane| lane.client);
                }
                Route::Relay(relay) => {
                    if relay.pump(&mut self.io, &mut queue.tags.borrow_mut()).is_none() {
                        queue.reroute(&mut self.io, Route::Wait);
                    }
                }
                Route::Fail => {
                    let mut tags = queue.tags();
                    while let Some(request) = tags.take() {
                        tags.answer(request.handle, false);
                    }
                }
                Route::Ended if queue.tags.borrow().fetching == 0 => drop(self.queues.remove(&index)),
                Route::Serve(..) | Route::Wait | Route::Ended => {}
            }
        }
    }

    fn hear(&mut self, index: u32, serial: u32) {
        let Some(keeper) = self.keepers.remove(&(index, serial)) else { return };
        let Some((order, fds)) = Order::take(&keeper.socket) else { return };
        Order::answer(&keeper.socket, self.obey(index, &keeper, order, fds));
        self.io.watch_input(&keeper.socket, RingToken::Queue(QueueEvent::Order(index, serial)));
        self.keepers.insert((index, serial), keeper);
    }

    fn obey(&mut self, index: u32, keeper: &Keeper, order: Order, fds: Vec<OwnedFd>) -> Result<(), Errno> {
        let mut fds = fds.into_iter();
        let serial = self.next_serial();
        // The kernel drops the descriptors for which this process has no room.
        let mut fd = || fds.next().ok_or(Errno::MFILE);
        let Some(queue) = self.queues.get_mut(&index) else {
            return if order == Order::Adopt {
                self.adopt(index, fd()?, fd()?, keeper.codec)
            } else {
                Err(Errno::NOENT)
            };
        };
        let route = match (order, &queue.route) {
            (Order::Adopt, _) | (_, Route::Fail | Route::Ended) => return Err(Errno::BUSY),
            (Order::Listen, _) => {
                let listener = listen(&mut self.io, fd()?, index, serial)?;
                shut_down(&queue.listener);
                queue.listener = listener;
                queue.serial = serial;
                return Ok(());
            }
            (Order::Fail, _) => Route::Fail,
            (Order::Serve, _) => {
                let socket = fd()?;
                let lane = keeper.lane.upgrade().filter(|lane| !lane.is_used()).ok_or(Errno::NOTCONN)?;
                lane.state.replace(LaneState::Open(Rc::clone(&queue.tags)));
                Route::Serve(Rc::downgrade(&lane), socket)
            }
            (Order::Relay, _) => {
                let socket = fd()?;
                prepare_socket(&socket)?;
                Route::Relay(
                    Relay::new(&mut self.io, socket, queue.codec, QueueEvent::Relayed(index, serial)).into(),
                )
            }
        };
        queue.reroute(&mut self.io, route);
        Ok(())
    }

    fn adopt(
        &mut self,
        index: u32,
        file: OwnedFd,
        listener: OwnedFd,
        codec: RelayCodec,
    ) -> Result<(), Errno> {
        let serial = self.next_serial();
        let listener = listen(&mut self.io, listener, index, serial)?;
        let tags =
            Rc::new(Tags::adopt(self.io.share(), index, file).inspect_err(|_| shut_down(&listener))?.into());
        self.queues.insert(index, Queue { tags, listener, serial, codec, route: Route::Wait });
        Ok(())
    }

    fn end(&mut self, index: u32) {
        if let Some(queue) = self.queues.get_mut(&index) {
            queue.reroute(&mut self.io, Route::Ended);
            shut_down(&queue.listener);
        }
        self.keepers
            .extract_if((index, 0)..=(index, u32::MAX), |_, _| true)
            .for_each(|(_, it)| shut_down(&it.socket));
    }

    /// Ends all operations but the fetches, which end with the ring. Call it when the thread is about to end.
    pub(crate) fn close_all(&mut self) {
        for index in
            Vec::from_iter(self.queues.keys().chain(self.keepers.keys().map(|(index, _)| index)).copied())
        {
            self.end(index);
        }
        close_after_this_thread(
            self.queues.values().filter_map(|queue| queue.tags().file.try_clone().ok()).collect(),
        );
    }
}

/// An open /dev/ublkcN holds a recovery off. Linux 6.12 warns if one begins while the last holder still runs.
fn close_after_this_thread(files: Vec<OwnedFd>) {
    if files.is_empty() {
        return;
    }
    let thread = Path::new("/proc/self/task").join(rustix::thread::gettid().as_raw_nonzero().to_string());
    let _closed_at_once = std::thread::Builder::new().spawn(move || {
        for _ in 0..10_000 {
            if !thread.exists() {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(files);
    });
}
