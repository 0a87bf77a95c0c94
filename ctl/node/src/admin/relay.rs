//! Carries the NBD connection of an operator's command. An operator who is not root cannot read the node's key, which
//! the other nodes ask for.

use std::os::unix::net::UnixStream;

use blkrepl_api::Refusal;
use blkrepl_api::request::NbdRelay;
use blkrepl_device::access::NbdAccess;
use blkrepl_device::locator::target_of;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_nbd::{ClientOptions, ServerAddress};
use blkrepl_tls::Purpose;
use tokio::sync::oneshot;

/// The address that a request names. It is always one of the cluster state.
pub(super) fn address(cluster: &Cluster, request: &NbdRelay) -> Result<ServerAddress, Refusal> {
    let state = cluster.state();
    let id = find_node(&state, &request.node)?;
    if id == cluster.config.id {
        return Ok(ServerAddress::Unix(cluster.config.nbd_unix.clone()));
    }
    let addrs = &state.nodes[&id].addrs;
    let address = if request.second { addrs.other(&addrs.nbd) } else { Some(addrs.nbd.clone()) };
    address
        .and_then(|address| target_of(&address))
        .ok_or_else(|| Refusal::failed(format!("{} has no such address", request.node)))
}

/// Relays on a thread of its own, and then drops `running`. After a failure the command finds its connection closed,
/// and tries again.
pub(super) fn start(
    cluster: &Cluster,
    request: &NbdRelay,
    local: UnixStream,
    running: oneshot::Sender<()>,
) -> anyhow::Result<()> {
    let address = address(cluster, request)?;
    let access = NbdAccess::of_node(&cluster.config);
    std::thread::Builder::new().name("blkrepl-relay".into()).spawn(move || {
        match access.open(&address, ClientOptions::default(), Purpose::Plain, || true) {
            Ok(open) => drop(open.relay(local.into())),
            Err(error) => tracing::info!("an operator's command cannot reach {address}: {error}"),
        }
        drop(running);
    })?;
    Ok(())
}
