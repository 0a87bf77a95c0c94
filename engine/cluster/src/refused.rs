//! The error of this crate: why the cluster's rules do not allow something.

use blkrepl_core::types::NodeId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

use crate::codec::later;

/// Why a command, a lease or a value is refused. Programs decide by the variant; its `Display` is for the operator.
///
/// The result of a command is part of the cluster state, so a new variant needs a new feature level.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the sentence of a variant explains it and its fields")]
pub enum Refused {
    #[error("the cluster is not initialised yet; wait until its founders have met")]
    NotFormed,
    #[error("the cluster does not use this feature yet; install this release on every node, and try again")]
    NeedsLevel,
    /// The command was prepared for an earlier state, so a new attempt may succeed. Holds what has changed since.
    #[error("{0}; look again and retry")]
    Overtaken(String),
    /// A value is wrong, whatever the state is.
    #[error("{0}")]
    Invalid(String),
    #[error("{0} is a witness and holds no replicas; choose a data node")]
    Witness(String),
    #[error("{0} is the last node of the cluster")]
    LastNode(String),
    #[error("volume {0} does not exist")]
    NoSuchVolume(String),
    #[error("{0} is not in this cluster")]
    NoSuchNode(NodeId),
    /// Something else that the command names is missing.
    #[error("{0}")]
    NotFound(String),
    #[error("a {what} named {name} exists; choose another name")]
    NameTaken { what: String, name: String },
    /// What the command would make is there already.
    #[error("{0}")]
    Exists(String),
    #[error("{}", .by.sentence(.volume))]
    InUse { volume: String, by: User },
    #[error(
        "volume {volume} is not finished: it is to hold {what}. If that command has ended, repeat it, or type \
         `{way_out}`"
    )]
    Unfinished { volume: String, what: String, way_out: String },
    /// Something other than a volume is still needed.
    #[error("{0}")]
    Busy(String),
    #[error("service {0} is paused for maintenance; `blkrepl maintenance off {0}` ends that")]
    Paused(String),
    #[error(
        "maintenance mode is on, so no service starts, stops or moves; `blkrepl maintenance off` ends that"
    )]
    Maintenance,
    /// A replica that has to be in sync is not.
    #[error("{0}")]
    NotInSync(String),
    #[error("the cluster has its maximum of {max} {what}")]
    Maximum { max: usize, what: String },
    /// Another limit is reached.
    #[error("{0}")]
    NoRoom(String),
    /// The present role or state of something does not allow the command.
    #[error("{0}")]
    WrongState(String),
    /// A reason that has come as a sentence alone, as [older releases](crate::older) send and store it.
    #[error("{0}")]
    Sentence(String),
}

/// What is wrong with a description, such as that of a service, whatever the state is.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{why}")]
pub struct Mistake {
    /// The keys of a file that may hold the mistake, the likeliest first.
    pub keys: &'static [&'static str],
    /// The sentence for the operator.
    pub why: String,
}

impl Mistake {
    /// A mistake in one of `keys`.
    pub fn new(keys: &'static [&'static str], why: impl ToString) -> Self {
        Self { keys, why: why.to_string() }
    }
}

impl From<Mistake> for Refused {
    fn from(mistake: Mistake) -> Self {
        Self::Invalid(mistake.why)
    }
}

/// What uses a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum User {
    /// The description of this service names the volume.
    Service(String),
    /// This service has the volume, or may start at any moment.
    RunningService(String),
    /// The volume belongs to this mirror.
    Mirror(String),
    /// This client host is attached or connected.
    Client(String),
}

impl User {
    fn sentence(&self, volume: &str) -> String {
        match self {
            Self::Service(name) => {
                format!("service {name} uses volume {volume}; delete or update the service first")
            }
            Self::RunningService(name) => {
                format!(
                    "service {name} uses volume {volume}; stop it first with `blkrepl service stop {name}`"
                )
            }
            Self::Mirror(name) => {
                format!("volume {volume} belongs to mirror {name}; `blkrepl mirror delete {name}` ends that")
            }
            Self::Client(host) => format!(
                "{host} uses volume {volume}. Unmount it there and type `blkrepl unmap {volume}`. If that host is \
                 gone: `blkrepl detach {volume} --client {host}`"
            ),
        }
    }
}

impl Refused {
    pub(crate) fn name_taken(what: &str, name: &str) -> Self {
        Self::NameTaken { what: what.into(), name: name.into() }
    }

    pub(crate) fn maximum(max: usize, what: &str) -> Self {
        Self::Maximum { max, what: what.into() }
    }
}

/// A [`Refused::Sentence`] is written as a bare text, which every release reads.
impl Serialize for Refused {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Sentence(text) => text.serialize(out),
            reason if out.is_human_readable() => Self::serialize(reason, out),
            _ => later::variant::serialize(&(), out),
        }
    }
}

impl<'de> Deserialize<'de> for Refused {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if !from.is_human_readable() {
            return String::deserialize(from).map(Self::Sentence);
        }
        // A variant without fields is a bare text, too, but no sentence is one word.
        match serde_json::Value::deserialize(from)? {
            serde_json::Value::String(text) => {
                Ok(Self::deserialize(serde_json::Value::from(&*text)).unwrap_or(Self::Sentence(text)))
            }
            reason => Self::deserialize(reason).map_err(serde::de::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    #[test]
    fn a_sentence_travels_as_a_text_and_any_other_reason_as_a_value() {
        assert_eq!(encode(&Refused::Sentence("no way".into())), encode(&"no way"));
        let in_use = Refused::InUse { volume: "db".into(), by: User::Mirror("shop".into()) };
        let sentence = Refused::Sentence("no way".into());
        for reason in [in_use, Refused::NeedsLevel, Refused::NoSuchNode(NodeId(u64::MAX)), sentence] {
            let pair = (reason, Refused::Maintenance);
            assert_eq!(decode(&encode(&pair).unwrap()).as_ref(), Ok(&pair));
            assert_eq!(decode(&encode(&pair.0).unwrap()), Ok(pair.0));
        }
    }
}
