//! What a process uses, as the kernel counts it: memory and processor time.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::time::ClockId;
use nix::unistd::Pid;

/// Bytes resident of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// All of it (`VmRSS`).
    pub resident: u64,
    /// The most there ever was (`VmHWM`).
    pub peak: u64,
    /// What is the process's own (`RssAnon`): heap, stacks, buffers; not its program, nor shared mappings.
    pub own: u64,
}

impl Memory {
    /// Of a process that runs.
    ///
    /// # Errors
    /// If it does not.
    pub fn of(pid: u32) -> Result<Self> {
        let path = format!("/proc/{pid}/status");
        let text = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
        Self::parse(&text).ok_or_else(|| anyhow!("{path} does not say what is resident"))
    }

    /// Lets the peak of a process begin anew at what is resident.
    ///
    /// # Errors
    /// If it does not run, or is another user's.
    pub fn reset_peak(pid: u32) -> Result<()> {
        let path = format!("/proc/{pid}/clear_refs");
        fs::write(&path, "5").with_context(|| format!("write {path}"))
    }

    fn parse(text: &str) -> Option<Self> {
        let bytes = |key: &str| {
            let rest = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
            rest.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib << 10)
        };
        Some(Self { resident: bytes("VmRSS")?, peak: bytes("VmHWM")?, own: bytes("RssAnon")? })
    }
}

/// Processor time that a process has used so far, including that of threads which have ended.
///
/// # Errors
/// If it does not run.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into()?));
    let time =
        clock.and_then(ClockId::now).with_context(|| format!("read the processor time of process {pid}"))?;
    Ok(time.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_are_those_of_their_lines() {
        let text = "Name:\tx\nVmHWM:\t    2000 kB\nVmRSS:\t  1000 kB\nRssAnon:\t     500 kB\n";
        let expected = Memory { resident: 1000 << 10, peak: 2000 << 10, own: 500 << 10 };
        assert_eq!(Memory::parse(text), Some(expected));
        assert_eq!(Memory::parse("Name:\tzombie\n"), None);
        assert!(Memory::of(std::process::id()).unwrap().resident > 1 << 20);
    }

    #[test]
    fn a_thread_that_has_ended_still_counts() {
        const WORK: Duration = Duration::from_millis(50);
        let before = cpu_time(std::process::id()).unwrap();
        let work = || while Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap()) < WORK {};
        std::thread::spawn(work).join().unwrap();
        assert!(cpu_time(std::process::id()).unwrap() >= before + WORK);
    }
}
