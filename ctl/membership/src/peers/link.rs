//! Dials a link when a reactor asks for one: a connection on which the sessions of several volumes share their sends.
//!
//! The link is dialed in the name of one volume, and passes the same checks as a session of that volume. A dial that
//! fails is not repeated here. The sessions work without a link, and the reactor asks again.

use std::sync::Arc;

use blkrepl_core::types::NodeId;
use blkrepl_core::wire::{Hello, LocalEnd};
use blkrepl_reactor::{DialLink, VolumeHandle};

use super::session;
use super::tls::Trust;

/// The callback with which the reactor of `volume` dials a link to the node `to` at `address`.
pub(super) fn dialer(
    trust: &Arc<Trust>,
    volume: &VolumeHandle,
    address: &str,
    local: &LocalEnd,
    to: NodeId,
) -> DialLink {
    let runtime = tokio::runtime::Handle::current();
    let hello = Hello::new(local, to).for_link();
    let parts = (Arc::clone(trust), volume.clone(), address.to_owned());
    Box::new(move || {
        let (trust, volume, address) = parts.clone();
        runtime.spawn(async move {
            match session::greet(&trust, &address, hello).await {
                Ok((peer, socket)) => volume.link_connected(peer, socket),
                Err(error) => tracing::debug!(peer = to.0, "no link: {error}"),
            }
        });
    })
}
