//! The part of a service's description that says what happens around a snapshot with `--freeze`.

use std::path::{Component, Path};

use serde::{Deserialize, Serialize};

use crate::refused::Mistake;

/// The longest and the default timeout of a hook, in milliseconds. Both hooks must end while the command waits.
const HOOK_TIMEOUT_MS_MAX: u64 = 30_000;

/// The table `snapshot` of a service's description. It may change while the service runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SnapshotHooks {
    /// A shell command that runs before the freeze. If it fails, no snapshot is made.
    pub before: Option<String>,
    /// A shell command that runs after the thaw, and also after a failure.
    pub after: Option<String>,
    /// Timeout for each of the two commands.
    pub timeout_ms: u64,
    /// Further mount points to freeze: those that the service's steps mount.
    pub mounts: Vec<String>,
}

impl Default for SnapshotHooks {
    fn default() -> Self {
        Self { before: None, after: None, timeout_ms: HOOK_TIMEOUT_MS_MAX, mounts: Vec::new() }
    }
}

impl SnapshotHooks {
    /// True if the description says nothing about snapshots.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn validate(&self) -> Result<(), Mistake> {
        if !(100..=HOOK_TIMEOUT_MS_MAX).contains(&self.timeout_ms) {
            return Err(Mistake::new(&["snapshot"], "`snapshot.timeout` must lie between 100ms and 30s"));
        }
        if self.before.iter().chain(&self.after).any(|command| command.trim().is_empty()) {
            return Err(Mistake::new(&["snapshot"], "`snapshot.before` or `snapshot.after` has no command"));
        }
        let is_odd = |at: &&Path| {
            !at.is_absolute() || at.parent().is_none() || at.components().any(|c| c == Component::ParentDir)
        };
        self.mounts.iter().map(Path::new).find(is_odd).map_or(Ok(()), |at| {
            Err(Mistake::new(
                &["snapshot"],
                format!("`snapshot.mounts`: {at:?} is not a whole path below /, such as /srv/db"),
            ))
        })
    }
}
