//! The event loop that several volumes share: one thread, one ring, and one submit-and-wait call in each turn.
//!
//! A volume gets a turn only if it has a completion, was woken, or has a timer that is due. So a turn costs nothing for
//! the volumes that are idle.
//!
//! Never does: blocking calls, or looking into a volume's completions.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use blkrepl_core::types::Nanos;

use crate::clock::boot_time;
use crate::error::ReactorError;
use crate::inbox::Inbox;
use crate::links::Links;
use crate::memory::{MemoryPool, TRIM_INTERVAL};
use crate::ring::{Io, Owner, RingCompletion, RingToken};
use crate::roster::Roster;
use crate::ublk::Queues;
use crate::volume::{Tenant, guarded};

/// Creates a volume on the reactor's thread.
pub(super) type Arrival = Box<dyn FnOnce(Io, Rc<RefCell<Links>>, Rc<RefCell<Queues>>) -> Tenant + Send>;

/// One volume of the reactor.
struct Seat {
    tenant: Tenant,
    /// The volume's completions of this turn.
    done: Vec<RingCompletion>,
    is_woken: bool,
    /// The volume is in [`Reactor::ready`].
    is_ready: bool,
    rests: bool,
    /// The volume's entry in [`Reactor::timers`]. It may be earlier than the volume needs.
    timer: Option<Nanos>,
    /// The volume's entry in [`Reactor::roster`].
    ping: Option<Nanos>,
}

/// The state of the event loop.
pub(super) struct Reactor {
    /// The volumes, by the number that their completions carry.
    seats: Vec<Option<Seat>>,
    /// The number of volumes, and how many of them are not idle.
    seated: usize,
    awake: usize,
    /// The volumes that get a turn before the next wait.
    ready: Vec<Owner>,
    timers: BTreeSet<(Nanos, Owner)>,
    roster: Roster,
    inbox: Arc<Inbox>,
    event: Rc<OwnedFd>,
    /// `None` once no volume can arrive any more.
    arrivals: Option<Receiver<Arrival>>,
    /// Called for each volume of which nothing is left.
    left: Box<dyn Fn()>,
    links: Rc<RefCell<Links>>,
    queues: Rc<RefCell<Queues>>,
    memory: Rc<RefCell<MemoryPool>>,
    trim_at: Nanos,
    io: Io,
}

impl Reactor {
    /// The reactor ends once the sender of `arrivals` is dropped, which must happen only when no volume is left.
    pub(super) fn new(
        mut io: Io,
        inbox: Arc<Inbox>,
        arrivals: Receiver<Arrival>,
        left: Box<dyn Fn()>,
    ) -> Result<Self, ReactorError> {
        let event = Rc::new(inbox.event()?);
        io.await_event(&event, RingToken::Wake);
        Ok(Self {
            seats: Vec::new(),
            seated: 0,
            awake: 0,
            ready: Vec::new(),
            timers: BTreeSet::new(),
            roster: Roster::default(),
            inbox,
            event,
            arrivals: Some(arrivals),
            left,
            links: Rc::new(RefCell::new(Links::new(io.share()))),
            queues: Rc::new(RefCell::new(Queues::new(io.share()))),
            memory: io.memory(),
            trim_at: boot_time(),
            io,
        })
    }

