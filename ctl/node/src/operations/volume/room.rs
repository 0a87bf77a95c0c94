//! Claims room before a replica is made or enlarged: its size within the limit of its pool, and a known amount of data.
//! Each node keeps the claims on its own disks, so commands on several nodes cannot count on the same room.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::size::bytes;
use blkrepl_api::storage::{StorageKind, StorageView};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::fill::Fill;
use blkrepl_cluster::planner::reserve;
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterState, Level, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_disks::files::NewVolume;
use blkrepl_disks::inspect::Inspection;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use tokio::time::timeout;

use crate::operations::Operations;

/// How long a claim waits for its replica to appear in the cluster state.
const PENDING_TIMEOUT: Duration = Duration::from_secs(30);

struct Claim {
    pool: Option<String>,
    size: u64,
    bytes: u64,
    since: Instant,
    /// The cluster state has had the volume. If it lacks the volume now, the volume was deleted.
    has_appeared: bool,
}

/// The claims on this node's disks, by the name of the volume. They end with the process.
#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<String, Claim>>);

/// The bytes of checksums that this node has lately found room for, by the name of the new volume. Their files appear
/// only after the commit, so creations at the same time would all count on the same room.
#[derive(Default)]
pub(crate) struct SumsClaims(Mutex<BTreeMap<String, (u64, Instant)>>);

impl SumsClaims {
    /// Judges the room for a new replica's checksums again, and claims it if they fit.
    pub(super) fn claim(&self, new: &NewVolume, mut found: Inspection) -> Inspection {
        let mut claims = lock(&self.0);
        claims.retain(|name, (_, since)| *name != new.name && since.elapsed() < PENDING_TIMEOUT);
        let len = found.weigh_sums(&new.geometry, claims.values().map(|(len, _)| len).sum());
        claims.extend((!found.is_tight).then(|| (new.name.clone(), (len, Instant::now()))));
        found
    }
}

/// The bytes that the primary's replica takes, if they tell how much data it has. Those of a disk do not.
pub(crate) async fn taken_by_primary(cluster: &Cluster, volume: &VolumeRecord) -> Option<u64> {
    let own = cluster.report_on(volume.primary?.node, volume.id, CALL_TIMEOUT).await.ok()?;
    let place = own.place(volume.id)?;
    let is_whole = place.taken_bytes >= Some(volume.geometry.size()) && place.path.starts_with("/dev/");
    if is_whole { None } else { place.taken_bytes }
}

/// Fails if a pool of `pool_size` bytes would exceed its limit with the replicas that `node` has there, except that of
/// `volume`, and `more` bytes.
fn check_booking(
    state: &ClusterState,
    node: NodeId,
    (pool, pool_size): (&str, u64),
    volume: &str,
    more: u64,
) -> Result<(), Refusal> {
    let limits = state.pools.limits_of(pool);
    let is_there = |v: &&VolumeRecord| {
        v.name != volume && state.pools.location(v.id, node).and_then(Location::pool) == Some(pool)
    };
    let booked =
        || state.volumes.values().filter(is_there).fold(more, |sum, v| sum.saturating_add(v.geometry.size()));
    if limits.most_booked(pool_size).is_none_or(|most| booked() <= most) {
        return Ok(());
    }
    let percent = limits.overbook_percent;
    Err(RefusalKind::NoRoom.with(format!(
        "the volumes in pool {pool} of {} would add up to {}, and its limit is {percent}% of {}. Choose another \
         pool or node, move a replica out of it with `blkrepl volume add-replica` and `remove-replica`, or see \
         `blkrepl pool set --help`",
        state.node_label(node),
        bytes(booked()),
        bytes(pool_size)
    )))
}

/// Fails if a node has no room for a volume of this `size` with `bytes` of data. `location` is `None` for the
/// node's own directory.
pub(super) async fn claim(
    cluster: &Cluster,
    node: NodeId,
    volume: &str,
    location: Option<&Location>,
    size: u64,
    bytes: u64,
) -> Result<(), Refusal> {
    let state = cluster.state();
    let pool = location.and_then(Location::pool);
    let has_limit = pool.is_some_and(|pool| state.pools.limits_of(pool).overbook_percent > 0);
    if bytes == 0 && !has_limit || matches!(location, Some(Location::Disk(_))) || state.level < Level::SPECS {
        return Ok(());
    }
    let call = calls::ClaimRoom { volume: volume.into(), pool: pool.map(Into::into), size, bytes };
    match cluster.call(node, call, CALL_TIMEOUT).await {
        Err(CallError::Refused(why)) if why.kind == RefusalKind::NoRoom => Err(why),
        // A node that is away is no obstacle to the others.
        _ => Ok(()),
    }
}

/// Ends the claims for a volume that will not be made.
pub(super) async fn release(cluster: &Arc<Cluster>, nodes: &[NodeId], volume: &str) {
    let call = calls::ClaimRoom { volume: volume.into(), pool: None, size: 0, bytes: 0 };
    let asked = nodes.iter().map(|&node| (node, node, call.clone())).collect();
    let _lapse_by_themselves = cluster.call_all(asked, CALL_TIMEOUT).await;
}

