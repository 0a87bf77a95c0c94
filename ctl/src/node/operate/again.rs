//! A command names the epoch of the volume that it has judged. A replica that joins meanwhile makes a new epoch, as
//! happens right after a creation, and the cluster refuses the command. That is no reason to trouble an operator.

use std::time::Duration;

use blkrepl_engine::control::ClusterState;

use crate::admin::{Done, Refusal, RefusalKind};
use crate::node::daemon::Node;

/// Changes come in bursts of a few.
const TRIES: usize = 8;
/// How the cluster's refusal of such a command ends.
const OVERTAKEN: &str = "look again and retry";
/// How long this node may lag behind the leader.
const STATE_PATIENCE: Duration = Duration::from_secs(2);

/// Runs a command, and repeats it with its checks as long as it fails while the volume's epoch changes.
pub(super) async fn while_overtaken<F: Future<Output = Result<Done, Refusal>>>(
    node: &Node,
    volume: &str,
    command: impl Fn() -> F,
) -> Result<Done, Refusal> {
    let standing_in =
        |state: &ClusterState| state.volume_by_name(volume).map(|record| (record.id, record.epoch));
    let standing = || standing_in(&node.state());
    for _ in 1..TRIES {
        let (before, result) = (standing(), command().await);
        // The refusal may be here sooner than the change that has caused it.
        if result.as_ref().is_err_and(|refusal| refusal.text.contains(OVERTAKEN)) {
            let mut states = node.control.cluster_state();
            let shown = states.wait_for(|state| standing_in(state) != before);
            let _in_time = tokio::time::timeout(STATE_PATIENCE, shown).await.is_ok();
        }
        let has_changed = before.zip(standing()).is_some_and(|(old, new)| old.0 == new.0 && old.1 != new.1);
        if !(has_changed && result.as_ref().is_err_and(|refusal| refusal.kind == RefusalKind::Failed)) {
            return result;
        }
    }
    command().await
}
