//! The watchdog: resets the machine if a service is not ended in time, whatever hangs [R28].

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_engine::control::boot_time;
use blkrepl_engine::types::Nanos;

use super::kernel;

/// The machine is reset so many seconds after the watchdog was last fed.
const TIMEOUT_S: u8 = 4;
/// For hardware whose timer is coarse.
const MARGIN: Duration = Duration::from_millis(500);

/// An armed watchdog. It stays armed when it is dropped, or this process dies.
pub(super) struct Watchdog(File);

/// True if a watchdog that is fed `now` for the last time has fired by `deadline`.
pub(super) fn fires_by(now: Nanos, deadline: Nanos) -> bool {
    now.after(Duration::from_secs(TIMEOUT_S.into()) + MARGIN) <= deadline
}

/// The device at a path, if it may be a watchdog that can be stopped again. Does not open it: that would arm it.
///
/// # Errors
/// Why it is none.
pub(crate) fn watchdog_at(path: &Path) -> Result<PathBuf> {
    let path = fs::canonicalize(path)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // Nothing is written to what may be a disk.
    ensure!(name.starts_with("watchdog") && !path.is_file(), "it is no watchdog device");
    ensure!(attribute(&path, "nowayout") != "1", "it could never be stopped again (nowayout)");
    Ok(path)
}

/// What sysfs says of a device; empty if nothing.
fn attribute(device: &Path, key: &str) -> String {
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    let name = if name == "watchdog" { "watchdog0" } else { &name };
    fs::read_to_string(format!("/sys/class/watchdog/{name}/{key}")).unwrap_or_default().trim().into()
}

/// Whether a supervisor could arm the watchdog now, while none runs. Does not open it.
///
/// # Errors
/// Why not, and what to do.
pub(crate) fn check_free(path: &Path) -> Result<()> {
    let device = watchdog_at(path).with_context(|| advice(path))?;
    ensure!(
        attribute(&device, "state") != "active",
        "another program has the watchdog {}; see RuntimeWatchdogSec in /etc/systemd/system.conf",
        path.display()
    );
    Ok(())
}

/// By how many seconds the watchdog may reset the machine later than its time-out says.
pub(crate) fn late_by(path: &Path) -> u8 {
    late_by_name(&watchdog_at(path).map(|device| attribute(&device, "identity")).unwrap_or_default())
}

/// iTCO resets at its second expiry, and its driver allows for that only in version 1. Firmware may put the same timer
/// behind another driver. So only a timer of the kernel's own is taken at its word.
fn late_by_name(identity: &str) -> u8 {
    if identity == "Software Watchdog" { 0 } else { TIMEOUT_S }
}

fn advice(path: &Path) -> String {
    let path = path.display();
    format!("cannot use the watchdog {path}; `modprobe softdog` makes one, [services] in node.toml names it")
}

impl Watchdog {
    pub(super) fn arm(path: &Path) -> Result<Self> {
        Self::open(path).with_context(|| advice(path))
    }

    fn open(path: &Path) -> Result<Self> {
        let watchdog = Self(File::options().write(true).open(watchdog_at(path)?)?);
        if let Err(error) = watchdog.set_up() {
            watchdog.disarm();
            return Err(error);
        }
        Ok(watchdog)
    }

    fn set_up(&self) -> Result<()> {
        ensure!(kernel::watchdog_outlives_us(&self.0)?, "it stops when its process dies");
        let taken = kernel::set_watchdog_timeout(&self.0, TIMEOUT_S.into()).ok();
        ensure!(
            taken.is_some_and(|taken| taken <= TIMEOUT_S.into()),
            "it takes no time-out of {TIMEOUT_S} s"
        );
        Ok(())
    }

    /// Feeds it, unless it would then fire after `deadline`.
    pub(super) fn feed(&self, deadline: Nanos) {
        if fires_by(boot_time(), deadline) {
            let _fires_then = (&self.0).write_all(b".");
        }
    }

    pub(super) fn disarm(self) {
        let _fires_then = (&self.0).write_all(b"V");
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_engine::control::service::{FENCE_TIME, GRACE};

    use super::*;

    #[test]
    fn r28_it_is_fed_while_the_node_has_a_lease_and_fires_within_the_time_to_fence() {
        let lease_end = Nanos(1 << 40);
        let deadline = lease_end.after(GRACE + FENCE_TIME);
        assert!(fires_by(lease_end, deadline));
        assert!(!fires_by(deadline.before(Duration::from_secs(TIMEOUT_S.into())), deadline));
    }

    #[test]
    fn r28_the_cluster_waits_for_the_second_expiry_of_itco() {
        let allowed = |identity| Duration::from_secs((TIMEOUT_S + late_by_name(identity)).into()) + MARGIN;
        // Six ticks of 0.6 s, twice.
        assert!(allowed("iTCO_wdt") >= Duration::from_millis(7200));
        assert_eq!((allowed(""), late_by_name("Software Watchdog")), (allowed("iTCO_wdt"), 0));
    }

    #[test]
    fn a_file_that_is_no_watchdog_stays_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watchdog");
        fs::write(&path, "data").unwrap();
        assert!(Watchdog::arm(&path).is_err_and(|error| format!("{error:#}").contains("no watchdog device")));
        assert_eq!(fs::read(&path).unwrap(), b"data");
    }
}
