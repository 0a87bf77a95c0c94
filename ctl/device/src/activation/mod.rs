//! *Activation*: a node's machine takes a volume's grant and maps the volume, for a guest (docs/how-to/libvirt.md).
//!
//! This file decides who gets a volume. `slot` has this machine's record of one, and `watch` is the process that keeps
//! its device. `last_use` guards a guest's saved memory.

pub mod last_use;
mod slot;
mod watch;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::request::{ConfigFile, VolumeGrant, VolumeSet, VolumeVacate};
use blkrepl_api::{Admin, OptionsChange, Refusal, RefusalKind, VolumeSpec, VolumeView, retry};
use blkrepl_cluster::Via;
use blkrepl_cluster::security::Access;
use blkrepl_host::activated::{Marks, exports};
use blkrepl_host::config;
use blkrepl_nbd::split_export;
use blkrepl_reactor::boot_time;

pub use self::slot::{LINK_DIR, is_hidden, is_mapped_otherwise};
use self::slot::{Record, Slot};
pub use self::watch::{keep, stop_guests};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// udev opens a device for a moment after a writer has closed it.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const MAP_TIMEOUT: Duration = Duration::from_secs(20);

/// What a volume is activated for.
#[derive(Clone, Debug)]
pub struct Purpose {
    /// The libvirt domain that is about to start.
    pub domain: Option<String>,
    /// The guest migrates here: from this node, or from whichever has the volume.
    pub incoming: Option<Option<String>>,
    /// The driver; `None`: that of the present device, or else nbd.
    pub via: Option<Via>,
    /// The end of the wait for the node, the quorum, a primary and a silent holder.
    pub deadline: Instant,
}

/// A volume or snapshot, and whether it is only read.
pub type Disk = (String, bool);

fn in_use(text: String) -> Refusal {
    RefusalKind::InUse.with(text)
}

/// This machine's name, and the volume of an export, as a quorum has it now.
fn look(admin: &Admin, export: &str) -> Result<(String, VolumeView), Refusal> {
    let name = split_export(export).0;
    admin
        .ask(&blkrepl_api::request::CatchUp {})?
        .outdated
        .map_or(Ok(()), |why| Err(RefusalKind::NoQuorum.with(why)))?;
    let status = admin.partial_status(&[name])?;
    let volume = status.volume(name).cloned().map_or_else(|| admin.volume(name), Ok)?;
    Ok((status.asked, volume))
}

/// What identifies the content of an export.
fn identity(admin: &Admin, export: &str, volume: &VolumeView) -> Result<String, Refusal> {
    split_export(export).1.map_or(Ok(volume.id.clone()), |name| {
        Ok(admin.snapshots(&volume.name)?.snapshot(name)?.id.to_string())
    })
}

fn access(volume: &VolumeView, host: &str) -> Option<Access> {
    volume.grants.as_ref()?.of(host)
}

fn grant(volume: &VolumeView) -> VolumeGrant {
    VolumeGrant { volume: volume.name.clone(), ..VolumeGrant::default() }
}

/// Activates all disks or none, and returns their links. The first one goes ahead, so that two hosts which start the
/// same guest do not get half of its disks each.
///
/// # Errors
/// Another host or guest uses a disk, or the deadline passes.
pub fn activate(admin: &Admin, disks: &[Disk], purpose: &Purpose) -> Result<Vec<PathBuf>> {
    let mut sorted = Vec::from_iter(disks);
    sorted.sort_by_key(|(name, only_reads)| (*only_reads || name.contains('@'), name));
    sorted.dedup();
    let Some((first, others)) = sorted.split_first() else { return Ok(Vec::new()) };
    let mut results = vec![Ok(activate_one(admin, first, purpose)?)];
    std::thread::scope(|scope| {
        let threads =
            Vec::from_iter(others.iter().map(|disk| scope.spawn(|| activate_one(admin, disk, purpose))));
        results.extend(threads.into_iter().map(|it| it.join().expect("an activation does not panic")));
    });
    if results.iter().any(Result::is_err) {
        for ((name, _), result) in sorted.iter().zip(&results) {
            if let Ok(Some(before)) = result {
                let _stays_idle = Slot::lock(name, Instant::now() + MAP_TIMEOUT)
                    .and_then(|slot| undo(admin, &slot, before, purpose));
            }
        }
    }
    results.into_iter().try_for_each(|result| result.map(drop))?;
    Ok(disks.iter().map(|(name, _)| slot::link(name)).collect())
}

