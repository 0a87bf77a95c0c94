//! Finds out whether a majority of the voters is reachable, sooner than a commit would, and whether this node knows
//! all that they have decided.

use std::time::{Duration, Instant};

use blkrepl_api::{MissingView, Refusal, RefusalKind};
use blkrepl_cluster::forecast::is_quorum;
use blkrepl_raft::Missing;

use super::rpc::CallError;
use super::{Cluster, calls};

/// How long a request waits for the cluster to reach a node that has just joined.
const REACHED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for a leader, and for this node to apply what the leader has applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader may take to answer before this node looks for another one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node with a lease waits for the next one, before it believes that the voters are missing.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The last probe of the voters, and when it began.
#[derive(Default)]
pub(super) struct LastProbe(tokio::sync::Mutex<Option<(Instant, Vec<Missing>)>>);

impl Cluster {
    /// The voters that do not answer now. Callers that ask at one time share a probe.
    async fn probe_voters(&self) -> Vec<Missing> {
        let asked = Instant::now();
        let mut last = self.last_probe.0.lock().await;
        if last.as_ref().is_none_or(|(begun, _)| *begun < asked) {
            *last = Some((Instant::now(), self.control.missing().await));
        }
        last.iter().flat_map(|(_, missing)| missing.clone()).collect()
    }

