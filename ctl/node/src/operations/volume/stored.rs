//! Calls by which nodes ask each other about the backing files and disks of their replicas.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use blkrepl_api::Refusal;
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::NodeId;
use blkrepl_disks::files::is_block_device;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::Stored;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::STATUS_CALL_TIMEOUT;
use blkrepl_storage::holds_nothing;

use crate::operations::Operations;

/// How the in-sync replicas are stored, for the nodes that answer.
pub(crate) async fn of_members(cluster: &Cluster, volume: &VolumeRecord) -> Vec<(NodeId, Stored)> {
    let mut all = Vec::new();
    for member in &volume.in_sync {
        let answer =
            cluster.call(member.node, calls::HowStored { volume: volume.id }, 4 * STATUS_CALL_TIMEOUT).await;
        if let Ok(stored) = answer {
            all.push((member.node, stored));
        }
    }
    all
}

impl Handler<calls::HowStored> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::HowStored) -> Result<Stored, Refusal> {
        let calls::HowStored { volume: id } = call;
        let state = self.state();
        let paths = self
            .volumes
            .place(state.volumes.get(&id).ok_or_else(|| Refusal::failed("there is no such volume"))?)
            .paths()
            .clone();
        let look = move || {
            let on_device = is_block_device(&paths.data);
            // A block device has no useful modification time. Use that of the metadata file, which is written at the
            // start and after the end of each period of writes.
            let file = if on_device { &paths.meta } else { &paths.data };
            let time = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            std::io::Result::Ok(Stored { on_device, written: (!holds_nothing(&paths.data)).then_some(time) })
        };
        let looked = task::spawn_blocking(look).await.map_err(Refusal::failed)?;
        looked.map_err(Refusal::failed)
    }
}