/// Takes a new activation back. A volume that had no grants `before` admits any host again.
fn undo(admin: &Admin, slot: &Slot, before: &VolumeView, purpose: &Purpose) -> Result<()> {
    slot.remove(purpose.domain.as_deref())?;
    if before.grants.is_none() && before.name == slot.export {
        // The lock of the slot keeps other hosts from taking the grant meanwhile.
        let (me, now) = look(admin, &slot.export)?;
        if now.id == before.id && now.grants.is_some_and(|grants| grants.hosts().eq([&*me])) {
            admin.ask(&VolumeGrant { off: true, ..grant(before) })?;
            set_follow_writer(admin, before, before.options.follow_writer)?;
        }
    }
    release(admin, &slot.export)
}

fn set_follow_writer(admin: &Admin, volume: &VolumeView, is_on: bool) -> Result<(), Refusal> {
    let options = OptionsChange { follow_writer: Some(is_on), ..OptionsChange::default() };
    let spec = VolumeSpec { options, ..VolumeSpec::default() };
    admin.ask(&VolumeSet { volume: volume.name.clone(), spec, dry_run: false }).map(drop)
}

/// Returns the volume as it was before, unless the disk was active already.
fn activate_one(admin: &Admin, (export, only_reads): &Disk, purpose: &Purpose) -> Result<Option<VolumeView>> {
    let slot = Slot::lock(export, purpose.deadline)?;
    let is_snapshot = export.contains('@');
    ensure!(
        !is_mapped_otherwise(export),
        in_use(format!("{export} is mapped here without an activation; unmap it first"))
    );
    let (me, volume) = served(admin, export, purpose.deadline)?;
    let id = identity(admin, export, &volume)?;
    let only_reads = *only_reads || is_snapshot;
    let mut via = purpose.via;
    match slot.record() {
        Some(old) if slot.is_stale(&old, &id, &volume, &me) => slot.fence()?,
        Some(old)
            if old.only_reads != only_reads
                || !only_reads && purpose.via.is_some_and(|via| via != old.via)
                || !only_reads && purpose.domain.is_some() =>
        {
            slot.remove(purpose.domain.as_deref())
                .map_err(|why| in_use(format!("{export} is in use here: {why:#}")))?;
        }
        Some(old)
            if old.via == Via::Ublk
                && !is_snapshot
                && slot.check_device(volume.size).is_err()
                && slot.user().is_none() =>
        {
            // An older kernel cannot grow the device.
            via.get_or_insert(old.via);
            slot.remove(purpose.domain.as_deref())?;
        }
        _ => {}
    }
    let old = slot.record();
    let config = admin.ask(&ConfigFile {})?;
    let is_new = old.is_none();
    let is_open = slot.user().is_some();
    let mut record = old.unwrap_or(Record {
        id,
        only_reads,
        admin: std::path::absolute(&admin.socket)?,
        config,
        domains: [].into(),
        via: via.unwrap_or_default(),
    });
    let result = (|| {
        // A running guest changes nothing, not even in the middle of a migration.
        if !is_snapshot && !is_open {
            let dir = config::load(&record.config)?.dir;
            let _a_full_disk_stops_no_guest = Marks::of(&dir).set(export, &volume.id);
            retry::until(purpose.deadline, || take_grant(admin, export, only_reads, purpose))?;
            if purpose.domain.is_some() && purpose.incoming.is_none() {
                let _no_memory_is_resumed_then = last_use::excuse_grant(admin, &dir, &volume);
            }
        }
        record.domains.extend(purpose.domain.clone().map(|domain| (domain, boot_time().0)));
        slot.start(&record)?;
        let deadline = purpose.deadline.max(Instant::now() + MAP_TIMEOUT);
        Ok(retry::until(deadline, || slot.check_device(if is_snapshot { 1 } else { volume.size }))?)
    })();
    if result.is_err() && is_new {
        let _stays_idle = undo(admin, &slot, &volume, purpose);
    }
    result.map(|()| is_new.then_some(volume))
}

