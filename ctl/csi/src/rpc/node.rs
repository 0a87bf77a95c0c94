//! The CSI service Node.

use super::fields::{
    FS_TYPE, SINGLE_NODE_READER_ONLY, alone, answer, capabilities, condition, given, path, signed, size,
    unknown, usage,
};
use super::messages::*;
use crate::fault::{Result, require};
use crate::staging::Stager;
use crate::threads::Busy;

/// Staging, statistics, expansion, conditions, and the access modes with one or many writers on a node.
const CAPABILITIES: [u64; 5] = [1, 2, 3, 4, 5];

pub(super) fn call(stager: &Stager, busy: &Busy, method: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    let change = |id: &str, work: &dyn Fn() -> Result<()>| alone(busy, id, work).map(|()| Empty {});
    match method {
        "NodeGetCapabilities" => answer(bytes, |Empty {}| Ok(capabilities(&CAPABILITIES))),
        "NodeGetInfo" => answer(bytes, |Empty {}| Ok(Text { id: stager.host.clone() })),
        "NodeStageVolume" => answer(bytes, |it: NodeStageVolumeRequest| {
            let usage = usage(it.volume_capability.as_ref(), it.volume_context.get(FS_TYPE))?;
            change(&it.volume_id, &|| stager.stage(&it.volume_id, path(&it.staging_target_path)?, &usage))
        }),
        "NodeUnstageVolume" => answer(bytes, |it: VolumeAt| {
            change(&it.volume_id, &|| stager.unstage(&it.volume_id, path(&it.place)?))
        }),
        "NodePublishVolume" => {
            answer(bytes, |it: NodePublishVolumeRequest| change(&it.volume_id, &|| publish(stager, &it)))
        }
        "NodeUnpublishVolume" => {
            answer(bytes, |it: VolumeAt| change(&it.volume_id, &|| Stager::unpublish(path(&it.place)?)))
        }
        "NodeExpandVolume" => answer(bytes, |it: NodeExpandVolumeRequest| {
            let (at, size) = (given(&it.volume_path, "path")?, size(it.capacity_range.as_ref())?);
            let bytes = alone(busy, &it.volume_id, || stager.expand(&it.volume_id, at.as_ref(), size.0))?;
            Ok(Number { value: signed(bytes) })
        }),
        "NodeGetVolumeStats" => answer(bytes, |it: VolumeAt| statistics(stager, &it)),
        _ => Err(unknown(method)),
    }
}

fn publish(stager: &Stager, it: &NodePublishVolumeRequest) -> Result<()> {
    let capability = it.volume_capability.as_ref();
    let (usage, target) = (usage(capability, it.volume_context.get(FS_TYPE))?, path(&it.target_path)?);
    require!(!it.staging_target_path.is_empty(), FailedPrecondition, "the request has no staging path");
    let mode = capability.and_then(|capability| capability.access_mode.as_ref());
    let only_reads = it.readonly || mode.is_some_and(|mode| mode.value == SINGLE_NODE_READER_ONLY);
    stager.publish(&it.volume_id, [path(&it.staging_target_path)?, target], &usage, only_reads)
}

fn statistics(stager: &Stager, it: &VolumeAt) -> Result<NodeGetVolumeStatsResponse> {
    const BYTES: i64 = 1;
    const INODES: i64 = 2;
    let found = stager.condition(given(&it.volume_id, "volume")?, given(&it.place, "path")?.as_ref())?;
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
