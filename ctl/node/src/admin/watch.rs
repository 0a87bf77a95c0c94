//! `volume watch`: turns the changes of the cluster state into the lines of one client.

use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_api::changes::{QUIET_INTERVAL, VolumeBrief, VolumeChange};
use blkrepl_api::filter::Selector;
use blkrepl_api::request::{VolumeWatch, id_in};
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_membership::cluster::{Cluster, asker};
use tokio::time::{Instant, timeout_at};

pub(crate) struct Watcher {
    cluster: Arc<Cluster>,
    selectors: Vec<Selector>,
    /// The names and ids of the only volumes of interest; all are if this is empty.
    volumes: Vec<String>,
    /// The state that the client knows. A slow client skips states, so nothing queues up for it.
    told: Option<Arc<ClusterState>>,
}

impl Watcher {
    pub(super) fn new(cluster: &Arc<Cluster>, request: &VolumeWatch) -> Result<Self, Refusal> {
        let selectors = request.labels.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
        Ok(Self { cluster: Arc::clone(cluster), selectors, volumes: request.volumes.clone(), told: None })
    }

    /// The next lines. Fails if this node may have missed changes.
    pub(super) async fn next(&mut self) -> Result<Vec<VolumeChange>, Refusal> {
        let mut states = self.cluster.control.cluster_state();
        let end = Instant::now() + QUIET_INTERVAL;
        loop {
            let is_due = match &self.told {
                Some(told) => !matches!(
                    timeout_at(end, states.wait_for(|now| !Arc::ptr_eq(now, told))).await,
                    Ok(Ok(_))
                ),
                None => true,
            };
            if self.told.is_none() || !self.cluster.has_lease() {
                self.cluster.check_current().await?;
            }
            let now = self.cluster.state();
            let before = self.told.replace(Arc::clone(&now)).unwrap_or_default();
            let mut lines = self.between(&before, &now);
            if is_due || !lines.is_empty() {
                lines.push(VolumeChange::Current { index: now.applied.0 });
                return Ok(lines);
            }
        }
    }

    fn between(&self, before: &ClusterState, now: &ClusterState) -> Vec<VolumeChange> {
        let is_named = |it: &VolumeRecord| {
            self.volumes.is_empty()
                || self.volumes.iter().any(|text| *text == it.name || id_in(text) == Some(it.id))
        };
        let is_selected = |it: &&VolumeRecord| {
            is_named(it) && asker::sees(it) && self.selectors.iter().all(|all| all.holds(&it.labels))
        };
        let brief =
            |state, it: Option<&VolumeRecord>| it.filter(is_selected).map(|it| VolumeBrief::of(state, it));
        let line = |(_, old, new)| match (brief(before, old), brief(now, new)) {
            (None, new) => new.map(VolumeChange::Added),
            (Some(old), None) => Some(VolumeChange::Gone(old)),
            (Some(old), Some(new)) => (old != new).then_some(VolumeChange::Changed(new)),
        };
        let mut lines = Vec::from_iter(now.volumes.differences(&before.volumes).filter_map(line));
        // A name is given up before another volume has it.
        lines.sort_by_key(|line| matches!(line, VolumeChange::Added(_)));
        lines
    }
}