/// Waits until the volume admits clients, and returns it with this machine's name. A clone may take as long as it makes
/// progress.
///
/// # Errors
/// There is no such volume, or the deadline passes.
pub fn served(admin: &Admin, export: &str, deadline: Instant) -> Result<(String, VolumeView), Refusal> {
    let stall_timeout = deadline.saturating_duration_since(Instant::now());
    let mut copied = None;
    loop {
        let (me, volume) = retry::until(Instant::now() + stall_timeout, || {
            let (me, volume) = look(admin, export)?;
            let job =
                volume.fill.as_ref().and_then(|fill| fill.job.as_ref()).filter(|job| job.failure.is_none());
            let why = match (volume.unfinished(), job.map(|job| job.done_bytes)) {
                (Some(why), None) => return Err(why),
                (Some(why), Some(done)) if copied.replace(done) == Some(done) => why.text,
                (None, _) if !volume.serving => {
                    format!("volume {} is not served: {}", volume.name, volume.note.unwrap_or_default())
                }
                _ => return Ok((me, volume)),
            };
            Err(RefusalKind::NotInSync.with(why))
        })?;
        if volume.unfinished().is_none() {
            return Ok((me, volume));
        }
    }
}

fn take_grant(admin: &Admin, name: &str, only_reads: bool, purpose: &Purpose) -> Result<(), Refusal> {
    let (me, volume) = look(admin, name)?;
    let grants = volume.grants.clone().unwrap_or_default();
    let is_in_the_way =
        |host: &&str| *host != me && (!only_reads || grants.of(host) == Some(Access::ReadWrite));
    let others = Vec::from_iter(grants.hosts().filter(is_in_the_way));
    let mut source = None;
    for host in &others {
        let incoming = if !only_reads && source.is_none() && !grants.writers.is_empty() {
            purpose.incoming.as_ref()
        } else {
            None
        };
        match incoming {
            Some(Some(named)) if named == host => source = Some(host),
            Some(None) if others.len() == 1 => source = Some(host),
            _ => match vacate(admin, name, host) {
                // An earlier migration has left a pair, of which this host runs the guest.
                Err(why) if why.kind == RefusalKind::InUse && incoming == Some(&None) => source = Some(host),
                // Two holders that activate at once would each wait for the other, so the later name yields.
                Err(why)
                    if why.kind == RefusalKind::Overtaken && grants.of(&me).is_some() && **host < *me =>
                {
                    return Err(in_use(format!("{why}; try again")));
                }
                result => result?,
            },
        }
    }
    if only_reads && grants.writers.contains(&me) {
        admin.ask(&VolumeGrant { release: Some(me.clone()), ..grant(&volume) })?;
    }
    let (to, also) = if source.is_some() { (None, Some(me)) } else { (Some(me), None) };
    admin.ask(&VolumeGrant { to, also, read_only: only_reads, ..grant(&volume) }).map_err(|why| {
        // Another host was quicker. The next try asks it.
        let is_overtaken = look(admin, name).is_ok_and(|(_, now)| now.grants != volume.grants);
        match &volume.attached {
            _ if is_overtaken => RefusalKind::Overtaken.with(why.text),
            Some(host) if volume.grants.is_none() && why.kind == RefusalKind::InUse => {
                let command = format!("blkrepl volume grant {name} --to {host}");
                in_use(format!("{host} uses {name} without a grant. Unmap it there, or type `{command}`"))
            }
            _ => why,
        }
    })?;
    if volume.grants.is_none() && !volume.options.follow_writer {
        set_follow_writer(admin, &volume, true)?;
    }
    Ok(())
}

/// Fails with an error that passes while the holder is busy, or silent and not yet fenced.
fn vacate(admin: &Admin, volume: &str, node: &str) -> Result<(), Refusal> {
    let done = admin.ask(&VolumeVacate { volume: volume.into(), node: node.into() })?;
    if done.again { Err(RefusalKind::Unreachable.with(done.text)) } else { Ok(()) }
}

