//! A link between two sites, with a round trip of 100 ms, 0.1 % loss and 100 Mbit/s. The kernel need not have netem:
//! the frames go through Debian's wirefilter.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::netns::{self, Bridge};
use crate::proc::{self, Proc};

/// Bytes per second in each direction, with the headers of the frames.
pub const RATE: u64 = 12_500_000;

/// Why there can be no such link here; none if there can.
#[must_use]
pub fn unavailable() -> Option<String> {
    let has_no_tap = || (!Path::new("/dev/net/tun").exists()).then(|| "there is no /dev/net/tun".to_owned());
    proc::missing(&["wirefilter"]).or_else(has_no_tap).or_else(netns::unavailable)
}

/// The program that carries the frames.
pub struct LongLink {
    _filter: Proc,
}

impl LongLink {
    /// Puts the hosts from `first_far` on at the other end of such a link.
    ///
    /// # Errors
    /// Where a step fails.
    pub fn new(bridge: &Bridge, first_far: u8, log: &Path) -> Result<Self> {
        // wirefilter opens the taps itself. Between pipes, a backlog in both directions would stop it for good.
        let dir = log.parent().context("the log has no directory")?;
        let [near, far] = bridge.split(first_far)?;
        // It takes a colon for the end of the first address, so each address stands in a file.
        for tap in [near, far] {
            fs::write(dir.join(tap), format!("tap://{tap}\n"))?;
        }
        // It ends with its standard input, and a FIFO that is open at both ends never ends.
        mkfifoat(CWD, dir.join("console"), Mode::RWXU)?;
        // The queue holds what is under way for 50 ms, and as much again before the bottleneck.
        let line =
            format!("exec wirefilter -v ./{near}:./{far} -d 50 -l 0.1 -b {RATE} -c {} <>console", RATE / 10);
        let filter = Proc::spawn("wirefilter", Command::new("sh").args(["-c", &line]).current_dir(dir), log);
        Ok(Self { _filter: filter.context("start the link")? })
    }
}
