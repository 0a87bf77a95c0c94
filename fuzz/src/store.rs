//! What the copier reads from a volume's store: the catalog, pages of the table, and change sets.

use blkrepl_snapshots::{Catalog, ChangeSet, decode_table_page};

use crate::Verdict;
use crate::input::{Input, put};
use crate::seeds::Seed;

const STORE: u64 = 7;
const BLOCKS: u64 = 1 << 20;
const PAGE_LEN: usize = 512;

/// A control byte, which chooses the format, and its bytes, whose checksum is made good. Holds: a catalog that is
/// accepted is written and read again as itself, and a change set stays near its volume.
pub fn snapshot_store(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    let control = input.u8();
    let mut bytes = input.rest().to_vec();
    let checksum = |parts: &[&[u8]]| {
        crc32fast::hash(&[&STORE.to_le_bytes(), &parts.concat()[..]].concat()).to_le_bytes()
    };
    match control % 3 {
        0 => {
            let head = [checksum(&[bytes.get(16..).unwrap_or_default()]), (bytes.len() as u32).to_le_bytes()];
            put(&mut bytes, 8, head.as_flattened());
            let catalog = Catalog::decode(&bytes, STORE);
            assert_eq!(
                catalog.as_ref().and_then(|catalog| Catalog::decode(&catalog.encode(STORE), STORE)),
                catalog
            );
            Verdict::of(catalog.is_some())
        }
        1 => {
            let mut page = [0; PAGE_LEN];
            put(&mut page, 0, &bytes[..bytes.len().min(PAGE_LEN)]);
            let crc = checksum(&[&[0; 4], &page[8..]]);
            put(&mut page, 4, &crc);
            Verdict::of(decode_table_page(&page, 0, STORE).is_some())
        }
        _ => {
            let mut set = ChangeSet::default();
            let mut rest = Some(&bytes[..]);
            while let Some(bytes) = rest.filter(|bytes| !bytes.is_empty()) {
                rest = set.decode_page(bytes, BLOCKS);
            }
            assert_eq!(set.next_changed(BLOCKS), None);
            Verdict::of(rest.is_some())
        }
    }
}

pub(crate) fn seeds() -> Vec<Seed> {
    let words = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
    let set = [&[1][..], &words(&[2, 0, 10, 0, 1, 0])].concat();
    let point =
        [&words(&[1, 9, 0, 0, 0, 1_800_000_000, 0, 1 << 30, 0])[..], &[1, 0], &set, &[0, 0, 3], b"mon"]
            .concat();
    let catalog = [&b"\0BRpoints"[..], &words(&[0, 0, 1, 16384, 3, 1, 1, 5, 0]), &set, &point].concat();
    let page = [&b"\x01BRtb"[..], &[0; 28], &words(&[5, 1, 2, 1, 0, 3, 3, 4])].concat();
    let runs = [&[2][..], &words(&[3]), &[2, 0, 1, 0, 4, 0, 0, 64, 255, 63]].concat();
    let bits = [&[2][..], &words(&[0]), &[0, 0], &[0x55; 4096]].concat();
    vec![("catalog", catalog), ("page", page), ("runs", runs), ("bits", bits)]
}
