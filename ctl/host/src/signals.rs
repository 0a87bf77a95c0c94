//! Turns SIGINT, SIGTERM and SIGHUP into a flag that blocking commands such as `map` and `dev` poll, or puts
//! them off during work that should not be left half done.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// Set once the user wants the program to end.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs handlers so that SIGINT, SIGTERM and SIGHUP set the flag instead of killing the process.
    ///
    /// # Errors
    /// The handlers cannot be installed.
    pub fn install() -> std::io::Result<Self> {
        let flag = Self::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&flag.0))?;
        }
        Ok(flag)
    }

    /// As [`Self::install`], for a command that has a job. Such a command goes on without its terminal.
    ///
    /// # Errors
    /// The handlers cannot be installed.
    pub fn for_job() -> std::io::Result<Self> {
        let flag = Self::default();
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&flag.0))?;
        }
        outlive_terminal().map(|()| flag)
    }

    /// Lets signals end the process again.
    ///
    /// # Errors
    /// The handlers cannot be installed.
    pub fn end(&self) -> std::io::Result<()> {
        // The earlier handler has set the flag when this one runs.
        let register =
            |signal| signal_hook::flag::register_conditional_default(signal, Arc::clone(&self.0)).map(drop);
        [SIGINT, SIGTERM, SIGHUP].into_iter().try_for_each(register)
    }

    /// Sets the flag as a signal would.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// True once the user wants the program to end.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Puts off the first SIGINT, SIGTERM or SIGHUP. A second signal ends the process at once.
#[derive(Debug)]
pub struct Grace(Arc<AtomicBool>);

impl Grace {
    /// Begins the grace.
    ///
    /// # Errors
    /// The handlers cannot be installed.
    pub fn begin() -> std::io::Result<Self> {
        let is_over = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            // The actions run in this order, so the first signal still finds the flag unset.
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_over))?;
            signal_hook::flag::register(signal, Arc::clone(&is_over))?;
        }
        Ok(Self(is_over))
    }

    /// Lets signals end the process again. True if a signal has come meanwhile.
    #[must_use]
    pub fn end(self) -> bool {
        self.0.swap(true, Ordering::SeqCst)
    }
}

/// Puts off the first SIGINT, so that a command can cancel its job. Other signals, and a second SIGINT, end the
/// process.
#[derive(Debug)]
pub struct CtrlC(Arc<AtomicBool>);

impl CtrlC {
    /// Begins to catch SIGINT, unless it is ignored, as in a command that a script runs in the background.
    ///
    /// # Errors
    /// The handlers cannot be installed.
    pub fn catch() -> std::io::Result<Self> {
        let has_come = Arc::new(AtomicBool::new(false));
        if !is_ignored(SIGINT) {
            signal_hook::flag::register_conditional_default(SIGINT, Arc::clone(&has_come))?;
            signal_hook::flag::register(SIGINT, Arc::clone(&has_come))?;
        }
        Ok(Self(has_come))
    }

    /// True once SIGINT has come.
    #[must_use]
    pub fn has_come(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Ends the process as SIGINT would have, so that a shell stops its script.
    pub fn end_process(&self) {
        let _does_not_return = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
}

/// Lets this process go on when its terminal hangs up.
///
/// # Errors
/// The handler cannot be installed.
pub fn outlive_terminal() -> std::io::Result<()> {
    signal_hook::flag::register(SIGHUP, Arc::default()).map(drop)
}

fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}
