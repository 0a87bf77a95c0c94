//! Claims room for a known amount of data, before a copy or a fill brings it to a node. Each node keeps the claims on
//! its own disks, so commands on several nodes cannot count on the same room.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::size::bytes;
use blkrepl_api::storage::{StorageKind, StorageView};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::pools::Site;
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_core::types::NodeId;

use crate::cluster::Cluster;
use crate::cluster::calls::{self, Handler};
use crate::cluster::rpc::{CALL_TIMEOUT, CallError};
use crate::lock;
use crate::operations::Operations;

/// How long a claim waits for its replica to appear in the cluster state.
const PENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// This part of a disk stays free for the other volumes there, but at most [`SPARE_MAX`] bytes.
const SPARE_PART: u64 = 20;
const SPARE_MAX: u64 = 1 << 30;

struct Claim {
    pool: Option<String>,
    bytes: u64,
    since: Instant,
}

/// The claims on this node's disks, by the name of the volume. They end with the process.
#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<String, Claim>>);

/// The bytes that the primary's replica takes, if they tell how much data it has. Those of a disk do not.
pub(super) async fn taken_by_primary(cluster: &Cluster, volume: &VolumeRecord) -> Option<u64> {
    let own = cluster.report_on(volume.primary?.node, volume.id, CALL_TIMEOUT).await.ok()?;
    let place = own.place(volume.id)?;
    let is_whole = place.taken_bytes >= Some(volume.geometry.size()) && place.path.starts_with("/dev/");
    place.taken_bytes.filter(|_| !is_whole)
}

/// Fails if a node has no room for `bytes` of a volume. `site` is `None` for the node's own directory.
pub(super) async fn claim(
    cluster: &Cluster,
    node: NodeId,
    volume: &str,
    site: Option<&Site>,
    bytes: u64,
) -> Result<(), Refusal> {
    if bytes == 0 || matches!(site, Some(Site::Disk(_))) || cluster.state().level < Level::SPECS {
        return Ok(());
    }
    let call =
        calls::ClaimRoom { volume: volume.into(), pool: site.and_then(Site::pool).map(Into::into), bytes };
    match cluster.call(node, call, CALL_TIMEOUT).await {
        Err(CallError::Refused(why)) if why.kind == RefusalKind::NoRoom => Err(why),
        // A node that is away is no obstacle to the others.
        _ => Ok(()),
    }
}

impl Handler<calls::ClaimRoom> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ClaimRoom) -> Result<(), Refusal> {
        let calls::ClaimRoom { volume, pool, bytes: wanted } = call;
        // A copy that ends during the measurement still counts.
        let (state, me) = (self.state(), self.config.id);
        let capacity = self.volumes.measure().await;
        let is_meant = |storage: &&StorageView| {
            storage.pool == pool && (pool.is_some() || self.config.dir.as_os_str() == storage.path.as_str())
        };
        // A volume group gives a replica all its room at once.
        let storage =
            capacity.storage.iter().find(is_meant).filter(|storage| storage.kind != StorageKind::Lvm);
        let Some((storage, room)) = storage.and_then(|storage| Some((storage, storage.room?))) else {
            return Ok(());
        };
        let here = |name: &str| state.volume_by_name(name).and_then(|v| Some((v, v.replica(me)?)));
        let taken = |name: &str| {
            let id = here(name)?.0.id;
            capacity.places.iter().find(|(of, _)| *of == id)?.1.taken_bytes
        };
        let mut claims = lock(&self.reservations.claims.0);
        claims.retain(|name, claim| match here(name) {
            _ if *name == volume => false,
            Some((record, replica)) => replica.last_member.is_none() || record.unfinished().is_some(),
            None => claim.since.elapsed() < PENDING_TIMEOUT,
        });
        let to_come = |name: &str, bytes: u64| bytes.saturating_sub(taken(name).unwrap_or(0));
        let others = claims.iter().filter(|(_, claim)| claim.pool == pool);
        let claimed =
            others.fold(0, |sum: u64, (name, claim)| sum.saturating_add(to_come(name, claim.bytes)));
        let has_others = capacity.places.iter().any(|(_, place)| place.pool == pool);
        let spare = if has_others { SPARE_MAX.min(room.size_bytes / SPARE_PART) } else { 0 };
        let left = room.free_bytes.saturating_sub(claimed).saturating_sub(spare);
        if to_come(&volume, wanted) > left {
            return Err(RefusalKind::NoRoom.with(format!(
                "volume {volume} brings {} to {}, where {} has room for {}: {} are free, {} are claimed by other \
                 copies, and {} stay free for the volumes there. Free some room, or choose another pool or node",
                bytes(wanted),
                self.config.name,
                storage.label(),
                bytes(left),
                bytes(room.free_bytes),
                bytes(claimed),
                bytes(spare)
            )));
        }
        claims.insert(volume, Claim { pool, bytes: wanted, since: Instant::now() });
        Ok(())
    }
}