    /// Runs until the last volume has ended. If the ring fails, all volumes fail.
    pub(super) fn run(mut self) {
        let reason = match guarded(|| self.turns()) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => format!("the io_uring ring failed: {error}"),
            Err(panic) => panic.to_string(),
        };
        self.seats.drain(..).flatten().for_each(|seat| seat.tenant.abandon(&reason));
    }

    fn turns(&mut self) -> std::io::Result<()> {
        let mut done = Vec::new();
        let mut woken = Vec::new();
        let mut reaped = boot_time();
        let links = Rc::clone(&self.links);
        let queues = Rc::clone(&self.queues);
        let of_links = links.borrow().io.owner();
        while self.arrivals.is_some() || links.borrow().io.in_kernel() + queues.borrow().io.in_kernel() > 0 {
            let quiet = self.serve(reaped) + links.borrow_mut().flush();
            // A send that does not complete at once would make the wait miss the next completion. A volume may risk
            // that for itself, but not for another.
            let quiet = if quiet == 0 || self.awake > 1 || queues.borrow().may_relay() { 0 } else { quiet };
            let trim = self.memory.borrow().has_spare().then_some(self.trim_at);
            let deadline = [
                self.timers.first().map(|(at, _)| *at),
                self.roster.deadline(),
                trim,
                links.borrow().board.deadline(),
            ]
            .into_iter()
            .fold(None, Nanos::earlier);
            self.io.enter_beyond(quiet, deadline, &mut done)?;
            for completion in done.drain(..) {
                if completion.token == RingToken::Wake {
                    self.wake_up(&mut woken);
                } else if let RingToken::Queue(event) = completion.token {
                    queues.borrow_mut().complete(event, completion);
                } else if completion.owner == of_links {
                    links.borrow_mut().complete(completion);
                } else if let Some(seat) = self.make_ready(completion.owner) {
                    seat.done.push(completion);
                }
            }
            reaped = boot_time();
            self.expire(reaped);
            for (owner, session) in links.borrow_mut().news() {
                self.tell(owner, RingToken::Carried(session));
            }
            while let Some((owner, conn)) = queues.borrow_mut().next_client() {
                self.tell(owner, RingToken::Queued(conn));
            }
        }
        Ok(())
    }

    /// Gives each ready volume its turn. Returns the number of their quiet sends.
    fn serve(&mut self, reaped: Nanos) -> usize {
        let mut quiet = 0;
        for owner in self.ready.drain(..) {
            let Some(seat) = &mut self.seats[owner] else { continue };
            seat.is_ready = false;
            self.awake -= usize::from(!seat.rests);
            let Some(needs) = seat.tenant.turn(&mut seat.done, std::mem::take(&mut seat.is_woken), reaped)
            else {
                seat.timer.map(|at| self.timers.remove(&(at, owner)));
                self.roster.set(owner, seat.ping, None);
                self.seats[owner] = None;
                self.seated -= 1;
                (self.left)();
                continue;
            };
            seat.rests = needs.rests;
            self.roster.set(owner, std::mem::replace(&mut seat.ping, needs.ping), needs.ping);
            self.awake += usize::from(!seat.rests);
            quiet += needs.quiet;
            // A timer that is too early stays: most turns move the deadline, and a needless turn is cheaper.
            if let Some(at) = needs.deadline.filter(|at| seat.timer.is_none_or(|set| *at < set)) {
                seat.timer.replace(at).map(|set| self.timers.remove(&(set, owner)));
                self.timers.insert((at, owner));
            }
        }
        quiet
    }

    fn tell(&mut self, owner: Owner, token: RingToken) {
        if let Some(seat) = self.make_ready(owner) {
            seat.done.push(RingCompletion::bare(owner, token));
        }
    }

    fn make_ready(&mut self, owner: Owner) -> Option<&mut Seat> {
        let seat = self.seats.get_mut(owner)?.as_mut()?;
        if !std::mem::replace(&mut seat.is_ready, true) {
            self.ready.push(owner);
        }
        Some(seat)
    }

    /// Takes the new volumes, and the wake-ups from other threads.
    fn wake_up(&mut self, woken: &mut Vec<Owner>) {
        while let Some(arrivals) = &self.arrivals {
            match arrivals.try_recv() {
                Ok(arrival) => self.seat(arrival),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => self.arrivals = None,
            }
        }
        if self.arrivals.is_some() {
            self.io.await_event(&self.event, RingToken::Wake);
        } else {
            self.links.borrow_mut().close_all();
            self.queues.borrow_mut().close_all();
        }
        self.inbox.take(woken);
        for owner in woken.drain(..) {
            if let Some(seat) = self.make_ready(owner) {
                seat.is_woken = true;
            }
        }
    }

    fn seat(&mut self, arrival: Arrival) {
        let io = self.io.share();
        let owner = io.owner();
        let Ok(tenant) = guarded(|| arrival(io, Rc::clone(&self.links), Rc::clone(&self.queues))) else {
            return (self.left)();
        };
        if self.seats.len() <= owner {
            self.seats.resize_with(owner + 1, || None);
        }
        let done = Vec::new();
        let is_woken = true;
        let is_ready = false;
        let rests = true;
        let timer = None;
        self.seats[owner] = Some(Seat { tenant, done, is_woken, is_ready, rests, timer, ping: None });
        self.seated += 1;
        self.make_ready(owner);
        if self.seated == 2
            && let Err(error) = self.io.allow_more_workers()
        {
            tracing::debug!(%error, "the kernel keeps its limit on io_uring's workers");
        }
    }

    /// Makes the volumes ready whose timers or pings are due, checks the links, and gives unused memory back.
    fn expire(&mut self, now: Nanos) {
        while let Some(&(at, owner)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, owner));
            if let Some(seat) = self.make_ready(owner) {
                seat.timer = None;
                seat.is_woken = true;
            }
        }
        while let Some(owner) = self.roster.take(now) {
            if let Some(seat) = self.make_ready(owner) {
                seat.ping = None;
                seat.is_woken = true;
            }
        }
        self.links.borrow_mut().check(now);
        if self.trim_at <= now {
            self.trim_at = now.after(TRIM_INTERVAL);
            self.memory.borrow_mut().trim();
        }
    }
}
