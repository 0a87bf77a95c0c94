//! The file `NAME.sums` beside an image: which blocks the image has itself, and the hash of each.
//!
//! The file is a row of records of 32 bytes: the hashes, then the extents, then a trailer. Each page of 127 records
//! ends with a hash of its own, so that a reader can trust a page without reading the others.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use blkrepl_core::types::VOLUME_SIZE_MAX;

use crate::Damage;
use crate::hash::{BLOCK, ContentHash};
use crate::manifest::Image;

const RECORD: usize = 32;
const PAGE_RECORDS: u64 = 127;
const PAGE: u64 = (PAGE_RECORDS + 1) * RECORD as u64;
/// The first half of the trailer.
const MAGIC: [u64; 2] = [u64::from_le_bytes(*b"blkrepl "), u64::from_le_bytes(*b"sums 1\0\0")];

type Record = [u8; RECORD];

/// Blocks that an image does not take from its base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) range: Range<u64>,
    /// The number of the first block's hash; `None` for zeroes.
    pub(crate) first: Option<u64>,
}

/// Where sums lie: in their own file, or in a temporary file with those of other images.
#[derive(Clone)]
struct Place {
    file: Rc<File>,
    start: u64,
    /// The name of the image.
    image: String,
    key: [u8; 32],
}

impl Place {
    fn new(file: Rc<File>, start: u64, image: &Image) -> Self {
        let key = blake3::hash(&[&image.id.0.to_le_bytes(), image.file.as_bytes()].concat()).into();
        Self { file, start, image: image.file.clone(), key }
    }

    fn seal(&self, page: u64, records: &[Record]) -> Record {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&page.to_le_bytes()).update(records.as_flattened()).finalize().into()
    }

    fn damage(&self) -> Damage {
        Damage(format!("{}.sums is damaged", self.image))
    }
}

fn encode(numbers: [u64; 4]) -> Record {
    let mut record = [0; RECORD];
    record.copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
    record
}

fn decode(record: Record) -> [u64; 4] {
    std::array::from_fn(|at| u64::from_le_bytes(record.as_chunks().0[at]))
}

/// Takes the blocks of an image in ascending order.
pub(crate) struct SumsWriter {
    place: Place,
    page: Vec<Record>,
    records: u64,
    extents: Vec<Extent>,
}

impl SumsWriter {
    /// Writes at the end of `file`.
    pub(crate) fn new(file: Rc<File>, image: &Image) -> io::Result<Self> {
        let start = file.metadata()?.len();
        Ok(Self { place: Place::new(file, start, image), page: Vec::new(), records: 0, extents: Vec::new() })
    }

    pub(crate) fn add_zeroes(&mut self, range: Range<u64>) {
        self.add(Extent { range, first: None });
    }

    pub(crate) fn add_data(&mut self, offset: u64, hashes: &[ContentHash]) -> io::Result<()> {
        self.add(Extent { range: offset..offset + hashes.len() as u64 * BLOCK, first: Some(self.records) });
        hashes.iter().try_for_each(|hash| self.push((*hash).into()))
    }

    fn add(&mut self, extent: Extent) {
        match self.extents.last_mut() {
            Some(last)
                if last.range.end == extent.range.start && last.first.is_some() == extent.first.is_some() =>
            {
                last.range.end = extent.range.end;
            }
            _ => self.extents.push(extent),
        }
    }

    fn push(&mut self, record: Record) -> io::Result<()> {
        self.page.push(record);
        self.records += 1;
        if self.records.is_multiple_of(PAGE_RECORDS) { self.end_page() } else { Ok(()) }
    }

    fn end_page(&mut self) -> io::Result<()> {
        let number = (self.records - 1) / PAGE_RECORDS;
        let mut page = std::mem::take(&mut self.page);
        page.push(self.place.seal(number, &page));
        self.place.file.write_all_at(page.as_flattened(), self.place.start + number * PAGE)
    }

