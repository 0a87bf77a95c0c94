//! Takes the sockets that a service manager passed out of this process' environment, once, at its very start.
//!
//! `blkrepl_membership::listener::activation` interprets `LISTEN_PID`, `LISTEN_FDS` and `LISTEN_FDNAMES`. The variables
//! are removed and the descriptors marked close-on-exec, so that no child process takes the sockets again.
//!
//! The one place of the binary that needs `unsafe`: a number becomes an owned descriptor.

use std::os::fd::{FromRawFd, OwnedFd};

use anyhow::{anyhow, bail};
use blkrepl_membership::listener::activation::{FIRST, Passed, announced};
use rustix::io::{FdFlags, fcntl_setfd};

const VARIABLES: [&str; 3] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"];

/// Takes the passed sockets. Call this only once, as the first thing in `main`.
///
/// # Errors
/// The variables are invalid, or announce a descriptor that is not open.
pub(crate) fn take() -> anyhow::Result<Vec<Passed>> {
    let [pid, count, names] = VARIABLES.map(|name| std::env::var(name).ok());
    for name in VARIABLES {
        // SAFETY: no other thread runs yet, so none reads the environment.
        unsafe { std::env::remove_var(name) };
    }
    let names = announced(std::process::id(), pid.as_deref(), count.as_deref(), names.as_deref())?;
    (FIRST..).zip(names).map(|(number, name)| Ok(Passed { name, socket: own(number)? })).collect()
}

fn own(number: i32) -> anyhow::Result<OwnedFd> {
    // SAFETY: asks the kernel about a number; no memory is involved, and a number that is not open is an error.
    if unsafe { libc::fcntl(number, libc::F_GETFD) } < 0 {
        bail!("LISTEN_FDS announces descriptor {number}, but it is not open");
    }
    // SAFETY: the descriptor is open, as just checked, and nothing in this process owns it: `main` has opened nothing
    // yet, and by the convention of these variables the parent process has handed over its ownership.
    let socket = unsafe { OwnedFd::from_raw_fd(number) };
    fcntl_setfd(&socket, FdFlags::CLOEXEC).map_err(|error| anyhow!("descriptor {number}: {error}"))?;
    Ok(socket)
}
