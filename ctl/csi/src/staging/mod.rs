//! The volumes that one machine uses. To *stage* a volume is to map it and to mount its file system; to *publish* it is
//! to bind it into one pod. The caller lets only one of these functions work on a volume at a time.

mod device;
mod fence;
mod file_system;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_api::changes::VolumeBrief;
use blkrepl_api::request::VolumeFormatted;
use blkrepl_device::kernel_tls;
use blkrepl_device::record::CANNOT_GROW;
use blkrepl_host::sync::lock;

use self::device::{Device, Mapping};
use self::file_system::{bind, grow, is_read_only, mount, mounted, unbind, unmount};
use crate::fault::{Code, Fault, Result, found, require};
use crate::storage::volumes::VIA_LABEL;
use crate::storage::wish::{Content, Sharing, Usage};
use crate::storage::{Grant, Storage, writers};
use crate::threads::within;

/// How long a request waits for a grant, or for a device to grow. A kubelet would retry ever more slowly.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

const UNCLEAN: &str = ". A new or unclean file system must once be mounted for writing. In Kubernetes, `blkrepl volume \
                       grant VOLUME --off` brings that about";

pub(crate) struct Stager {
    pub host: String,
    storage: Storage,
    /// The controller's loop gives the grants: they may come late, and this host gives them back.
    follows_pods: bool,
    /// By the id of the volume.
    devices: Mutex<BTreeMap<String, Arc<Device>>>,
    /// The NBD address of each node.
    addresses: Mutex<BTreeMap<String, String>>,
}

/// What a published volume is like.
pub(crate) struct Condition {
    /// Of the device.
    pub bytes: u64,
    pub file_system: Option<rustix::fs::StatVfs>,
    pub trouble: Option<String>,
}

impl Stager {
    /// Takes the devices of an earlier agent over. `folder` has the host's certificate.
    pub(crate) fn new(host: String, folder: &Path, follows_pods: bool) -> Result<Arc<Self>> {
        let devices = Mapping::all()?.into_iter().map(|it| Ok((it.id.clone(), Device::start(it)?)));
        let devices = Mutex::new(devices.collect::<Result<_>>()?);
        Ok(Arc::new(Self {
            host,
            storage: Storage::new(folder),
            follows_pods,
            devices,
            addresses: Mutex::default(),
        }))
    }

    fn device(&self, id: &str) -> Option<Arc<Device>> {
        lock(&self.devices).get(id).cloned()
    }

    /// Records the place where a volume is staged as `own_path` spells it. An earlier agent may have recorded the
    /// kubelet's spelling, which no later call would match.
    pub(crate) fn respell(&self, id: &str, own_path: impl Fn(&Path) -> PathBuf) -> Result<()> {
        let Some(device) = self.device(id) else { return Ok(()) };
        let Some(recorded) = device.mapping().staged_at else { return Ok(()) };
        let own = own_path(&recorded);
        if own != recorded {
            device.note(|it| it.staged_at = Some(own))?;
        }
        Ok(())
    }

    pub(crate) fn stage(&self, id: &str, at: &Path, usage: &Usage) -> Result<()> {
        let old = self.device(id).map(|device| device.mapping());
        if let Some(Mapping { staged_at: Some(old), usage: has, has_ended: false, .. }) = old
            && (has.content == Content::Block || mounted(&old).is_some())
        {
            require!(old == at, FailedPrecondition, "the volume is staged at {}", old.display());
            let is_same = (has.content, has.sharing) == (usage.content, usage.sharing);
            require!(is_same, AlreadyExists, "the volume is staged for another use");
            return Ok(());
        }
        self.take_down(id, at)?;
        let mut volume = self.granted(id)?;
        if self.follows_pods && usage.sharing == Sharing::Readers && !writers(&volume).is_empty() {
            // The first reader may write once, to replay the journal of a snapshot that was made in use.
            self.set_up(&volume, at, &Usage { sharing: Sharing::One, ..usage.clone() })?;
            self.unstage(id, at)?;
            volume = self.granted(id)?;
            require!(writers(&volume).is_empty(), Aborted, "the volume has no read-only grant yet");
        }
        self.set_up(&volume, at, usage)
    }

