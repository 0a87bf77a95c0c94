//! `volume grant`: commits a change of the grants, and waits until the primary enforces it [R37].

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::VolumeGrant;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::grants::{GrantOp, Grants};
use blkrepl_cluster::{ClusterOp, ClusterState, Level, VolumeRecord};
use blkrepl_core::types::{LogIndex, VolumeId};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::exports::attachments::grants::fence;
use blkrepl_replicas::exports::client_host::named_host;

use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done};
use crate::operations::poll::Tries;

/// How long a primary may take before the cluster state is asked again which node is primary.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn grant(ops: &Arc<Operations>, request: &VolumeGrant) -> Result<Done, Refusal> {
    let state = ops.state();
    check_level(&state, Level::FLEET, "keep grants")?;
    let record = find_volume(&state, &request.volume)?;
    change(ops, record, op_of(&state, record, request)?).await
}

fn op_of(state: &ClusterState, record: &VolumeRecord, request: &VolumeGrant) -> Result<GrantOp, Refusal> {
    let is_known = |name: &str| record.holder() == Some(name) || record.grant_of(name).is_some();
    let host = |name: &String| if is_known(name) { name.clone() } else { named_host(state, name) };
    let VolumeGrant { volume: _, to, from, read_only, also, release, off } = request;
    match ([to, from, also, release].map(|name| name.as_ref().map(host)), read_only, off) {
        ([Some(to), from, None, None], false, false) => Ok(GrantOp::Give { to, from }),
        ([Some(to), None, None, None], true, false) => Ok(GrantOp::Read(to)),
        ([None, None, Some(host), None], false, false) => Ok(GrantOp::Also(host)),
        ([None, None, None, Some(host)], false, false) => Ok(GrantOp::Release(host)),
        ([None, None, None, None], false, true) => Ok(GrantOp::Off),
        _ => Err(Refusal::invalid(
            "give one of --to, --also, --release and --off; only --to takes --from or --read-only",
        )),
    }
}

/// A repeated command commits again, so it waits for the primary too.
pub(super) async fn change(ops: &Operations, record: &VolumeRecord, op: GrantOp) -> Result<Done, Refusal> {
    let volume = record.id;
    let name = &record.name;
    let index = ops.cluster.submit(ClusterOp::Grant { volume, op }).await?;
    let grants = ops.state().volumes.get(&volume).and_then(|now| now.grants.clone());
    let words =
        grants.as_ref().map_or_else(|| "without grants, so any host may attach".into(), Grants::words);
    let text = format!("volume {name} is {words}");
    if grants != record.grants {
        ops.events.record(Some(name), NewEvent::new(EventKind::GrantChanged, text.clone()));
    }
    if !is_enforced(&ops.cluster, volume, index).await {
        return Err(RefusalKind::Uncertain.with(format!(
            "{text}, but no primary has confirmed that, so a former holder may still write. See `blkrepl why {name}`, \
             and repeat the command"
        )));
    }
    Ok(done(&ops.cluster, volume, text))
}

/// Waits for the primary, or its successor. Any later primary has applied `index` before it admits a client.
async fn is_enforced(cluster: &Cluster, volume: VolumeId, index: LogIndex) -> bool {
    let tries = Tries::within(CHANGE_TIMEOUT, RETRY_INTERVAL);
    if !cluster.applied(index, CHANGE_TIMEOUT).await {
        return false;
    }
    while let Some(primary) = cluster.state().volumes.get(&volume).and_then(|record| record.primary)
        && cluster.call(primary.node, calls::Fence { volume, index }, FENCE_TIMEOUT).await.is_err()
    {
        if !tries.again().await {
            return false;
        }
    }
    true
}

impl Handler<calls::Fence> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Fence) -> Result<(), Refusal> {
        let is_done = fence(&self.attachments, call.volume, call.index, FENCE_TIMEOUT).await;
        is_done.then_some(()).ok_or_else(|| Refusal::failed("the connections are not closed yet"))
    }
}
