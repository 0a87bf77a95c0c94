//! One mapped volume. Its keeper is a child, `blkrepl map`. The device outlives both processes, and a file in /run lets
//! the next agent start another keeper for it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_device::child::{self, KeeperChild, Said};
use blkrepl_device::record::{self, KeeperRecord};
use blkrepl_host::child::NO_TIMEOUT;
use blkrepl_host::sync::lock;
use blkrepl_host::tool;
use blkrepl_storage::durable;
use serde::{Deserialize, Serialize};

use crate::fault::{Code, Fault, Result};
use crate::storage::wish::Usage;
use crate::threads::within;

pub(super) const RUN_DIR: &str = "/run/blkrepl/csi";
const MAP_TIMEOUT: Duration = Duration::from_secs(30);
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// What the next agent has to know. That may be of a later release, so fields are only added.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Mapping {
    pub id: String,
    pub name: String,
    pub usage: Usage,
    /// The options of `blkrepl map`.
    pub options: Vec<String>,
    pub path: Option<PathBuf>,
    /// Set when the volume is ready for pods.
    pub staged_at: Option<PathBuf>,
    /// The device is gone, or fails all requests.
    pub has_ended: bool,
    /// Why the file system is smaller than its device.
    #[serde(default)]
    pub ungrown: Option<String>,
}

pub(super) struct Device {
    mapping: Mutex<Mapping>,
    keeper: Mutex<Option<KeeperChild>>,
    /// The last line of the keeper's log.
    said: Mutex<String>,
}

impl Mapping {
    pub(super) fn all() -> io::Result<Vec<Self>> {
        fs::create_dir_all(RUN_DIR)?;
        let files = fs::read_dir(RUN_DIR)?.flatten().map(|entry| entry.path());
        let files = files.filter(|file| file.extension().is_some_and(|it| it == "json"));
        files.map(|file| Ok(serde_json::from_slice(&fs::read(file)?)?)).collect()
    }

    pub(super) fn file(&self) -> PathBuf {
        Path::new(RUN_DIR).join(&self.id).with_extension("json")
    }

    pub(super) fn connection(&self) -> Option<KeeperRecord> {
        record::read(Path::new(record::RUN_DIR), &self.name)
    }
}

impl Device {
    /// Maps a volume, or takes its device over.
    pub(super) fn start(mapping: Mapping) -> io::Result<Arc<Self>> {
        let device = Arc::new(Self { mapping: mapping.into(), keeper: None.into(), said: Mutex::default() });
        device.note(|_| {})?;
        let kept = Arc::clone(&device);
        // The kernel kills a tied child when the thread ends that has started it.
        std::thread::Builder::new().spawn(move || {
            while kept.keep().inspect_err(|error| *lock(&kept.said) = error.to_string()).unwrap_or(true) {
                std::thread::sleep(RESTART_INTERVAL);
            }
        })?;
        Ok(device)
    }

    pub(super) fn mapping(&self) -> Mapping {
        lock(&self.mapping).clone()
    }

    /// Changes the mapping, unless it has ended: its file may belong to another device by then.
    pub(super) fn note(&self, change: impl FnOnce(&mut Mapping)) -> io::Result<()> {
        let mapping = &mut *lock(&self.mapping);
        if mapping.has_ended {
            return Ok(());
        }
        change(mapping);
        durable::replace(&mapping.file(), &serde_json::to_vec(mapping)?)
    }

    /// Runs one keeper to its end. False if the device needs none any more.
    fn keep(&self) -> io::Result<bool> {
        let mut keeper = lock(&self.keeper);
        let mapping = self.mapping();
        if mapping.has_ended || mapping.path.is_some() && mapping.connection().is_none() {
            return self.note(|it| it.has_ended = true).map(|()| false);
        }
        let (process, output) = KeeperChild::start(tool::tied("blkrepl"), &mapping.name, &mapping.options)?;
        *keeper = Some(process);
        drop(keeper);
        let mut noted = Ok(true);
        for said in output {
            said.log(&mapping.name);
            match said {
                Said::Device(path) => noted = self.note(|it| it.path = Some(path)).map(|()| true),
                Said::Log(text) | Said::Failure(Refusal { text, .. }) => *lock(&self.said) = text,
            }
        }
        *lock(&self.keeper) = None;
        noted
    }

    /// Restarts the keeper if it lacks one of these options. Its first nodes may all have been replaced.
    pub(super) fn add_options(&self, options: &[String]) -> io::Result<()> {
        let mut keeper = lock(&self.keeper);
        let old = self.mapping();
        let new = Vec::from_iter(options.iter().filter(|it| !old.options.contains(it)).cloned());
        if new.is_empty() || old.has_ended {
            return Ok(());
        }
        self.note(|it| it.options.extend(new))?;
        *keeper = None;
        Ok(())
    }

    /// Waits until the device exists.
    pub(super) fn path(&self) -> Result<PathBuf> {
        let why = || Fault(Code::Unavailable, format!("the volume cannot be mapped: {}", lock(&self.said)));
        within(MAP_TIMEOUT, || self.mapping().path.ok_or_else(why))
    }

    /// Removes the device. With `force`, its users get errors, and unwritten data is lost.
    pub(super) fn end(&self, force: bool) -> Result<()> {
        let mut keeper = lock(&self.keeper);
        let mapping = self.mapping();
        if mapping.has_ended {
            return Ok(());
        }
        if mapping.path.is_none() {
            *keeper = None;
        }
        child::unmap(tool::tied("blkrepl"), &mapping.name, force, NO_TIMEOUT)?;
        // The keeper ends by itself, after it has passed on the kernel's goodbye to the primary.
        Ok(self.note(|it| it.has_ended = true)?)
    }
}