    fn granted(&self, id: &str) -> Result<VolumeBrief> {
        let timeout = if self.follows_pods { CHANGE_TIMEOUT } else { Duration::ZERO };
        let text =
            format!("the volume is not granted to {}: it is in use elsewhere, or does not exist", self.host);
        found(within(timeout, || self.storage.volume(id)))?.ok_or(Fault(Code::NotFound, text))
    }

    /// A kubelet does not unstage after an error, so nothing may be left then.
    fn set_up(&self, volume: &VolumeBrief, at: &Path, usage: &Usage) -> Result<()> {
        let result = self.map(volume, usage).and_then(|device| {
            self.prepare(&volume.id, &device.path()?, at, usage)?;
            Ok(device.note(|it| it.staged_at = Some(at.into()))?)
        });
        if result.is_err() {
            lock(&self.addresses).clear();
            self.take_down(&volume.id, at).map_err(|why| Fault(Code::Unavailable, why.1))?;
        }
        result
    }

    fn learn_addresses(&self) -> Result<()> {
        let nodes =
            self.storage.admin.partial_status(&[])?.nodes.into_iter().filter(|node| !node.nbd.is_empty());
        *lock(&self.addresses) = nodes.map(|node| (node.name, node.nbd)).collect();
        Ok(())
    }

    fn node_options(&self) -> Vec<String> {
        lock(&self.addresses).values().map(|address| format!("--node={address}")).collect()
    }

    fn map(&self, volume: &VolumeBrief, usage: &Usage) -> Result<Arc<Device>> {
        // A status waits for dead nodes, which would delay each failover.
        if !volume.replicas.iter().all(|node| lock(&self.addresses).contains_key(node)) {
            self.learn_addresses()?;
        }
        let mut options = self.node_options();
        options.push(format!("--tls-certificates={}", self.storage.admin.socket.display()));
        let flags = [
            (writers(volume).is_empty(), "--read-only"),
            (usage.content == Content::Block, "--block-size=512"),
            (usage.content != Content::Ext4 && kernel_tls::harms_xfs(), "--no-kernel-tls"),
        ];
        options.extend(flags.into_iter().filter(|flag| flag.0).map(|flag| flag.1.into()));
        options.extend(volume.labels.get(VIA_LABEL).map(|via| format!("--via={via}")));
        let id = volume.id.clone();
        let name = volume.name.clone();
        let usage = usage.clone();
        let device = Device::start(Mapping {
            id,
            name,
            usage,
            options,
            path: None,
            staged_at: None,
            has_ended: false,
            ungrown: None,
        })?;
        lock(&self.devices).insert(volume.id.clone(), Arc::clone(&device));
        Ok(device)
    }

    fn prepare(&self, id: &str, device: &Path, at: &Path, usage: &Usage) -> Result<()> {
        // Read the record only now. If another host writes after this, the device is locked out.
        let volume = self.storage.volume(id)?;
        let is_raw = usage.content == Content::Block;
        let writers = writers(&volume).len();
        require!(
            is_raw || writers < 2,
            FailedPrecondition,
            "two machines may write to the volume, so it is not mounted"
        );
        if volume.life.blank && writers > 0 {
            file_system::format(device, usage.content)?;
            self.storage.change(VolumeFormatted { volume: self.storage.naming(&volume) })?;
        }
        if is_raw {
            return Ok(());
        }
        let advice = if writers == 0 { UNCLEAN } else { "" };
        mount(device, at, usage, writers == 0).map_err(|why| Fault(why.0, why.1 + advice))?;
        // A clone may be larger than its source. A file system that cannot grow is still of use.
        if let Err(why) = grow(device, at, usage.content) {
            tracing::warn!("the file system on {} keeps its size: {why}", device.display());
            self.at(id, None)?.note(|it| it.ungrown = Some(format!("the file system cannot grow: {why}")))?;
        }
        Ok(())
    }

    fn take_down(&self, id: &str, at: &Path) -> Result<()> {
        let Some(device) = self.device(id) else { return Ok(()) };
        unmount(at)?;
        device.end(false)?;
        lock(&self.devices).remove(id);
        Ok(fs::remove_file(device.mapping().file())?)
    }

