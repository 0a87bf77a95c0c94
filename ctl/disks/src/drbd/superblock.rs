//! DRBD's superblock: 4096 bytes with big-endian numbers, as DRBD 8 and 9 write it. This module does no I/O.
//!
//! A *side* is one node's copy of a DRBD resource. The superblock identifies a side's content by its *generation*
//! (DRBD's current UUID), a random number that changes whenever one side continues without the other. The side that
//! continues also keeps the generation that the other side has.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Bytes of a superblock.
pub const LEN: usize = 4096;
/// Offset of the magic number in the superblock.
pub const MAGIC_AT: usize = 60;
/// Length of the magic number in bytes.
pub const MAGIC_LEN: usize = 4;

const MAGIC_8: u32 = 0x8374_026b;
const MAGIC_8_USED: u32 = 0x8374_026c;
const MAGIC_9: u32 = 0x8374_026d;

const SECTOR: u64 = 512;
/// The largest size that DRBD supports, 1 PiB, in sectors.
const SECTORS_MAX: u64 = 1 << 41;
/// The fewest and the most bytes that one bit of DRBD's bitmap may cover.
const BIT_MIN: u64 = 4096;
const BIT_MAX: u64 = 1 << 20;

// Offsets of the fields that both versions have.
const AGREED: usize = 0;
const CURRENT: usize = 8;
const FLAGS: usize = 56;
const SECTORS: usize = 64;
const LOG_AT: usize = 68;
const BITMAP_AT: usize = 76;
const BYTES_PER_BIT: usize = 80;
// Offsets and lengths in version 8.
const BITMAP_8: usize = 16;
const HISTORY_8: usize = 24;
const HISTORY_8_LEN: usize = 2;
const ID_8: usize = 40;
// Offsets and lengths in version 9.
const ID_9: usize = 48;
const PEERS_MAX: usize = 88;
const PEER: usize = 112;
const PEER_LEN: usize = 32;
const PEER_FLAGS: usize = 16;
const PEERS: usize = 32;
const HISTORY_9: usize = PEER + PEERS * PEER_LEN;
const HISTORY_9_LEN: usize = 32;

/// The content is consistent, not a mix of two generations.
const CONSISTENT: u32 = 1;
/// The side was primary, and was not demoted.
const PRIMARY: u32 = 1 << 1;
/// No other side is known to be newer.
const UP_TO_DATE: u32 = 1 << 4;
/// The side crashed while it was primary.
const CRASHED: u32 = 1 << 6;
/// The activity log need not be replayed.
const LOG_CLEAN: u32 = 1 << 7;
/// Version 8's flags about the peer: connected, needs a full sync, outdated.
const PEER_8: u32 = 1 << 2 | 1 << 3 | 1 << 5;
/// Version 9: the side was primary when it lost quorum.
const LOST_QUORUM: u32 = 1 << 9;
/// Version 9's flags about a peer: outdated, being fenced, needs a full sync.
const PEER_9: u32 = 1 << 1 | 1 << 2 | 1 << 3;

/// The generation of metadata that was never in use.
const NEVER_USED: u64 = 4;
/// The lowest bit of a generation is a flag: the side was primary. It is ignored when generations are compared.
const WAS_PRIMARY: u64 = 1;

/// A DRBD superblock that has passed validation.
#[derive(Clone, PartialEq, Eq)]
pub struct DrbdSuperblock(Box<[u8; LEN]>);

/// The state of one side of a DRBD pair, as nodes report it to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Side {
    /// DRBD's version: 8 or 9.
    pub version: u32,
    /// The generation of the content (DRBD's current UUID); `None` if the metadata was never used.
    pub current: Option<u64>,
    /// The generations that other sides had when this side continued without them (DRBD's bitmap UUIDs).
    pub left_behind: Vec<u64>,
    /// Earlier generations.
    pub history: Vec<u64>,
    /// The content is consistent, not a mix of two generations.
    pub consistent: bool,
    /// No other side is known to be newer.
    pub up_to_date: bool,
    /// The side was still primary when it stopped, and may have writes that the other sides lack.
    pub crashed: bool,
}

/// How another side's content relates to this side's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// Of the same generation.
    Equal,
    /// The other side lacks writes of this side.
    Older,
    /// The other side has writes that this side lacks.
    Newer,
    /// Split brain: each side has writes that the other side lacks.
    Split,
    /// The sides have no generation in common.
    Unrelated,
}

