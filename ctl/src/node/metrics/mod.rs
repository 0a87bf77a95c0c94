//! `/metrics`: what this node knows by itself, in the text format of Prometheus. docs/monitoring.md lists it.
//!
//! Nothing is collected between two scrapes. A scrape asks no other node and waits for no disk, so it is answered
//! without a lease or quorum, too.

mod of_node;
mod of_volumes;
mod sheet;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::daemon::Node;
use of_node::EventCounts;
use of_volumes::StageTotals;
use sheet::Sheet;

/// An answer is given again for so long: whoever asks without pause must not keep the node from renewing its lease.
const FRESH: Duration = Duration::from_millis(200);

/// What is kept from one scrape to the next.
#[derive(Default)]
pub struct Metrics(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    events: EventCounts,
    stages: StageTotals,
    last: Option<(Instant, Arc<str>)>,
}

impl Metrics {
    /// The body of the answer to a scrape.
    pub(super) fn text(&self, node: &Node) -> Result<Arc<str>, std::fmt::Error> {
        let kept = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, text)) = kept.last.as_ref().filter(|(made, _)| made.elapsed() < FRESH) {
            return Ok(Arc::clone(text));
        }
        let (mut sheet, state) = (Sheet::default(), node.state());
        let (own, counts) = (node.own_replicas(), node.control.counts());
        of_node::fill(&mut sheet, node, &state, &own, &counts);
        kept.events.fill(&mut sheet, &node.events);
        of_volumes::fill(&mut sheet, node, &state, own, &counts, &mut kept.stages);
        let text = Arc::<str>::from(sheet.text(&node.config.name)?);
        kept.last = Some((Instant::now(), Arc::clone(&text)));
        Ok(text)
    }
}
