//! DRBD's superblock, as it is found on a disk that is taken over.

use blkrepl_disks::drbd::Relation;
use blkrepl_disks::drbd::superblock::{DrbdSuperblock, LEN, MAGIC_AT};

use crate::Verdict;
use crate::input::{Input, put};

const BLOCK: u64 = 4096;
/// DRBD's largest disk.
const DISK_MAX: u64 = 1 << 50;

/// A superblock. The first byte makes the magic number good: 1 and 2 that of version 8, 3 that of version 9. The second
/// says how large the disk is: so many bits of bytes. Holds: the content lies before the metadata, and what can be read
/// can be given back, equal to itself and newer than it was.
pub fn drbd_superblock(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    let magic = input.u8();
    let disk = (1 << (input.u8() % 51)) / BLOCK * BLOCK;
    let mut bytes = [0; LEN];
    put(&mut bytes, 0, input.rest());
    if let 1..=3 = magic {
        put(&mut bytes, MAGIC_AT, &(0x8374_026a + u32::from(magic)).to_be_bytes());
    }
    let found = match DrbdSuperblock::decode(&bytes) {
        Ok(Some(found)) => found,
        Ok(None) => return Verdict::Refused,
        Err(why) => {
            assert!(!why.to_string().is_empty());
            return Verdict::Refused;
        }
    };
    let at = disk.saturating_sub(BLOCK);
    let Ok(size) = found.content_len(at) else { return Verdict::Refused };
    let size = size.unwrap_or(disk);
    assert!(size <= DISK_MAX);
    let (bitmap, room) = found.bitmap(at).expect("a bitmap, as there is a size");
    assert!(!found.is_internal() || (size <= bitmap && bitmap + room <= at), "it overlaps");
    assert!(found.bitmap_len(size) <= DISK_MAX);
    let back = found.made_equal(0x1234_5678_9abc_def0, size / BLOCK * BLOCK);
    let again = DrbdSuperblock::decode(back.bytes()).expect("good numbers").expect("a magic number");
    assert_eq!(again, back);
    let was = found.side();
    let is = back.side();
    assert_eq!(is.relation_of(&is), Relation::Equal);
    assert!(is.consistent && is.up_to_date && !is.crashed && is.left_behind.is_empty());
    if was.current.is_some() && was.current != is.current {
        assert!(matches!(is.relation_of(&was), Relation::Older | Relation::Split), "{was:?}");
    }
    Verdict::Accepted
}
