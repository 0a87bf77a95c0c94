//! `blkrepl map`: makes a device for a volume, or takes over an existing one, and runs its keeper.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use blkrepl_cluster::{NodeKind, Via};
use blkrepl_host::config::{self, CONFIG_DEFAULT, NodeConfig};
use blkrepl_host::log::Throttle;
use blkrepl_host::memory;
use blkrepl_host::random::random_id;
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::proto::{NBD_FLAG_READ_ONLY, NBD_FLAG_SEND_FLUSH, NBD_FLAG_SEND_FUA};
use blkrepl_nbd::{NbdError, OptionErrorKind, ServerAddress};
use blkrepl_reactor::ublk::Control;
use serde::Serialize;

use crate::access::{NbdAccess, Wishes};
use crate::activation::{LINK_DIR, last_use};
use crate::args::MapArgs;
use crate::device::{self, DeviceId, DeviceIdentity, Mapped};
use crate::front_end::{DeviceParameters, FrontEnd};
use crate::keeper::{self, Keeper, KeeperExit};
use crate::linux::wait_for_udev;
use crate::locator::{Locator, PrimaryConnection, Refusals, target_of};
use crate::nbd::device::KernelDevice;
use crate::nbd::kernel::{self, KernelNbd};
use crate::record::{self, RUN_DIR, Recorder};
use crate::stray;
use crate::ublk::{self, UblkDevice};

/// Default block size of a new device in bytes. It equals the block size of volumes.
const BLOCK_SIZE: u32 = 4096;
/// Pause between two searches for the primary before there is a device.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// What `map` prints as soon as the volume has its device.
#[derive(Debug, Serialize)]
pub struct Announcement {
    volume: String,
    device: PathBuf,
}

impl Announcement {
    pub(crate) fn of(volume: &str, device: PathBuf) -> Self {
        Self { volume: volume.into(), device }
    }
}

impl fmt::Display for Announcement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {} is mapped as {}", self.volume, self.device.display())
    }
}

/// Maps a volume, calls `announce`, and keeps the device connected to the primary until a signal arrives or the device
/// is unmapped.
///
/// # Errors
/// The volume cannot be mapped, or the device can no longer be watched.
pub fn map(args: &MapArgs, announce: impl Fn(&Announcement)) -> Result<()> {
    device::check_export(&args.volume)?;
    let node = node_config(args)?;
    let (seeds, access) = cluster(args, node.as_ref())?;
    // A process that serves a block device must not wait for memory that only writes to that device would free.
    memory::hold_for_block_io();
    blkrepl_host::mounts::unmount_last();
    let dir = Path::new(RUN_DIR);
    let mut recorder = Recorder::locked(dir, &args.volume)?;
    let _announced = record::announce(dir, &args.volume)?;
    let interrupt = Interrupt::install().context("cannot handle signals")?;
    let old = existing(args)?;
    let via = via(args, old.as_ref())?;
    let driver =
        if via.is_nbd() { Driver::Nbd(KernelNbd::open()?) } else { Driver::Ublk(ublk::open()?.into()) };
    let access = access.with(Wishes {
        only_reads: args.read_only,
        shuns_kernel_tls: args.no_kernel_tls || via == Via::Ublk,
        writes_through: args.write_through || old.as_ref().is_some_and(writes_through),
    });
    if old.is_none() && !args.only_existing {
        ublk::remove_unknown(&args.volume, false)?;
    }
    if via.is_nbd() {
        // The unit allows io_uring for the sake of ublk.
        let _has_no_seccomp = blkrepl_host::kernel::deny_io_uring();
    }
    let announce = |id: DeviceId| announce(&Announcement::of(&args.volume, id.node()));
    let mut front;
    let keeper = match old {
        Some(mapped) => {
            // If the record is lost, only the kernel can confirm `--read-only`.
            if *recorder.last() == record::KeeperRecord::default() {
                recorder.only_reads(args.read_only && mapped.id.number("ro") == Some(1));
            }
            keeps_options(args, recorder.last())?;
            let locator = Locator::new(&args.volume, mapped.identity.session, seeds).with(access);
            let id = mapped.id;
            front = driver.take_over(args, mapped)?;
            announce(id);
            Keeper::of_old(&mut *front, locator, &mut recorder)
        }
        None if args.only_existing => return Ok(()),
        None => {
            let Some((session, locator, found)) = attach(&args.volume, &seeds, &access, &interrupt)? else {
                return Ok(());
            };
            recorder.only_reads(args.read_only);
            if let Some(node) = node
                && !args.read_only
            {
                last_use::forget_unless_activated(&node.dir, &args.volume);
            }
            let id;
            (id, front) = driver.create(args, parameters(args, session, &found)?, &found)?;
            announce(id);
            Keeper::of_new(&mut *front, locator, &mut recorder, found)
        }
    };
    let ending = keeper.giving_up_after(args.give_up_after.map(Duration::from_secs)).keep(&interrupt)?;
    match ending {
        KeeperExit::Unmapped => record::forget(dir, &args.volume),
        KeeperExit::Stopped => tracing::info!("volume {} stays mapped, without a keeper", args.volume),
    }
    Ok(())
}

