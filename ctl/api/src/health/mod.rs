//! The cluster's health: findings, and what to do about them (docs/how-to/health.md). Pure.
//!
//! - `judge` is the only place that decides what is a finding. Every view shows its result;
//! - `protection`: its rules for snapshots;
//! - `backups`: its rules for backups, and for a service of which only a part is protected;
//! - `certificates`: its rules for the certificates of clients;
//! - `checksums`: its rules for checksums;
//! - `mirrors`: its rules for mirrors;
//! - `zones`: its rules for zones;
//! - `words`: that result as text;
//! - `samples`: a status with each kind of finding, for the tests of the views.

mod backups;
mod certificates;
mod checksums;
mod judge;
mod mirrors;
mod protection;
#[cfg(any(test, feature = "fixture"))]
pub mod samples;
#[cfg(test)]
mod tests;
mod words;
mod zones;

use std::borrow::Cow;

pub use blkrepl_cluster::health::{
    ALIKE_MAX, About, FEW_VOLUMES_MAX, FindingKind, Loss, Losses, Nature, Severity,
};

use crate::StatusView;
pub use crate::findings::{Finding, HealthView, Risk};
pub use backups::{is_lost, on_node, quoted};
pub use blkrepl_cluster::listing::listed;
pub use judge::{judge, judge_with_record};
pub use mirrors::{is_standby, mirror_line, mirror_of};
pub use words::{bad_blocks_with, level_word, report, what_stops};

impl StatusView {
    /// The cluster's health. A node of an earlier release reports none, so its status is judged here, without a
    /// forecast.
    pub fn judged(&self) -> Cow<'_, HealthView> {
        self.health.as_ref().map_or_else(|| Cow::Owned(judge(self, None, Vec::new())), Cow::Borrowed)
    }
}
