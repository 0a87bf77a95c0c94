//! How a task waits: for the core, for a condition, or for a time.
//!
//! A *task* is an `async` function, so that the order of its steps reads from top to bottom. There is no runtime: the
//! session polls its tasks in a fixed order until none goes on. A task runs alone from one `await` to the next, and
//! simply ceases at an `await` when the session ends, as it would in a crash.

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use blkrepl_core::replica::{ClientError, Cookie};
use blkrepl_core::types::{Extent, Nanos};
use blkrepl_core::wire::Run;

use crate::state::{Action, Reply, State, Work};

/// A task's handle to the state of its session.
#[derive(Clone, Debug)]
pub(crate) struct Shared(Rc<RefCell<State>>);

/// A request that is under way. Its reply is kept until a task takes it.
#[must_use]
pub(crate) struct Asked(Cookie);

impl Shared {
    pub(crate) fn new(state: State) -> Self {
        Self(Rc::new(RefCell::new(state)))
    }

    /// The state, for the session. A task uses [`Self::with`], which cannot keep it across an `await`.
    pub(crate) fn borrow(&self) -> RefMut<'_, State> {
        self.0.borrow_mut()
    }

    pub(crate) fn with<R>(&self, step: impl FnOnce(&mut State) -> R) -> R {
        step(&mut self.0.borrow_mut())
    }

    /// Waits until `ready` returns something.
    pub(crate) async fn until<R>(&self, mut ready: impl FnMut(&mut State) -> Option<R>) -> R {
        poll_fn(|_| {
            self.with(|state| {
                let found = ready(state);
                state.has_moved |= found.is_some();
                found.map_or(Poll::Pending, Poll::Ready)
            })
        })
        .await
    }

    /// Like [`Self::until`], but returns `None` at the time `limit`.
    pub(crate) async fn until_or<R>(
        &self,
        limit: Nanos,
        mut ready: impl FnMut(&mut State) -> Option<R>,
    ) -> Option<R> {
        self.until(|state| match ready(state) {
            None if state.view.now < limit => {
                state.deadline = Some(state.deadline.map_or(limit, |other| other.min(limit)));
                None
            }
            found => Some(found),
        })
        .await
    }

    pub(crate) fn now(&self) -> Nanos {
        self.with(|state| state.view.now)
    }

    /// Lets the driver serve the clients before a long computation goes on.
    pub(crate) async fn breathe(&self) {
        let turn = self.with(|state| state.view.turn);
        self.until(|state| {
            if state.view.turn == turn {
                state.deadline = Some(state.view.now);
            }
            (state.view.turn > turn).then_some(())
        })
        .await;
    }

    pub(crate) fn act(&self, action: impl FnOnce(Cookie) -> Action) -> Asked {
        self.with(|state| {
            state.next_cookie += 1;
            state.actions.push_back(action(Cookie(state.next_cookie)));
            Asked(Cookie(state.next_cookie))
        })
    }

    /// Begins a request to the core.
    pub(crate) fn ask(&self, offset: u64, work: Work) -> Asked {
        self.act(|cookie| Action::Request { cookie, offset, work })
    }

    pub(crate) async fn reply(&self, asked: Asked) -> Result<Reply, ClientError> {
        self.until(|state| state.replies.remove(&asked.0)).await
    }

    /// The bytes of a read; `None` if no replica can read them.
    pub(crate) async fn bytes(&self, asked: Asked) -> Option<Vec<u8>> {
        let Ok(Reply::Bytes(bytes)) = self.reply(asked).await else { return None };
        Some(bytes)
    }

    pub(crate) async fn read(&self, offset: u64, len: u64) -> Option<Vec<u8>> {
        self.bytes(self.ask(offset, Work::Read(len))).await
    }

    /// The holes and the data at the beginning of a range of the live volume, as up to `max` extents.
    pub(crate) async fn extents(&self, offset: u64, len: u64, max: usize) -> Vec<Extent> {
        match self.reply(self.ask(offset, Work::Extents { len, max })).await {
            Ok(Reply::Extents(extents)) => extents,
            _ => vec![Extent { len, hole: false, dirty: false }],
        }
    }

    /// The next runs of the change map from block `from` on, as they are before any further write starts.
    pub(crate) async fn changes(&self, from: u64) -> Vec<Run> {
        match self.reply(self.act(|cookie| Action::ReadChanges(cookie, from))).await {
            Ok(Reply::Runs(runs)) => runs,
            other => unreachable!("the change map was read as {other:?}"),
        }
    }
}
