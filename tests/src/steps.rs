//! Follows a running process step by step, so that a test can kill it at each step of a command.
//!
//! A step ends when the process has made a file stable, such as its log of the cluster's changes, or has accepted a
//! connection, such as that of a request. strace holds the process for a moment there.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::cluster::SYNC_LIMIT;
use crate::proc::Proc;

const CALLS: &str = "fsync,fdatasync,accept4";

/// A process that is followed until this is dropped.
pub struct Steps(Proc);

impl Steps {
    /// Begins to follow the process `pid`. Fails if strace is missing or may not trace it.
    pub fn follow(pid: u32, log: &Path) -> Result<Self> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-z", "-p", &pid.to_string(), "-e", &format!("trace={CALLS}"), "-e"]);
        let mut strace = Proc::spawn("strace", strace.arg(format!("inject={CALLS}:delay_exit=20ms")), log)?;
        wait(|| Ok(strace.output().contains("attached") || strace.exited()?.is_some()))?;
        ensure!(strace.exited()?.is_none(), "{}", strace.output());
        Ok(Self(strace))
    }

    /// The steps so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.output().matches("(DELAYED)").count() as u64
    }

    /// Returns at the end of a step, counted from 1, or when `command` has ended with fewer steps.
    pub fn wait_for(&self, step: u64, command: &mut Proc) -> Result<()> {
        wait(|| Ok(self.count() >= step || command.exited()?.is_some()))
    }
}

fn wait(mut is_over: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_over()? {
        ensure!(begun.elapsed() < SYNC_LIMIT, "the next step does not come");
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}
