//! Errors as the operator reads them: an invalid value, the chain of causes, and a hint at the next step.

use std::io::{self, ErrorKind};

use thiserror::Error;

/// What is wrong with a value that an operator wrote, and what is allowed. The caller adds where the value stands.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct InvalidValue(pub String);

/// An error with its causes, leaving out each cause whose message is already in the text.
pub fn chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let words = cause.to_string();
        if text.is_empty() {
            text = words;
        } else if !text.contains(&words) {
            text = format!("{text}: {words}");
        }
    }
    text
}

/// Like [`chain`], for a command's final error. If the text ends with an OS error, advice for that error is appended.
pub fn with_next_step(error: &anyhow::Error) -> String {
    let text = chain(error);
    let cause = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>());
    match cause.filter(|cause| text.ends_with(&cause.to_string())).and_then(next_step) {
        Some(step) => format!("{text}; {step}"),
        None => text,
    }
}

/// General advice for an OS error, independent of the operation that failed.
pub fn next_step(error: &io::Error) -> Option<&'static str> {
    Some(match error.kind() {
        ErrorKind::PermissionDenied if !rustix::process::geteuid().is_root() => {
            "run the command as root (sudo), or name a place that this user may use"
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some space there, and repeat the command",
        ErrorKind::ReadOnlyFilesystem => "mount it writable, or name another place",
        ErrorKind::AddrNotAvailable => {
            "this machine does not have that address: write one that `ip address` shows into node.toml"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_next_step_follows_only_where_there_is_none() {
        let full = || anyhow::Error::new(io::Error::from_raw_os_error(libc::ENOSPC));
        assert!(with_next_step(&full().context("cannot write")).ends_with("repeat the command"));
        let advised = full().context(format!("cannot write: {}; delete the log", full()));
        assert!(with_next_step(&advised).ends_with("delete the log"));
    }

    #[test]
    fn causes_are_told_once() {
        let inner = io::Error::other("disk on fire");
        let told = anyhow::Error::new(inner).context("cannot write: disk on fire").context("cannot start");
        assert_eq!(chain(&told), "cannot start: cannot write: disk on fire");
    }
}
