//! The error of this crate, which the sites also tell each other.

use std::fmt::Display;

use blkrepl_cluster::service::short_line;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The result of a step of a mirror.
pub type Result<T> = std::result::Result<T, Trouble>;

/// Why a session has ended, or a step has failed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{text}")]
pub struct Trouble {
    /// What follows from it.
    pub kind: TroubleKind,
    /// What has happened, in words for the operator.
    pub text: String,
}

/// The kinds of [`Trouble`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TroubleKind {
    /// The connection is lost, or cannot be made.
    Link,
    /// Nothing is wrong: the session ends for a newer one, or by an operator's command.
    Ended,
    /// The sites do not accept each other, or one has broken the protocol.
    Refused,
    /// A write would evict the recovery point.
    NoRoom,
    /// The same, and the snapshot space cannot be enlarged.
    Blocked,
    /// The source's data does not go on from the standby's recovery point [P26].
    Diverged,
    /// A block of a volume cannot be read.
    Unreadable,
    /// The far site has ended the session, for a reason of its own.
    Far,
    /// A step in this cluster has failed. A kind of a later release reads as this one.
    #[serde(other)]
    Site,
}

impl TroubleKind {
    /// A trouble of this kind.
    pub fn with(self, text: impl Display) -> Trouble {
        Trouble { kind: self, text: text.to_string() }
    }
}

impl Trouble {
    /// What this site makes of the far site's reason to end a session.
    #[must_use]
    pub fn of_far_site(self) -> Self {
        let Self { kind, text } = self.cleaned();
        let kind =
            if matches!(kind, TroubleKind::Ended | TroubleKind::Refused) { kind } else { TroubleKind::Far };
        kind.with(format!("the far site says: {text}"))
    }

    /// What a site says that does not have the mirror, or is about to forget it.
    #[must_use]
    pub fn deleted() -> Self {
        TroubleKind::Refused.with("it has no such mirror; if it was deleted there, delete it here, too")
    }

    /// The far site has sent something that the protocol does not allow.
    pub(crate) fn violation(what: impl Display) -> Self {
        TroubleKind::Refused.with(format!("the far site breaks the protocol: {what}"))
    }

    /// A trouble that the far site has told, with a text that is safe to store and to print.
    pub(crate) fn cleaned(self) -> Self {
        self.kind.with(short_line(&self.text))
    }

    /// True if the cause lies in the cluster that has the trouble, or only that cluster can tell it.
    #[must_use]
    pub fn is_own(&self) -> bool {
        matches!(self.kind, TroubleKind::NoRoom | TroubleKind::Unreadable | TroubleKind::Site) || self.lasts()
    }

    /// True if the next pass would end like the last, until an operator has done something.
    pub(crate) fn lasts(&self) -> bool {
        matches!(self.kind, TroubleKind::Blocked | TroubleKind::Diverged)
    }
}
