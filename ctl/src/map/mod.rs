//! `blkrepl map`, `unmap` and `mapped`: a volume as a block device of this machine, /dev/nbdN, that outlives its
//! primary.
//!
//! ```text
//! keeper      keeps a device on the primary of its volume
//! locator     finds that primary, starting from the address of any node
//! access      whether a connection has TLS; kernel_tls: whether the kernel can take its keys
//! patience    tells a slow device from a stuck one
//! refuser     fails requests once they have waited long enough
//! front_end   what a keeper needs of whatever shows the device; kernel: the NBD client of the kernel
//! netlink     how the kernel is asked
//! device      what is mapped, as the kernel has it
//! users       who uses a device; mounts: where it is mounted
//! shutdown    the end of a mapping whose machine shuts down
//! record      what a keeper says of itself
//! ```
//!
//! The device belongs to the kernel. No process is in the way of its requests, and the keeper may end and start again
//! under load; it is needed only when a connection has died. What is mapped is read from the kernel alone.

pub mod access;
mod args;
pub mod device;
pub mod front_end;
pub mod keeper;
pub mod kernel;
pub mod kernel_tls;
pub mod locator;
pub mod loops;
pub mod mounts;
pub mod netlink;
pub mod patience;
pub mod record;
pub mod refuser;
pub mod shutdown;
pub mod users;

pub use args::{MapArgs, MappedArgs, UnmapArgs};

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blkrepl_engine::control::NodeKind;
use blkrepl_nbd::{NbdError, RefusalKind, Target};
use serde::Serialize;

use crate::config;
use crate::process::random::random_id;
use crate::process::signals::Interrupt;
use crate::process::size::bytes;
use crate::process::{memory, table};
use access::Access;
use device::{Identity, Mapped};
use front_end::KernelDevice;
use keeper::{Ending, Keeper};
use kernel::{KernelNbd, Shape};
use locator::{Found, Locator, Refusals, target_of};
use record::{RUN_DIR, Recorder};
use shutdown::{Hindrance, ThisMachine};
use users::{Claim, Tree};

/// Config of this machine's node, from which the addresses of the cluster come if none are given.
pub const CONFIG_DEFAULT: &str = "/etc/blkrepl/node.toml";
/// Block size of a new device unless told otherwise: the volume's own, bytes.
const BLOCK_SIZE: u32 = 4096;
/// Pause between two searches for the primary before there is a device.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// Maps a volume and keeps its device on the primary, until SIGTERM, or until it is unmapped.
///
/// # Errors
/// What is in the way.
pub fn map(args: &MapArgs) -> Result<()> {
    config::check_name(&args.volume).map_err(anyhow::Error::msg)?;
    let (seeds, access) = cluster(args)?;
    // What serves a block device must not wait for memory that only its own writes would free.
    memory::hold_for_block_io();
    let dir = Path::new(RUN_DIR);
    let _lock = record::lock(dir, &args.volume)?;
    let interrupt = Interrupt::install().context("cannot handle signals")?;
    let mut kernel = KernelNbd::open()?;
    let recorder = Recorder::new(dir, &args.volume);
    let give_up_after = args.give_up_after.map(Duration::from_secs);
    let ending = match existing(args)? {
        Some(mapped) => {
            stays_encrypted(args, recorder.last())?;
            let locator = Locator::new(&args.volume, mapped.identity.session, seeds).with(access);
            take_over(kernel, mapped, give_up_after, locator, recorder, &interrupt)?
        }
        None => {
            let Some((session, locator, found)) = attach(&args.volume, &seeds, &access, &interrupt)? else {
                return Ok(());
            };
            let shape = shape(args, session, &found)?;
            let index = kernel.connect(args.device, &shape, &found.connection)?;
            announce(&args.volume, index);
            let mut front = KernelDevice { kernel, index, identity: shape.identity };
            Keeper::of_new(&mut front, locator, recorder, found)
                .giving_up_after(give_up_after)
                .keep(&interrupt)?
        }
    };
    match ending {
        Ending::Unmapped => record::forget(dir, &args.volume),
        Ending::Stopped => tracing::info!("volume {} stays mapped, without a keeper", args.volume),
    }
    Ok(())
}

