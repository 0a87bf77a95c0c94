//! Tasks, time and random numbers of the control plane, including openraft's. Tokio provides tasks and time, unless a
//! [`Host`] is entered.
//!
//! The simulator enters its host around every step of a node, so that the production code runs with the simulator's
//! clock, task order and random numbers. Without a host, everything here is a thin wrapper of tokio. All code that the
//! simulator runs must spawn tasks and wait through this file. For the lease clock, networks and disks, see
//! `environment`.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use tokio::sync::oneshot;

/// A task that a host runs.
pub type HostTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An executor that replaces tokio for one node. All calls to it happen within [`enter`].
pub trait Host: Send + Sync {
    /// Time since an arbitrary origin, by this node's clock. Never goes back.
    fn now(&self) -> Duration;
    /// Queues a task and returns its id. The task is not polled before this returns.
    fn spawn(&self, task: HostTask) -> u64;
    /// Drops a task soon, without polling it again.
    fn abort(&self, task: u64);
    /// True if a task has ended or was aborted.
    fn is_finished(&self, task: u64) -> bool;
    /// Sets a timer and returns its id.
    fn set_timer(&self, at: Duration) -> u64;
    /// True if the timer has fired; else `waker` is woken when it does.
    fn poll_timer(&self, timer: u64, waker: &Waker) -> bool;
    /// Cancels a timer, or frees a timer that has fired.
    fn drop_timer(&self, timer: u64);
    /// A random number for election timeouts.
    fn random(&self) -> u64;
}

thread_local! {
    static HOST: RefCell<Option<Arc<dyn Host>>> = const { RefCell::new(None) };
}

/// Restores the previously entered host when dropped, also during a panic.
struct Left(Option<Arc<dyn Host>>);

impl Drop for Left {
    fn drop(&mut self) {
        HOST.with(|host| *host.borrow_mut() = self.0.take());
    }
}

/// Runs `step` with `host` as the control plane's executor on this thread.
pub fn enter<R>(host: &Arc<dyn Host>, step: impl FnOnce() -> R) -> R {
    let _left = Left(HOST.with(|entered| entered.borrow_mut().replace(Arc::clone(host))));
    step()
}

fn host() -> Option<Arc<dyn Host>> {
    HOST.with(|host| host.borrow().clone())
}

/// True if a task can be spawned: a host is entered, or a tokio runtime is running on this thread.
pub(super) fn is_running() -> bool {
    host().is_some() || tokio::runtime::Handle::try_current().is_ok()
}

/// Starts a task. Dropping the handle leaves it running.
pub(super) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    // Boxing keeps the task machinery from being compiled again for each type of future.
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    let Some(host) = host() else { return JoinHandle::Tokio(tokio::spawn(task)) };
    let (done, result) = oneshot::channel();
    let id = host.spawn(Box::pin(async move {
        // The join handle may have been dropped.
        let _ = done.send(task.await);
    }));
    JoinHandle::Hosted { task: Hosted { host, id }, result }
}

pub(super) fn sleep(duration: Duration) -> Sleep {
    match host() {
        Some(host) => Sleep::hosted(host, duration),
        None => Sleep::Tokio(Box::pin(tokio::time::sleep(duration))),
    }
}

pub(super) fn sleep_until(deadline: Instant) -> Sleep {
    match host() {
        Some(host) => Sleep::hosted(host, deadline - Instant::now()),
        None => Sleep::Tokio(Box::pin(tokio::time::sleep_until(deadline.0))),
    }
}

pub(super) fn timeout<F: Future>(limit: Duration, future: F) -> TimeoutFuture<F> {
    TimeoutFuture { future: Box::pin(future), limit: sleep(limit) }
}

/// Runs a future with a deadline.
pub(super) fn timeout_at<F: Future>(deadline: Instant, future: F) -> TimeoutFuture<F> {
    TimeoutFuture { future: Box::pin(future), limit: sleep_until(deadline) }
}

/// A point in monotonic time, from a host's clock or from tokio's. Never compare instants of the two clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instant(tokio::time::Instant);

