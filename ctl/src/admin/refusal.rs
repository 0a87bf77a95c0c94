//! Why a request is refused or fails: a kind for programs, a text for people.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// What programs tell refusals apart by. Documented in docs/cli.md; kinds are only ever added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalKind {
    /// There is no such volume, node, replica or client.
    NotFound,
    /// Something has that name already.
    Exists,
    /// The request is wrong whatever the state of the cluster is.
    Invalid,
    /// Clients, or data that nobody has given up, are in the way.
    InUse,
    /// A replica that has to be in sync is not.
    NotInSync,
    /// A majority of the voters is missing, so nothing was tried.
    NoQuorum,
    /// A node that has to take part does not answer. What it was asked for may still happen.
    Unreachable,
    /// The release of a node does not know what is asked for.
    Unsupported,
    /// It has not happened in time, and may still happen.
    Uncertain,
    /// The caller lacks the right.
    Denied,
    /// Any other reason, also a kind that only a later release knows.
    #[serde(other)]
    Failed,
}

/// A refusal. Made of a text alone it is a [`RefusalKind::Failed`].
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{text}")]
pub struct Refusal {
    /// For programs.
    pub kind: RefusalKind,
    /// The reason and the next step.
    pub text: String,
}

impl RefusalKind {
    /// A refusal of this kind.
    pub fn with(self, text: impl Into<String>) -> Refusal {
        Refusal { kind: self, text: text.into() }
    }
}

impl Refusal {
    /// One refusal for several reasons; none without any. Reasons of several kinds leave a program nothing to go by.
    pub fn of_all(reasons: &[Self]) -> Option<Self> {
        let kind = reasons.first()?.kind;
        let kind = if reasons.iter().all(|r| r.kind == kind) { kind } else { RefusalKind::Failed };
        let texts: Vec<&str> = reasons.iter().map(|r| r.text.as_str()).collect();
        Some(kind.with(texts.join("; ")))
    }

    /// The same refusal in other words.
    #[must_use]
    pub fn reworded(self, words: impl FnOnce(String) -> String) -> Self {
        Self { text: words(self.text), ..self }
    }
}

impl From<String> for Refusal {
    fn from(text: String) -> Self {
        RefusalKind::Failed.with(text)
    }
}

impl From<&str> for Refusal {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

/// A refusal on its way to a client or to another node. The first release reads and writes the text alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum RefusalBody {
    /// With its kind.
    Full(Refusal),
    /// Without.
    Text(String),
}

impl RefusalBody {
    /// What the first release reads.
    #[must_use]
    pub fn without_kind(self) -> Self {
        Self::Text(Refusal::from(self).text)
    }

    /// The reason and the next step.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::Full(refusal) => &refusal.text,
            Self::Text(text) => text,
        }
    }
}

impl From<Refusal> for RefusalBody {
    fn from(refusal: Refusal) -> Self {
        Self::Full(refusal)
    }
}

impl From<RefusalBody> for Refusal {
    fn from(body: RefusalBody) -> Self {
        match body {
            RefusalBody::Full(refusal) => refusal,
            RefusalBody::Text(text) => text.into(),
        }
    }
}