    /// Ends the file, and reads it back.
    pub(crate) fn finish(mut self) -> Result<Sums> {
        let hashes = self.records;
        let extents = std::mem::take(&mut self.extents);
        for Extent { range, first } in &extents {
            self.push(encode([range.start, range.end - range.start, first.is_some().into(), 0]))?;
        }
        self.push(encode([MAGIC[0], MAGIC[1], hashes, extents.len() as u64]))?;
        if !self.page.is_empty() {
            self.end_page()?;
        }
        Sums::load(self.place, self.records)
    }
}

/// The sums of one image. Reading them fails with [`Damage`] if they are not what was written.
pub(crate) struct Sums {
    place: Place,
    records: u64,
    /// Ascending, and without overlaps.
    pub(crate) extents: Vec<Extent>,
    /// The page that was read last, with its number.
    page: RefCell<Option<(u64, Vec<Record>)>>,
}

impl Sums {
    pub(crate) fn open(file: File, image: &Image) -> Result<Self> {
        let len = file.metadata()?.len();
        let place = Place::new(Rc::new(file), 0, image);
        ensure!(len.is_multiple_of(RECORD as u64), place.damage());
        Self::load(place, len / RECORD as u64 - len.div_ceil(PAGE))
    }

    fn load(place: Place, records: u64) -> Result<Self> {
        let damage = place.damage();
        let mut sums = Self { place, records, extents: Vec::new(), page: RefCell::default() };
        let last = records.checked_sub(1).ok_or_else(|| damage.clone())?;
        let [magic @ .., hashes, extents] = decode(sums.record(last)?);
        ensure!(magic == MAGIC && hashes.checked_add(extents) == Some(last), damage);
        let mut at = 0;
        let mut first = 0;
        for number in hashes..last {
            let [start, len, is_data, _] = decode(sums.record(number)?);
            let end = start.saturating_add(len);
            ensure!(
                at <= start && start < end && end <= VOLUME_SIZE_MAX && (start | len) % BLOCK == 0,
                damage
            );
            sums.extents.push(Extent { range: start..end, first: (is_data != 0).then_some(first) });
            at = end;
            first = if is_data == 0 { first } else { first + len / BLOCK };
        }
        ensure!(first == hashes, damage);
        Ok(sums)
    }

    fn record(&self, number: u64) -> Result<Record> {
        let page = number / PAGE_RECORDS;
        let at = (number % PAGE_RECORDS) as usize;
        let mut held = self.page.borrow_mut();
        if let Some((_, records)) = held.as_ref().filter(|(held, _)| *held == page) {
            return Ok(records[at]);
        }
        let count = (self.records - page * PAGE_RECORDS).min(PAGE_RECORDS) as usize;
        let mut records = vec![[0; RECORD]; count + 1];
        match self.place.file.read_exact_at(records.as_flattened_mut(), self.place.start + page * PAGE) {
            Err(error)
                if error.kind() == ErrorKind::UnexpectedEof || error.raw_os_error() == Some(libc::EIO) =>
            {
                return Err(self.place.damage().into());
            }
            read => read.with_context(|| format!("cannot read the sums of {}", self.place.image))?,
        }
        ensure!(records[count] == self.place.seal(page, &records[..count]), self.place.damage());
        Ok(held.insert((page, records)).1[at])
    }

