//! Recognises text that other tools take for a place on another machine. As a path, it would name a local file.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// A path that was probably meant as a remote place.
#[derive(Debug, Error)]
#[error(
    "'{}' looks like a remote place, and blkrepl uses only paths of this machine. Mount the storage and name its \
     path, or copy the files with another tool. {}",
    .path.display(),
    self.local_advice()
)]
pub struct RemotePlace {
    path: PathBuf,
    exists: bool,
}

impl RemotePlace {
    fn local_advice(&self) -> String {
        let text = self.path.to_string_lossy();
        let local = text.strip_prefix("//").map_or_else(|| format!("./{text}"), |rest| format!("/{rest}"));
        if self.exists {
            format!(
                "A local file or folder has that name, and nothing has uploaded it; write {local} to use it"
            )
        } else {
            format!("If you mean a local name, write {local}")
        }
    }

    /// True if a local file or folder has that name.
    pub fn exists(&self) -> bool {
        self.exists
    }
}

/// Fails for `s3://shop/db`, `vault:db`, `user@host:/srv`, `//server/share` and the like.
///
/// # Errors
/// Says how to name a local file of that name.
pub fn check_local(path: &Path) -> Result<(), RemotePlace> {
    if looks_remote(&path.to_string_lossy()) {
        return Err(RemotePlace { path: path.into(), exists: path.exists() });
    }
    Ok(())
}

fn looks_remote(text: &str) -> bool {
    let first_name = |text: &str| text.split('/').next().unwrap_or_default().to_owned();
    if let Some(share) = text.strip_prefix("//") {
        // A script that joins "/" and "/mnt" means a local folder.
        return !Path::new("/").join(first_name(share)).exists();
    }
    // As for scp, rsync and rclone, a colon counts only before the first slash.
    let has_host = first_name(text).split_once(':').is_some_and(|(before, after)| !is_time(before, after));
    has_host || text.starts_with(r"\\")
}

/// True if the colon between these texts is that of a time of day, as in `db-2026-03-01T02:00.stream`.
fn is_time(before: &str, after: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let start = before.trim_end_matches(is_digit);
    let hour = &before[start.len()..];
    let minute = &after[..after.len() - after.trim_start_matches(is_digit).len()];
    let host = before.rsplit('@').next().unwrap_or_default();
    // In `nas01:22-db`, the two digits belong to a name. In a time they follow a separator, or the T after a date.
    let name = start.strip_suffix(['T', 't']).filter(|date| date.ends_with(is_digit)).unwrap_or(start);
    let is_numbered_name = hour.len() == 2 && name.ends_with(|c: char| c.is_ascii_alphabetic());
    let is_host = is_numbered_name || host.parse::<Ipv4Addr>().is_ok() || before.starts_with('[');
    // More digits are a time only if a date comes first, as in `2026030102:00`.
    (hour.len() == 2 || hour.len() >= 8) && minute.len() == 2 && !is_host
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_places_are_told_from_local_names() {
        for remote in [
            "s3:shop",
            "vault:",
            "s3://shop/db",
            "https://example.org/db",
            "root@nas01:/srv/backup",
            "nas01:2026/db",
            "nas01:22-db",
            "nas101:22-db",
            "host01:22-db",
            "root@nas01:01_backups",
            "10.0.0.11:22/db",
            "[fd00::1]:/srv",
            "[2001:41:1::1]:/srv",
            ":sftp,host=nas:db",
            "//no-such-server/share",
            r"\\server\share",
        ] {
            assert!(looks_remote(remote), "{remote}");
        }
        for local in [
            "./s3:shop",
            "/mnt/s3:shop",
            "backups/vault:db",
            "db-2026-03-01T02:00:03+01:00.stream",
            "db@2026030102:00/x",
            "2026-03-01t02:00",
            "//dev/null",
            "db",
            "-",
            "",
        ] {
            assert!(!looks_remote(local), "{local}");
        }
    }
}