/// The device to which the volume is already mapped, if any. Fails if that device cannot be taken over.
fn existing(args: &MapArgs) -> Result<Option<Mapped>> {
    let find = || device::all().map(|all| all.into_iter().find(|m| m.identity.volume == args.volume));
    let has_ended = |mapped: &Mapped| record::has_ended(Path::new(RUN_DIR), &mapped.identity);
    // The kernel lets go of an unused device a moment after `unmap`.
    for _ in 0..4 {
        if !find().is_ok_and(|found| found.as_ref().is_some_and(has_ended)) {
            break;
        }
        std::thread::sleep(SEARCH_INTERVAL);
    }
    let Some(mapped) = find()? else { return Ok(None) };
    if has_ended(&mapped) {
        let user = mapped.user().unwrap_or_else(|| "something has it open".to_owned());
        bail!(
            "{} was unmapped while in use, and is still in use: {user}. End that first. If the device is still there \
             after that, type `blkrepl unmap {}`",
            mapped.node().display(),
            args.volume
        );
    }
    fits(args, &mapped)?;
    Ok(Some(mapped))
}

/// Checks that an existing device matches the requested device number and block size, where these were given.
fn fits(args: &MapArgs, mapped: &Mapped) -> Result<()> {
    let volume = &args.volume;
    let node = mapped.node();
    if args.device.is_some_and(|wanted| wanted != mapped.id)
        || args.via.is_some_and(|via| via != mapped.id.via)
    {
        bail!("volume {volume} is mapped as {} already; unmap it first", node.display());
    }
    if args.write_through && !writes_through(mapped) {
        bail!("volume {volume} is mapped as {} without --write-through; unmap it first", node.display());
    }
    if let Some(wanted) = args.block_size.filter(|wanted| *wanted != mapped.block_size) {
        let has = mapped.block_size;
        bail!(
            "volume {volume} is mapped as {} with blocks of {has} bytes, not {wanted}; unmap it first",
            node.display()
        );
    }
    Ok(())
}

/// Refuses to take over a device that was mapped with `--tls-certificates` if that option is missing now, so that the
/// device does not lose TLS. `--read-only` cannot change either.
fn keeps_options(args: &MapArgs, earlier: &record::KeeperRecord) -> Result<()> {
    if earlier.read_only != args.read_only {
        let how = if earlier.read_only { "with" } else { "without" };
        bail!(
            "volume {} is mapped {how} --read-only; map it in the same way, or unmap it first",
            args.volume
        );
    }
    if let (Some(folder), None) = (&earlier.tls_certificates, &args.tls_certificates) {
        bail!(
            "volume {} is mapped with --tls-certificates {folder}; give that again, or unmap it first",
            args.volume
        );
    }
    Ok(())
}

fn via(args: &MapArgs, old: Option<&Mapped>) -> Result<Via> {
    match (args.via, args.device) {
        (Some(via), Some(id)) if via != id.via => {
            bail!("/dev/{id} is no device of {via}; leave the device or --via out")
        }
        (via, id) => Ok(via.or(id.or(old.map(|old| old.id)).map(|id| id.via)).unwrap_or_default()),
    }
}

