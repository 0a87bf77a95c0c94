//! Calls that may hang for good, such as those on a share whose server is dead.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

/// Does `work` on a thread of its own; `None` if it takes longer than `limit`. The thread then goes on, and drops its
/// result.
///
/// # Errors
/// The thread cannot be started.
pub fn within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    let (answer, answered) = mpsc::channel();
    std::thread::Builder::new().spawn(move || drop(answer.send(work())))?;
    Ok(answered.recv_timeout(limit).ok())
}
