//! The thread on which sessions are dialed and accepted.
//!
//! When a node returns, each volume needs a TLS handshake with it, and a thousand take seconds of CPU time. On the
//! node's main thread, they would delay Raft and the renewal of the lease.

use std::io;

use tokio::runtime::{Builder, Handle};

/// The name of the thread.
pub const NAME: &str = "blkrepl-peers";

/// Starts the thread, which runs until the process ends, and returns its runtime.
pub fn start() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name(NAME.into())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}