/// True if the device was made with `--write-through`. It needs that on every connection.
fn writes_through(mapped: &Mapped) -> bool {
    mapped.id.number("queue/fua") == Some(0)
}

enum Driver {
    Nbd(KernelNbd),
    Ublk(Box<Control>),
}

impl Driver {
    fn create(
        self,
        args: &MapArgs,
        parameters: DeviceParameters,
        found: &PrimaryConnection,
    ) -> Result<(DeviceId, Box<dyn FrontEnd>)> {
        let index = args.device.map(|id| id.index);
        stray::set_aside(&Path::new(LINK_DIR).join(&args.volume))?;
        match self {
            Self::Nbd(mut kernel) => {
                let index = kernel.connect(index, &parameters, &found.connection)?;
                Ok((
                    DeviceId::nbd(index),
                    Box::new(KernelDevice { kernel, index, identity: parameters.identity }),
                ))
            }
            Self::Ublk(control) => {
                let mut device = UblkDevice::create(*control, index, &parameters, args.only_relay)?;
                // After a failure, the keeper finds the connection dead, and makes another.
                if device.replace(None, &found.connection).is_ok() {
                    wait_for_udev();
                }
                Ok((device.id, Box::new(device)))
            }
        }
    }

    /// Takes over a device that an earlier keeper created.
    fn take_over(self, args: &MapArgs, Mapped { id, identity, .. }: Mapped) -> Result<Box<dyn FrontEnd>> {
        let front: Box<dyn FrontEnd> = match self {
            Self::Nbd(mut kernel) => {
                // The earlier keeper may have exited before it tuned the device, or may have had other options.
                kernel::tune(id.index);
                let timeout = args.give_up_after.map(Duration::from_secs);
                kernel
                    .give_up_after(id.index, &identity, timeout)
                    .context("cannot set how long requests wait")?;
                Box::new(KernelDevice { kernel, index: id.index, identity })
            }
            Self::Ublk(control) => {
                Box::new(UblkDevice::take_over(*control, id.index, identity, args.only_relay)?)
            }
        };
        Ok(front)
    }
}

fn config_file(args: &MapArgs) -> &Path {
    args.config.as_deref().unwrap_or(Path::new(CONFIG_DEFAULT))
}

/// The config of this machine's node. With `--node`, there need not be one.
fn node_config(args: &MapArgs) -> Result<Option<NodeConfig>> {
    let file = config_file(args);
    if !args.nodes.is_empty() {
        return Ok(config::load(file).ok());
    }
    if args.config.is_none() && !file.exists() {
        bail!(
            "no node of the cluster is known, since there is no {CONFIG_DEFAULT}. Name the NBD address of a node with \
             --node HOST:PORT, or the config of this machine's node with --config"
        );
    }
    Ok(Some(config::load(file)?))
}

/// The NBD addresses to ask first, and the TLS settings: from `--node` if given, else from the local node's config.
fn cluster(args: &MapArgs, node: Option<&NodeConfig>) -> Result<(Vec<ServerAddress>, NbdAccess)> {
    let node = if args.nodes.is_empty() { node } else { None };
    let Some(config) = node else {
        let access = args.tls_certificates.as_deref().map(NbdAccess::with_folder).transpose()?;
        return Ok((args.nodes.clone(), access.unwrap_or_default()));
    };
    // The node of this machine first: its socket needs no network.
    let own = (config.kind == NodeKind::Data).then(|| ServerAddress::Unix(config.nbd_unix.clone()));
    let others = config.founders.iter().filter(|f| f.id != config.id).filter_map(|f| target_of(&f.nbd));
    let seeds: Vec<ServerAddress> = own.into_iter().chain(others).collect();
    if seeds.is_empty() {
        bail!(
            "{} names no NBD address of a node; give one with --node HOST:PORT",
            config_file(args).display()
        );
    }
    Ok((seeds, NbdAccess::of_node(config)))
}

