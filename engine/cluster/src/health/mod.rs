//! The engine's part of the cluster's health (docs/how-to/health.md). Pure.
//!
//! - `losses`: what stops if a node dies, according to the [forecast](crate::forecast);
//! - `settling`: when the leader records that a finding has begun or ended;
//! - `state/findings` has the kinds of findings and the record; `notify/findings` changes the record, and notifies.
//!
//! The function that judges a cluster is `blkrepl_api::health::judge`, because it also reads what nodes report.

mod losses;
mod settling;
#[cfg(test)]
mod tests;

pub use crate::state::findings::{
    About, FindingKey, FindingKind, Findings, HealthOp, Nature, OPEN_MAX, OpenFinding, Severity, Subject,
};
pub use losses::{Loss, Losses};
pub use settling::Settling;
