//! The only client of a standby's live volume: the current session of its mirror [P20].
//!
//! That session is not attached. Its number in the cluster state decides whether its connection is served.

use std::sync::Arc;

use blkrepl_cluster::security::{Access, Owner};
use blkrepl_core::types::VolumeId;
use blkrepl_nbd::{Applicant, ExportRefusal, Grant};

use super::connected::{ClientConnection, Serves};
use super::{Attachments, Ticket};

/// The id of the client session of every mirror, whose generation is the number of the mirror's session. With one id
/// for all, a late connection is known as a mirror's even if that mirror is gone, and is never taken for a client.
pub const MIRROR_SESSION: u128 = u128::from_be_bytes(*b"blkrepl:mirrored");
/// The name of the connection's client. The name of a client host has no blank.
const MIRROR_CLIENT: &str = "a mirror";

/// Admits the session with the number `session` as a writer whose writes spare the recovery point.
pub(super) async fn admit(
    attachments: &Arc<Attachments>,
    volume: VolumeId,
    applicant: Applicant,
    session: u64,
) -> Result<Ticket, ExportRefusal> {
    let gate = attachments.of(volume, |connected| Arc::clone(&connected.gate));
    let _turn = gate.lock().await;
    let state = attachments.cluster.state();
    // End the connections of the old session first.
    attachments.follow(&state, volume);
    let is_client =
        |key| matches!(state.security.as_ref().and_then(|all| all.owner(key)), Some(Owner::Client(..)));
    let connection = ClientConnection {
        needs: applicant.key.map(|key| (key, Access::ReadWrite)),
        serves: Serves::Mirror(session),
        ..ClientConnection::new(MIRROR_CLIENT.into(), None, false)
    };
    let key =
        (!applicant.key.is_some_and(is_client)).then(|| attachments.register(volume, connection)).flatten();
    let key =
        key.ok_or_else(|| ExportRefusal::Policy("this is not the current session of a mirror".into()))?;
    let mut ticket = Ticket::new(attachments, volume, key, Grant::default(), None);
    let mirror = state.mirror_of(volume).filter(|(_, mirror)| mirror.volumes.contains(&volume));
    ticket.spares = mirror.and_then(|(_, mirror)| mirror.recovery).map(|recovery| recovery.point);
    Ok(ticket)
}