impl fmt::Debug for DrbdSuperblock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Superblock").field(&self.side()).finish()
    }
}

/// A value in a superblock that DRBD never writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Damaged(&'static str);

impl DrbdSuperblock {
    /// Reads a superblock; `None` if there is none.
    ///
    /// # Errors
    /// The superblock has DRBD's magic number, but values that DRBD never writes.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, Damaged> {
        let Ok(bytes) = <[u8; LEN]>::try_from(bytes) else { return Ok(None) };
        let found = Self(Box::new(bytes));
        if !matches!(found.u32(MAGIC_AT), MAGIC_8 | MAGIC_8_USED | MAGIC_9) {
            return Ok(None);
        }
        found.check().map(|()| Some(found))
    }

    fn check(&self) -> Result<(), Damaged> {
        if self.u64(AGREED) > SECTORS_MAX {
            return Err(Damaged("a size of more than 1 PiB"));
        }
        if !self.bytes_per_bit().is_power_of_two() || !(BIT_MIN..=BIT_MAX).contains(&self.bytes_per_bit()) {
            return Err(Damaged("a bitmap of unknown granularity"));
        }
        if !(1..PEERS as u64).contains(&self.peers()) {
            return Err(Damaged("a wrong number of peers"));
        }
        let log = self.i32(LOG_AT);
        let bitmap = self.i32(BITMAP_AT);
        let in_order = match log {
            ..0 => bitmap < log,
            // External metadata: the activity log and the bitmap follow the superblock.
            _ => 8 <= log && log < bitmap && bitmap < i64::from(self.u32(SECTORS)),
        };
        if in_order { Ok(()) } else { Err(Damaged("a bitmap in a wrong place")) }
    }

    /// The superblock's raw bytes.
    pub fn bytes(&self) -> &[u8; LEN] {
        &self.0
    }

    /// A random number that DRBD gave this metadata when it was made.
    pub fn id(&self) -> u64 {
        self.u64(if self.is_9() { ID_9 } else { ID_8 })
    }

    /// True if the metadata follows the content on the same device.
    pub fn is_internal(&self) -> bool {
        self.i32(LOG_AT) < 0
    }

    /// The size of the content in bytes, given the superblock's offset `at`. `None` for external metadata that was
    /// never in use.
    ///
    /// # Errors
    /// The content would reach into the metadata.
    pub fn content_len(&self, at: u64) -> Result<Option<u64>, Damaged> {
        let agreed = Some(self.u64(AGREED) * SECTOR).filter(|agreed| *agreed > 0);
        if !self.is_internal() {
            return Ok(agreed);
        }
        let (room, _) = self.bitmap(at).ok_or(Damaged("a bitmap in a wrong place"))?;
        match agreed {
            Some(agreed) if agreed > room => Err(Damaged("a content that reaches into the metadata")),
            agreed => Ok(agreed.or(Some(room))),
        }
    }

    /// The bitmap's byte offset on the device and the bytes reserved for it, given the superblock's offset `at`.
    pub fn bitmap(&self, at: u64) -> Option<(u64, u64)> {
        let log = self.i32(LOG_AT);
        let bitmap = self.i32(BITMAP_AT);
        let end = if log < 0 { log } else { i64::from(self.u32(SECTORS)) };
        let start = at.checked_add_signed(bitmap * SECTOR.cast_signed())?;
        Some((start, (end - bitmap).unsigned_abs() * SECTOR))
    }

    /// The bitmap's size in bytes for a content of `len` bytes: whole 64-bit words for each peer, rounded up to 4 KiB.
    pub fn bitmap_len(&self, len: u64) -> u64 {
        let words = len.div_ceil(self.bytes_per_bit()).div_ceil(64);
        (words * 8 * self.peers()).next_multiple_of(LEN as u64)
    }

    /// The state of the side that this superblock describes.
    pub fn side(&self) -> Side {
        let flags = self.u32(FLAGS);
        let current = self.u64(CURRENT) & !WAS_PRIMARY;
        Side {
            version: if self.is_9() { 9 } else { 8 },
            current: Some(current).filter(|current| ![0, NEVER_USED].contains(current)),
            left_behind: self.generations(self.left_behind_at()),
            history: self.generations(self.history_at()),
            consistent: flags & CONSISTENT != 0,
            up_to_date: flags & UP_TO_DATE != 0,
            crashed: flags & (PRIMARY | CRASHED) != 0,
        }
    }

    /// A superblock with which DRBD finds this side equal to all sides that get the same `generation`, for a content of
    /// `len` bytes. The caller has to clear the bitmap.
    pub fn made_equal(&self, generation: u64, len: u64) -> Self {
        let mut new = self.clone();
        // Keep an agreed size that differs from `len` only by a partial block.
        if self.u64(AGREED) * SECTOR / LEN as u64 * LEN as u64 != len {
            new.put_u64(AGREED, len / SECTOR);
        }
        // Move all known generations into the history, so that a third side finds its own generation there.
        let mut known = vec![self.u64(CURRENT)];
        known.extend(self.generations(self.left_behind_at()));
        known.extend(self.generations(self.history_at()));
        known.retain(|known| ![0, NEVER_USED].contains(&(known & !WAS_PRIMARY)));
        let slots = self.history_at();
        for (slot, at) in slots.enumerate() {
            new.put_u64(at, known.get(slot).copied().unwrap_or(0));
        }
        self.left_behind_at().for_each(|at| new.put_u64(at, 0));
        new.put_u64(CURRENT, generation & !WAS_PRIMARY);
        // Clear `LOG_CLEAN` too, so that `drbdadm up` replays the activity log and then reinitializes it.
        let of_peer = if self.is_9() { LOST_QUORUM } else { PEER_8 };
        let flags = self.u32(FLAGS) & !(PRIMARY | CRASHED | LOG_CLEAN | of_peer);
        new.put_u32(FLAGS, flags | CONSISTENT | UP_TO_DATE);
        if self.is_9() {
            for at in (0..PEERS).map(|peer| PEER + peer * PEER_LEN + PEER_FLAGS) {
                new.put_u32(at, self.u32(at) & !PEER_9);
            }
        }
        new
    }

    fn is_9(&self) -> bool {
        self.u32(MAGIC_AT) == MAGIC_9
    }

    fn bytes_per_bit(&self) -> u64 {
        u64::from(self.u32(BYTES_PER_BIT))
    }

    /// The number of peer slots in the bitmap (DRBD's `max-peers`).
    fn peers(&self) -> u64 {
        if self.is_9() { u64::from(self.u32(PEERS_MAX)) } else { 1 }
    }

    fn left_behind_at(&self) -> Slots {
        if self.is_9() { (PEER..HISTORY_9).step_by(PEER_LEN) } else { (BITMAP_8..HISTORY_8).step_by(8) }
    }

    fn history_at(&self) -> Slots {
        let (at, len) = if self.is_9() { (HISTORY_9, HISTORY_9_LEN) } else { (HISTORY_8, HISTORY_8_LEN) };
        (at..at + len * 8).step_by(8)
    }

    fn generations(&self, slots: Slots) -> Vec<u64> {
        slots.map(|at| self.u64(at) & !WAS_PRIMARY).filter(|generation| *generation != 0).collect()
    }

    fn u64(&self, at: usize) -> u64 {
        u64::from_be_bytes(self.field(at))
    }

    fn u32(&self, at: usize) -> u32 {
        u32::from_be_bytes(self.field(at))
    }

    fn i32(&self, at: usize) -> i64 {
        i32::from_be_bytes(self.field(at)).into()
    }

    fn field<const N: usize>(&self, at: usize) -> [u8; N] {
        std::array::from_fn(|byte| self.0[at + byte])
    }

    fn put_u64(&mut self, at: usize, value: u64) {
        self.0[at..at + 8].copy_from_slice(&value.to_be_bytes());
    }

    fn put_u32(&mut self, at: usize, value: u32) {
        self.0[at..at + 4].copy_from_slice(&value.to_be_bytes());
    }
}