    /// The hashes of the blocks of `range`, which lies in one extent of data.
    pub(crate) fn hashes(&self, range: Range<u64>) -> impl Iterator<Item = Result<ContentHash>> + '_ {
        let extent = self.extents.get(self.extents.partition_point(|extent| extent.range.end <= range.start));
        let extent =
            extent.filter(|extent| extent.range.start <= range.start && range.end <= extent.range.end);
        range.step_by(BLOCK as usize).map(move |offset| {
            let number =
                extent.and_then(|extent| Some(extent.first? + (offset - extent.range.start) / BLOCK));
            Ok(self.record(number.ok_or_else(|| self.place.damage())?)?.into())
        })
    }

    /// The ranges with data.
    pub(crate) fn data(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.extents.iter().filter(|extent| extent.first.is_some()).map(|extent| extent.range.clone())
    }

    /// The hash of all blocks of `range`, which lies in one extent of data.
    pub(crate) fn hash(&self, range: Range<u64>) -> Result<ContentHash> {
        self.hashes(range).try_fold(ContentHash::default(), |all, one| Ok(all ^ one?))
    }

    /// Reads every page.
    pub(crate) fn verify(&self) -> Result<()> {
        (0..self.records).step_by(PAGE_RECORDS as usize).try_for_each(|number| self.record(number).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::judged;

    fn writer(file: &File) -> SumsWriter {
        SumsWriter::new(Rc::new(file.try_clone().unwrap()), &Image::sample()).unwrap()
    }

    fn hashes_of(file: &File) -> Result<Vec<ContentHash>> {
        let sums = Sums::open(file.try_clone()?, &Image::sample())?;
        sums.verify()?;
        sums.data().flat_map(|range| sums.hashes(range)).collect()
    }

    /// Directories hold such files, so the format must never change.
    #[test]
    fn the_format_is_fixed() {
        let file = tempfile::tempfile().unwrap();
        let mut bytes = [0; 5 * RECORD];
        let mut sums = writer(&file);
        sums.add_data(BLOCK, &[[7; 32].into()]).unwrap();
        sums.add_zeroes(2 * BLOCK..5 * BLOCK);
        sums.finish().unwrap();
        file.read_exact_at(&mut bytes, 0).unwrap();
        let trailer = encode([MAGIC[0], MAGIC[1], 1, 2]);
        let records = [[7; 32], encode([4096, 4096, 1, 0]), encode([8192, 12288, 0, 0]), trailer].concat();
        let key = blake3::hash(&[&10u128.to_le_bytes()[..], b"db@a.qcow2"].concat());
        let seal = blake3::keyed_hash(key.as_bytes(), &[&[0; 8], &records[..]].concat());
        assert!(trailer.starts_with(b"blkrepl sums 1\0\0"));
        assert_eq!(bytes[..], [&records[..], seal.as_bytes()].concat());
    }

    proptest! {
        #[test]
        fn sums_read_back_and_any_damage_is_noticed(count in 0..300u64, at: u64, cuts: bool) {
            let file = tempfile::tempfile()?;
            let hashes = Vec::from_iter((0..count).map(|n| [n as u8; 32].into()));
            let mut sums = writer(&file);
            for (number, part) in (0..).zip(hashes.chunks(50)) {
                sums.add_data(number * 60 * BLOCK, part)?;
            }
            sums.finish().unwrap();
            prop_assert_eq!(hashes_of(&file).unwrap(), hashes);
            let at = at % file.metadata()?.len();
            let mut byte = [0];
            file.read_exact_at(&mut byte, at)?;
            if cuts { file.set_len(at - at % 32)? } else { file.write_all_at(&[byte[0] ^ 1], at)? }
            prop_assert!(judged(hashes_of(&file)).unwrap().is_err());
        }

        #[test]
        fn any_records_in_sound_pages_are_refused_or_can_be_read(
            records in vec(prop::array::uniform4(prop_oneof![0..3u64, Just(4096), any::<u64>()]), 0..4),
            hashes in 0..3u64,
        ) {
            let file = tempfile::tempfile()?;
            let mut sums = writer(&file);
            let trailer = [MAGIC[0], MAGIC[1], hashes, (records.len() as u64).wrapping_sub(hashes)];
            records.into_iter().chain([trailer]).try_for_each(|record| sums.push(encode(record)))?;
            sums.end_page()?;
            prop_assert!(judged(hashes_of(&file)).is_ok());
        }
    }
}