fn release(admin: &Admin, export: &str) -> Result<()> {
    if export.contains('@') {
        return Ok(());
    }
    let released = retry::until(Instant::now() + BUSY_TIMEOUT * 3, || match look(admin, export) {
        Ok((me, volume)) if access(&volume, &me).is_some() => {
            admin.ask(&VolumeGrant { release: Some(me), ..grant(&volume) }).map(drop)
        }
        Err(why) if why.kind != RefusalKind::NotFound => Err(why),
        _ => Ok(()),
    });
    released.with_context(|| {
        format!("{export} has no device here; the node gives its grant back as soon as it can")
    })?;
    let _the_node_clears_it_later = marks(admin).map(|marks| marks.clear(export));
    Ok(())
}

fn marks(admin: &Admin) -> Result<Marks, Refusal> {
    node_dir(admin).map(|dir| Marks::of(&dir))
}

fn node_dir(admin: &Admin) -> Result<PathBuf, Refusal> {
    Ok(config::load(&admin.ask(&ConfigFile {})?).map_err(Refusal::failed)?.dir)
}

/// Gives a grant back whose activation has ended while the node was down, or with the machine.
///
/// # Errors
/// An activation is under way, or there is no quorum.
pub fn tidy(admin: &Admin, name: &str) -> Result<()> {
    let slot = Slot::lock(name, Instant::now())?;
    let marks = marks(admin)?;
    match look(admin, name) {
        _ if slot.record().is_some() => {}
        Ok((_, volume)) if marks.id(name).as_ref() == Some(&volume.id) && !is_mapped_otherwise(name) => {
            release(admin, name)?
        }
        Err(why) if why.kind != RefusalKind::NotFound => bail!(why),
        _ => marks.clear(name),
    }
    Ok(())
}

/// Removes the device, and gives the grant back. A device that other readers or another `domain` use stays.
///
/// # Errors
/// A writer has the device open, or there is no quorum.
pub fn deactivate(admin: &Admin, export: &str, domain: Option<&str>) -> Result<()> {
    let slot = Slot::lock(export, Instant::now() + MAP_TIMEOUT)?;
    let Some(mut record) = slot.record() else {
        return if domain.is_some() { Ok(()) } else { give_back(admin, &slot) };
    };
    record.domains.retain(|other, _| domain.is_some_and(|domain| domain != other));
    slot.save(&record)?;
    if !record.domains.is_empty() || record.only_reads && slot.user().is_some() {
        return Ok(());
    }
    give_back(admin, &slot).with_context(|| format!("cannot deactivate {export}"))
}

fn remove_idle(slot: &Slot) -> Result<()> {
    ensure!(
        !is_mapped_otherwise(&slot.export),
        in_use(format!("{} is mapped without an activation", slot.export))
    );
    slot.remove(None)
}

fn give_back(admin: &Admin, slot: &Slot) -> Result<()> {
    remove_idle(slot).and_then(|()| release(admin, &slot.export))
}

/// Gives a volume up because another host asks for it.
///
/// # Errors
/// What uses the volume here.
pub fn vacate_here(admin: &Admin, volume: &str) -> Result<()> {
    vacate_here_by(admin, volume, Instant::now() + BUSY_TIMEOUT * 2)
}

fn vacate_here_by(admin: &Admin, volume: &str, deadline: Instant) -> Result<()> {
    let slot = Slot::lock(volume, deadline)?;
    remove_idle(&slot)?;
    let _the_caller_asks_again = release(admin, volume);
    Ok(())
}

/// Removes the idle devices of a volume on all hosts, and those of its snapshots on this host.
///
/// # Errors
/// A host uses the volume.
pub fn deactivate_everywhere(admin: &Admin, name: &str, deadline: Instant) -> Result<()> {
    if name.contains('@') {
        bail!(Refusal::invalid("no grant says which hosts have a snapshot; leave --everywhere out"));
    }
    for export in exports().filter(|export| split_export(export).0 == name) {
        vacate_here_by(admin, &export, deadline).with_context(|| format!("cannot deactivate {export}"))?;
    }
    Ok(retry::until(deadline, || {
        look(admin, name)?.1.grants.unwrap_or_default().hosts().try_for_each(|host| vacate(admin, name, host))
    })?)
}

/// The disks that were activated for a domain, which may have lost some since.
pub fn disks_of(domain: &str) -> impl Iterator<Item = String> {
    exports()
        .filter(move |export| Slot::at(export).record().is_some_and(|it| it.domains.contains_key(domain)))
}