/// The offsets of one kind of generation field.
type Slots = std::iter::StepBy<std::ops::Range<usize>>;

impl Side {
    /// How the content of `other` relates to this side's.
    pub fn relation_of(&self, other: &Self) -> Relation {
        let (Some(mine), Some(theirs)) = (self.current, other.current) else { return Relation::Unrelated };
        let knows = |side: &Self, generation| side.earlier().any(|known| known == generation);
        match (knows(self, theirs), knows(other, mine)) {
            _ if mine == theirs => Relation::Equal,
            (true, false) => Relation::Older,
            (false, true) => Relation::Newer,
            (true, true) => Relation::Split,
            (false, false) if self.earlier().any(|known| knows(other, known)) => Relation::Split,
            (false, false) => Relation::Unrelated,
        }
    }

    fn earlier(&self) -> impl Iterator<Item = u64> {
        self.left_behind.iter().chain(&self.history).copied()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The internal superblock that `drbdmeta` creates on a device of 64 MiB. It has no agreed size yet.
    pub(crate) fn fresh(version: u32) -> Vec<u8> {
        let (magic, sectors, bitmap) = if version == 9 { (MAGIC_9, 88, -80) } else { (MAGIC_8, 80, -72) };
        let mut new = DrbdSuperblock(Box::new([0; LEN]));
        new.put_u64(CURRENT, NEVER_USED);
        new.put_u32(FLAGS, LOG_CLEAN);
        new.put_u32(MAGIC_AT, magic);
        new.put_u32(SECTORS, sectors);
        new.put_u32(LOG_AT, (-64_i32).cast_unsigned());
        new.put_u32(BITMAP_AT, i32::cast_unsigned(bitmap));
        new.put_u32(BYTES_PER_BIT, 4096);
        if version == 9 {
            new.put_u32(PEERS_MAX, 3);
        }
        new.0.to_vec()
    }

    /// A superblock that has been in use, with its current generation, its peer's generation, and one earlier
    /// generation.
    pub(crate) fn used(version: u32, current: u64, left_behind: u64, earlier: u64) -> DrbdSuperblock {
        let mut used = DrbdSuperblock::decode(&fresh(version)).unwrap().unwrap();
        used.put_u64(CURRENT, current);
        // In version 9, use the slot of the second peer.
        let at = if version == 9 { PEER + PEER_LEN } else { BITMAP_8 };
        used.put_u64(at, left_behind);
        let at = used.history_at().next().unwrap();
        used.put_u64(at, earlier);
        used.put_u32(FLAGS, CONSISTENT | UP_TO_DATE | PRIMARY);
        used.put_u64(if version == 9 { ID_9 } else { ID_8 }, 0x1d);
        used
    }

    /// The same superblock with another metadata id, as if DRBD had created the metadata again.
    pub(crate) fn with_id(mut superblock: DrbdSuperblock, id: u64) -> DrbdSuperblock {
        superblock.put_u64(if superblock.is_9() { ID_9 } else { ID_8 }, id);
        superblock
    }

    const AT: u64 = (64 << 20) - 4096;

    #[test]
    fn the_size_is_the_agreed_one_or_what_lies_before_the_metadata() {
        for (version, room) in [(8, AT - 72 * 512), (9, AT - 80 * 512)] {
            let mut found = DrbdSuperblock::decode(&fresh(version)).unwrap().unwrap();
            assert!(found.is_internal());
            assert_eq!(found.content_len(AT), Ok(Some(room)));
            found.put_u64(AGREED, 1000);
            assert_eq!(found.content_len(AT), Ok(Some(512_000)));
            found.put_u64(AGREED, room / 512 + 1);
            assert!(found.content_len(AT).is_err(), "it would reach into the metadata");
            assert!(found.content_len(4096).is_err(), "the bitmap would lie before the device");
            let peers = if version == 9 { 3 } else { 1 };
            assert_eq!(found.bitmap(AT), Some((room, 4096 * if version == 9 { 2 } else { 1 })));
            assert_eq!(found.bitmap_len(1 << 30), (1 << 30) / 4096 / 8 * peers);
        }
    }

    #[test]
    fn metadata_on_another_device_tells_the_size_only_once_it_was_in_use() {
        let mut found = DrbdSuperblock::decode(&fresh(8)).unwrap().unwrap();
        found.put_u32(LOG_AT, 8);
        found.put_u32(BITMAP_AT, 72);
        found.put_u32(SECTORS, 128 << 11);
        let mut found = DrbdSuperblock::decode(&found.0[..]).unwrap().unwrap();
        assert!(!found.is_internal());
        assert_eq!(found.content_len(0), Ok(None));
        found.put_u64(AGREED, 131_063);
        assert_eq!(found.content_len(0), Ok(Some(131_063 * 512)));
        assert_eq!(found.bitmap(128 << 20), Some(((128 << 20) + 72 * 512, ((128 << 11) - 72) * 512)));
        let equal = found.made_equal(77, 131_056 * 512);
        assert_eq!(equal.content_len(0), Ok(Some(131_063 * 512)), "the odd end is DRBD's again");
    }

    #[test]
    fn other_bytes_are_none_and_wrong_numbers_are_refused() {
        assert_eq!(DrbdSuperblock::decode(&[0; LEN]), Ok(None));
        assert_eq!(DrbdSuperblock::decode(&fresh(8)[..LEN - 1]), Ok(None));
        let with = |at: usize, value: u32| {
            let mut bytes = fresh(9);
            bytes[at..at + 4].copy_from_slice(&value.to_be_bytes());
            DrbdSuperblock::decode(&bytes)
        };
        for (at, value) in
            [(AGREED, 1 << 10), (BYTES_PER_BIT, 0), (BYTES_PER_BIT, 4097), (PEERS_MAX, 32), (BITMAP_AT, 0)]
        {
            assert!(with(at, value).is_err(), "{value} at {at}");
        }
        assert_eq!(with(MAGIC_AT, 0x8374_026a), Ok(None), "DRBD 0.7");
    }

    #[test]
    fn the_side_that_went_on_alone_is_newer() {
        for version in [8, 9] {
            let side = |current, left_behind, earlier| used(version, current, left_behind, earlier).side();
            let old = side(0x10, 0, 0x8);
            let new = side(0x21, 0x10, 0x8);
            assert_eq!(old.relation_of(&side(0x11, 0, 0)), Relation::Equal, "one of them was primary");
            assert_eq!((new.relation_of(&old), old.relation_of(&new)), (Relation::Older, Relation::Newer));
            let much_newer = side(0x40, 0x30, 0x10);
            assert_eq!(old.relation_of(&much_newer), Relation::Newer);
            assert_eq!(new.relation_of(&side(0x50, 0x10, 0)), Relation::Split);
            assert_eq!(new.relation_of(&side(0x60, 0, 0x70)), Relation::Unrelated);
            let never_used = DrbdSuperblock::decode(&fresh(version)).unwrap().unwrap().side();
            assert_eq!(never_used.relation_of(&never_used), Relation::Unrelated);
        }
    }

    #[test]
    fn sides_that_are_given_back_are_equal_and_newer_than_all_that_were() {
        for version in [8, 9] {
            let old = used(version, 0x10, 0, 0x8);
            let new = used(version, 0x21, 0x10, 0x8);
            let back = |side: &DrbdSuperblock| side.made_equal(0x101, 32 << 20);
            let a = back(&old).side();
            let b = back(&new).side();
            assert_eq!((a.relation_of(&b), a.current), (Relation::Equal, Some(0x100)));
            assert_eq!((a.left_behind.len(), a.consistent, a.up_to_date, a.crashed), (0, true, true, false));
            assert_eq!(b.relation_of(&new.side()), Relation::Older);
            assert_eq!(b.relation_of(&old.side()), Relation::Older);
            assert_eq!(back(&new).id(), new.id());
            assert_eq!(back(&new).content_len(AT), Ok(Some(32 << 20)));
        }
    }

    proptest! {
        #[test]
        fn whatever_is_accepted_can_be_given_back(
            version in 8..10_u32,
            changes in proptest::collection::vec((0..1400_usize, any::<u8>()), 0..12),
            at in any::<u64>(),
            len in 1..1_u64 << 50,
        ) {
            let mut bytes = fresh(version);
            changes.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            if let Ok(Some(found)) = DrbdSuperblock::decode(&bytes) {
                let equal = found.made_equal(0x100, len / 4096 * 4096);
                let again = DrbdSuperblock::decode(equal.bytes()).unwrap();
                prop_assert_eq!(again.as_ref(), Some(&equal));
                prop_assert_eq!(equal.side().relation_of(&equal.side()), Relation::Equal);
                if let (Ok(Some(size)), Some((start, _))) = (found.content_len(at), found.bitmap(at)) {
                    prop_assert!(!found.is_internal() || size <= start);
                }
            }
        }
    }
}
