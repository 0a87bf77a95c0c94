//! Encodes and decodes the groups of a bitmap. Each group has two slots on disk, which are written in turn.
//!
//! The caller does the I/O. The rules are:
//! - A group is written whole, into one slot, with a sequence number higher than any in either slot. So a page that
//!   reaches the disk supersedes the other slot's page, and a page that does not reach the disk changes nothing.
//! - Pages are checked one by one. A damaged page counts as the newest, because its content is unknown. It reads as
//!   all-set, and the older page in the other slot is no substitute.
//! - A group with a damaged page counts as unsaved after it is read. Its bits are set only because of the damage, and a
//!   later read might return other content.
//! - Replica slots are reused, so each page records the epoch at which its replica got the slot. Only pages of the
//!   latest epoch in the area count. The others read as all-set, but are not damaged. So resetting a bitmap needs no
//!   write.

use super::bitmap::{Group, PagedBitmap};
use super::group::GroupBits;
use super::image::ReadAt;
use super::layout::{Area, Layout, META_GROUP_LEN, META_PAGE_LEN, PAGE_WORDS, PAGES_PER_GROUP};
use super::page::{PageAddress, PageWords, Stamp};
use crate::mutation::{Mutation, mutated};
use crate::types::{Epoch, VolumeId};
use crate::zeroes::is_zero;

/// Bytes of both slots of a group.
const PAIR_LEN: usize = 2 * META_GROUP_LEN;
/// Groups read by one call of the reader: 1 MiB.
const GROUPS_PER_READ: u32 = 128;
/// Added to the highest readable sequence number of a damaged group. The jump exceeds the number of writes in a disk's
/// life, so the next write also supersedes a damaged page that becomes readable again.
const SEQ_JUMP: u64 = 1 << 40;
/// A page with a higher sequence number was not written by blkrepl, and counts as damaged.
const SEQ_MAX: u64 = 1 << 61;

/// [`PAGES_PER_GROUP`] as a `u32`, for computing page numbers.
const PAGES_U32: u32 = 8;
/// [`META_PAGE_LEN`] as a `u64`, for computing file offsets.
const PAGE_BYTES: u64 = 512;

const _: () = assert!(PAGES_U32 as u128 == PAGES_PER_GROUP as u128);
const _: () = assert!(PAGE_BYTES as u128 == META_PAGE_LEN as u128);

/// The newest valid pages of one bitmap group, chosen from its two on-disk slots.
struct Judged {
    pages: [Option<(Epoch, PageWords)>; PAGES_PER_GROUP],
    /// The latest `since` epoch in any of the pages.
    since: Epoch,
    seq: u64,
    slots_bad: u8,
    /// For slots 0 and 1, the number of pages whose newest copy is in that slot.
    won: [u32; 2],
}

impl PagedBitmap {
    /// Returns the file offset and the bytes of the write that saves `group`. Each call takes the next sequence number
    /// and alternates between the group's two slots. The group then counts as saved, unless its other slot is damaged
    /// or was never written: in that case the group must be encoded once more.
    ///
    /// The caller must not encode a group while an earlier write of that group is in flight.
    ///
    /// # Panics
    /// If there is no such group.
    pub fn encode_group(&mut self, group: u32) -> (u64, Vec<u8>) {
        assert!(group < self.groups(), "group {group} of the {} of {}", self.area, self.groups());
        let (slot, stamp) = {
            let state = &mut self.groups[group as usize];
            state.seq += 1;
            let slot = state.slot_next;
            state.slot_next = 1 - slot;
            state.slots_bad &= !(1 << slot);
            (slot, Stamp { since: self.since, seq: state.seq })
        };
        let state = &self.groups[group as usize];
        let mut bytes = Vec::with_capacity(META_GROUP_LEN);
        for page in 0..PAGES_PER_GROUP {
            let address = self.page_address(group, slot, page);
            let words = state.bits.page(page);
            let encoded = address.encode(stamp, &words);
            assert!(address.decode(&encoded) == Some((stamp, words)), "page encodes to itself: {address:?}");
            bytes.extend_from_slice(&encoded);
        }
        if state.slots_bad == 0 {
            self.unsaved.remove(&group);
        }
        // This write has a higher sequence number than the other slot. So once it is on disk, its set bits read as set
        // even if the other slot is damaged.
        self.short.remove(&group);
        (self.place.group_offset(group, slot), bytes)
    }

