//! The error of this crate: why the cluster's rules do not allow something.

use std::fmt::Display;

use thiserror::Error;

/// Why a command, a lease or a value is refused, in words for the operator.
///
/// This is a text and not an enum, because the result of a command is part of the stored cluster state, and nodes of
/// different releases pass it to each other as text.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Refused(pub String);

/// By these words, nodes of other releases recognise a command that was refused because another change committed first.
/// So the words must not change.
const OVERTAKEN: &str = "look again and retry";

impl Refused {
    /// Refuses a command that was prepared for an earlier state. `change` says what has changed since.
    pub(crate) fn overtaken(change: impl Display) -> Self {
        Self(format!("{change}; {OVERTAKEN}"))
    }

    /// Whether `text` reports that another change was committed first, so that a new attempt may succeed.
    pub fn is_overtaken(text: &str) -> bool {
        text.contains(OVERTAKEN)
    }
}

impl From<String> for Refused {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for Refused {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}
