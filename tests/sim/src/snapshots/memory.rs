//! The copier sees content as bytes, and the simulator as one tag a sector. This file translates between them.
//!
//! A tag of a client, or of a sector that a disk has falsified, becomes a sector that spells the tag. Any other sector
//! that the copier writes, such as a page of its catalog, is kept in a list, and gets the tag of its place there. So
//! the disks tear, lose and falsify the store sector by sector, as they do the volume.

use std::collections::BTreeMap;

use crate::content::{PAGE, ROT, at};

const SECTOR_LEN: usize = 512;
/// Begins a sector that spells a tag.
const SPELLED: [u8; 8] = *b"SIM TAG ";

/// Every sector that a copier has made up in a run.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    list: Vec<Vec<u8>>,
    tags: BTreeMap<Vec<u8>, u64>,
}

impl Pages {
    pub(super) fn bytes(&self, tags: &[u64]) -> Vec<u8> {
        let mut bytes = vec![0; tags.len() * SECTOR_LEN];
        for (tag, sector) in tags.iter().zip(bytes.chunks_mut(SECTOR_LEN)).filter(|(tag, _)| **tag != 0) {
            let page = (tag & (PAGE | ROT) == PAGE).then(|| self.list.get(at(tag & !PAGE))).flatten();
            match page {
                Some(page) => sector.copy_from_slice(page),
                None => sector[..16].copy_from_slice([SPELLED, tag.to_le_bytes()].as_flattened()),
            }
        }
        bytes
    }

    pub(super) fn tags(&mut self, bytes: &[u8]) -> Vec<u64> {
        assert!(bytes.len().is_multiple_of(SECTOR_LEN), "the copier writes whole sectors");
        bytes.chunks(SECTOR_LEN).map(|sector| self.tag(sector)).collect()
    }

    fn tag(&mut self, sector: &[u8]) -> u64 {
        let is_zero = |bytes: &[u8]| *bytes == [0; SECTOR_LEN][..bytes.len()];
        if is_zero(sector) {
            return 0;
        }
        if let Some((tag, rest)) = sector.strip_prefix(&SPELLED).and_then(<[u8]>::split_first_chunk)
            && is_zero(rest)
        {
            return u64::from_le_bytes(*tag);
        }
        *self.tags.entry(sector.to_vec()).or_insert_with(|| {
            self.list.push(sector.to_vec());
            PAGE | (self.list.len() as u64 - 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::tag;

    #[test]
    fn tags_and_bytes_come_back_as_they_were() {
        let mut pages = Pages::default();
        let bytes = [[7; SECTOR_LEN], [0; SECTOR_LEN], [9; SECTOR_LEN], [7; SECTOR_LEN]].concat();
        let mut tags = pages.tags(&bytes);
        assert_eq!(tags, [PAGE, 0, PAGE | 1, PAGE]);
        assert_eq!(pages.bytes(&tags), bytes);
        tags.extend([tag(3, 5), ROT, PAGE | ROT]);
        let bytes = pages.bytes(&tags);
        assert_eq!(pages.tags(&bytes), tags);
        assert_ne!(pages.bytes(&[PAGE | ROT]), pages.bytes(&[PAGE]));
    }
}
