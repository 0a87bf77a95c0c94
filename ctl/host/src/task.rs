//! Starts tasks of tokio. The work and its result are boxed: otherwise tokio's generic task code is compiled again for
//! each call site.

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::mpsc;
use std::task::{Context, Poll};

use tokio::runtime::Handle;
use tokio::sync::{Mutex, oneshot};
use tokio::task::{AbortHandle, JoinError};

type AnyResult = Box<dyn Any + Send>;
type AnyWork = Pin<Box<dyn Future<Output = AnyResult> + Send>>;

/// A future whose result is boxed.
struct Boxing<T>(Pin<Box<dyn Future<Output = T> + Send>>);

impl<T: Send + 'static> Future for Boxing<T> {
    type Output = AnyResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AnyResult> {
        self.0.as_mut().poll(context).map(|result| Box::new(result) as AnyResult)
    }
}

fn boxed<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> AnyWork {
    Box::pin(Boxing(Box::pin(work)))
}

fn unboxed<T: 'static>(result: AnyResult) -> T {
    *result.downcast().expect("the work has returned this type")
}

/// As [`tokio::task::JoinHandle`]. The work goes on if this is dropped.
#[derive(Debug)]
pub struct JoinHandle<T>(tokio::task::JoinHandle<AnyResult>, PhantomData<fn() -> T>);

impl<T> JoinHandle<T> {
    /// Ends the task at its next wait.
    pub fn abort(&self) {
        self.0.abort();
    }

    /// Ends the task later, without waiting for its result.
    #[must_use]
    pub fn abort_handle(&self) -> AbortHandle {
        self.0.abort_handle()
    }

    /// True if the task has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T: 'static> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(unboxed)
    }
}

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    #[inline(never)]
    fn start(work: AnyWork) -> tokio::task::JoinHandle<AnyResult> {
        tokio::spawn(work)
    }
    JoinHandle(start(boxed(work)), PhantomData)
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[inline(never)]
    fn start(work: Box<dyn FnOnce() -> AnyResult + Send>) -> tokio::task::JoinHandle<AnyResult> {
        tokio::task::spawn_blocking(work)
    }
    JoinHandle(start(Box::new(|| Box::new(work()))), PhantomData)
}

/// As [`tokio::task::JoinSet`].
#[derive(Debug)]
pub struct JoinSet<T>(tokio::task::JoinSet<AnyResult>, PhantomData<fn() -> T>);

impl<T: Send + 'static> JoinSet<T> {
    /// A set without tasks.
    #[must_use]
    pub fn new() -> Self {
        Self(tokio::task::JoinSet::new(), PhantomData)
    }

    /// The number of tasks whose results have not been taken.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True if all results have been taken.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts a task, which is aborted when the set is dropped.
    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.0.spawn(boxed(work))
    }

    /// As [`Self::spawn`], in another runtime.
    pub fn spawn_on(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
        runtime: &Handle,
    ) -> AbortHandle {
        self.0.spawn_on(boxed(work), runtime)
    }

    /// Waits for the result of any task; `None` if the set is empty. A wait that is given up loses no result.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.join_next().await?.map(unboxed))
    }

    /// The result of a task that has ended already.
    pub fn try_join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.try_join_next()?.map(unboxed))
    }

    /// The results of all tasks, in the order of their ends.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await.into_iter().map(unboxed).collect()
    }

    /// Aborts all tasks, and waits for their ends.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}

impl<T: Send + 'static> Default for JoinSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for JoinSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(works: I) -> Self {
        let mut set = Self::new();
        for work in works {
            set.spawn(work);
        }
        set
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_task_returns_its_own_type_and_a_panic_is_an_error() {
        assert_eq!(spawn(async { "text" }).await.unwrap(), "text");
        assert_eq!(spawn_blocking(|| 7).await.unwrap(), 7);
        let mut set = JoinSet::from_iter([1u8, 0].map(|by| async move { 6 / by }));
        assert_eq!(set.join_next().await.unwrap().unwrap(), 6);
        assert!(set.join_next().await.unwrap().unwrap_err().is_panic());
        assert!(set.join_next().await.is_none());
    }
}
