//! Routes each request on the admin socket to its operation.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::notify::channels;
use blkrepl_api::request::AnsweredBy;
use blkrepl_api::security::ClientView;
use blkrepl_api::{Refusal, RefusalKind, Reply, Request, TypedRequest};
use blkrepl_raft::only_votes;

use super::server::{AdminApi, ReplyFuture, to_reply};
use crate::operations::node::{drain, join, remove};
use crate::operations::security::{self, certificates, rotate};
use crate::operations::status::{patient_status, status};
use crate::operations::volume::replicas::{self};
use crate::operations::volume::retry::while_overtaken;
use crate::operations::volume::{
    adopt, clients, create, handover, promote, release, rename, resize, settings, verify,
};
use crate::operations::{Node, doctor, lease, log, notify, services, why};

/// Executes the requests that arrive on the admin socket.
pub(crate) struct Dispatcher(pub Arc<Node>);

impl AdminApi for Dispatcher {
    fn handle(&self, request: Request) -> ReplyFuture {
        let node = Arc::clone(&self.0);
        Box::pin(async move { dispatch(&node, request).await })
    }
}

async fn dispatch(node: &Arc<Node>, request: Request) -> Reply {
    if request.answered_by() == AnsweredBy::FullNode && node.trust.only_votes(node.config.id) {
        return RefusalKind::Denied.with(only_votes(&node.state(), node.config.id)).into();
    }
    let with_services = |done| services::remark(&node.state(), done);
    match &request {
        Request::Status(r) => reply(r, Ok(status(node).await)),
        Request::PatientStatus(r) => {
            reply(r, Ok(patient_status(node, Duration::from_millis(r.wait_ms)).await))
        }
        Request::Services(r) => reply(r, services::list(node).await),
        Request::Why(r) => reply(r, why::why(node, &r.volume, r.node.as_deref()).await),
        Request::Doctor(r) => reply(r, Ok(doctor::survey(node).await)),
        Request::Service(r) => reply(r, services::change(node, &r.name, r.action.clone()).await),
        Request::NotifySet(r) => reply(r, notify::set(node, r.settings.clone()).await),
        Request::NotifyShow(r) => reply(r, Ok(channels(&node.state()))),
        Request::NotifyOff(r) => reply(r, notify::off(node).await),
        Request::NotifyTest(r) => reply(r, notify::test(node).await),
        Request::Events(r) => reply(r, Err("events are answered by the admin server".into())),
        Request::Log(r) => reply(r, log::levels(r.levels.as_deref(), r.for_s)),
        Request::VolumeCreate(r) => {
            reply(r, clients::and_share(node, &r.volume, create::create(node, r).await, r.sharing).await)
        }
        Request::VolumeAdopt(r) => {
            reply(r, clients::and_share(node, &r.volume, adopt::create(node, r).await, r.sharing).await)
        }
        Request::VolumeRelease(r) => reply(r, release::release(node, &r.volume, r.to_drbd).await),
        Request::VolumeSet(r) => reply(r, while_overtaken(node, &r.volume, || settings::set(node, r)).await),
        Request::Secure(r) => reply(r, security::secure(node).await),
        Request::CheckLocalUsers(r) => reply(r, security::check_local_users(node).await),
        Request::Rotate(r) => reply(r, rotate::rotate(node, r.force).await),
        Request::ClientAdd(r) => reply(r, certificates::add_client(node, r.clone()).await),
        Request::Clients(r) => reply(r, Ok(ClientView::all(&node.state()))),
        Request::ClientRemove(r) => reply(r, certificates::remove_client(node, r.client.clone()).await),
        Request::VolumeResize(r) => reply(r, resize::resize(node, &r.volume, r.size).await),
        Request::Verify(r) => reply(r, verify::begin(node, r.clone()).await),
        Request::VerifyStop(r) => reply(r, verify::stop(node, &r.volume).await),
        Request::VerifyShow(r) => reply(r, verify::show(node, &r.volume).await),
        Request::VolumeRename(r) => reply(r, rename::rename(node, &r.volume, &r.to).await),
        Request::VolumeRecreate(r) => reply(r, replicas::recreate(node, r).await),
        Request::Promote(r) => reply(r, promote::promote(node, r).await.map(with_services)),
        Request::Demote(r) => reply(r, handover::demote(node, &r.volume).await.map(with_services)),
        Request::Move(r) => reply(r, handover::move_to(node, &r.volume, &r.to).await.map(with_services)),
        Request::Detach(r) => reply(r, clients::detach(node, &r.volume, &r.client).await),
        Request::SetLease(r) => reply(r, lease::set_lease(node, r.ms).await),
        Request::NodeAdd(r) => reply(r, join::add(node, r).await),
        Request::NodeRejoin(r) => reply(r, join::rejoin(node, &r.node, r.valid_s).await),
        Request::Tokens(r) => reply(r, Ok(join::tokens(&node.state()))),
        Request::TokenRevoke(r) => reply(r, join::revoke(node, &r.node).await),
        Request::NodeRemove(r) => reply(r, remove::remove(node, r).await),
        Request::NodeReplace(r) => reply(r, remove::replace(node, r).await),
        Request::NodeDrain(r) => reply(r, drain::drain(node, &r.node).await),
        Request::NodeUndrain(r) => reply(r, drain::undrain(node, &r.node).await),
        Request::ReplicaAdd(r) => reply(r, while_overtaken(node, &r.volume, || replicas::add(node, r)).await),
        Request::ReplicaRemove(r) => reply(r, replicas::remove(node, r).await),
        Request::VolumeDelete(r) => {
            reply(r, while_overtaken(node, &r.volume, || replicas::delete(node, r)).await)
        }
    }
}

/// Encodes a result. The request is passed only so that the compiler checks the type of the reply.
fn reply<R: TypedRequest>(_: &R, result: Result<R::Reply, Refusal>) -> Reply {
    result.map_or_else(Reply::from, |value| to_reply(&value))
}
