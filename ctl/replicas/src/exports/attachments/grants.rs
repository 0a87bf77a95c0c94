//! What the primary does for a volume's grants, beyond admitting clients [R37].

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_cluster::grants::GrantOp;
use blkrepl_cluster::security::Access;
use blkrepl_cluster::{ClusterOp, ClusterState};
use blkrepl_core::types::{LogIndex, VolumeId};
use blkrepl_membership::events::NewEvent;
use blkrepl_nbd::{Applicant, ExportRefusal};
use tokio::time::{Instant, sleep};

use super::{Attachments, change};
use crate::exports::client_host::applicant_name;
use crate::selection::Selection;

/// How often [`fence`] looks whether the reactor has closed the connections.
pub(super) const CLOSED_INTERVAL: Duration = Duration::from_millis(1);
const REIGN_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the cluster state has reached the replica's reign, and so has all grants from before it [R37]. A replica
/// can learn from its peer that it is primary, while the state of its node still names a former holder.
pub(super) async fn reach_reign(attachments: &Attachments, volume: VolumeId) -> Result<(), ExportRefusal> {
    let reign = attachments.volumes.handle(volume).map(|handle| handle.status().reign);
    let has_reached =
        attachments.cluster.wait_for(volume, REIGN_TIMEOUT, |record| Some(record.reign) >= reign).await;
    has_reached
        .then_some(())
        .ok_or_else(|| ExportRefusal::Policy("this node lags behind the cluster; try again".into()))
}

/// Why a client may only read, if it has a read-only grant.
pub(super) fn only_reads(
    attachments: &Attachments,
    state: &ClusterState,
    volume: VolumeId,
    applicant: Applicant,
) -> Option<String> {
    let record = state.volumes.get(&volume).filter(|it| it.grants.is_some() && it.unfinished().is_none())?;
    let host = applicant_name(state, record, attachments.cluster.config.id, applicant);
    // A device that names a tenure was mapped for writing, and its cache may be out of date.
    (record.grant_of(&host) == Some(Access::ReadOnly) && applicant.tenure.is_none())
        .then(|| "its host has a read-only grant".into())
}

/// Waits until the reactor has closed the connections that the log entry `index` forbids. Their writes are then
/// dropped, or ordered before every later request [R24]. False if that takes longer than `limit`.
pub async fn fence(attachments: &Attachments, volume: VolumeId, index: LogIndex, limit: Duration) -> bool {
    let give_up = Instant::now() + limit;
    if !attachments.cluster.applied(index, limit).await {
        return false;
    }
    attachments.follow(&attachments.cluster.state(), volume);
    while attachments.of(volume, |connected| connected.is_closing_writers()) {
        if Instant::now() >= give_up {
            return false;
        }
        sleep(CLOSED_INTERVAL).await;
    }
    true
}

/// Ends each pair of which a host stays away. A service ends its pairs by itself.
pub(super) async fn end_lapsed_pairs(attachments: &Arc<Attachments>, paired: &mut Selection) {
    let state = attachments.cluster.state();
    let by = attachments.cluster.me();
    let paired = paired.of(&state, |it| it.pair().is_some() && it.primary == Some(by));
    for record in paired.iter().filter(|id| !state.is_migrating(**id)).map(|id| &state.volumes[id]) {
        let is_served = attachments.volumes.serves(record.id) == Some(true);
        let lapsed =
            attachments.of(record.id, |connected| connected.lapsed(record, is_served, Instant::now()));
        let Some((pair, host)) = lapsed else { continue };
        let text =
            format!("the grant of {host} has ended, because that host has had no connection for a minute");
        let op = ClusterOp::Grant { volume: record.id, op: GrantOp::Lapse { host, pair, by } };
        if change(attachments, op).await.is_ok() {
            attachments.events.record(Some(&record.name), NewEvent::new(EventKind::GrantChanged, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::grants::Grants;
    use blkrepl_cluster::{Tenure, VolumeRecord};
    use blkrepl_membership::cluster::fixture::{record, tenure};
    use blkrepl_reactor::{ClientKey, CloseReason};

    use super::super::connected::{ClientConnection, Connected};
    use super::*;

    #[test]
    fn the_host_of_a_pair_that_is_absent_for_a_served_minute_lapses() {
        let grants = Some(Grants { writers: vec!["a".into(), "b".into()], ..Grants::default() });
        let tenure = Some(Tenure { lent: Some(2), ..tenure(1, Some("a")) });
        let record = VolumeRecord { grants, tenure, ..record() };
        let begun = Instant::now();
        for (present, absent) in [("a", "b"), ("b", "a"), ("c", "b")] {
            let mut connected = Connected::default();
            connected.add(ClientKey(1), ClientConnection::new(present.into(), None, true));
            for (seconds, is_served) in [(0, true), (59, true), (60, false), (119, true)] {
                assert_eq!(connected.lapsed(&record, is_served, begun + Duration::from_secs(seconds)), None);
            }
            connected.remove(ClientKey(1), CloseReason::Client, begun);
            assert_eq!(
                connected.lapsed(&record, true, begun + Duration::from_secs(120)),
                Some((2, absent.into()))
            );
        }
    }
}
