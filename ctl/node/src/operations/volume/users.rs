//! Checks that nothing uses a volume, including the clients that only its primary knows.

use std::time::Duration;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{ClusterState, Refused, User, VolumeRecord};
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::cluster::{Cluster, calls};

use crate::operations::poll::Tries;

/// How long to wait for the attachment of a client that has just left to end.
pub(crate) const LEAVING_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for the connections of a client that has just left to end.
pub(crate) const CLOSING_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The refusal of a command that a client host is in the way of.
pub(crate) fn used_by(volume: &VolumeRecord, host: &str) -> Refusal {
    let name = volume.name.clone();
    let Some(fill) = volume.unfinished() else {
        return Refused::InUse { volume: name, by: User::Client(host.into()) }.into();
    };
    let what = &fill.what;
    RefusalKind::InUse.with(format!(
        "a command on {host} is filling volume {name} with {what}; end it, and try again in 10 s"
    ))
}

/// Waits for the end of an attachment whose host has no connection any more, as right after `unmap`.
pub(crate) async fn let_holder_leave(cluster: &Cluster, volume: VolumeId) {
    let leaving = Tries::within(LEAVING_TIMEOUT, POLL_INTERVAL);
    let closing = Tries::within(CLOSING_TIMEOUT, POLL_INTERVAL);
    while let Some(record) = cluster.state().volumes.get(&volume)
        && let Some(primary) = record.holder().and(record.primary)
        && let Ok(writers) = cluster.call(primary.node, calls::Writers { volume }, CALL_TIMEOUT).await
    {
        let tries = if writers.is_empty() { leaving } else { closing };
        if !tries.again().await {
            return;
        }
    }
}

/// Fails if a client uses the volume, also for reading, or another user that `is_in_the_way`. `leave_timeout`: how long
/// to wait for connected clients to leave. Also fails if the volume is renamed meanwhile.
pub(crate) async fn check_unused(
    cluster: &Cluster,
    record: &VolumeRecord,
    is_in_the_way: fn(&User) -> bool,
    leave_timeout: Duration,
) -> Result<(), Refusal> {
    check_left(cluster, record, is_in_the_way, Clients::All, leave_timeout).await
}

/// As [`check_unused`], for a command that changes only the live content. Readers of snapshots may stay: a backup
/// of several volumes reads one while it waits for another, which this command may have closed already.
pub(crate) async fn check_content_unused(
    cluster: &Cluster,
    record: &VolumeRecord,
    leave_timeout: Duration,
) -> Result<(), Refusal> {
    check_left(cluster, record, |_| false, Clients::OfContent, leave_timeout).await
}

/// Which clients are in the way of a command.
#[derive(Clone, Copy)]
enum Clients {
    All,
    OfContent,
}

impl Clients {
    async fn ask(
        self,
        cluster: &Cluster,
        primary: NodeId,
        volume: VolumeId,
    ) -> Result<Vec<String>, CallError> {
        match self {
            Self::All => cluster.call(primary, calls::Clients { volume }, CALL_TIMEOUT).await,
            Self::OfContent => {
                let hosts =
                    cluster.call(primary, calls::Readers { volume, only: None }, CALL_TIMEOUT).await?;
                Ok(Vec::from_iter(hosts.of_volume.unwrap_or(hosts.all)))
            }
        }
    }
}

async fn check_left(
    cluster: &Cluster,
    record: &VolumeRecord,
    is_in_the_way: fn(&User) -> bool,
    clients: Clients,
    leave_timeout: Duration,
) -> Result<(), Refusal> {
    let leaving = Tries::within(LEAVING_TIMEOUT, POLL_INTERVAL);
    let closing = Tries::within(leave_timeout, POLL_INTERVAL);
    loop {
        let state = cluster.state();
        let Some(now) = state.volumes.get(&record.id) else { return Ok(()) };
        // The operator may have interrupted this command, and gone on with others.
        if now.name != record.name {
            return Err(Refused::Overtaken(format!("volume {} was renamed", record.name)).into());
        }
        state.check_users(now, |user| !user.is_client() && is_in_the_way(user))?;
        let mut connected = Vec::new();
        if let Some(primary) = now.primary {
            let asked = clients.ask(cluster, primary.node, record.id).await;
            connected =
                asked.map_err(|error| error.naming(&state.node_label(primary.node), "name its clients"))?;
        }
        let Some(host) = connected.first().map(String::as_str).or(now.holder()) else { return Ok(()) };
        let tries = if connected.is_empty() { leaving } else { closing };
        if !tries.again().await {
            let clone = if now.holder().is_none() { copied_by(&state, now) } else { None };
            return Err(clone.unwrap_or_else(|| used_by(now, host)));
        }
    }
}

/// The refusal of a command that the cluster's own copy of a volume is in the way of.
fn copied_by(state: &ClusterState, volume: &VolumeRecord) -> Option<Refusal> {
    let id = volume.id.to_string();
    let reads = |clone: &VolumeRecord| {
        let job = clone.unfinished().and_then(|fill| fill.job.as_ref());
        job.is_some_and(|job| job.volume == id && job.failure.is_none())
    };
    let (_, job) =
        state.jobs.clones.iter().find(|(clone, _)| state.volumes.get(*clone).is_some_and(reads))?;
    Some(RefusalKind::InUse.with(format!(
        "job {0}, `{1}`, reads volume {2}; wait for it with `blkrepl job watch {0}`, or cancel it",
        job.id, job.order.command, volume.name
    )))
}
