//! Reads the sentences of older releases, which print no value for them. Their words never change again.
//!
//! A watcher outlasts an upgrade and the way back. So it may run an older program, and a newer program may read the
//! files of an older watcher.

use std::path::PathBuf;

use blkrepl_api::{Refusal, RefusalKind};

/// The device in the line that `map` prints, also with `--json`.
pub(crate) fn announced_device(line: &str) -> Option<PathBuf> {
    Some(line.strip_prefix("volume ")?.split_once(" is mapped as ")?.1.into())
}

/// True if `unmap` has found no device.
pub(crate) fn is_not_mapped(refusal: &Refusal) -> bool {
    refusal.kind == RefusalKind::Failed && refusal.text.contains(" is not mapped on this machine")
}

/// The keeper's failure, if that is the last line which a watcher has noted.
pub(crate) fn failure(line: &str) -> Option<Refusal> {
    line.strip_prefix("blkrepl: ").map(Refusal::failed)
}
