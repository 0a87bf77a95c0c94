//! The *watcher* of an activated volume, which `blkrepl-active@.service` runs. It keeps a keeper running, and fences
//! this machine when the volume has gone to another.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::thread::{scope, sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_api::{Admin, RefusalKind};
use blkrepl_host::tool;

use super::slot::{Record, Slot, WATCHER, private, run};
use super::{BUSY_TIMEOUT, RETRY_INTERVAL, deactivate, identity, look};
use crate::child::{KeeperChild, Said};
use crate::shutdown;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a guest gets to shut down, and how often it is asked: one that still boots misses the request.
const GUEST_TIMEOUT: Duration = Duration::from_secs(300);
const BUTTON_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the volume is deactivated.
///
/// # Errors
/// No keeper can be started.
pub fn keep(export: &str) -> Result<()> {
    let slot = Slot::at(export);
    let (Some(record), Ok(lock)) = (slot.record(), File::open(slot.dir.join(WATCHER))) else { return Ok(()) };
    lock.lock()?;
    let admin = Admin::new(record.admin.clone());
    let mut kept = Kept { slot: Slot::at(export), lock, record, device: None };
    let keeping = spawn(move || {
        while kept.slot.hold().map(|_held| kept.is_wanted() && !kept.slot.is_unmapped())? {
            run_keeper(&mut kept).context("cannot start `blkrepl map`")?;
            sleep(RETRY_INTERVAL);
            kept.remake_files().unwrap_or_else(|why| tracing::warn!("cannot make lost files again: {why:#}"));
        }
        anyhow::Ok(())
    });
    for round in 0u64.. {
        let has_ended = keeping.is_finished();
        // A reader keeps its connection when its snapshot is deleted.
        let is_due = has_ended
            || slot.connection().is_some_and(|it| it.primary.is_none())
            || export.contains('@') && round % 60 == 59;
        if is_due && let Err(why) = fence_if_stale(&admin, &slot) {
            tracing::debug!("cannot tell whether {export} is still this machine's: {why:#}");
        }
        if has_ended {
            break;
        }
        sleep(WATCH_INTERVAL);
    }
    keeping.join().expect("the thread does not panic")
}

/// A slot, with what the watcher has last seen in it.
struct Kept {
    slot: Slot,
    lock: File,
    record: Record,
    device: Option<PathBuf>,
}

impl Kept {
    fn is_wanted(&self) -> bool {
        self.lock.metadata().is_ok_and(|it| it.nlink() > 0 || it.len() == 0)
    }

    /// Makes the files again that the slot has lost.
    fn remake_files(&mut self) -> Result<()> {
        let slot = &self.slot;
        let lock = self.lock.metadata()?;
        // Until the keeper of a ublk device has its files back, the slot would count as unmapped.
        if !slot.is_mapped_as(self.device.as_deref()) {
            return Ok(());
        }
        if lock.nlink() == 0 && lock.len() == 0 {
            let lock = fs::create_dir_all(&slot.dir).and_then(|()| private(&slot.dir.join(WATCHER)))?;
            self.lock = lock.try_lock().map(|()| lock)?;
            tracing::warn!("{} was lost, and is made again", slot.dir.display());
        }
        match (slot.device(), &self.device) {
            (None, Some(device)) => slot.set_device(&device.to_string_lossy())?,
            (now, _) => self.device = now,
        }
        match slot.record() {
            Some(now) => self.record = now,
            None => slot.save(&self.record)?,
        }
        Ok(())
    }
}

fn run_keeper(kept: &mut Kept) -> io::Result<()> {
    let slot = Slot::at(&kept.slot.export);
    let record = &kept.record;
    let mut options =
        vec!["--block-size=512".to_owned(), "--config".into(), record.config.display().to_string()];
    options.extend((record.only_reads && !slot.export.contains('@')).then(|| "--read-only".into()));
    options.extend((!record.via.is_nbd()).then(|| format!("--via={}", record.via)));
    let (mut keeper, output) = KeeperChild::start(tool::tied(tool::own_name()), &slot.export, &options)?;
    scope(|scope| {
        scope.spawn(|| {
            for said in output {
                said.log(&slot.export);
                let noted = match &said {
                    Said::Device(device) => slot.set_device(&device.to_string_lossy()),
                    Said::Log(_) | Said::Failure(_) => slot.note(&said),
                };
                noted.unwrap_or_else(|why| tracing::warn!("cannot write to {}: {why}", slot.dir.display()));
            }
        });
        let mut looked = Instant::now();
        while kept.is_wanted() && !keeper.has_ended()? {
            if kept.device.is_none() || looked.elapsed() >= WATCH_INTERVAL {
                let _is_tried_again = kept.remake_files();
                looked = Instant::now();
            }
            sleep(RETRY_INTERVAL * 2);
        }
        // That ends the other thread.
        drop(keeper);
        Ok(())
    })
}

/// Acts only on the word of a quorum. Looks once without the lock, which a node without a quorum would hold for long.
fn fence_if_stale(admin: &Admin, slot: &Slot) -> Result<()> {
    let is_stale = || {
        let Some(record) = slot.record() else { return Ok(false) };
        match look(admin, &slot.export)
            .and_then(|(me, it)| Ok(slot.is_stale(&record, &identity(admin, &slot.export, &it)?, &it, &me)))
        {
            Err(why) if why.kind == RefusalKind::NotFound => Ok(true),
            other => other,
        }
    };
    if slot.is_unmapped() || is_stale()? {
        let locked = Slot::lock(&slot.export, Instant::now() + BUSY_TIMEOUT)?;
        if slot.is_unmapped() || is_stale()? {
            locked.fence()?;
        }
    }
    Ok(())
}

/// At a shut-down, stops the libvirt domains that use a volume, and deactivates it. libvirt's own unit comes too late,
/// because the node has to stop before it.
///
/// # Errors
/// The device is still in use.
pub fn stop_guests(export: &str) -> Result<()> {
    let slot = Slot::at(export);
    let begun = Instant::now();
    let Some(record) = slot.record() else { return Ok(()) };
    if !shutdown::is_under_way() {
        return Ok(());
    }
    let mut asked = None::<Instant>;
    while !record.domains.is_empty() && slot.user().is_some() && begun.elapsed() < GUEST_TIMEOUT {
        if asked.is_none_or(|at| at.elapsed() >= BUTTON_INTERVAL) {
            asked = Some(Instant::now());
            for domain in record.domains.keys() {
                let _may_have_ended =
                    run("virsh", &["--connect=qemu:///system", "shutdown", "--domain", domain]);
            }
        }
        sleep(WATCH_INTERVAL);
    }
    deactivate(&Admin::new(record.admin), export, None)
}
