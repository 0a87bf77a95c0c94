//! `node.toml`: the configuration of one node's process.
//!
//! This module only reads and checks the file. Unknown keys are refused. An error names the file and, where they apply,
//! the line, the key, and the allowed values. A [`NodeConfig`] is consistent: the node is one of the founders, ids and
//! names are unique, and the timing values fit each other. The `[[cluster]]` list is used only to form a new cluster;
//! after that, the cluster state is authoritative. A node without that list forms a cluster of its own, or joins an
//! existing cluster.

pub mod address;
pub mod admin;
mod check;
mod error;
pub mod live;
mod node;
mod raw;
pub mod services;
pub mod text;
pub mod tls;

use std::path::Path;

pub use check::{UNIX_PATH_MAX, check_name, parse};
pub use error::ConfigError;
pub use node::{
    ConfiguredPaths, ELECTION_MIN_MS_DEFAULT, FounderConfig, HEARTBEAT_MS_DEFAULT, LEASE_MS_DEFAULT,
    NbdLimits, NodeConfig, RENEW_MS_DEFAULT, Timing,
};
use text::decode;

use crate::errors::InvalidValue;

/// The path of the node's config file, unless a command names another file.
pub const CONFIG_DEFAULT: &str = "/etc/blkrepl/node.toml";

/// Reads and checks a config file.
///
/// # Errors
/// [`ConfigError`] for the first problem found.
pub fn load(path: &Path) -> Result<NodeConfig, ConfigError> {
    load_with_text(path).map(|(config, _)| config)
}

/// As [`load`], and also returns the file's text.
///
/// # Errors
/// [`ConfigError`] for the first problem found.
pub fn load_with_text(path: &Path) -> Result<(NodeConfig, String), ConfigError> {
    let unread = |source| ConfigError::Read { path: path.to_path_buf(), source };
    let bytes = text::read(path).map_err(unread)?;
    let absolute = std::path::absolute(path).map_err(unread)?;
    let text = decode(&bytes)
        .map_err(|InvalidValue(problem)| ConfigError::Text { path: absolute.clone(), problem })?;
    Ok((parse(&absolute, &text)?, text))
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;
