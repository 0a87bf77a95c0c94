//! What the threads of this process share.

use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use blkrepl_host::sync::lock;
use tokio::runtime::{Builder, Runtime};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread starts")
});

/// Repeats `attempt` until it succeeds or `timeout` is over.
pub(crate) fn within<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < timeout => {
                std::thread::sleep(POLL_INTERVAL.max(begun.elapsed() / 10))
            }
            result => return result,
        }
    }
}

/// The names of the things that some thread works on.
#[derive(Default)]
pub(crate) struct Busy(Mutex<BTreeSet<String>>);

impl Busy {
    /// `None` if another thread works on `name`.
    pub(crate) fn alone<T>(&self, name: &str, work: impl FnOnce() -> T) -> Option<T> {
        let is_free = lock(&self.0).insert(name.into());
        let result = is_free.then(work)?;
        lock(&self.0).remove(name);
        Some(result)
    }
}