    pub(crate) fn unstage(&self, id: &str, at: &Path) -> Result<()> {
        if self.device(id).and_then(|device| device.mapping().staged_at).is_some_and(|staged| staged != at) {
            return Ok(());
        }
        self.take_down(id, at)?;
        if self.follows_pods
            && let Some(volume) = found(self.storage.volume(id))?
        {
            found(self.storage.grant(&volume, Grant::Release, &self.host))?;
        }
        Ok(())
    }

    pub(crate) fn publish(
        &self,
        id: &str,
        [at, target]: [&Path; 2],
        usage: &Usage,
        only_reads: bool,
    ) -> Result<()> {
        // A kubelet does not know that a device has ended, and stages nothing for the next pod.
        self.stage(id, at, usage)?;
        let is_raw = usage.content == Content::Block;
        if mounted(target).is_some() {
            let is_same = is_read_only(target) == (only_reads || !is_raw && is_read_only(at));
            require!(
                is_same,
                AlreadyExists,
                "the volume is published at {} in another way",
                target.display()
            );
            return Ok(());
        }
        let source = if is_raw { self.at(id, None)?.path()? } else { at.into() };
        if !only_reads {
            return bind(&source, target, "bind");
        }
        // `mount` sets the flag in a second step, which other mount namespaces miss. A further bind has it at once.
        let between = Path::new(device::RUN_DIR).join(id);
        bind(&source, &between, "bind,ro")?;
        bind(&between, target, "bind").and(unbind(&between))
    }

    pub(crate) fn unpublish(target: &Path) -> Result<()> {
        unbind(target)
    }

    fn at(&self, id: &str, path: Option<&Path>) -> Result<Arc<Device>> {
        let is_there = path.is_none_or(|path| mounted(path).is_some() || path.exists());
        let device = if is_there { self.device(id) } else { None };
        device.ok_or_else(|| Fault(Code::NotFound, format!("volume {id} is not in use there")))
    }

    /// Waits until the device has `bytes`, and lets the file system fill it.
    pub(crate) fn expand(&self, id: &str, path: &Path, bytes: u64) -> Result<u64> {
        // A kubelet may name the path of a pod that has ended.
        let device = self.at(id, (!self.follows_pods).then_some(path))?;
        let has = self.storage.volume(id)?.size;
        require!(
            bytes <= has,
            OutOfRange,
            "the volume has {has} bytes; expand it through the controller first"
        );
        let node = device.path()?;
        let mapping = device.mapping();
        within(CHANGE_TIMEOUT, || {
            require!(
                !mapping.connection().is_some_and(|it| it.outgrown),
                FailedPrecondition,
                "{CANNOT_GROW}"
            );
            require!(size_of(&node)? >= has, Unavailable, "{} has not grown yet", node.display());
            Ok(())
        })?;
        grow(&node, mapping.staged_at.as_deref().unwrap_or(path), mapping.usage.content)?;
        Ok(device.note(|it| it.ungrown = None).map(|()| has)?)
    }

    pub(crate) fn condition(&self, id: &str, path: &Path) -> Result<Condition> {
        let mapping = self.at(id, Some(path))?.mapping();
        let is_raw = mapping.usage.content == Content::Block;
        let writes =
            !mapping.options.iter().chain(&mapping.usage.options).any(|it| it == "ro" || it == "--read-only");
        let mount = if is_raw { None } else { mounted(path) };
        let trouble = match mount {
            _ if mapping.has_ended => Some("this machine has lost the volume; delete the pod".into()),
            None if !is_raw => Some("the file system is not mounted; delete the pod".into()),
            Some(mount) if mount.read_only && writes => {
                Some("the file system has become read-only; see dmesg".into())
            }
            _ => mapping
                .connection()
                .and_then(|it| it.waiting)
                .map(|why| format!("requests wait: {why}"))
                .or(mapping.ungrown),
        };
        let bytes = mapping.path.and_then(|node| size_of(&node).ok()).unwrap_or(0);
        Ok(Condition {
            bytes,
            file_system: if is_raw { None } else { rustix::fs::statvfs(path).ok() },
            trouble,
        })
    }
}

fn size_of(device: &Path) -> Result<u64> {
    Ok(File::open(device)?.seek(SeekFrom::End(0))?)
}
