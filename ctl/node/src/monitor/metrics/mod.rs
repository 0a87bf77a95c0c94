//! `/metrics`: this node's local metrics, in the text format of Prometheus. docs/how-to/monitoring.md lists them.
//!
//! Nothing is collected between two scrapes. A scrape asks no other node and waits for no disk, so it is answered
//! without a lease or quorum, too.

mod of_health;
mod of_mirrors;
mod of_node;
mod of_protection;
mod of_storage;
mod of_volumes;
mod sheet;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::EventLog;
use blkrepl_replicas::volumes::Volumes;

use crate::operations::Operations;
use of_node::EventCounts;
use of_volumes::StageTotals;
use sheet::Sheet;

/// How long an answer is cached, so that continuous scraping does not keep the node from renewing its lease.
const CACHE_AGE_MAX: Duration = Duration::from_millis(200);

/// Answers scrapes.
pub(crate) struct Metrics {
    cluster: Arc<Cluster>,
    volumes: Arc<Volumes>,
    events: Arc<EventLog>,
    operations: Arc<Operations>,
    kept: Mutex<MetricsState>,
}

/// The state of the metrics that persists between scrapes.
#[derive(Default)]
struct MetricsState {
    events: EventCounts,
    stages: StageTotals,
    last: Option<(Instant, Arc<str>)>,
}

impl Metrics {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        volumes: Arc<Volumes>,
        events: Arc<EventLog>,
        operations: Arc<Operations>,
    ) -> Self {
        Self { cluster, volumes, events, operations, kept: Mutex::default() }
    }

    /// The body of the answer to a scrape.
    pub(super) async fn text(self: Arc<Self>) -> Result<Arc<str>, std::fmt::Error> {
        blkrepl_host::task::compute(self.cluster.state().has_many_volumes(), move || self.cached()).await
    }

    fn cached(&self) -> Result<Arc<str>, std::fmt::Error> {
        let Self { cluster, volumes, events, operations, kept } = self;
        let kept = &mut *lock(kept);
        if let Some((_, text)) = kept.last.as_ref().filter(|(made, _)| made.elapsed() < CACHE_AGE_MAX) {
            return Ok(Arc::clone(text));
        }
        let mut sheet = Sheet::default();
        let state = cluster.state();
        let own = operations.own_replicas();
        let counts = cluster.control.counts();
        of_node::fill(&mut sheet, cluster, &state, &own, &counts);
        of_health::fill(&mut sheet, &state, cluster.has_service_lease());
        kept.events.fill(&mut sheet, events);
        of_storage::fill(&mut sheet, &state, &volumes.capacity());
        of_volumes::fill(&mut sheet, cluster, volumes, &state, own, &counts, &mut kept.stages);
        let text = Arc::<str>::from(sheet.text(&cluster.config.name)?);
        kept.last = Some((Instant::now(), Arc::clone(&text)));
        Ok(text)
    }
}
