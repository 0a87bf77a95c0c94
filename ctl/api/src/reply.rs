//! The envelope of every reply, and the results of the requests that change something.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::is_false;
use crate::jobs::JobProgress;
use crate::refusal::{Refusal, RefusalBody};

/// The answer to one request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Done.
    Ok(Value),
    /// Refused or failed. Includes the kind only if the request had the field `kinds`.
    Error(RefusalBody),
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Self {
        Self::Error(refusal.into())
    }
}

/// The result of a command that changes something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Done {
    /// The volume, if the command concerns a volume.
    pub volume: Option<String>,
    /// The volume's epoch afterwards, if known.
    pub epoch: Option<u64>,
    /// The volume's primary afterwards.
    pub primary: Option<String>,
    /// The volume's size in bytes. Set by `volume resize`, and by a dry run that would delete a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The result in words.
    pub text: String,
    /// The command has more steps: the client sends the same request again to continue.
    #[serde(default, skip_serializing_if = "is_false")]
    pub again: bool,
    /// The job that does the work. It goes on even if the request is not sent again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobProgress>,
}

impl Done {
    /// The result of a command that concerns no volume.
    pub fn of_cluster(text: String) -> Self {
        Self { volume: None, epoch: None, primary: None, size: None, text, again: false, job: None }
    }

    /// Marks this result as an intermediate step, by setting `again`.
    pub fn going(self) -> Self {
        Self { again: true, ..self }
    }
}

/// The reply to `node add`: the new node's id and its join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Invited {
    /// The new node's name.
    pub node: String,
    /// The new node's id.
    pub id: u64,
    /// The join token, for `blkrepl join`.
    pub token: String,
    /// Seconds until the token expires.
    pub expires_s: u64,
}

/// The log levels of a node, as `log --json` prints them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LevelsView {
    /// The levels in effect now.
    pub levels: String,
    /// The levels of `node.toml`, or else those that the process started with.
    pub usual: String,
    /// Seconds until `usual` applies again; `null` if it applies now.
    pub seconds_left: Option<u64>,
}

/// The result of `config reload`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Reloaded {
    /// The node's name.
    pub node: String,
    /// The node's config file.
    pub file: PathBuf,
    /// The keys that have their new value now.
    pub applied: Vec<String>,
    /// The keys that get their new value when the node restarts.
    pub need_restart: Vec<String>,
    /// The result in words.
    pub text: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RefusalKind;

    #[test]
    fn replies_are_ok_or_error() {
        let refusal = RefusalBody::from(RefusalKind::NotFound.with("no"));
        let text = refusal.clone().without_kind();
        let cases = [
            (refusal, r#"{"error":{"kind":"not_found","text":"no"}}"#),
            // As the first release has it.
            (text, r#"{"error":"no"}"#),
        ];
        for (body, line) in cases {
            let reply = Reply::Error(body);
            assert_eq!(serde_json::to_string(&reply).unwrap(), line);
            assert_eq!(serde_json::from_str::<Reply>(line).unwrap(), reply);
        }
        let later = serde_json::from_str::<RefusalKind>(r#""of_a_later_release""#).unwrap();
        assert_eq!(later, RefusalKind::Failed);
        assert_eq!(
            serde_json::from_str::<Reply>(r#"{"ok":{"a":1}}"#).unwrap(),
            Reply::Ok(serde_json::json!({"a":1}))
        );
    }
}
