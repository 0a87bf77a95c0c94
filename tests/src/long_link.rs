//! A link between two sites, with a round trip of 100 ms, 0.1 % loss and 100 Mbit/s. The kernel need not have netem:
//! the frames go through Debian's wirefilter.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::netns::{self, Bridge};
use crate::proc::{self, Proc};

/// Bytes per second in each direction, with the headers of the frames.
pub const RATE: u64 = 12_500_000;

/// Why there can be no such link here; none if there can.
#[must_use]
pub fn unavailable() -> Option<String> {
    let has_no_tap = || (!Path::new("/dev/net/tun").exists()).then(|| "there is no /dev/net/tun".to_owned());
    proc::missing(&["dpipe", "vde_plug", "wirefilter"]).or_else(has_no_tap).or_else(netns::unavailable)
}

/// The programs that carry the frames.
pub struct LongLink(Proc);

impl LongLink {
    /// Puts the hosts from `first_far` on at the other end of such a link.
    ///
    /// # Errors
    /// Where a step fails.
    pub fn new(bridge: &Bridge, first_far: u8, log: &Path) -> Result<Self> {
        let [near, far] = bridge.split(first_far)?;
        // The queue holds what is under way for 50 ms, and as much again before the bottleneck.
        let filter = format!("wirefilter -d 50 -l 0.1 -b {RATE} -c {}", RATE / 10);
        let line = format!("vde_plug tap://{near} = {filter} = vde_plug tap://{far}");
        Proc::spawn("dpipe", Command::new("dpipe").args(line.split(' ')), log)
            .context("start the link")
            .map(Self)
    }
}

impl Drop for LongLink {
    fn drop(&mut self) {
        // dpipe leads a process group, whose other programs would outlive it.
        if let Some(leader) = Pid::from_raw(self.0.pid().cast_signed()) {
            let _gone_already = kill_process_group(leader, Signal::KILL);
        }
    }
}