/// The device that shows the volume already.
fn existing(args: &MapArgs) -> Result<Option<Mapped>> {
    let Some(mapped) = device::all()?.into_iter().find(|m| m.identity.volume == args.volume) else {
        return Ok(None);
    };
    if record::has_ended(Path::new(RUN_DIR), &mapped.identity) {
        let user = users::user(&mapped).unwrap_or_else(|| "something has it open".to_owned());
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

/// Whether a device that is there is the one that was asked for; what was not asked for may be as it is.
fn fits(args: &MapArgs, mapped: &Mapped) -> Result<()> {
    let (volume, node) = (&args.volume, mapped.node());
    if args.device.is_some_and(|wanted| wanted != mapped.index) {
        bail!("volume {volume} is mapped as {} already; unmap it first", node.display());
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

/// A device that was asked to have TLS does not lose it to a keeper that was started without the option.
fn stays_encrypted(args: &MapArgs, earlier: &record::Record) -> Result<()> {
    if let (Some(folder), None) = (&earlier.tls_certificates, &args.tls_certificates) {
        bail!(
            "volume {} is mapped with --tls-certificates {folder}; give that again, or unmap it first",
            args.volume
        );
    }
    Ok(())
}

/// Goes on with a device that an earlier keeper made.
fn take_over(
    mut kernel: KernelNbd,
    mapped: Mapped,
    give_up_after: Option<Duration>,
    locator: Locator,
    recorder: Recorder,
    interrupt: &Interrupt,
) -> Result<Ending> {
    let Mapped { index, identity, .. } = mapped;
    // The earlier one may have ended before it was done, or have had other options.
    kernel::tune(index);
    kernel.give_up_after(index, &identity, give_up_after).context("set how long requests wait")?;
    announce(&identity.volume, index);
    let mut front = KernelDevice { kernel, index, identity };
    Keeper::of_old(&mut front, locator, recorder).giving_up_after(give_up_after).keep(interrupt)
}

fn announce(volume: &str, index: u32) {
    use std::io::Write;
    // Whoever waits for this line may be gone.
    let _unread =
        writeln!(std::io::stdout(), "volume {volume} is mapped as {}", device::node(index).display());
}

/// Nodes of the cluster and how to reach them: as the command line says, else as this machine's node does.
fn cluster(args: &MapArgs) -> Result<(Vec<Target>, Access)> {
    if !args.nodes.is_empty() {
        let access = args.tls_certificates.as_deref().map(Access::with_folder).transpose()?;
        return Ok((args.nodes.clone(), access.unwrap_or_default()));
    }
    let given = args.config.clone();
    let file = given.clone().unwrap_or_else(|| PathBuf::from(CONFIG_DEFAULT));
    if given.is_none() && !file.exists() {
        bail!(
            "no node of the cluster is known, since there is no {CONFIG_DEFAULT}. Name the NBD address of a node with \
             --node HOST:PORT, or the config of this machine's node with --config"
        );
    }
    let config = config::load(&file)?;
    // The node of this machine first: its socket needs no network.
    let own = (config.kind == NodeKind::Data).then(|| Target::Unix(config.nbd_unix.clone()));
    let others = config.founders.iter().filter(|f| f.id != config.id).filter_map(|f| target_of(&f.nbd));
    let seeds: Vec<Target> = own.into_iter().chain(others).collect();
    if seeds.is_empty() {
        bail!("{} names no NBD address of a node; give one with --node HOST:PORT", file.display());
    }
    Ok((seeds, Access::of_node(&config)))
}

/// Connects a device that is to be made, in a session that bears its tenure; `None` if it is not to wait any longer.
///
/// A primary tells the tenure only to whom it has let in, and the kernel keeps what it was told of a device first: so a
/// first connection asks, and another one is for the device.
fn attach(
    volume: &str,
    seeds: &[Target],
    access: &Access,
    interrupt: &Interrupt,
) -> Result<Option<(u128, Locator, Found)>> {
    let random = random_id().map_err(anyhow::Error::msg)?;
    let mut session = random;
    // Held until the next one is there: nobody else is to come in between.
    let mut _before = None;
    loop {
        let mut locator = Locator::new(volume, session, seeds.to_vec()).with(access.clone());
        let Some(found) = wait_for_primary(&mut locator, interrupt)? else { return Ok(None) };
        let wanted = device::session_in(found.facts.tenure, random);
        if wanted == session {
            return Ok(Some((session, locator, found)));
        }
        (session, _before) = (wanted, Some(found));
    }
}

/// Waits for a primary; `None` if it is not to wait any longer.
///
/// # Errors
/// The cluster has no such volume.
fn wait_for_primary(locator: &mut Locator, interrupt: &Interrupt) -> Result<Option<Found>> {
    let mut told: Option<Instant> = None;
    while !interrupt.is_set() {
        let refusals = match locator.find() {
            Ok(found) => return Ok(Some(found)),
            Err(refusals) => refusals,
        };
        if let Some(reason) = hopeless(&refusals) {
            bail!("{reason}");
        }
        if told.is_none_or(|at| at.elapsed() >= keeper::TELL) {
            tracing::warn!("no node serves the volume yet: {}", keeper::explain(&refusals));
            told = Some(Instant::now());
        }
        std::thread::sleep(SEARCH_PAUSE);
    }
    Ok(None)
}

/// Why waiting will not help: whoever answers knows no such volume, or is no node of a cluster.
fn hopeless(refusals: &Refusals) -> Option<String> {
    let is_final = |error: &NbdError| match error {
        NbdError::Refused { kind, .. } => !matches!(kind, RefusalKind::Policy | RefusalKind::Shutdown),
        error => !error.is_transient(),
    };
    let answers = refusals.values().filter(|error| !matches!(error, NbdError::Connect { .. }));
    let mut all = answers.peekable();
    (all.peek().is_some() && all.all(is_final)).then(|| keeper::explain(refusals))
}

/// The shape of a new device.
fn shape(args: &MapArgs, session: u128, found: &Found) -> Result<Shape> {
    let (target, facts) = (&found.target, &found.facts);
    let block_size = args.block_size.unwrap_or(BLOCK_SIZE);
    let lineage = facts.lineage.with_context(|| format!("{target} does not say what it serves"))?;
    Ok(Shape {
        identity: Identity { volume: args.volume.clone(), lineage, session },
        size: facts.size - facts.size % u64::from(block_size),
        block_size,
        flags: facts.flags,
        give_up_after: args.give_up_after.map(Duration::from_secs),
    })
}

/// Ends a mapping. While the machine shuts down, whoever still uses it is ended first, and it is unmounted.
///
/// # Errors
/// It is in use, and this is not forced.
pub fn unmap(args: &UnmapArgs) -> Result<Unmapped> {
    let mapped = device::find(&args.what)?;
    // Held to the end, so that nobody begins to use it meanwhile.
    let _claim = if args.force { None } else { Some(unused(&mapped)?) };
    end(&mapped)?;
    let (volume, device) = (mapped.identity.volume.clone(), mapped.node());
    let text = format!("volume {volume} is no longer mapped as {}", device.display());
    Ok(Unmapped { volume, device, text })
}

/// Makes sure that nobody uses a device.
fn unused(mapped: &Mapped) -> Result<Claim> {
    // Also at shut-down: the node then stops the service in order, or migrates it.
    if let Some(service) = record::service(Path::new(RUN_DIR), &mapped.identity) {
        bail!(
            "{} belongs to service {service}, and ends with it: `blkrepl service stop {service}`",
            mapped.node().display()
        );
    }
    let mut used = claim(mapped);
    if used.is_err() && shutdown::is_under_way() {
        match shutdown::unmount_all(&mut ThisMachine::new(mapped)) {
            Ok(()) => used = claim(mapped),
            Err(Hindrance::InUse(user)) => used = Err(user),
            Err(Hindrance::NoPrimary(at)) => {
                // Whatever else asks for it would wait as well, and the shut-down for that.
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

/// Takes a device for ourselves; who has it, if somebody does.
pub(crate) fn claim(mapped: &Mapped) -> Result<Claim, String> {
    if let Some(user) = users::user(mapped) {
        return Err(user);
    }
    match users::claim(&mapped.node()) {
        Claim::Taken => Err("the kernel uses it, perhaps for a journal or a storage target".to_owned()),
        claim => Ok(claim),
    }
}

/// Ends a device.
pub(crate) fn end(mapped: &Mapped) -> Result<()> {
    let (dir, identity) = (Path::new(RUN_DIR), &mapped.identity);
    // Before the end, so that nobody goes on with it meanwhile.
    record::note_end(dir, identity)?;
    if let Err(error) = KernelNbd::open().and_then(|mut kernel| Ok(kernel.disconnect(mapped.index)?)) {
        record::forget_end(dir, &identity.volume);
        return Err(error.context(format!("cannot unmap {}", mapped.node().display())));
    }
    kernel::untune(mapped.index, identity);
    record::forget(dir, &identity.volume);
    Ok(())
}

/// What `unmap` did.
#[derive(Clone, Debug, Serialize)]
pub struct Unmapped {
    /// The volume.
    pub volume: String,
    /// The device that it was.
    pub device: PathBuf,
    /// In words.
    #[serde(skip)]
    pub text: String,
}

/// A mapped volume, for people and tools.
#[derive(Clone, Debug, Serialize)]
pub struct MappedView {
    /// The device.
    pub device: PathBuf,
    /// The volume.
    pub volume: String,
    /// Bytes.
    pub size: u64,
    /// Logical and physical block size, bytes.
    pub block_size: u32,
    /// The process that keeps it; none: it goes on only as long as its connections do.
    pub keeper: Option<u32>,
    /// Who uses it, in words.
    pub user: Option<String>,
    /// It was unmapped while in use: the device is there, and every request fails.
    pub ended: bool,
    /// What the keeper says.
    #[serde(flatten)]
    pub record: record::Record,
}

/// All that is mapped on this machine.
///
/// # Errors
/// There is no sysfs.
pub fn mapped() -> Result<Vec<MappedView>> {
    let dir = Path::new(RUN_DIR);
    let view = |mapped: Mapped| MappedView {
        record: with_xfs_warning(record::read(dir, &mapped.identity.volume).unwrap_or_default(), &mapped),
        device: mapped.node(),
        size: mapped.size,
        block_size: mapped.block_size,
        keeper: record::keeper(dir, &mapped.identity.volume),
        user: users::user(&mapped),
        ended: record::has_ended(dir, &mapped.identity),
        volume: mapped.identity.volume,
    };
    Ok(device::all()?.into_iter().map(view).collect())
}

fn with_xfs_warning(mut record: record::Record, mapped: &Mapped) -> record::Record {
    if record.warning.is_none() && record.encrypted && kernel_tls::harms_xfs() {
        let tree = Tree::with_holders(mapped);
        let has_xfs = mounts::everywhere().iter().any(|mount| mount.kind == "xfs" && tree.shows(mount));
        record.warning = has_xfs.then(|| kernel_tls::XFS_WARNING.to_owned());
    }
    record
}

/// `blkrepl mapped` as a table.
pub fn table(all: &[MappedView]) -> String {
    if all.is_empty() {
        return "No volume is mapped on this machine. Map one with: blkrepl map VOLUME\n".to_owned();
    }
    let row = |m: &MappedView| {
        let state = match (&m.record.primary, m.keeper) {
            _ if m.ended => "unmapped while in use".to_owned(),
            (_, None) => "no keeper: run blkrepl map again".to_owned(),
            (Some(primary), _) if m.record.encrypted => format!("connected to {primary} over TLS"),
            (Some(primary), _) => format!("connected to {primary}"),
            (None, _) => "waiting for its primary".to_owned(),
        };
        let keeper = m.keeper.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let used = m.user.as_deref().unwrap_or("-").to_owned();
        let device = m.device.display().to_string();
        vec![m.volume.clone(), device, bytes(m.size), keeper, m.record.reconnects.to_string(), state, used]
    };
    let rows: Vec<Vec<String>> = all.iter().map(row).collect();
    let mut text =
        table::table(&["VOLUME", "DEVICE", "SIZE", "KEEPER", "RECONNECTS", "STATE", "USED"], &rows);
    for (volume, why) in all.iter().filter_map(|m| Some((&m.volume, m.record.waiting.as_ref()?))) {
        text += &format!("{volume} waits: {why}\n");
    }
    for (volume, warning) in all.iter().filter_map(|m| Some((&m.volume, m.record.warning.as_ref()?))) {
        text += &format!("{volume}: {warning}\n");
    }
    text
}

/// The volume that a device such as `nbd0` shows, for the udev rule.
///
/// # Errors
/// It shows none.
pub fn volume_of(name: &str) -> Result<String> {
    let index = device::parse_node(&format!("/dev/{name}")).map_err(anyhow::Error::msg)?;
    let identity = device::identity(index).with_context(|| format!("look at {name}"))?;
    let identity = identity.with_context(|| format!("{name} shows no volume"))?;
    Ok(identity.volume)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    #[test]
    fn a_device_that_is_there_is_taken_only_if_it_is_as_was_asked_for() {
        let identity = Identity { volume: "vol0".into(), lineage: 3, session: 1 };
        let mapped = Mapped { index: 2, identity, size: 1 << 20, block_size: 512 };
        let asked = |line: &str| {
            let cli = Cli::parse_from(format!("blkrepl map vol0 {line}").split_whitespace());
            let Command::Map(args) = cli.command else { panic!("{line} is another command") };
            fits(&args, &mapped).map_err(|reason| reason.to_string())
        };
        for fits in ["", "/dev/nbd2", "--block-size 512", "--give-up-after 5"] {
            assert_eq!(asked(fits), Ok(()), "{fits}");
        }
        assert!(asked("/dev/nbd3").unwrap_err().contains("is mapped as /dev/nbd2 already"));
        assert!(asked("--block-size 4096").unwrap_err().contains("with blocks of 512 bytes, not 4096"));
    }
}