/// Connects for a new device, with a session id that contains the tenure; `None` if interrupted.
///
/// A primary reveals the tenure only to a client that it has admitted, and the kernel does not let a device's identity
/// change later. So a first connection learns the tenure, and a second connection is for the device.
pub(crate) fn attach(
    volume: &str,
    seeds: &[ServerAddress],
    access: &NbdAccess,
    interrupt: &Interrupt,
) -> Result<Option<(u128, Locator, PrimaryConnection)>> {
    let random = random_id()?;
    let mut session = random;
    // Keep the previous connection open until the next one exists, so that no other host attaches in between.
    let mut _before = None;
    loop {
        let mut locator = Locator::new(volume, session, seeds.to_vec()).with(access.clone());
        let Some(found) = wait_for_primary(&mut locator, interrupt)? else { return Ok(None) };
        let wanted = device::session_in(found.facts.tenure, random);
        if wanted == session {
            return Ok(Some((session, locator, found)));
        }
        session = wanted;
        _before = Some(found);
    }
}

/// Waits for a primary; `None` if interrupted.
///
/// # Errors
/// Every reachable server gives a permanent error, for example because the cluster has no such volume. Or the primary
/// has no such snapshot.
fn wait_for_primary(locator: &mut Locator, interrupt: &Interrupt) -> Result<Option<PrimaryConnection>> {
    let mut warnings = Throttle::new(keeper::WARNING_INTERVAL);
    while !interrupt.is_set() {
        let refusals = match locator.find() {
            Ok(found) => return Ok(Some(found)),
            Err(refusals) => refusals,
        };
        if let Some(reason) = locator.lacks_snapshot(&refusals).or_else(|| hopeless(&refusals)) {
            bail!("{reason}");
        }
        if warnings.allows() {
            tracing::warn!("no node serves the volume yet: {}", keeper::explain(&refusals));
        }
        std::thread::sleep(SEARCH_INTERVAL);
    }
    Ok(None)
}

/// The reason to stop waiting for a primary: every reachable server has given a permanent error, such as an unknown
/// volume. `None` if waiting may still help.
fn hopeless(refusals: &Refusals) -> Option<String> {
    let is_final = |error: &NbdError| match error {
        NbdError::Refused { kind, .. } => {
            !matches!(kind, OptionErrorKind::Policy | OptionErrorKind::Shutdown)
        }
        error => !error.is_transient(),
    };
    let answers = refusals.values().filter(|error| !matches!(error, NbdError::Connect { .. }));
    let mut all = answers.peekable();
    (all.peek().is_some() && all.all(is_final)).then(|| keeper::explain(refusals))
}

fn parameters(args: &MapArgs, session: u128, found: &PrimaryConnection) -> Result<DeviceParameters> {
    let target = &found.target;
    let facts = &found.facts;
    let block_size = args.block_size.unwrap_or(BLOCK_SIZE);
    let lineage = facts.lineage.with_context(|| {
        format!("{target} does not report the lineage of the volume; is it a blkrepl node?")
    })?;
    let withheld = if args.write_through { NBD_FLAG_SEND_FLUSH | NBD_FLAG_SEND_FUA } else { 0 };
    Ok(DeviceParameters {
        identity: DeviceIdentity { volume: args.volume.clone(), lineage, session },
        size: facts.size - facts.size % u64::from(block_size),
        block_size,
        flags: facts.flags & !withheld | if args.read_only { NBD_FLAG_READ_ONLY } else { 0 },
        give_up_after: args.give_up_after.map(Duration::from_secs),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: MapArgs,
    }

    #[test]
    fn a_device_that_is_there_is_taken_only_if_it_is_as_was_asked_for() {
        let identity = DeviceIdentity { volume: "vol0".into(), lineage: 3, session: 1 };
        let mapped = Mapped { id: DeviceId::nbd(2), identity, size: 1 << 20, block_size: 512 };
        let asked = |line: &str| {
            let Line { args } = Line::parse_from(format!("map vol0 {line}").split_whitespace());
            fits(&args, &mapped).map_err(|reason| reason.to_string())
        };
        for fits in ["", "/dev/nbd2", "--block-size 512", "--give-up-after 5"] {
            assert_eq!(asked(fits), Ok(()), "{fits}");
        }
        assert!(asked("/dev/nbd3").unwrap_err().contains("is mapped as /dev/nbd2 already"));
        assert!(asked("--block-size 4096").unwrap_err().contains("with blocks of 512 bytes, not 4096"));
    }
}
