//! The scale on which events and states are rated.

use serde::Serialize;

/// How much attention something needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// No attention is needed.
    Good,
    /// A change is in progress, or an operator has asked for this state.
    Busy,
    /// The node, volume or service works, but with a smaller safety margin.
    Warn,
    /// The node, volume or service does not work.
    Bad,
}