    /// Reads a bitmap, and returns it with the number of damaged pages. A damaged page reads as all bits set.
    ///
    /// If both slots of a group of a *dirty* bitmap contain only zeroes, the group was never written: it reads as
    /// all-set, and is neither damaged nor unsaved. In the intent map such a group is damaged, because the whole intent
    /// map is written when the metadata is created.
    ///
    /// # Errors
    /// Only those of `read_at`.
    ///
    /// # Panics
    /// If `bits` differs from the length that `layout` gives for `area`.
    pub fn decode<E>(
        area: Area,
        bits: u64,
        volume: VolumeId,
        layout: &Layout,
        read_at: ReadAt<'_, E>,
    ) -> Result<(Self, u32), E> {
        let mut bitmap = Self::unwritten(area, bits, volume, layout, GroupBits::full);
        let groups = bitmap.groups();
        let mut damaged = 0_u32;
        let mut buffer = vec![0; PAIR_LEN * groups.min(GROUPS_PER_READ) as usize];
        let mut group = 0;
        while group < groups {
            let chunk = GROUPS_PER_READ.min(bitmap.place.adjacent(group));
            let buffer = &mut buffer[..PAIR_LEN * chunk as usize];
            read_at(bitmap.place.group_offset(group, 0), buffer)?;
            for pair in buffer.as_chunks::<PAIR_LEN>().0 {
                damaged = damaged.saturating_add(bitmap.decode_group(group, pair));
                group += 1;
            }
        }
        bitmap.count = bitmap.groups.iter().map(|g| u64::from(g.bits.count())).sum();
        Ok((bitmap, damaged))
    }

    /// Loads a group from `pair`, the bytes of its two disk slots; returns the number of damaged pages.
    fn decode_group(&mut self, group: u32, pair: &[u8]) -> u32 {
        if self.area != Area::Intent && is_zero(pair) {
            return 0;
        }
        let mut judged = self.judge(group, pair);
        if judged.since > self.since {
            self.since = judged.since;
            self.groups[..group as usize].iter_mut().for_each(Group::fill);
        }
        if mutated(Mutation::DamagedPageClean) {
            judged.pages = judged.pages.map(|page| page.or(Some((self.since, [0; PAGE_WORDS]))));
        }
        let of_latest = |(since, words)| (since == self.since).then_some(words);
        let pages = judged.pages.map(|page| page.and_then(of_latest));
        let bits = GroupBits::from_pages(self.place.bits_of(group), &pages);
        let slot_next = match judged.slots_bad {
            0b01 => 0,
            0b10 => 1,
            // Overwrite the slot that has the newest copy of fewer pages, so that another torn write destroys as few of
            // the newest copies as possible.
            _ => u8::from(judged.won[1] < judged.won[0]),
        };
        let damaged = judged.pages.iter().filter(|page| page.is_none()).count();
        let mut seq = judged.seq;
        if damaged > 0 {
            seq += SEQ_JUMP;
            self.unsaved.insert(group);
            self.short.insert(group);
        }
        self.groups[group as usize] = Group { bits, seq, slot_next, slots_bad: judged.slots_bad };
        // Not damage: the first write of a group fills one slot, and the replica may have closed before the write to
        // the second slot.
        let is_half_made = self.area != Area::Intent
            && (judged.seq, judged.slots_bad) == (1, 0b10)
            && is_zero(&pair[META_GROUP_LEN..]);
        if is_half_made { 0 } else { u32::try_from(damaged).expect("pages of a group") }
    }

    fn judge(&self, group: u32, pair: &[u8]) -> Judged {
        let pages = [None; PAGES_PER_GROUP];
        let since = Epoch(0);
        let mut judged = Judged { pages, since, seq: 0, slots_bad: 0, won: [0; 2] };
        // The intent map belongs to no replica slot, so its `since` is always 0.
        let sound =
            |stamp: &Stamp| stamp.seq <= SEQ_MAX && (self.area != Area::Intent || stamp.since == Epoch(0));
        for page in 0..PAGES_PER_GROUP {
            let read = [0_u8, 1].map(|slot| {
                let start = usize::from(slot) * META_GROUP_LEN + page * META_PAGE_LEN;
                let address = self.page_address(group, slot, page);
                address.decode(&pair[start..start + META_PAGE_LEN]).filter(|(stamp, _)| sound(stamp))
            });
            for (slot, copy) in read.iter().enumerate() {
                match copy {
                    Some((stamp, _)) => {
                        judged.seq = judged.seq.max(stamp.seq);
                        judged.since = judged.since.max(stamp.since);
                    }
                    None => judged.slots_bad |= 1 << slot,
                }
            }
            let [Some((stamp_0, words_0)), Some((stamp_1, words_1))] = read else { continue };
            // This program never writes the same stamp to both slots. With equal stamps the newer copy is unknown, so
            // the page counts as damaged.
            if stamp_0 != stamp_1 {
                let newest = usize::from(stamp_1 > stamp_0);
                judged.won[newest] += 1;
                judged.pages[page] = Some([(stamp_0.since, words_0), (stamp_1.since, words_1)][newest]);
            } else {
                judged.slots_bad = 0b11;
            }
        }
        judged
    }

    fn page_address(&self, group: u32, slot: u8, page: usize) -> PageAddress {
        let page = u32::try_from(page).expect("a page of a group");
        PageAddress {
            volume: self.volume,
            area: self.area.number(),
            slot,
            page: group * PAGES_U32 + page,
            offset: self.place.group_offset(group, slot) + u64::from(page) * PAGE_BYTES,
        }
    }
}

#[cfg(test)]
mod tests;