    /// Names the missing voters, if no majority of the voters is reachable. A busy machine misses answers, so a voter
    /// has to be silent twice, and this node must not get a new lease meanwhile: the leader needs a majority for each
    /// lease that it grants, and may reach voters that this node does not.
    pub async fn missing_quorum(&self) -> Option<String> {
        let state = self.state();
        let judge = |missing: &[Missing]| {
            let told = |m: &Missing| format!("{} at {} ({})", state.node_label(m.node), m.addr, m.why);
            lost_quorum(missing.iter().map(told).collect(), self.control.voters().len().max(1))
        };
        let first = self.probe_voters().await;
        let is_missing = |node| first.iter().any(|m| m.node == node);
        if self.has_lease() && self.control.leader().is_some_and(|leader| !is_missing(leader)) {
            return None;
        }
        judge(&first)?;
        let lease_end = || self.control.leases().borrow().until;
        let known = lease_end();
        let give_up = Instant::now() + RENEWAL_TIMEOUT;
        while self.has_lease() && lease_end() <= known && Instant::now() < give_up {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if lease_end() > known {
            return None;
        }
        judge(&Vec::from_iter(self.probe_voters().await.into_iter().filter(|m| is_missing(m.node))))
    }

    /// Why the cluster has no quorum, and what to do; `None` if a majority of the voters is reachable.
    pub async fn no_quorum(&self) -> Option<String> {
        let why = self.missing_quorum().await?;
        // A recovery can lose data, and a lease shows that there was a quorum a moment ago.
        if self.has_lease() {
            return Some(why);
        }
        Some(format!(
            "{why}. If they are lost for good, stop this node and run `blkrepl cluster recover --config {} --force`",
            self.config.file.display()
        ))
    }

    /// Fails with [`RefusalKind::NoQuorum`] unless a majority of the voters is reachable.
    pub async fn check_quorum(&self) -> Result<(), Refusal> {
        self.no_quorum().await.map_or(Ok(()), |why| Err(RefusalKind::NoQuorum.with(why)))
    }

    /// For a command that finds nothing to do, and so commits nothing: fails if this node is cut off, because the
    /// cluster state may then have changed without its knowledge. Takes no time while the node has a lease.
    pub async fn check_current(&self) -> Result<(), Refusal> {
        if self.has_lease() { Ok(()) } else { self.check_quorum().await }
    }

    /// Waits until this node has every change that was answered before the call, by whichever node. Otherwise a node
    /// that has just started, or lags, would judge a request by an old state, and could find nothing to do.
    ///
    /// Without a quorum it returns at once, with the reason, because each request has its own refusal for that.
    pub async fn catch_up(&self) -> Result<Option<String>, Refusal> {
        let end = Instant::now() + CATCH_UP_TIMEOUT;
        while self.state().cluster.is_some() {
            if let Some(leader) = self.control.leader() {
                match self.call(leader, calls::LeadersIndex {}, LEADER_TIMEOUT).await {
                    Ok(Some(index)) if self.applied(index, LEADER_TIMEOUT).await => break,
                    // The leader runs an earlier release.
                    Err(CallError::Unknown(_)) => break,
                    _ => {}
                }
            }
            if let Some(why) = self.no_quorum().await {
                return Ok(Some(why));
            }
            if Instant::now() >= end {
                let name = &self.config.name;
                return Err(RefusalKind::NoQuorum.with(format!(
                    "{name} has not learned the present state of the cluster from a leader within {} s, so nothing was \
                     changed. Repeat the command, or type it on another node",
                    CATCH_UP_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Catches up, and says why this node's state may be out of date all the same; `None` if it is current.
    pub async fn why_outdated(&self) -> Option<String> {
        match self.catch_up().await {
            Ok(None) => self.no_quorum().await,
            Ok(why) => why,
            Err(refusal) => Some(refusal.text),
        }
    }

    /// As [`Self::why_outdated`], for a reader: gives no advice, and probes no voter if the leader has answered and
    /// this node has a lease. A leader that is cut off still answers, until the last lease that it has granted is over.
    pub async fn why_behind(&self) -> Option<String> {
        match self.catch_up().await {
            Ok(None) if self.has_lease() => None,
            Ok(None) => self.missing_quorum().await,
            _ => Some(self.missing_quorum().await.unwrap_or_else(|| "it has not heard from a leader".into())),
        }
    }

    /// This node, if it has joined a cluster that has not sent it the cluster state yet. The leader opens the
    /// connection for that, so a node can join from behind a firewall and then never hear of the cluster.
    pub fn unreached(&self) -> Option<MissingView> {
        if !self.control.joins() || self.state().cluster.is_some() {
            return None;
        }
        let me = self.config.founders.iter().find(|node| node.id == self.config.id)?;
        let why = "no other node has connected to it since it joined".into();
        Some(MissingView { node: me.name.clone(), control: me.control.to_string(), why })
    }

    /// Fails if this node is still [unreached](Self::unreached) after a short wait.
    pub async fn check_reached(&self) -> Result<(), Refusal> {
        if self.control.joins() {
            let mut states = self.control.cluster_state();
            let reached = states.wait_for(|state| state.cluster.is_some());
            let _in_time = tokio::time::timeout(REACHED_TIMEOUT, reached).await.is_ok();
        }
        let refusal = |me: MissingView| format!("{}; {}", me.unreached(), MissingView::UNREACHED_FIX);
        self.unreached().map_or(Ok(()), |me| Err(RefusalKind::NoQuorum.with(refusal(me))))
    }
}

fn lost_quorum(missing: Vec<String>, voters: usize) -> Option<String> {
    (!is_quorum(voters.saturating_sub(missing.len()), voters)).then(|| {
        let missing = missing.join(", ");
        format!(
            "the cluster decides nothing without a majority of the {voters} voters; missing: {missing}. Start them, \
             or repair the network"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_lost_with_half_of_the_voters_and_they_are_named() {
        let missing = |n: usize| (0..n).map(|n| format!("n{n}")).collect::<Vec<_>>();
        let lost = |n, voters| lost_quorum(missing(n), voters).is_some();
        assert_eq!([lost(0, 1), lost(0, 3), lost(1, 3), lost(2, 5)], [false; 4]);
        assert_eq!([lost(1, 2), lost(2, 3), lost(2, 4), lost(3, 5)], [true; 4]);
        assert!(lost_quorum(missing(2), 3).unwrap().contains("missing: n0, n1."));
    }
}
