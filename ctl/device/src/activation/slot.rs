//! This machine's part of one activation: a directory in /run, the device, and its link.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_api::{Refusal, RefusalKind, VolumeView, retry};
use blkrepl_host::activated::{RUN_DIR, exports};
use blkrepl_host::users::{self, Tree};
use blkrepl_host::{child, mounts, node_dir, tool};
use blkrepl_reactor::boot_time;
use blkrepl_storage::durable;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::{BUSY_TIMEOUT, MAP_TIMEOUT, access, in_use};
use crate::child::Said;
use crate::record::{self, KeeperRecord};
use crate::{device, older};

/// Has a link to each device.
pub const LINK_DIR: &str = "/dev/blkrepl";
/// The files of a slot: its record, a link to its device, the lock of its watcher, and its keeper's last words.
const RECORD: &str = "record.json";
const DEVICE: &str = "device";
pub(super) const WATCHER: &str = "watcher";
const SAID: &str = "said";
/// For so long after its activation, a domain counts as a user before it has opened the device.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A later release reads this, so fields are only added.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    /// That of the volume or snapshot.
    pub id: String,
    pub only_reads: bool,
    #[serde(default)]
    pub via: blkrepl_cluster::Via,
    /// The node's socket and config.
    pub admin: PathBuf,
    pub config: PathBuf,
    /// When each libvirt domain has activated it, in nanoseconds since the boot.
    pub domains: BTreeMap<String, u64>,
}

pub(super) struct Slot {
    pub export: String,
    pub dir: PathBuf,
    _lock: Option<File>,
}

pub(super) fn link(export: &str) -> PathBuf {
    Path::new(LINK_DIR).join(export)
}

/// True if a service, a unit or an operator has mapped the volume here, or if the files of its device are lost.
pub fn is_mapped_otherwise(export: &str) -> bool {
    Slot::at(export).record().is_none() && (live_device(export).is_some() || crate::ublk::has_disk(export))
}

fn live_device(export: &str) -> Option<PathBuf> {
    let mapped = device::find(export).ok()?;
    (!record::has_ended(Path::new(record::RUN_DIR), &mapped.identity)).then(|| mapped.node())
}

/// True if udev is not to look into a device such as nbd0. The kernel announces a device just before it shows its
/// volume, so a nameless device is hidden while any activation waits for one.
pub fn is_hidden(device: &str) -> bool {
    match crate::volume_of(device) {
        Ok(export) => Slot::at(&export).record().is_some(),
        Err(_) => exports().any(|export| Slot::at(&export).device().is_none()),
    }
}

fn wait_for_lock(file: &File, deadline: Instant, who: &str) -> Result<(), Refusal> {
    retry::until(deadline, || {
        file.try_lock().map_err(|_| RefusalKind::Overtaken.with(format!("{who} still works on it")))
    })
}

pub(super) fn run(program: &str, args: &[&str]) -> std::io::Result<()> {
    tool::run(program, tool::apart(program).args(args), |age| child::check_timeout(program, age, MAP_TIMEOUT))
}

impl Slot {
    /// Only for reading, and for its watcher.
    pub(super) fn at(export: &str) -> Self {
        Self { export: export.into(), dir: Path::new(RUN_DIR).join(export), _lock: None }
    }

    pub(super) fn lock(export: &str, deadline: Instant) -> Result<Self> {
        device::check_export(export).map_err(Refusal::invalid)?;
        let file = fs::create_dir_all(RUN_DIR)
            .and_then(|()| private(&Path::new(RUN_DIR).join(format!(".{export}.lock"))));
        let file = file.with_context(|| format!("cannot write to {RUN_DIR}; this command needs root"))?;
        wait_for_lock(&file, deadline, "another activation")?;
        Ok(Self { _lock: Some(file), ..Self::at(export) })
    }

    pub(super) fn record(&self) -> Option<Record> {
        serde_json::from_slice(&fs::read(self.dir.join(RECORD)).ok()?).ok()
    }

    pub(super) fn save(&self, record: &Record) -> Result<()> {
        fs::create_dir_all(&self.dir)?;
        durable::replace(&self.dir.join(RECORD), &serde_json::to_vec(record)?)
            .with_context(|| format!("cannot write to {RUN_DIR}"))
    }

    pub(super) fn connection(&self) -> Option<KeeperRecord> {
        record::read(Path::new(record::RUN_DIR), &self.export)
    }

    pub(super) fn device(&self) -> Option<PathBuf> {
        fs::read_link(self.dir.join(DEVICE)).ok()
    }

    /// True if `blkrepl unmap` has removed the device, whose number may be another volume's by now.
    pub(super) fn is_unmapped(&self) -> bool {
        self.device().is_some_and(|it| !self.is_mapped_as(Some(&it)))
    }

    /// True if the volume has a keeper's record or, since the record alone may be lost, still has this device.
    pub(super) fn is_mapped_as(&self, device: Option<&Path>) -> bool {
        self.connection().is_some() || device.is_some() && live_device(&self.export).as_deref() == device
    }

    fn sysfs(&self) -> Option<PathBuf> {
        if self.is_unmapped() {
            return None;
        }
        Some(Path::new("/sys/block").join(self.device()?.file_name()?))
    }

    /// udev makes the link too, but later.
    pub(super) fn set_device(&self, device: &str) -> std::io::Result<()> {
        fs::create_dir_all(LINK_DIR)?;
        [link(&self.export), self.dir.join(DEVICE)]
            .iter()
            .try_for_each(|link| run("ln", &["-sfn", device, &link.to_string_lossy()]))
    }

