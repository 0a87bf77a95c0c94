//! Retries commands that another change of the volume has overtaken. A command names the epoch that it has checked. A
//! replica that joins meanwhile, as happens right after a creation, starts a new epoch, and the cluster refuses the
//! command. That is no reason to trouble an operator.

use std::time::Duration;

use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::ClusterState;
use blkrepl_membership::cluster::Cluster;

/// Limit of tries. Changes of a volume come in bursts of a few.
const TRIES_MAX: usize = 8;
/// How long to wait for this node to apply the concurrent change that made the cluster refuse a command.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a command, and repeats it with its checks as long as it fails while the volume's epoch changes.
pub(crate) async fn retried<F: Future<Output = Result<Done, Refusal>>>(
    cluster: &Cluster,
    volume: &str,
    command: impl Fn() -> F,
) -> Result<Done, Refusal> {
    let standing_in =
        |state: &ClusterState| state.volume_by_name(volume).map(|record| (record.id, record.epoch));
    let standing = || standing_in(&cluster.state());
    for _ in 1..TRIES_MAX {
        let before = standing();
        let result = command().await;
        // Wait for the change that caused the refusal: this node may not have applied that change yet.
        let kind = result.as_ref().err().map(|refusal| refusal.kind);
        if kind == Some(RefusalKind::Overtaken) {
            let mut states = cluster.control.cluster_state();
            let shown = states.wait_for(|state| standing_in(state) != before);
            let _in_time = tokio::time::timeout(STATE_TIMEOUT, shown).await.is_ok();
        }
        let has_changed = before.zip(standing()).is_some_and(|(old, new)| old.0 == new.0 && old.1 != new.1);
        if !(has_changed && matches!(kind, Some(RefusalKind::Overtaken | RefusalKind::Failed))) {
            return result;
        }
    }
    command().await
}