impl Instant {
    pub(super) fn now() -> Self {
        // Represent the host's time as an offset from one fixed tokio instant. It does not matter which instant that
        // is.
        static ORIGIN: OnceLock<tokio::time::Instant> = OnceLock::new();
        match host() {
            Some(host) => Self(*ORIGIN.get_or_init(tokio::time::Instant::now) + host.now()),
            None => Self(tokio::time::Instant::now()),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        Self::now() - *self
    }
}

impl openraft::Instant for Instant {
    fn now() -> Self {
        Self::now()
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, other: Duration) -> Self {
        Self(self.0 + other)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, other: Duration) {
        self.0 += other;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, other: Duration) -> Self {
        Self(self.0 - other)
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, other: Duration) {
        self.0 -= other;
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Zero if `other` is later.
    fn sub(self, other: Self) -> Duration {
        self.0.saturating_duration_since(other.0)
    }
}

/// A future that completes when its timer fires.
pub(super) enum Sleep {
    Tokio(Pin<Box<tokio::time::Sleep>>),
    Hosted(Arc<dyn Host>, u64),
}

impl Sleep {
    fn hosted(host: Arc<dyn Host>, duration: Duration) -> Self {
        let timer = host.set_timer(host.now().saturating_add(duration));
        Self::Hosted(host, timer)
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match self.get_mut() {
            Self::Tokio(sleep) => sleep.as_mut().poll(cx),
            Self::Hosted(host, timer) if host.poll_timer(*timer, cx.waker()) => Poll::Ready(()),
            Self::Hosted(..) => Poll::Pending,
        }
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Self::Hosted(host, timer) = self {
            host.drop_timer(*timer);
        }
    }
}

thread_local! {
    /// Set if the future that was polled last is a pending `OwnLimit`.
    static OWN_LIMIT: Cell<bool> = const { Cell::new(false) };
}

/// Marks a future that has its own timeout, so that a `TimeoutFuture` that openraft puts around it does not fire.
/// openraft derives the timeouts of its calls from the election timeouts.
pub(super) struct OwnLimit<F>(Pin<Box<F>>);

impl<F: Future> OwnLimit<F> {
    pub(super) fn new(future: F) -> Self {
        Self(Box::pin(future))
    }
}

impl<F: Future> Future for OwnLimit<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = self.0.as_mut().poll(cx);
        OWN_LIMIT.set(polled.is_pending());
        polled
    }
}

/// A future with a timeout. A result that is ready when the timeout expires still counts.
pub(super) struct TimeoutFuture<F> {
    future: Pin<Box<F>>,
    limit: Sleep,
}

/// The timeout has expired.
#[derive(Clone, Copy, Debug)]
pub(super) struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no answer in time")
    }
}

impl<F: Future> Future for TimeoutFuture<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        OWN_LIMIT.set(false);
        if let Poll::Ready(output) = self.future.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        if OWN_LIMIT.take() {
            return Poll::Pending;
        }
        Pin::new(&mut self.limit).poll(cx).map(|()| Err(Elapsed))
    }
}

/// If a tick is late by at most this much, the later ticks keep their schedule.
const LATENESS_MAX: Duration = Duration::from_millis(5);

/// A periodic timer. After a tick that is later than `LATENESS_MAX`, the period counts from that tick, so missed ticks
/// are not made up.
pub(super) struct Ticker {
    next: Instant,
    period: Duration,
}

impl Ticker {
    /// The first tick is due at once.
    pub(super) fn new(period: Duration) -> Self {
        Self { next: Instant::now(), period }
    }

    /// Waits for the next tick.
    pub(super) async fn tick(&mut self) {
        sleep_until(self.next).await;
        let now = Instant::now();
        let late = now - self.next > LATENESS_MAX;
        self.next = if late { now } else { self.next } + self.period;
    }
}

/// The handle of a task that was spawned on a [`Host`].
pub(super) struct Hosted {
    host: Arc<dyn Host>,
    id: u64,
}

/// A started task.
pub(super) enum JoinHandle<T> {
    Tokio(tokio::task::JoinHandle<T>),
    Hosted {
        task: Hosted,
        /// Receives the task's result.
        result: oneshot::Receiver<T>,
    },
}

/// Why a task returned no result.
#[derive(Debug)]
pub(super) enum JoinError {
    /// On tokio: the task was aborted, or panicked.
    Tokio(tokio::task::JoinError),
    /// In a [`Host`]: the task was aborted. The host itself reports a panic.
    Gone,
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tokio(e) => e.fmt(f),
            Self::Gone => f.write_str("the task was aborted"),
        }
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Tokio(handle) => Pin::new(handle).poll(cx).map_err(JoinError::Tokio),
            Self::Hosted { result, .. } => Pin::new(result).poll(cx).map_err(|_| JoinError::Gone),
        }
    }
}