    pub(super) fn user(&self) -> Option<String> {
        users::user_of(&self.sysfs()?)
    }

    /// True if the device can never reach its volume again. `id` is that of the present volume or snapshot.
    pub(super) fn is_stale(&self, record: &Record, id: &str, volume: &VolumeView, me: &str) -> bool {
        record.id != id
            || self.is_unmapped()
            || self.connection().is_some_and(|it| it.outdated)
            || !self.export.contains('@') && volume.grants.is_some() && access(volume, me).is_none()
    }

    /// Saves the record, and starts a watcher unless one runs. The watcher must outlive the caller's unit.
    pub(super) fn start(&self, record: &Record) -> Result<()> {
        self.save(record)?;
        if private(&self.dir.join(WATCHER))?.try_lock().is_err() {
            return Ok(());
        }
        if Path::new("/run/systemd/system").exists() {
            return Ok(run(
                "systemctl",
                &["restart", "--no-block", &format!("blkrepl-active@{}.service", self.export)],
            )?);
        }
        let mut watcher = tool::apart("setsid");
        watcher.args(["--fork", &tool::own_name(), "guest", "keep", &self.export]);
        Ok(watcher.stdout(Stdio::null()).stderr(Stdio::null()).status().map(drop)?)
    }

    /// Fails unless the device is there with at least so many bytes. The error passes unless the keeper has failed.
    pub(super) fn check_device(&self, bytes: u64) -> Result<(), Refusal> {
        let sectors =
            self.sysfs().and_then(|at| fs::read_to_string(at.join("size")).ok()?.trim().parse::<u64>().ok());
        if sectors >= Some(bytes.div_ceil(512)) {
            return Ok(());
        }
        let export = &self.export;
        let last_words = match self.said() {
            Said::Failure(why) if sectors.is_none() => {
                return Err(Refusal::failed(format!("cannot map {export}: {why}")));
            }
            Said::Failure(Refusal { text, .. }) | Said::Log(text) => text,
            Said::Device(_) => String::new(),
        };
        if self.connection().is_some_and(|it| it.outgrown) {
            return Err(Refusal::failed(format!("{export}: {}", record::CANNOT_GROW)));
        }
        Err(RefusalKind::Unreachable.with(format!("the device of {export} is not ready. {last_words}")))
    }

    /// Keeps what the keeper has last said.
    pub(super) fn note(&self, said: &Said) -> std::io::Result<()> {
        fs::write(self.dir.join(SAID), serde_json::to_vec(said)?)
    }

    fn said(&self) -> Said {
        let noted = fs::read_to_string(self.dir.join(SAID)).unwrap_or_default();
        serde_json::from_slice(noted.as_bytes())
            .unwrap_or_else(|_| older::failure(&noted).map_or(Said::Log(noted), Said::Failure))
    }

    /// Removes an idle device. A starting domain counts as a user, unless it is `domain`.
    pub(super) fn remove(&self, domain: Option<&str>) -> Result<()> {
        let Some(record) = self.record() else { return Ok(()) };
        let idle = retry::until(Instant::now() + BUSY_TIMEOUT, || {
            self.user().map_or(Ok(()), |it| Err(RefusalKind::Overtaken.with(it)))
        });
        idle.map_err(|why| in_use(why.text))?;
        let age = |since: u64| Duration::from_nanos(boot_time().0.saturating_sub(since));
        let starting = record
            .domains
            .iter()
            .find(|(it, since)| Some(it.as_str()) != domain && age(**since) < START_TIMEOUT);
        starting.map_or(Ok(()), |(name, _)| Err(in_use(format!("domain {name} is starting"))))?;
        self.end(false)
    }

    /// Ends a stale device, and kills the guest that writes to it: that guest may run elsewhere by now.
    pub(super) fn fence(&self) -> Result<()> {
        if let Some(disk) = self.sysfs()
            && self.record().is_some_and(|it| !it.only_reads)
        {
            for (pid, name) in users::openers(&Tree::with_holders(&disk), &mounts::everywhere()) {
                tracing::warn!("this machine has lost {}, so process {pid} ({name}) is killed", self.export);
                let _may_have_ended = node_dir::signal(pid, Signal::KILL);
            }
        }
        self.end(true)
    }

    /// Held while the device is being removed. The keeper ends then, and a new one would map the volume again.
    pub(super) fn hold(&self) -> std::io::Result<File> {
        private(&self.dir.join("ending")).and_then(|file| file.lock().map(|()| file))
    }

    fn end(&self, force: bool) -> Result<()> {
        let unmap =
            |force| crate::child::unmap(tool::apart(&tool::own_name()), &self.export, force, MAP_TIMEOUT);
        let was_mapped = self.device().is_some();
        let watcher = private(&self.dir.join(WATCHER))?;
        let ending = self.hold()?;
        if was_mapped {
            unmap(force)?;
        }
        // Without its file, the watcher kills the keeper and lets go of the lock. The length tells this from a loss.
        watcher.set_len(1)?;
        fs::remove_file(self.dir.join(WATCHER))?;
        drop(ending);
        wait_for_lock(&watcher, Instant::now() + MAP_TIMEOUT, "its watcher")?;
        if !was_mapped {
            unmap(true)?;
        }
        let _udev_was_first = fs::remove_file(link(&self.export));
        Ok(fs::remove_dir_all(&self.dir)?)
    }
}

/// Opens a file that no other user can lock.
pub(super) fn private(path: &Path) -> std::io::Result<File> {
    std::os::unix::fs::OpenOptionsExt::mode(File::options().create(true).append(true), 0o600).open(path)
}
