//! `blkrepl unmap`: makes sure that a device is unused, and disconnects it.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use blkrepl_cluster::Via;
use blkrepl_host::mounts;
use blkrepl_host::users::{self, Claim};
use serde::Serialize;

use crate::args::UnmapArgs;
use crate::device::{self, DeviceId, Mapped};
use crate::linux::{is_udev_busy, wait_for_udev};
use crate::nbd::kernel::{self, KernelNbd};
use crate::record::{self, RUN_DIR};
use crate::shutdown::{self, ThisMachine, UnmountError};
use crate::thaw::thaw;
use crate::ublk;

/// Ends a mapping. During a shutdown of the machine, it first terminates the device's remaining users and unmounts it.
///
/// # Errors
/// The device is in use, and `--force` is not given.
pub fn unmap(args: &UnmapArgs) -> Result<Unmapped> {
    let mapped = match device::find(&args.what) {
        Ok(mapped) => mapped,
        Err(why) => return unknown(args)?.ok_or(why),
    };
    // Hold the claim until the device is disconnected, so that nothing starts to use it meanwhile.
    let _claim = if args.force { None } else { Some(unused(&mapped)?) };
    end(&mapped)?;
    // Only after the end, because a thaw would wait for the primary.
    thaw(&mapped);
    Ok(Unmapped::new(mapped.identity.volume, mapped.id))
}

/// Removes a ublk device of which only the kernel knows, unless a keeper is making it.
fn unknown(args: &UnmapArgs) -> Result<Option<Unmapped>> {
    if record::keeper(Path::new(RUN_DIR), &args.what).is_some() {
        return Ok(None);
    }
    Ok(ublk::remove_unknown(&args.what, args.force)?
        .inspect(|_| record::forget(Path::new(RUN_DIR), &args.what))
        .map(|index| Unmapped::new(args.what.clone(), DeviceId::ublk(index))))
}

/// Makes sure that a device is unused, and claims it.
fn unused(mapped: &Mapped) -> Result<Claim> {
    // Refuse even at shutdown: the node itself then stops or migrates the service, and unmaps the device.
    if let Some(service) = record::service(Path::new(RUN_DIR), &mapped.identity) {
        bail!(
            "{} belongs to service {service}, and ends with it: `blkrepl service stop {service}`",
            mapped.node().display()
        );
    }
    let mut used = claim(mapped);
    if used.is_err() {
        // udev reads a device after a program has written to it. Its workers have that word in their names.
        if is_udev_busy()
            && users::openers(&mapped.tree(), &mounts::everywhere()).any(|(_, name)| name.contains("udev"))
        {
            wait_for_udev();
        }
        used = claim(mapped);
    }
    if used.is_err() && shutdown::is_under_way() {
        match shutdown::unmount_all(&mut ThisMachine::new(mapped), Path::new(RUN_DIR)) {
            Ok(()) => used = claim(mapped),
            Err(UnmountError::InUse(user)) => used = Err(anyhow!(user)),
            Err(UnmountError::NoPrimary(at)) => {
                // Disconnect the device: any other access to it would hang too, and block the shutdown.
                end(mapped)?;
                bail!(
                    "no primary for volume {} was found: unwritten data of {} is lost",
                    mapped.identity.volume,
                    at.display()
                );
            }
        }
        if used.is_err() {
            shutdown::flush_all();
        }
    }
    used.map_err(|user| {
        anyhow::anyhow!(
            "{} is in use: {user}. Unmount it first. With --force it is unmapped at once: unwritten data is lost, and \
             programs that use the device get errors",
            mapped.node().display()
        )
    })
}

/// Claims a device exclusively. If it is in use, the error describes the user.
pub fn claim(mapped: &Mapped) -> Result<Claim> {
    if let Some(user) = mapped.user() {
        bail!(user);
    }
    match users::claim(&mapped.node()) {
        Claim::Taken => Err(anyhow!("the kernel uses it, perhaps for a journal or a storage target")),
        claim => Ok(claim),
    }
}

/// Disconnects a device, and removes its keeper's record.
pub fn end(mapped: &Mapped) -> Result<()> {
    let dir = Path::new(RUN_DIR);
    let identity = &mapped.identity;
    // Record the end before disconnecting, so that no keeper reconnects the device meanwhile.
    record::note_end(dir, identity)?;
    if let Err(error) = disconnect(mapped) {
        record::forget_end(dir, &identity.volume);
        return Err(error.context(format!("cannot unmap {}", mapped.node().display())));
    }
    record::forget(dir, &identity.volume);
    Ok(())
}

fn disconnect(Mapped { id, identity, .. }: &Mapped) -> Result<()> {
    Ok(match id.via {
        Via::Nbd => KernelNbd::open()?.disconnect(id.index).map(|()| kernel::untune(id.index, identity)),
        Via::Ublk => ublk::remove(&mut ublk::open()?, id.index, &identity.volume),
    }?)
}

/// What `unmap` did.
#[derive(Clone, Debug, Serialize)]
pub struct Unmapped {
    /// The volume.
    pub volume: String,
    /// The device that it was mapped as.
    pub device: PathBuf,
    /// The message for the operator.
    #[serde(skip)]
    pub text: String,
}

impl Unmapped {
    fn new(volume: String, id: DeviceId) -> Self {
        Self { text: format!("volume {volume} is no longer mapped as /dev/{id}"), volume, device: id.node() }
    }
}
