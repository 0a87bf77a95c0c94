//! Routes each request on the admin socket to its operation.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::health::FEW_VOLUMES_MAX;
use blkrepl_api::intent::IntentView;
use blkrepl_api::notify::channels;
use blkrepl_api::request::{AnsweredBy, CaughtUp, Greeting, VolumeWatch};
use blkrepl_api::security::ClientView;
use blkrepl_api::{Policy, Refusal, RefusalBody, RefusalKind, Reply, Request, StatusView, TypedRequest};
use blkrepl_host::task;
use blkrepl_membership::cluster::meant::Meant;
use blkrepl_membership::cluster::{Cluster, asker};
use blkrepl_membership::peers::tls::Trust;
use blkrepl_raft::only_votes;

use super::server::{AdminApi, NamingFuture, ReplyFuture, to_reply};
use super::watch::Watcher;
use crate::jobs::moves::{empty_node, empty_pool, rebalance};
use crate::jobs::{self, JobRunner, drain, remove};
use crate::operations::backup::{plans, record};
use crate::operations::health::accept;
use crate::operations::history::Historian;
use crate::operations::mirror::{self, promotion, roles, setup};
use crate::operations::node::{join, zone};
use crate::operations::security::{self, certificates, rotate};
use crate::operations::status::{of_asker, of_names, patient_status, status};
use crate::operations::volume::replicas;
use crate::operations::volume::retry::retried;
use crate::operations::volume::{
    adopt, clients, fill, grant, handover, promote, release, rename, renew, resize, settings, snapshot_space,
    vacate, verify,
};
use crate::operations::{
    Operations, blank, clone, doctor, events, hosts, lease, log, maintenance, notify, pools, reload, retire,
    services, snapshot, why,
};

/// Executes the requests that arrive on the admin socket.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    pub cluster: Arc<Cluster>,
    pub trust: Arc<Trust>,
    pub operations: Arc<Operations>,
    pub jobs: Arc<JobRunner>,
    pub historian: Arc<Historian>,
}

impl AdminApi for Dispatcher {
    fn relay(
        &self,
        request: &blkrepl_api::request::NbdRelay,
        stream: std::os::unix::net::UnixStream,
        running: tokio::sync::oneshot::Sender<()>,
    ) -> anyhow::Result<()> {
        super::relay::start(&self.cluster, request, stream, running)
    }

    fn watch(&self, request: &VolumeWatch) -> Result<Watcher, Refusal> {
        Watcher::new(&self.cluster, request)
    }

    fn is_own(&self, pid: i32) -> bool {
        plans::is_job(&self.operations, pid)
    }

    fn name_volumes(&self, mut request: Request) -> NamingFuture {
        let dispatcher = self.clone();
        Box::pin(async move {
            let mut ids = Vec::new();
            request.replace_ids(|id| {
                ids.push(id);
                None
            });
            let is_unknown = |id| !dispatcher.cluster.state().volumes.contains_key(id);
            // This node may not know of the volume yet. If it cannot catch up, `dispatch` says so.
            if !ids.is_empty()
                && check_answerable(&dispatcher, &request).await.is_ok()
                && ids.iter().any(is_unknown)
            {
                let _is_checked_again = dispatcher.cluster.catch_up().await;
            }
            let meant = Meant::by(&mut request, &dispatcher.cluster.state());
            (request, meant)
        })
    }

    fn handle(&self, request: Request) -> ReplyFuture {
        let dispatcher = self.clone();
        Box::pin(async move { answer(&dispatcher, request).await })
    }
}

/// Says that a thing does not exist only by the present state, because a script takes that for final.
async fn answer(dispatcher: &Dispatcher, request: Request) -> Reply {
    let cluster = &dispatcher.cluster;
    let applied = cluster.state().applied;
    let why = match dispatch(dispatcher, &request).await {
        Reply::Error(RefusalBody::Full(why))
            if why.kind == RefusalKind::NotFound && request.answered_by() == AnsweredBy::FullNode =>
        {
            why
        }
        reply => return reply,
    };
    // A change has caught up before it began.
    let is_read = request.policy() != Policy::Change;
    let doubt = if is_read {
        cluster.why_behind().await
    } else {
        cluster.check_current().await.err().map(|cut_off| cut_off.text)
    };
    match doubt {
        Some(reason) => why.when_cut_off(&reason).into(),
        None if is_read && cluster.state().applied != applied => dispatch(dispatcher, &request).await,
        None => why.into(),
    }
}

