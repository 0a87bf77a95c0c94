//! The CSI service Node.

use std::path::{Path, PathBuf};

use super::fields::{
    FS_TYPE, SINGLE_NODE_READER_ONLY, alone, answer, capabilities, condition, given, path, signed, size,
    unknown, usage,
};
use super::kubelet::Kubelet;
use super::messages::*;
use crate::fault::{Result, require};
use crate::staging::Stager;
use crate::threads::Busy;

/// Staging, statistics, expansion, conditions, and the access modes with one or many writers on a node.
const CAPABILITIES: [u64; 5] = [1, 2, 3, 4, 5];

/// One call of the service.
pub(super) struct Call<'a> {
    pub stager: &'a Stager,
    pub busy: &'a Busy,
    /// Other callers than a kubelet name paths as this process sees them.
    pub kubelet: Option<Kubelet<'a>>,
}

impl Call<'_> {
    pub(super) fn answer(&self, method: &str, bytes: &[u8]) -> Result<Vec<u8>> {
        let Self { stager, busy, .. } = *self;
        let change = |id: &str, work: &dyn Fn() -> Result<()>| {
            alone(busy, id, || {
                stager.respell(id, |path| self.own_path(path))?;
                work().map(|()| Empty {})
            })
        };
        match method {
            "NodeGetCapabilities" => answer(bytes, |Empty {}| Ok(capabilities(&CAPABILITIES))),
            "NodeGetInfo" => answer(bytes, |Empty {}| Ok(Text { id: stager.host.clone() })),
            "NodeStageVolume" => answer(bytes, |it: NodeStageVolumeRequest| {
                let usage = usage(it.volume_capability.as_ref(), it.volume_context.get(FS_TYPE))?;
                change(&it.volume_id, &|| {
                    stager.stage(&it.volume_id, &self.mount_point(&it.staging_target_path)?, &usage)
                })
            }),
            "NodeUnstageVolume" => answer(bytes, |it: VolumeAt| {
                change(&it.volume_id, &|| stager.unstage(&it.volume_id, &self.own_path(path(&it.place)?)))
            }),
            "NodePublishVolume" => {
                answer(bytes, |it: NodePublishVolumeRequest| change(&it.volume_id, &|| self.publish(&it)))
            }
            "NodeUnpublishVolume" => answer(bytes, |it: VolumeAt| {
                change(&it.volume_id, &|| Stager::unpublish(&self.own_path(path(&it.place)?)))
            }),
            "NodeExpandVolume" => answer(bytes, |it: NodeExpandVolumeRequest| {
                let at = self.own_path(given(&it.volume_path, "path")?.as_ref());
                let size = size(it.capacity_range.as_ref())?;
                let bytes = alone(busy, &it.volume_id, || stager.expand(&it.volume_id, &at, size.0))?;
                Ok(Number { value: signed(bytes) })
            }),
            "NodeGetVolumeStats" => answer(bytes, |it: VolumeAt| {
                let id = given(&it.volume_id, "volume")?;
                statistics(stager, id, &self.own_path(given(&it.place, "path")?.as_ref()))
            }),
            _ => Err(unknown(method)),
        }
    }

    fn own_path(&self, path: &Path) -> PathBuf {
        self.kubelet.as_ref().map_or_else(|| path.into(), |kubelet| kubelet.own_path(path))
    }

    fn check_shared(&self, path: &Path) -> Result<()> {
        self.kubelet.as_ref().map_or(Ok(()), |kubelet| kubelet.check_shares(path))
    }

    /// This process's path for a place to mount at. The caller has made the directory above it.
    fn mount_point(&self, text: &str) -> Result<PathBuf> {
        let path = path(text)?;
        self.check_shared(path.parent().unwrap_or(path))?;
        Ok(self.own_path(path))
    }

    fn publish(&self, it: &NodePublishVolumeRequest) -> Result<()> {
        let capability = it.volume_capability.as_ref();
        let usage = usage(capability, it.volume_context.get(FS_TYPE))?;
        let target = self.mount_point(&it.target_path)?;
        require!(!it.staging_target_path.is_empty(), FailedPrecondition, "the request has no staging path");
        let staged = self.mount_point(&it.staging_target_path)?;
        let mode = capability.and_then(|capability| capability.access_mode.as_ref());
        let only_reads = it.readonly || mode.is_some_and(|mode| mode.value == SINGLE_NODE_READER_ONLY);
        self.stager.publish(&it.volume_id, [&staged, &target], &usage, only_reads)?;
        // A kubelet does not unpublish after this error, so nothing may be left.
        self.check_shared(it.target_path.as_ref()).or_else(|why| Stager::unpublish(&target).and(Err(why)))
    }
}

fn statistics(stager: &Stager, id: &str, at: &Path) -> Result<NodeGetVolumeStatsResponse> {
    const BYTES: i64 = 1;
    const INODES: i64 = 2;
    let found = stager.condition(id, at)?;
    let row = |unit, each: u64, counts: [u64; 3]| {
        let [total, free, available] = counts.map(|count| signed(count.saturating_mul(each)));
        VolumeUsage { available, total, used: total - free, unit }
    };
    let usage = match found.file_system {
        Some(of) => vec![
            row(BYTES, of.f_frsize, [of.f_blocks, of.f_bfree, of.f_bavail]),
            row(INODES, 1, [of.f_files, of.f_ffree, of.f_ffree]),
        ],
        None => vec![row(BYTES, found.bytes, [1, 1, 0])],
    };
    Ok(NodeGetVolumeStatsResponse { usage, volume_condition: condition(found.trouble) })
}
