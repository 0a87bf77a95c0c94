//! The version of this build.

use std::sync::LazyLock;

use blkrepl_cluster::Level;

/// What `--version` prints after the name: `0.3.0 (commit 1a2b3c4, feature level 6)`.
pub(crate) fn line() -> &'static str {
    static LINE: LazyLock<String> = LazyLock::new(|| {
        let version = env!("CARGO_PKG_VERSION");
        let commit = env!("BUILT_FROM");
        format!("{version} (commit {commit}, feature level {})", Level::NEWEST)
    });
    &LINE
}
