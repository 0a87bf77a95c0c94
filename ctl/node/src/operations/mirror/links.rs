//! What this node knows of each mirror's link, beyond the cluster state.

use std::collections::BTreeMap;
use std::sync::Mutex;

use blkrepl_cluster::ClusterState;

use crate::cluster::reports::LinkReport;
use crate::lock;

/// A report for each mirror, by its id.
#[derive(Default)]
pub(crate) struct Links(Mutex<BTreeMap<u128, LinkReport>>);

impl Links {
    /// Reads or changes the report of a mirror.
    pub(super) fn of<R>(&self, mirror: u128, change: impl FnOnce(&mut LinkReport) -> R) -> R {
        change(lock(&self.0).entry(mirror).or_default())
    }

    /// The reports by the names of their mirrors. Forgets those of deleted mirrors.
    pub(crate) fn reports(&self, state: &ClusterState) -> BTreeMap<String, LinkReport> {
        let mut links = lock(&self.0);
        links.retain(|id, _| state.mirror_by_id(*id).is_some());
        let named =
            |(id, link): (&u128, &LinkReport)| Some((state.mirror_by_id(*id)?.0.to_owned(), link.clone()));
        links.iter().filter_map(named).collect()
    }
}
