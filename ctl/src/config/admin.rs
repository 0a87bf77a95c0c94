//! The section `[admin]` of `node.toml`: who may use the admin socket beside root and the node's own user.

use serde::Deserialize;

/// `[admin]`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminConfig {
    /// Name of the group whose members may change things. It need not exist; empty: none.
    pub group: String,
    /// All other users may ask what only looks.
    pub others_may_look: bool,
}

impl Default for AdminConfig {
    fn default() -> Self {
        Self { group: "blkrepl".into(), others_may_look: false }
    }
}
