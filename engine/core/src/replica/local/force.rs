//! Protects this copy during an operator's forced promotion, from the assessment of the copy until the commit.
//!
//! In that time the old primary's lease is waited out, and the old primary may return and begin a resync into this
//! copy. The operator accepted only the data loss that the assessment showed. So no resync begins until the promotion
//! is decided, and a copy that was nevertheless half overwritten is promoted only if the operator allowed that [R17].
//!
//! The node's operator commands, not this module, assess the data loss and propose the promotion.

use std::time::Duration;

use super::Local;
use crate::types::{ConfigView, Epoch, Nanos};

/// How long a resync waits for a forced promotion whose outcome is never reported. Longer than it takes to submit the
/// promotion, including retries.
const FORCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A forced promotion that an operator has requested.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingForce {
    /// The volume's epoch when the promotion was requested. The promotion cannot commit once the epoch has changed.
    pub(crate) epoch: Epoch,
    pub(crate) since: Nanos,
    /// The operator also accepts a copy whose resync did not finish.
    pub(crate) discard_inconsistent: bool,
}

impl Local {
    /// True while a forced promotion of this copy is pending, so that no resync may overwrite the copy.
    pub(crate) fn awaits_force(&self) -> bool {
        let epoch = self.config.as_ref().map_or(Epoch(0), |c| c.epoch);
        self.pending_force.is_some_and(|f| f.epoch == epoch && self.now < f.since.after(FORCE_TIMEOUT))
    }

    /// True if `config` commits a forced promotion that required a consistent copy, and a resync has since made this
    /// copy inconsistent.
    pub(crate) fn changed_since_force(&self, config: &ConfigView) -> bool {
        let whole =
            self.pending_force.is_some_and(|f| !f.discard_inconsistent && config.epoch == f.epoch.next());
        whole && self.begins_lineage(config) && self.metadata.superblock().inconsistent.is_some()
    }
}