/// As [`claim`], for each replica of an existing volume.
pub(crate) async fn claim_for(
    cluster: &Cluster,
    volume: &VolumeRecord,
    size: u64,
    bytes: u64,
) -> Result<(), Refusal> {
    let state = cluster.state();
    for replica in &volume.replicas {
        let node = replica.node;
        // Its node may hang, and a fill claims many times.
        if bytes > 0 && replica.last_member.is_some() && volume.member(node).is_none() {
            continue;
        }
        let location = state.pools.location(volume.id, node);
        // An earlier release would measure its directory, even if node.toml puts the replica elsewhere.
        if location.is_some() || state.level >= Level::JOBS {
            claim(cluster, node, &volume.name, location, size, bytes).await?;
        }
    }
    Ok(())
}

impl Handler<calls::ClaimRoom> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ClaimRoom) -> Result<(), Refusal> {
        let calls::ClaimRoom { volume, pool, size, bytes: wanted } = call;
        if size == 0 {
            lock(&self.reservations.claims.0).remove(&volume);
            return Ok(());
        }
        // A copy that ends during the measurement still counts.
        let state = self.state();
        let me = self.config.id;
        let capacity = self.volumes.measure().await;
        let is_meant = |storage: &&StorageView| {
            storage.pool == pool && (pool.is_some() || self.config.dir.as_os_str() == storage.path.as_str())
        };
        let storage = capacity.storage.iter().find(is_meant);
        let Some((storage, room)) = storage.and_then(|storage| Some((storage, storage.room?))) else {
            return Ok(());
        };
        let here = |name: &str| state.volume_by_name(name).and_then(|v| Some((v, v.replica(me)?)));
        let place = |name: &str| {
            let id = here(name)?.0.id;
            capacity.places.iter().find(|(of, _)| *of == id).map(|(_, place)| place)
        };
        if pool.is_none()
            && place(&volume).is_some_and(|it| !Path::new(&it.path).starts_with(&self.config.dir))
        {
            return Ok(());
        }
        let taken = |name: &str| place(name)?.taken_bytes;
        let mut claims = lock(&self.reservations.claims.0);
        let now = self.state();
        // The part of a claimed size that the cluster state does not show yet.
        let unbooked = |name: &str, claim: &Claim| {
            let record = now.volume_by_name(name).filter(|record| record.replica(me).is_some());
            let pending = claim.size.saturating_sub(record.map_or(0, |record| record.geometry.size()));
            if claim.since.elapsed() < PENDING_TIMEOUT { pending } else { 0 }
        };
        claims.retain(|name, claim| match here(name) {
            _ if *name == volume => false,
            Some((record, replica)) => {
                let is_filled = |fill: &Fill| fill.job.as_ref().is_none_or(|job| job.failure.is_none());
                replica.last_member.is_none()
                    || record.unfinished().is_some_and(is_filled)
                    || unbooked(name, claim) > 0
            }
            None => !claim.has_appeared && claim.since.elapsed() < PENDING_TIMEOUT,
        });
        let to_come = |name: &str, bytes: u64| bytes.saturating_sub(taken(name).unwrap_or(0));
        let shares_room = |other: &Option<String>| {
            let mut all = capacity.storage.iter().filter(|it| it.pool == *other && it.file_system.is_some());
            *other == pool || all.any(|it| it.file_system == storage.file_system)
        };
        let others = claims.iter().filter(|(_, claim)| shares_room(&claim.pool));
        let claimed =
            others.fold(0, |sum: u64, (name, claim)| sum.saturating_add(to_come(name, claim.bytes)));
        let has_others = capacity.places.iter().any(|(_, place)| shares_room(&place.pool));
        let spare = if has_others { reserve(room.size_bytes) } else { 0 };
        let left = room.free_bytes.saturating_sub(claimed).saturating_sub(spare);
        if let Some(name) = &pool {
            let pending = claims.iter().filter(|(_, claim)| claim.pool == pool);
            let more = pending.fold(size, |sum, (other, claim)| sum.saturating_add(unbooked(other, claim)));
            check_booking(&now, me, (name, room.size_bytes), &volume, more)?;
        }
        // A volume group gives a replica all its room at once.
        let lacks_room = to_come(&volume, wanted) > left || wanted > 0 && left == 0;
        if lacks_room && storage.kind != StorageKind::Lvm {
            return Err(RefusalKind::NoRoom.with(format!(
                "volume {volume} brings {} to {}, where {} has room for {}: {} are free, {} are claimed by other \
                 copies, and {} stay free for the volumes there. Free some room, or choose another pool or node; for a \
                 new volume, --pool and --copies do that",
                bytes(wanted),
                self.config.name,
                storage.label(),
                bytes(left),
                bytes(room.free_bytes),
                bytes(claimed),
                bytes(spare)
            )));
        }
        let since = Instant::now();
        claims.insert(volume.clone(), Claim { pool, size, bytes: wanted, since, has_appeared: false });
        task::spawn(note_appearance(Arc::clone(self), volume, since));
        Ok(())
    }
}

/// Marks the claim that was made at `since`, as soon as the cluster state has its replica.
async fn note_appearance(ops: Arc<Operations>, volume: String, since: Instant) {
    let mut states = ops.cluster.control.cluster_state();
    let is_here = |state: &Arc<ClusterState>| {
        state.volume_by_name(&volume).is_some_and(|it| it.replica(ops.config.id).is_some())
    };
    if matches!(timeout(PENDING_TIMEOUT, states.wait_for(is_here)).await, Ok(Ok(_)))
        && let Some(claim) = lock(&ops.reservations.claims.0).get_mut(&volume)
    {
        claim.has_appeared |= claim.since == since;
    }
}