async fn check_answerable(dispatcher: &Dispatcher, request: &Request) -> Result<(), Refusal> {
    let Dispatcher { cluster, trust, .. } = dispatcher;
    let needs_full_node = request.answered_by() == AnsweredBy::FullNode;
    if needs_full_node && trust.only_votes(cluster.config.id) {
        return Err(RefusalKind::Denied.with(only_votes(&cluster.state(), cluster.config.id)));
    }
    // Without the cluster state, an operation would say that volumes and nodes do not exist.
    if needs_full_node && request.policy() != Policy::Inspect || matches!(request, Request::Why(_)) {
        cluster.check_reached().await?;
    }
    if needs_full_node && request.policy() == Policy::Change {
        cluster.catch_up().await?;
    }
    // A node that lagged has admitted the request by an old state, and may have learnt of a revocation just now.
    asker::check_role(&cluster.state())
}

/// `apply` and `export` begin with this request, and must not build on an old state.
async fn intent(cluster: &Cluster) -> IntentView {
    let outdated = cluster.why_outdated().await;
    IntentView::of(&cluster.state(), outdated)
}

fn greeting(cluster: &Cluster) -> Greeting {
    Greeting {
        node: cluster.config.name.clone(),
        has_quorum: cluster.has_lease() && !cluster.is_stopping(),
        nodes: blkrepl_api::remote::addresses(&cluster.state()),
        client: asker::client().map(|client| client.name),
    }
}

/// Defines `dispatch` from a table with the result of each request. `$r` is the request.
macro_rules! routes {
    (|$r:ident, $cluster:ident, $ops:ident, $historian:ident, $jobs:ident| $($name:ident => $result:expr,)*) => {
        async fn dispatch(dispatcher: &Dispatcher, request: &Request) -> Reply {
            let Dispatcher { cluster: $cluster, operations: $ops, historian: $historian, jobs: $jobs, .. } = dispatcher;
            if let Err(refusal) = check_answerable(dispatcher, request).await {
                return refusal.into();
            }
            match request {
                Request::Status(_) | Request::PatientStatus(_) if asker::current().is_some() => {
                    whole(of_asker($ops, None).await).await
                }
                Request::PartialStatus(r) if asker::current().is_some() => {
                    whole(of_asker($ops, Some(&r.volumes)).await).await
                }
                Request::Status(_) => whole(status($ops).await).await,
                Request::PatientStatus(r) => whole(patient_status($ops, Duration::from_millis(r.wait_ms)).await).await,
                $(Request::$name($r) => reply($r, $result),)*
            }
        }
    };
}

