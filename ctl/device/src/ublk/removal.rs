//! Removes ublk devices.

use std::time::Duration;
use std::{fs, io};

use anyhow::{Result, ensure};
use blkrepl_host::ublk::CLASS_DIR;
use blkrepl_host::users::Tree;
use blkrepl_reactor::ublk::{Control, DeviceInfo, DeviceState, Order};

use super::holder::{Holder, SILENCE_TIMEOUT};
use crate::device::DeviceId;
use crate::entry::{Entry, mark_of};
use crate::front_end::progress;
use crate::thaw::thaw_within;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// Removes the device of a volume. Its waiting requests fail.
pub(crate) fn remove(control: &mut Control, index: u32, volume: &str) -> io::Result<()> {
    let mut steps = || {
        if control.info(index)?.mark != mark_of(volume) {
            return Ok(());
        }
        Entry::of(index).keep_remains();
        stop(control, index)?;
        control.remove(index)
    };
    steps().or_else(|error| if error.raw_os_error() == Some(libc::ENODEV) { Ok(()) } else { Err(error) })
}

/// Removes the disk of a device. The kernel waits for the requests that a holder has, so a holder that hangs is killed.
fn stop(control: &mut Control, index: u32) -> io::Result<()> {
    // A keeper may name another holder meanwhile.
    let silent_holder = || {
        let answer = |holder: &Holder| Order::Fail.give(&holder.0, &[], ANSWER_TIMEOUT);
        Holder::of(index)
            .filter(|it| answer(it).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock))
    };
    let has_requests = || progress(DeviceId::ublk(index)).is_some_and(|it| it.in_flight > 0);
    let mut stops_within = |timeout| match control.stop(index, timeout) {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(false),
        stopped => stopped.map(|()| true),
    };
    let is_stuck = silent_holder().is_some() && has_requests();
    // Without its disk, an XFS cannot be thawed any more, and would keep the device until a reboot.
    thaw_within(&Tree::with_holders(&DeviceId::ublk(index).sysfs()), ANSWER_TIMEOUT);
    // A disk that is being stopped may leave sysfs before its requests have ended.
    let was_idle = !has_requests();
    if !is_stuck && stops_within(STOP_TIMEOUT)? {
        return Ok(());
    }
    // Without requests, the machine may only be busy. A node that is killed during a shutdown does not return.
    if was_idle && !has_requests() && stops_within(SILENCE_TIMEOUT * 3)? {
        return Ok(());
    }
    if Holder::of(index).is_none() {
        Holder::kill_unreachable(index);
    }
    silent_holder().map(|holder| holder.kill("hangs"));
    control.stop(index, SILENCE_TIMEOUT * 3)
}

/// Asks the kernel for the device of a volume.
fn find(volume: &str) -> Option<(Control, DeviceInfo)> {
    let entries = fs::read_dir(CLASS_DIR).into_iter().flatten();
    let indexes =
        entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.strip_prefix("ublkc")?.parse().ok());
    let mut control = Control::open().ok()?;
    let info =
        indexes.filter_map(|index| control.info(index).ok()).find(|info| info.mark == mark_of(volume))?;
    Some((control, info))
}

/// True if the volume has a ublk disk, with or without an entry.
pub(crate) fn has_disk(volume: &str) -> bool {
    find(volume).is_some_and(|(_, info)| info.state != DeviceState::Dead)
}

/// Removes what the kernel has of a volume that does not count as mapped, and returns its index.
///
/// # Errors
/// The device has a disk, and `force` is not given. Its entry is in the /run of a container, or was deleted.
pub(crate) fn remove_unknown(volume: &str, force: bool) -> Result<Option<u32>> {
    let Some((mut control, info)) = find(volume) else { return Ok(None) };
    ensure!(
        force || info.state == DeviceState::Dead,
        "/dev/ublkb{} shows volume {volume}, but was mapped with another /run/blkrepl, which is deleted or in a \
         container. Unmap it there, or stop its users if you can and type `blkrepl unmap {volume} --force`",
        info.index
    );
    remove(&mut control, info.index, volume)?;
    Ok(Some(info.index))
}
