//! The reservation of a new volume's locations, from before any storage is made until the volume is committed.
//!
//! The node that leads a creation gives the reservation up when the creation fails, is not continued, or was ended by a
//! restart. The nodes then remove what they have made. A later creation with the same name does the same at once.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_api::request::VolumeCreate;
use blkrepl_cluster::ClusterState;
use blkrepl_cluster::pools::PoolOp;
use blkrepl_core::types::{LogIndex, NodeId, VolumeId};
use blkrepl_disks::files::NewVolume;
use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;

use super::begin::Described;
use super::room::{Claims, SumsClaims};
use super::turns::Turns;
use crate::operations::poll::Tries;
use crate::operations::{Operations, pools};

/// How long one request waits for the first replica's logical volume. The caller then repeats the request.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the first replica's node is asked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a creation waits for its request to be repeated.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval between two searches for reservations that nobody continues.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// A creation that has passed its checks.
pub(crate) struct Plan {
    pub wanted: VolumeCreate,
    pub(super) described: Described,
    pub new: NewVolume,
    pub first: NodeId,
    /// What the operator is told at the end.
    pub remarks: String,
    /// The reservation lasts as long as this value.
    pub _hold: Option<Arc<VolumeId>>,
}

/// What this node has set aside for new volumes and replicas.
#[derive(Default)]
pub(crate) struct Reservations {
    holds: Mutex<Vec<Weak<VolumeId>>>,
    /// The creations that wait for their request to be repeated, and since when.
    paused: Mutex<Vec<(Instant, Plan)>>,
    pub(super) turns: Turns,
    pub(super) claims: Claims,
    pub(super) sums: SumsClaims,
}

impl Reservations {
    pub(crate) fn pause(&self, plan: Plan) {
        lock(&self.paused).push((Instant::now(), plan));
    }

    /// The creation that this request has begun earlier, if its locations are still reserved.
    pub(crate) fn resume(&self, wanted: &VolumeCreate, state: &ClusterState) -> Option<Plan> {
        let mut paused = lock(&self.paused);
        paused.retain(|(_, plan)| state.pools.placed.contains_key(&plan.new.id));
        let at = paused.iter().position(|(_, plan)| plan.wanted == *wanted)?;
        Some(paused.swap_remove(at).1)
    }
}

/// Gives up an earlier creation whose files would be in the way. Returns the log index at which nodes know of that.
pub(crate) async fn supersede(ops: &Operations, home: &str) -> Result<Option<LogIndex>, Refusal> {
    let state = ops.state();
    let earlier = state.pools.placed.iter().find(|(_, p)| p.reserved_by.is_some() && p.home == home);
    match earlier {
        Some((&volume, _)) => pools::submit(&ops.cluster, PoolOp::Abandon { volume }).await.map(Some),
        None => Ok(state.pools.leftovers.iter().any(|left| left.home == home).then_some(state.applied)),
    }
}

/// Reserves the locations of a new volume, if it has any, for as long as the result is kept.
pub(crate) async fn reserve(ops: &Operations, new: &mut NewVolume) -> Result<Option<Arc<VolumeId>>, Refusal> {
    if new.locations.is_empty() {
        return Ok(None);
    }
    let hold = Arc::new(new.id);
    lock(&ops.reservations.holds).push(Arc::downgrade(&hold));
    let op =
        PoolOp::Reserve { volume: new.id, home: new.file_stem().into(), locations: new.locations.clone() };
    new.known = Some(pools::submit(&ops.cluster, op).await?);
    Ok(Some(hold))
}

/// Has the first replica's node make and zero its logical volume, if it needs one. Returns the bytes that are zeroed if
/// that takes longer than one request.
pub(crate) async fn zero_first(ops: &Operations, plan: &Plan) -> Result<Option<u64>, Refusal> {
    if !plan.new.locations.get(&plan.first).is_some_and(|location| location.is_lvm()) {
        return Ok(None);
    }
    let tries = Tries::within(STEP_TIMEOUT, POLL_INTERVAL);
    loop {
        let call = calls::ZeroFirst { new: Box::new(plan.new.clone()) };
        let zeroed = ops.cluster.call(plan.first, call, CALL_TIMEOUT).await;
        let zeroed =
            zeroed.map_err(|error| error.naming(&ops.state().node_label(plan.first), "use pools"))?;
        if zeroed.is_none() || !tries.again().await {
            return Ok(zeroed);
        }
    }
}

/// Gives up this node's reservations that no creation holds any more, until the task is dropped.
pub(crate) async fn sweep(ops: Arc<Operations>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Reservations { holds, paused, .. } = &ops.reservations;
        lock(paused).retain(|(since, _)| since.elapsed() < PAUSE_TIMEOUT);
        lock(holds).retain(|hold| hold.strong_count() > 0);
        let state = ops.state();
        for (&volume, placement) in &state.pools.placed {
            let is_held = || lock(holds).iter().filter_map(Weak::upgrade).any(|held| *held == volume);
            if placement.reserved_by == Some(ops.config.id) && !is_held() {
                let ended = pools::submit(&ops.cluster, PoolOp::Abandon { volume }).await;
                tracing::debug!(volume = placement.home, ?ended, "a creation is given up");
            }
        }
    }
}

impl Handler<calls::ZeroFirst> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::ZeroFirst) -> Result<Option<u64>, Refusal> {
        pools::catch_up(&self.cluster, call.new.known).await?;
        self.volumes.zero_first(&call.new)
    }
}
