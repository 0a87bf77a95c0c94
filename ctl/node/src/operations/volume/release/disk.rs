//! Each node's part of a release: checks its replica, records what DRBD is to find, and gives the disk to DRBD.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_core::types::{LogIndex, VolumeId};
use blkrepl_disks::drbd::{self, DiskOwner, Parting};
use blkrepl_disks::files::{self, Place};
use blkrepl_disks::inspect::{self, Neighbours};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::Remains;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_storage::{Expected, NodeKnowledge};

use crate::operations::Operations;
use crate::operations::volume::adopt::disk::clear_creation;
use crate::operations::volume::settings::bad_blocks_text;

/// How long a replica may take to close after its volume was deleted.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(15);

impl Handler<calls::ReleaseLook> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ReleaseLook) -> Result<(), Refusal> {
        on_disk(self, call.volume, None).await
    }
}

impl Handler<calls::ReleaseLeave> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ReleaseLeave) -> Result<(), Refusal> {
        on_disk(self, call.volume, Some(call.parting)).await
    }
}

impl Handler<calls::ReleaseRemains> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ReleaseRemains) -> Result<Option<Remains>, Refusal> {
        self.blocking(move |ops| remains(&ops.cluster, &call.name)).await
    }
}

impl Handler<calls::ReleaseReturn> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ReleaseReturn) -> Result<bool, Refusal> {
        let calls::ReleaseReturn { name, volume, known } = call;
        if !is_gone(&self.cluster, volume, known).await {
            return Err(Refusal::failed("the volume is still there"));
        }
        self.blocking(move |ops| take_leave(ops, &name, volume)).await
    }
}

/// Waits until this node has applied the log index `known`. Returns true if the volume does not exist then.
async fn is_gone(cluster: &Cluster, volume: VolumeId, known: LogIndex) -> bool {
    cluster.applied(known, CALL_TIMEOUT).await && !cluster.state().volumes.contains_key(&volume)
}

/// Checks that a replica can go back to DRBD. With `parting`, also records that it will.
async fn on_disk(ops: &Arc<Operations>, volume: VolumeId, parting: Option<Parting>) -> Result<(), Refusal> {
    let state = ops.state();
    let record = state.volumes.get(&volume).ok_or_else(|| Refusal::failed("the volume is gone"))?;
    let handle = ops.volumes.handle(volume).ok_or_else(|| {
        Refusal::failed(
            ops.volumes
                .failure(volume)
                .unwrap_or_else(|| "its replica is not open yet; try again".to_string()),
        )
    })?;
    let status = handle.status();
    let report = status.report;
    let named = record.member(ops.config.id);
    let restarted = named != Some(ops.cluster.me());
    let is_whole = report.member == named.map(|member| member.incarnation) && !report.inconsistent;
    // After a reboot without a clean stop, the disk may hold changes that the replication has not seen.
    if !is_whole || status.failure.is_some() || (restarted && !report.clean && !report.same_os_boot) {
        return Err(RefusalKind::NotInSync.with(format!(
            "its replica may lack data; `blkrepl promote {}` on a node has it compared",
            record.name
        )));
    }
    if status.growth.ready > status.growth.size || status.growth.total > status.growth.done {
        return Err(RefusalKind::InUse.with(format!(
            "its replica has begun to grow, which may overwrite DRBD's metadata. Let `blkrepl volume resize {}` end. \
             If that was given up, restart the node",
            record.name
        )));
    }
    if let Some(bad) = status.checksums.as_ref().map(|sums| sums.bad).filter(|bad| *bad > 0) {
        return Err(Refusal::invalid(bad_blocks_text(&record.name, &ops.config.name, bad)));
    }
    let place = ops.volumes.place(record);
    let size = record.geometry.size();
    let neighbours = ops.volumes.neighbours(record.file_stem());
    ops.blocking(move |_| {
        let data = data_now(&place, &neighbours)?;
        if data.is_file() {
            let data = data.display();
            return Err(Refusal::failed(format!(
                "{data} is a file, and DRBD takes disks only; copy the volume as a client"
            )));
        }
        if let Some(parting) = parting {
            drbd::leave(place.drbd(), volume, &data, size, parting)?;
        }
        Ok(())
    })
    .await
}

/// The current path of the replica's disk.
fn data_now(place: &Place, neighbours: &Neighbours) -> Result<PathBuf, Refusal> {
    let superblock = blkrepl_storage::superblock_of(place.paths()).map_err(Refusal::failed)?;
    let now = blkrepl_storage::data_path_now(&place.paths().data, &superblock, &inspect::places(neighbours));
    now.map_err(Refusal::failed)
}

fn remains(cluster: &Cluster, name: &str) -> Result<Option<Remains>, Refusal> {
    let memory = drbd::RecordFile::new(&cluster.config.dir, name);
    let record = memory.read()?.filter(|record| !cluster.state().volumes.contains_key(&record.volume));
    Ok(record.map(|record| {
        let place = Place::of(&cluster.config, name, record.volume);
        let superblock = blkrepl_storage::superblock_of(place.paths()).ok();
        let reign = superblock.filter(|found| found.volume == record.volume).map(|found| found.reign);
        Remains { volume: record.volume, stage: record.stage, reign }
    }))
}

/// Gives a disk to DRBD, and removes what this node had of the replica. May be repeated. Returns true if DRBD's
/// earlier metadata was restored.
fn take_leave(ops: &Operations, name: &str, volume: VolumeId) -> Result<bool, Refusal> {
    let place = Place::of(&ops.config, name, volume);
    let record =
        place.drbd().of(volume)?.ok_or_else(|| Refusal::failed("this node has no record of the volume"))?;
    let parting = match record.stage {
        DiskOwner::Taken => {
            ops.volumes.creations.check_over(volume)?;
            clear_creation(ops, name, volume)?;
            return Ok(true);
        }
        DiskOwner::InUse => return Err(Refusal::failed("its disk was not released to DRBD")),
        DiskOwner::Returned(_) => {
            // An earlier call may have been interrupted before it removed the files.
            if files::is_of(&place, volume) {
                files::remove_all_but_data(&place)?;
            }
            return Ok(record.kept.is_some());
        }
        DiskOwner::Leaving(parting) => parting,
    };
    let found = blkrepl_storage::superblock_of(place.paths()).ok().filter(|found| found.volume == volume);
    let found = found.ok_or_else(|| {
        Refusal::failed(format!(
            "{} is no longer the replica's metadata, which says what disk it has. Make new metadata for DRBD with \
             `drbdadm create-md RESOURCE`, then remove {}",
            place.paths().meta.display(),
            place.drbd().path().display()
        ))
    })?;
    let expected = Expected {
        cluster: None,
        volume,
        node: ops.config.id,
        geometry: found.geometry,
        other_slots: Vec::new(),
    };
    let known = NodeKnowledge { others: inspect::places(&ops.volumes.neighbours(name)), written: Vec::new() };
    // The volume's thread may still be closing the replica. While the disk is held open here, DRBD cannot take it.
    let open = blkrepl_storage::open_knowing(place.paths(), &expected, &known, CLOSING_TIMEOUT);
    let open = open.map_err(Refusal::failed)?;
    let data = open.files.data_path();
    if open.identity_changed {
        return Err(Refusal::failed(format!("{} is not the replica's disk", data.display())));
    }
    let returns = drbd::give_back(place.drbd(), volume, &parting, data, found.geometry.size())?;
    files::remove_all_but_data(&place)?;
    Ok(returns)
}
