//! The leader raises the feature level once every node of the cluster supports a higher one.

use std::time::Duration;

use blkrepl_cluster::command::{ClusterOp, Command};
use blkrepl_cluster::level::{Level, Speaks};
use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::NodeId;

use super::inner::Inner;
use crate::rpc::ReplyBody;
use crate::runtime::timeout;

/// A node's announced levels count only if it has answered within this time. An absent node may come back with its old
/// release.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the `RaiseLevel` command may take before it is tried again.
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// The levels that this node offers. It never offers less than the cluster uses, or it would count as too old.
    pub(super) fn speaks(&self) -> Speaks {
        let most = self.options.level_max.map_or(u32::MAX, |most| most.max(self.current().level.into()));
        Speaks { newest: Speaks::OURS.newest.min(most), ..Speaks::OURS }
    }

    /// True if the level would rise without this node. A node that has told nothing is taken to allow that.
    pub(super) fn holds_level(&self, holder: NodeId) -> bool {
        let speaks = |node| match node {
            node if node == self.me => Some(self.speaks()),
            node if node == holder => Some(Speaks::OURS),
            node => self.peers.speaks(node).or(Some(Speaks::OURS)),
        };
        next_level(&self.current(), speaks).is_some()
    }

    /// As leader, raises the feature level if it can be raised.
    pub(super) async fn raise_level(&self) {
        let peers = &self.peers;
        let speaks = |node| match node {
            node if node == self.me => Some(self.speaks()),
            node => {
                if peers.answered_within(node, ANNOUNCEMENT_TIMEOUT) {
                    peers.speaks(node)
                } else {
                    None
                }
            }
        };
        let Some(level) = next_level(&self.current(), speaks) else { return };
        let op = ClusterOp::RaiseLevel(level);
        let command = Command::new(self.next_request(), op);
        match timeout(RAISE_TIMEOUT, self.submit_here(command)).await {
            Ok(ReplyBody::Applied(applied)) => tracing::info!(%level, %applied, "raised the feature level"),
            other => tracing::debug!(%level, ?other, "could not raise the feature level; will try again"),
        }
    }
}

/// The highest level that every node supports, if that is above the cluster's level.
fn next_level(state: &ClusterState, speaks: impl Fn(NodeId) -> Option<Speaks>) -> Option<Level> {
    if state.cluster.is_none() || state.level == Level::NEWEST {
        return None;
    }
    let mut newest = u32::from(Level::NEWEST);
    for node in state.nodes.keys() {
        newest = newest.min(speaks(*node)?.newest);
    }
    Level::try_from(newest).ok().filter(|level| *level > state.level)
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::fixture::Cluster;

    use super::*;

    #[test]
    fn the_level_rises_to_what_every_node_speaks() {
        let mut c = Cluster::pair();
        let all_but_3 = |speaks| move |node| if node == NodeId(3) { speaks } else { Some(Speaks::OURS) };
        let later = Speaks { oldest: 0, newest: u32::from(Level::NEWEST) + 4 };
        assert_eq!(next_level(&c.state, all_but_3(None)), None, "it is away");
        assert_eq!(next_level(&c.state, all_but_3(Some(Speaks::FIRST))), None);
        assert_eq!(next_level(&c.state, all_but_3(Some(Speaks::OURS))), Some(Level::NEWEST));
        assert_eq!(next_level(&c.state, all_but_3(Some(later))), Some(Level::NEWEST));
        c.must(ClusterOp::RaiseLevel(Level::NEWEST));
        assert_eq!(next_level(&c.state, all_but_3(Some(later))), None);
        assert_eq!(next_level(&ClusterState::default(), |_| Some(later)), None, "there is no cluster yet");
    }
}
