//! Starts tasks of tokio. The work is boxed first: otherwise tokio's generic task code is compiled again for each call
//! site.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::mpsc;

use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let work: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
    tokio::spawn(work)
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// Runs a long computation on a thread of its own, one at a time, so that it holds up no task. Unlike
/// [`spawn_blocking`], it never waits for threads that a hung disk holds. Without `is_long`, or if no thread can be
/// started, `work` runs at once.
pub async fn compute<T: Send + 'static>(is_long: bool, work: impl FnOnce() -> T + Send + 'static) -> T {
    static TURN: Mutex<()> = Mutex::const_new(());
    if !is_long {
        return work();
    }
    let (turn, (answer, answered)) = (TURN.lock().await, oneshot::channel());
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
