//! What both drivers need of the system: its release, its modules, and udev.

use std::path::Path;
use std::time::Duration;

use blkrepl_host::child::{self, NO_TIMEOUT};

/// Timeout for udev to create the links of a new device.
const UDEV_TIMEOUT: Duration = Duration::from_secs(10);

/// Compares a release of Linux with a version such as (6, 12).
pub(crate) fn is_at_least(release: &str, least: (u32, u32)) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|version| version >= least)
}

/// Runs `modprobe`. A failure is only logged: the caller's next step shows that the module is missing.
pub(crate) fn load_module(name: &str) {
    match child::ask("modprobe", &[name.as_ref()], NO_TIMEOUT) {
        Ok(done) if done.status.success() => {}
        Ok(done) => tracing::debug!("modprobe {name}: {}", done.err.trim()),
        Err(error) => tracing::debug!("cannot run modprobe: {error}"),
    }
}

/// True while udev works on any device.
pub(crate) fn is_udev_busy() -> bool {
    Path::new("/run/udev/queue").exists()
}

/// Waits until udev is done with all devices. It creates the links of a new device, and reads a device again after a
/// program has written to it.
pub fn wait_for_udev() {
    if !Path::new("/run/udev/control").exists() {
        return;
    }
    let timeout = format!("--timeout={}", UDEV_TIMEOUT.as_secs());
    match child::ask("udevadm", &["settle".as_ref(), timeout.as_ref()], NO_TIMEOUT) {
        Ok(done) if done.status.success() => {}
        Ok(done) => tracing::warn!("udev is not done with the device yet: {}", done.status),
        Err(error) => tracing::debug!("cannot run udevadm: {error}"),
    }
}
