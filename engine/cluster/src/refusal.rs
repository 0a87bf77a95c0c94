//! Why a request is refused or fails: a kind for programs, a text for people.

use blkrepl_core::replica::CommandError;
use blkrepl_core::types::VolumeId;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::level::Level;
use crate::refused::{Mistake, Refused};

/// The kind of a refusal, for programs to match on. Documented in docs/reference/cli.md; kinds are only ever added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RefusalKind {
    /// There is no such volume, node, replica or client.
    NotFound,
    /// Something has that name already.
    Exists,
    /// The request is wrong whatever the state of the cluster is.
    Invalid,
    /// Clients still use the volume, or the request would destroy data that the operator has not agreed to discard.
    InUse,
    /// A replica that has to be in sync is not.
    NotInSync,
    /// A majority of the voters is missing, so nothing was tried.
    NoQuorum,
    /// A node that has to take part does not answer. What it was asked for may still happen.
    Unreachable,
    /// The release of a node does not know what is asked for.
    Unsupported,
    /// The change did not complete in time, and may still take effect.
    Uncertain,
    /// The caller lacks the permission.
    Denied,
    /// Another change came first, and the request had no effect. It may succeed when it is repeated.
    Overtaken,
    /// A disk or a pool has too little room, or a limit of the cluster is reached.
    NoRoom,
    /// Any other reason, also a kind that only a later release knows.
    #[serde(other)]
    Failed,
}

/// Why a request was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    /// True if the same request may succeed later, without an operator's help.
    pub fn is_temporary(&self) -> bool {
        use RefusalKind as K;
        match self.kind {
            K::NotInSync | K::NoQuorum | K::Unreachable | K::Uncertain | K::Overtaken => true,
            K::NotFound
            | K::Exists
            | K::Invalid
            | K::InUse
            | K::Unsupported
            | K::Denied
            | K::NoRoom
            | K::Failed => false,
        }
    }

    /// The refusal of a node that is cut off for this `reason`. Such a node cannot know that a thing does not exist,
    /// and a script would take the thing for deleted.
    #[must_use]
    pub fn when_cut_off(self, reason: &str) -> Self {
        match self.kind {
            RefusalKind::NotFound => {
                RefusalKind::NoQuorum.with(format!("{self}. But this node may be out of date: {reason}"))
            }
            _ => self,
        }
    }

    /// A refusal of the kind [`RefusalKind::Failed`], with the text of `error`.
    pub fn failed(error: impl std::fmt::Display) -> Self {
        RefusalKind::Failed.with(error.to_string())
    }

    /// A refusal of the kind [`RefusalKind::Invalid`], with the text of `error`.
    pub fn invalid(error: impl std::fmt::Display) -> Self {
        RefusalKind::Invalid.with(error.to_string())
    }

    /// Fails if the feature level that a cluster `has` is below `level`.
    ///
    /// # Errors
    /// [`RefusalKind::Unsupported`]. `what` completes "an earlier release, which cannot".
    pub fn unless_level(has: u32, level: Level, what: &str) -> Result<(), Self> {
        if has >= level.into() {
            return Ok(());
        }
        let or = if has == 0 { "the cluster has not formed yet, or " } else { "" };
        Err(RefusalKind::Unsupported.with(format!(
            "{or}some nodes of this cluster run an earlier release, which cannot {what}. Install this release on every \
             node, and try again (feature level {has} of {level}). `node.feature_level_max` also holds the level"
        )))
    }

    /// The refusal for a name that no node has. `known` are the names of all nodes.
    pub fn unknown_node<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Self {
        let known = Vec::from_iter(known).join(", ");
        RefusalKind::NotFound.with(format!("no node is named '{name}'; there are: {known}"))
    }

    /// No volume has this id.
    #[must_use]
    pub fn unknown_volume_id(id: VolumeId) -> Self {
        RefusalKind::NotFound.with(format!("no volume has the id {id}"))
    }

    /// The refusal for a name that no volume has. `known` are the names of all volumes.
    pub fn unknown_volume<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Self {
        let mut known = Vec::from_iter(known);
        known.sort_unstable();
        RefusalKind::NotFound.with(if known.is_empty() {
            format!("no volume is named '{name}'; there are none yet (blkrepl volume create)")
        } else if known.len() > crate::listing::FEW_VOLUMES_MAX {
            format!("no volume is named '{name}'; `blkrepl volume list` shows the {} volumes", known.len())
        } else {
            format!("no volume is named '{name}'; there are: {}", known.join(", "))
        })
    }

    /// Merges several refusals into one; `None` for an empty list. Mixed kinds give [`RefusalKind::Failed`], since no
    /// single kind would be right.
    pub fn of_all(reasons: &[Self]) -> Option<Self> {
        let kind = reasons.first()?.kind;
        let kind = if reasons.iter().all(|r| r.kind == kind) { kind } else { RefusalKind::Failed };
        let texts: Vec<&str> = reasons.iter().map(|r| r.text.as_str()).collect();
        Some(kind.with(texts.join("; ")))
    }

    /// Rewrites the text of the refusal with `words`, and keeps the kind.
    #[must_use]
    pub fn reworded(self, words: impl FnOnce(String) -> String) -> Self {
        Self { text: words(self.text), ..self }
    }
}

impl From<&Refused> for RefusalKind {
    fn from(reason: &Refused) -> Self {
        use Refused as R;
        match reason {
            R::NotFormed => Self::NoQuorum,
            R::NeedsLevel => Self::Unsupported,
            R::Overtaken(_) => Self::Overtaken,
            R::Invalid(_) | R::Witness(_) | R::LastNode(_) => Self::Invalid,
            R::NoSuchVolume(_) | R::NoSuchNode(_) | R::NotFound(_) => Self::NotFound,
            R::NameTaken { .. } | R::Exists(_) => Self::Exists,
            R::InUse { .. } | R::Unfinished { .. } | R::Busy(_) => Self::InUse,
            R::NotInSync(_) => Self::NotInSync,
            R::Maximum { .. } | R::NoRoom(_) => Self::NoRoom,
            R::Paused(_) | R::Maintenance | R::WrongState(_) | R::Sentence(_) => Self::Failed,
        }
    }
}

impl From<Refused> for Refusal {
    fn from(reason: Refused) -> Self {
        RefusalKind::from(&reason).with(reason.to_string())
    }
}

impl From<Mistake> for Refusal {
    fn from(mistake: Mistake) -> Self {
        RefusalKind::Invalid.with(mistake.why)
    }
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        Self::failed(error)
    }
}

/// The wire format of a refusal, to a client or another node. The first release reads and writes the text alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum RefusalBody {
    /// With its kind.
    Full(Refusal),
    /// The text alone, without a kind.
    Text(String),
}

impl RefusalBody {
    /// Drops the kind, so that the first release can read the refusal.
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
            RefusalBody::Text(text) => Self::failed(text),
        }
    }
}
