//! The room that backups may take on the file system of their directory.

use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Result, ensure};
use blkrepl_api::size::bytes;
use blkrepl_api::storage::Room;
use blkrepl_api::{Refusal, RefusalKind};

/// A write has failed for lack of room if less than this is left, whatever qemu says.
const LEFT_BYTES_MIN: u64 = 1 << 20;

/// The bytes that backups leave free on a file system that has replicas too: what its thin volumes may still need. If
/// they are promised more than it has, their operator counts on their staying thin, and a tenth of its size stays free.
/// `own_bytes` is what these backups take already, so that they cannot overbook it bit by bit.
pub fn reserve(room: Room, own_bytes: u64) -> u64 {
    let is_overbooked = room.promised_bytes > room.free_bytes.saturating_add(own_bytes);
    if is_overbooked {
        room.promised_bytes.min(room.size_bytes / 10).min(room.free_bytes / 2)
    } else {
        room.promised_bytes
    }
}

/// The bytes that are free at `path` beside the `reserve`. Some network file systems do not tell.
pub(crate) fn left(path: &Path, reserve: u64) -> Option<u64> {
    let found = rustix::fs::statvfs(path).ok().filter(|found| found.f_blocks > 0)?;
    Some(found.f_bavail.saturating_mul(found.f_frsize).saturating_sub(reserve))
}

/// Fails if `more` bytes would take from the `reserve`.
pub(crate) fn check(path: &Path, reserve: u64, more: u64) -> Result<()> {
    ensure!(
        reserve == 0 || left(path, reserve).is_none_or(|left| left >= more),
        RefusalKind::NoRoom.with(format!(
            "the directory shares its disk with volumes, which need the last {} of it; back up to other storage, or \
             keep fewer backups",
            bytes(reserve)
        ))
    );
    Ok(())
}

/// Whether a write at `path` has failed for lack of room.
pub(crate) fn explains(error: &anyhow::Error, path: &Path) -> bool {
    let is_reserved = matches!(error.downcast_ref(), Some(Refusal { kind: RefusalKind::NoRoom, .. }));
    is_reserved || is_full(error) || left(path, 0).is_some_and(|left| left < LEFT_BYTES_MIN)
}

/// Whether the file system has refused a write for lack of room or quota.
pub(crate) fn is_full(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_leave_what_is_promised_unless_the_operator_has_overbooked_the_disk() {
        let room = |free_bytes, promised_bytes| Room {
            size_bytes: 1000,
            free_bytes,
            promised_bytes,
            ..Room::default()
        };
        assert_eq!(reserve(room(900, 600), 0), 600);
        assert_eq!(reserve(room(590, 600), 300), 600);
        assert_eq!(reserve(room(900, 5000), 0), 100);
        assert_eq!(reserve(room(60, 5000), 0), 30);
    }
}