routes! { |r, cluster, ops, historian, runner|
    PartialStatus => Ok(of_names(ops, &r.volumes).await),
    Hello => Ok(greeting(cluster)),
    Heartbeat => hosts::beat(ops, r),
    QuietHosts => Ok(hosts::heard(ops)),
    Services => services::list(cluster).await,
    Why => why::why(ops, &r.volume, r.node.as_deref()).await,
    Doctor => Ok(doctor::survey(ops).await),
    HealthAccept => accept(cluster, &r.risk, r.subject.as_deref(), true).await,
    HealthUnaccept => accept(cluster, &r.risk, r.subject.as_deref(), false).await,
    BackupRecord => record::record(cluster, r).await,
    BackupForget => record::forget(cluster, r).await,
    BackupFound => record::found(cluster, r).await,
    BackupAncestry => record::ancestry(&cluster.state(), r),
    BackupDid => record::did(cluster, r).await,
    BackupPlan => plans::set(ops, r).await,
    BackupUnplan => plans::remove(cluster, &r.name).await,
    BackupPlans => plans::list(&cluster.state(), r.name.as_deref()),
    BackupRequire => plans::require(cluster, r.on).await,
    BackupJob => plans::hear(ops, r),
    Service => services::change(ops, &r.name, r.action.clone()).await,
    Maintenance => maintenance::set(ops, r.on).await,
    NotifySet => notify::set(cluster, r.settings.clone()).await,
    NotifyShow => Ok(channels(&cluster.state())),
    CatchUp => Ok(CaughtUp { outdated: cluster.why_behind().await, feature_level: cluster.state().level.into() }),
    Intent => Ok(intent(cluster).await),
    EventsOf => events::of_node(cluster, &r.node).await,
    NotifyOff => notify::off(cluster).await,
    NotifyTest => notify::test(ops).await,
    Events => Err(Refusal::failed("events are answered by the admin server")),
    History => historian.read(r.after).await,
    Log => log::levels(r.levels.as_deref(), r.for_s),
    ConfigReload => reload::reload(ops).await,
    NbdRelay => super::relay::address(cluster, r).map(|_| true),
    ConfigFile => Ok(cluster.config.file.clone()),
    PoolAdd => pools::add(ops, r).await,
    PoolSet => pools::set(ops, r).await,
    PoolRoom => Ok(pools::capacity(ops, r).await),
    PoolRemove => pools::remove(ops, r).await,
    VolumeCreate => clone::create(ops, r).await,
    VolumeAdopt => adopt::create(ops, r).await,
    VolumeRenew => renew::renew(ops, r).await,
    VolumeFill => fill::set(ops, r).await,
    VolumeRelease => release::release(ops, &r.volume, r.to_drbd).await,
    VolumeCopies => settings::set_copies(ops, r).await,
    VolumeSet => retried(cluster, &r.volume, || settings::set(ops, r)).await,
    Secure => security::secure(ops).await,
    CheckLocalUsers => security::check_local_users(ops).await,
    Rotate => rotate::rotate(ops, r.force).await,
    ClientAdd => certificates::add_client(ops, r.clone()).await,
    Clients => Ok(ClientView::all(&cluster.state())),
    ClientSet => certificates::set_role(ops, r).await,
    ClientRemove => certificates::remove_client(ops, r.client.clone()).await,
    VolumeResize => resize::resize(ops, r).await,
    SnapshotSpace => snapshot_space::set(ops, r).await,
    SnapshotLimit => snapshot_space::set_limit(ops, r).await,
    Verify => verify::begin(ops, r.clone()).await,
    VerifyAccept => verify::checksums::accept(ops, r).await,
    VerifyStop => verify::stop(cluster, &r.volume).await,
    VerifyShow => verify::show(cluster, &r.volume).await,
    SnapshotCreate => snapshot::create(ops, r).await,
    SnapshotList => snapshot::list(ops, r.volume.as_deref()).await,
    SnapshotChanged => snapshot::changed(ops, r).await,
    SnapshotDelete => retire::delete_snapshot(ops, r).await,
    SnapshotPin => snapshot::pin(ops, r).await,
    SnapshotRollback => snapshot::rollback(ops, r).await,
    SnapshotSchedule => snapshot::schedule::set(ops, r).await,
    SnapshotUnschedule => snapshot::schedule::remove(ops, &r.volumes).await,
    SnapshotSchedules => snapshot::schedule::list(&cluster.state(), &r.volumes),
    MirrorCreate => setup::create(ops, r).await,
    MirrorToken => setup::token(ops, r).await,
    MirrorJoin => setup::join(ops, r).await,
    MirrorSet => setup::set(ops, r).await,
    MirrorSwitch => roles::switch(ops, r).await,
    MirrorPromote => promotion::promote(ops, r).await,
    MirrorFollow => roles::follow(ops, r).await,
    MirrorVerify => mirror::verify::verify(ops, r).await,
    MirrorDelete => roles::delete(ops, r).await,
    VolumeFormatted => blank::formatted(ops, &r.volume).await,
    VolumeWatch => Err(Refusal::failed("streams are answered by the admin server")),
    VolumeRename => rename::rename(ops, &r.volume, &r.to).await,
    VolumeRecreate => replicas::recreate(ops, r).await,
    Promote => promote::promote(ops, r).await.map(|done| services::remark(&cluster.state(), done)),
    Demote => handover::demote(ops, &r.volume).await.map(|done| services::remark(&cluster.state(), done)),
    Move => handover::move_to(ops, &r.volume, &r.to).await.map(|done| services::remark(&cluster.state(), done)),
    Detach => clients::detach(ops, &r.volume, &r.client).await,
    VolumeVacate => vacate::vacate(ops, r).await,
    VolumeGrant => grant::grant(ops, r).await,
    SetLease => lease::set_lease(cluster, r.ms).await,
    NodeAdd => join::add(ops, r).await,
    NodeRejoin => join::rejoin(ops, r).await,
    Tokens => Ok(join::tokens(&cluster.state())),
    TokenRevoke => join::revoke(cluster, &r.node).await,
    NodeRemove => remove::remove(runner, r).await,
    NodeReplace => remove::replace(runner, r).await,
    NodeSet => zone::set(cluster, r).await,
    NodeEmpty => empty_node(runner, r).await,
    PoolEmpty => empty_pool(runner, r).await,
    Rebalance => rebalance(runner, r).await,
    NodeDrain => drain::drain(runner, r).await,
    NodeUndrain => drain::undrain(runner, &r.node).await,
    Jobs => Ok(jobs::record::list(&cluster.state())),
    JobWatch => jobs::record::watch(runner, r.job).await,
    JobCancel => jobs::record::cancel(runner, r).await,
    JobBegin => jobs::imports::begin(runner, r).await,
    JobReport => jobs::imports::report(runner, r).await,
    ReplicaAdd => retried(cluster, &r.volume, || replicas::add(ops, r)).await,
    ReplicaRemove => replicas::remove(ops, r).await,
    VolumeDelete => retried(cluster, &r.volume, || retire::delete(ops, r)).await,
}

/// Encodes a result. The request is passed only so that the compiler checks the type of the reply.
fn reply<R: TypedRequest>(_: &R, result: Result<R::Reply, Refusal>) -> Reply {
    result.map_or_else(Reply::from, |value| to_reply(&value))
}

/// Encodes a status. With many volumes that takes too long for the thread that renews the leases.
async fn whole(status: StatusView) -> Reply {
    task::compute(status.volumes.len() > FEW_VOLUMES_MAX, move || to_reply(&status)).await
}