pub(super) enum AbortHandle {
    Tokio(tokio::task::AbortHandle),
    Hosted(Hosted),
}

impl AbortHandle {
    /// Aborts the task, without waiting for it to end.
    pub(super) fn abort(&self) {
        match self {
            Self::Tokio(handle) => handle.abort(),
            Self::Hosted(task) => task.host.abort(task.id),
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        match self {
            Self::Tokio(handle) => handle.is_finished(),
            Self::Hosted(task) => task.host.is_finished(task.id),
        }
    }
}

impl<T> JoinHandle<T> {
    pub(super) fn abort_handle(&self) -> AbortHandle {
        match self {
            Self::Tokio(handle) => AbortHandle::Tokio(handle.abort_handle()),
            Self::Hosted { task, .. } => {
                AbortHandle::Hosted(Hosted { host: Arc::clone(&task.host), id: task.id })
            }
        }
    }
}

/// A set of tasks that are aborted together, at the latest when the set is dropped.
#[derive(Default)]
pub(super) struct TaskSet {
    tasks: Vec<(AbortHandle, JoinHandle<()>)>,
}

impl TaskSet {
    /// Starts a task.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let handle = spawn(task);
        let abort = handle.abort_handle();
        let other = handle.abort_handle();
        self.tasks.push((abort, handle));
        other
    }

    /// Forgets the tasks that have ended. Call it before each start; among many tasks it looks only now and then.
    pub(super) fn reap(&mut self) {
        if self.tasks.len() < 256 || self.tasks.len().is_multiple_of(256) {
            self.tasks.retain(|(task, _)| !task.is_finished());
        }
    }

    /// Aborts all tasks, without waiting for them to end.
    pub(super) fn abort_all(&self) {
        for (task, _) in &self.tasks {
            task.abort();
        }
    }

    /// Aborts all tasks, and waits until they have ended.
    pub(super) async fn shutdown(mut self) {
        self.abort_all();
        for (_, task) in std::mem::take(&mut self.tasks) {
            // Ignore the error: either the task was aborted, as intended, or it panicked, which has been reported
            // already.
            let _ = task.await;
        }
    }
}

impl Drop for TaskSet {
    fn drop(&mut self) {
        self.abort_all();
    }
}

/// The random number generator for election timeouts.
pub(super) enum Chance {
    /// The thread's ordinary generator.
    System(rand::rngs::ThreadRng),
    /// The generator of the entered [`Host`].
    Hosted(Arc<dyn Host>),
}

impl rand::RngCore for Chance {
    fn next_u32(&mut self) -> u32 {
        self.next_u64() as u32
    }

    fn next_u64(&mut self) -> u64 {
        match self {
            Self::System(rng) => rng.next_u64(),
            Self::Hosted(host) => host.random(),
        }
    }

    fn fill_bytes(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            let bytes = self.next_u64().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), rand::Error> {
        self.fill_bytes(out);
        Ok(())
    }
}

/// openraft's runtime, implemented with this module's tasks, timers and random numbers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = TimeoutFuture<T>;
    type ThreadLocalRng = Chance;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = oneshot::Receiver<T>;
    type OneshotReceiverError = oneshot::error::RecvError;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        sleep(duration)
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> TimeoutFuture<F> {
        timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Instant, future: F) -> TimeoutFuture<F> {
        timeout_at(deadline, future)
    }

    fn is_panic(error: &JoinError) -> bool {
        matches!(error, JoinError::Tokio(e) if e.is_panic())
    }

    fn thread_rng() -> Chance {
        host().map_or_else(|| Chance::System(rand::thread_rng()), Chance::Hosted)
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_with_a_limit_of_its_own_outlasts_the_one_around_it() {
        let ms = Duration::from_millis;
        let call = |taken| async move { timeout(ms(500), sleep(taken)).await.map_err(|Elapsed| "its own") };
        timeout(ms(100), call(ms(300))).await.unwrap_err();
        assert_eq!(timeout(ms(100), OwnLimit::new(call(ms(300)))).await.unwrap(), Ok(()));
        assert_eq!(timeout(ms(100), OwnLimit::new(call(ms(900)))).await.unwrap(), Err("its own"));
        // `OwnLimit` suspends the outer timeout only while the wrapped call is pending.
        let after = async {
            let _ = OwnLimit::new(call(ms(10))).await;
            sleep(ms(300)).await;
        };
        timeout(ms(100), after).await.unwrap_err();
    }
}
