//! The watchdog: resets the machine if a service is not ended in time, whatever hangs [R28].

pub mod choice;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blkrepl_core::types::Nanos;
use blkrepl_reactor::boot_time;

use crate::kernel;

/// The watchdog's timeout: it resets the machine this many seconds after it was last fed.
const TIMEOUT_S: u8 = 4;
/// Safety margin for hardware whose timer is coarse.
const MARGIN: Duration = Duration::from_millis(500);

/// An armed watchdog. It stays armed when it is dropped, or this process dies.
pub(super) struct Watchdog(File);

/// True if a watchdog that is fed `now` for the last time has fired by `deadline`.
pub(super) fn fires_by(now: Nanos, deadline: Nanos) -> bool {
    now.after(Duration::from_secs(TIMEOUT_S.into()) + MARGIN) <= deadline
}

/// Resolves `path`, and checks that it names a watchdog that can be disarmed. Does not open the device, because that
/// would arm it.
///
/// # Errors
/// Why the device is not a usable watchdog.
pub fn watchdog_at(path: &Path) -> Result<PathBuf> {
    let path = fs::canonicalize(path)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // Check the name, so that nothing is written to a device that may be a disk.
    ensure!(name.starts_with("watchdog") && !path.is_file(), "it is no watchdog device");
    ensure!(attribute(&path, "nowayout") != "1", "it could never be stopped again (nowayout)");
    // If there is no /dev/watchdog0, /dev/watchdog may belong to ipmi_watchdog. That driver is not in the sysfs class
    // `watchdog`, so check its module parameters instead.
    if name == "watchdog" && !path.with_file_name("watchdog0").exists() {
        check_ipmi(Path::new("/sys/module/ipmi_watchdog/parameters"))?;
    }
    Ok(path)
}

fn check_ipmi(parameters: &Path) -> Result<()> {
    let is = |key, value| fs::read_to_string(parameters.join(key)).is_ok_and(|text| text.trim() == value);
    ensure!(!is("action", "none"), "it never resets the machine (ipmi_watchdog action=none)");
    ensure!(!is("nowayout", "Y"), "it could never be stopped again (ipmi_watchdog nowayout=1)");
    Ok(())
}

/// A sysfs attribute of a watchdog device; empty if it cannot be read.
fn attribute(device: &Path, key: &str) -> String {
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    let name = if name == "watchdog" { "watchdog0" } else { &name };
    fs::read_to_string(format!("/sys/class/watchdog/{name}/{key}")).unwrap_or_default().trim().into()
}

/// Checks that the watchdog is usable and not armed by another program. Call this only while no supervisor runs. Does
/// not open the device.
///
/// # Errors
/// Why the watchdog cannot be used, and what to do.
pub fn check_free(path: &Path) -> Result<()> {
    let device = watchdog_at(path).with_context(|| advice(path))?;
    ensure!(
        attribute(&device, "state") != "active",
        "another program has the watchdog {}; see RuntimeWatchdogSec in /etc/systemd/system.conf",
        path.display()
    );
    Ok(())
}

/// By how many seconds the watchdog may reset the machine later than its time-out says.
pub fn late_by(path: &Path) -> u8 {
    late_by_name(&watchdog_at(path).map(|device| attribute(&device, "identity")).unwrap_or_default())
}

/// By how many seconds the watchdog with this sysfs `identity` may fire late: zero for softdog, one more timeout for
/// any other. Intel's iTCO resets only at its second expiry, and its driver allows for that only on iTCO version 1.
/// Firmware may put the same timer behind another driver, so only softdog is trusted to fire on time.
fn late_by_name(identity: &str) -> u8 {
    if identity == "Software Watchdog" { 0 } else { TIMEOUT_S }
}

fn advice(path: &Path) -> String {
    let path = path.display();
    format!(
        "cannot use the watchdog {path}; `modprobe softdog` makes one (`wdctl /dev/watchdog?` shows \
         which), and [services] in node.toml names it"
    )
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
        if let Some(flaw) = kernel::watchdog_flaw(&self.0)? {
            bail!(flaw);
        }
        let refusal = || format!("it takes no time-out of {TIMEOUT_S} s");
        let taken = kernel::set_watchdog_timeout(&self.0, TIMEOUT_S.into()).with_context(refusal)?;
        ensure!(taken <= TIMEOUT_S.into(), refusal());
        // IPMI's timer starts only with the first write.
        (&self.0).write_all(b".").context("it does not start")
    }

    /// Feeds the watchdog, unless it would then fire after `deadline`.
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
    use blkrepl_cluster::service::{FENCE_TIME, GRACE};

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
        // iTCO's timeout is six ticks of 0.6 s, and it resets the machine at the second expiry.
        assert!(allowed("iTCO_wdt") >= Duration::from_millis(7200));
        assert_eq!((allowed(""), late_by_name("Software Watchdog")), (allowed("iTCO_wdt"), 0));
    }

    #[test]
    fn r28_an_ipmi_watchdog_that_never_resets_or_never_stops_is_refused() {
        let check = |action: &str, nowayout: &str| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("action"), format!("{action}\n")).unwrap();
            fs::write(dir.path().join("nowayout"), format!("{nowayout}\n")).unwrap();
            check_ipmi(dir.path()).map_err(|error| error.to_string())
        };
        assert_eq!([check("reset", "N"), check("power_cycle", "N")], [Ok(()), Ok(())]);
        assert!(check("none", "N").unwrap_err().contains("never resets"));
        assert!(check("reset", "Y").unwrap_err().contains("never be stopped"));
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
