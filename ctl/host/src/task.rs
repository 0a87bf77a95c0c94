//! Starts tasks of tokio. The work is boxed first: otherwise tokio's generic task code is compiled again for each call
//! site.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::mpsc;
use std::task::{Context, Poll};

use tokio::sync::{Mutex, oneshot};
use tokio::task::{AbortHandle, JoinError, JoinHandle};

fn boxed<T>(work: impl Future<Output = T> + Send + 'static) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(work)
}

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(work))
}

/// As [`tokio::task::JoinSet`].
#[derive(Debug)]
pub struct JoinSet<T>(tokio::task::JoinSet<T>);

impl<T: Send + 'static> JoinSet<T> {
    /// A set without tasks.
    #[must_use]
    pub fn new() -> Self {
        Self(tokio::task::JoinSet::new())
    }

    /// Starts a task, which is aborted when the set is dropped.
    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.0.spawn(boxed(work))
    }

    /// The results of all tasks, in the order of their ends.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await
    }
}

impl<T: Send + 'static> Default for JoinSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for JoinSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(works: I) -> Self {
        Self(works.into_iter().map(boxed).collect())
    }
}

impl<T> Deref for JoinSet<T> {
    type Target = tokio::task::JoinSet<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for JoinSet<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

type AnyResult = Box<dyn Any + Send>;

/// The result of [`spawn_blocking`]. The work goes on if this is dropped.
#[derive(Debug)]
pub struct Blocking<T>(JoinHandle<AnyResult>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = Pin::new(&mut self.0).poll(context);
        result.map_ok(|result| *result.downcast().expect("the work has returned this type"))
    }
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    #[inline(never)]
    fn start(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
        tokio::task::spawn_blocking(work)
    }
    Blocking(start(Box::new(|| Box::new(work()))), PhantomData)
}

/// Runs a long computation on a thread of its own, one at a time, so that it holds up no task. Unlike
/// [`spawn_blocking`], it never waits for threads that a hung disk holds. Without `is_long`, or if no thread can be
/// started, `work` runs at once.
pub async fn compute<T: Send + 'static>(is_long: bool, work: impl FnOnce() -> T + Send + 'static) -> T {
    static TURN: Mutex<()> = Mutex::const_new(());
    if !is_long {
        return work();
    }
    let turn = TURN.lock().await;
    let (answer, answered) = oneshot::channel();
    let job: Box<dyn FnOnce() + Send> = Box::new(move || {
        let _turn = turn;
        let _caller_has_left = answer.send(catch_unwind(AssertUnwindSafe(work)));
    });
    let (give, take) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
    let thread = std::thread::Builder::new().name("compute".into());
    let _no_thread = thread.spawn(move || take.recv().map(|job| job()));
    if let Err(mpsc::SendError(job)) = give.send(job) {
        job();
    }
    answered.await.unwrap_or_else(|lost| Err(Box::new(lost))).unwrap_or_else(|panic| resume_unwind(panic))
}
