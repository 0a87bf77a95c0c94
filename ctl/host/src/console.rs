//! Lines that a command prints while it works.
//!
//! `println!` panics if the reader has exited, as with `| head`. These functions drop the line instead, so that the
//! command finishes its work, cleans up, and ends with its own exit code.

use std::fmt::Display;
use std::io::{self, Write};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Prints a line to standard output, if that is possible.
pub fn out(line: impl Display) {
    let _unread = writeln!(io::stdout(), "{line}");
}

/// Prints a line to standard error, if that is possible.
pub fn err(line: impl Display) {
    let _unread = writeln!(io::stderr(), "{line}");
}

/// True if standard output and standard error have both lost their readers, as after a lost `ssh` session without a
/// terminal. Such a loss sends no signal.
#[must_use]
pub fn is_unread() -> bool {
    let stdout = io::stdout();
    let stderr = io::stderr();
    let mut both = [PollFd::new(&stdout, PollFlags::empty()), PollFd::new(&stderr, PollFlags::empty())];
    poll(&mut both, Some(&Timespec::default())).is_ok()
        && both.iter().all(|it| it.revents().intersects(PollFlags::ERR | PollFlags::HUP))
}
