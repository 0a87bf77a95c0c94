//! The engine's part of the cluster's health (docs/how-to/health.md). Pure.
//!
//! - `losses`: what stops if a node dies, according to the [forecast](crate::forecast);
//! - `alike`: which volumes such a forecast has to simulate;
//! - `settling`: when the leader records that a finding has begun or ended;
//! - `state/findings` has the kinds of findings and the record; `notify/findings` changes the record, and notifies.
//!
//! The function that judges a cluster is `blkrepl_api::health::judge`, because it also reads what nodes report.

mod alike;
mod losses;
#[cfg(test)]
mod many_tests;
mod settling;
#[cfg(test)]
mod tests;

pub use crate::listing::FEW_VOLUMES_MAX;
pub use crate::state::findings::{
    ALIKE_MAX, About, FindingKey, FindingKind, Findings, HealthOp, Nature, OPEN_MAX, OpenFinding, Severity,
    Subject,
};
pub use losses::{Loss, Losses};
pub use settling::Settling;
