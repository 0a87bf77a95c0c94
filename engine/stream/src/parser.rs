//! Checks a stream, and takes it apart.

use std::mem;

use zstd::bulk::Decompressor;

use crate::StreamError;
use crate::header::{HEADER_LEN, Header, MAGIC};
use crate::record::{Cursor, Kind, RECORD_HEAD_LEN, RecordHead, Run};

/// A part of a stream that has passed its checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The first item.
    Header(Header),
    /// The content of a range. Only [`Item::End`] proves that the runs belong together, and that none is missing.
    Run(Run),
    /// The last item: the hash of the whole stream is right.
    End,
}

#[derive(Default)]
enum Expected {
    #[default]
    Header,
    Head,
    /// The payload of this record, and the hash that it must be if the record is the end.
    Payload(RecordHead, Option<blake3::Hash>),
    /// The stream has ended.
    Nothing,
    Failed(StreamError),
}

/// Takes the bytes of a stream in pieces of any size. It keeps at most one record.
#[derive(Default)]
pub struct Parser {
    expected: Expected,
    /// What has arrived of the expected part.
    part: Vec<u8>,
    /// The position of that part in the stream.
    at: u64,
    cursor: Cursor,
    hasher: blake3::Hasher,
    decompressor: Decompressor<'static>,
}

impl Parser {
    /// Takes bytes from the front of `input` until an item is complete. `None` means that `input` is used up.
    ///
    /// # Errors
    /// The bytes break the format. Every later call fails, too.
    pub fn next_item(&mut self, input: &mut &[u8]) -> Result<Option<Item>, StreamError> {
        loop {
            let len = match &self.expected {
                Expected::Header => HEADER_LEN,
                Expected::Head => RECORD_HEAD_LEN,
                Expected::Payload(head, _) => head.payload_len as usize,
                Expected::Nothing if input.is_empty() => return Ok(None),
                Expected::Nothing => return Err(self.fail(StreamError::Surplus(self.at))),
                Expected::Failed(error) => return Err(error.clone()),
            };
            let (taken, rest) = input.split_at(input.len().min(len - self.part.len()));
            self.part.extend_from_slice(taken);
            *input = rest;
            if self.part.len() < len {
                return Ok(None);
            }
            let part = mem::take(&mut self.part);
            let item = self.judge(part).map_err(|error| self.fail(error))?;
            self.at += len as u64;
            if item.is_some() {
                return Ok(item);
            }
        }
    }

    /// Tells the parser that no more bytes will come.
    ///
    /// # Errors
    /// The bytes so far are not one whole stream.
    pub fn finish(&self) -> Result<(), StreamError> {
        match &self.expected {
            Expected::Nothing => Ok(()),
            Expected::Failed(error) => Err(error.clone()),
            Expected::Header if self.part.is_empty() => Err(StreamError::Empty),
            Expected::Header if self.part.iter().zip(MAGIC).any(|(has, wanted)| *has != wanted) => {
                Err(StreamError::Foreign)
            }
            _ => Err(StreamError::Cut(self.at + self.part.len() as u64)),
        }
    }

    fn fail(&mut self, error: StreamError) -> StreamError {
        self.expected = Expected::Failed(error.clone());
        error
    }

    /// Checks the expected part, which is complete, and decides what comes next.
    fn judge(&mut self, part: Vec<u8>) -> Result<Option<Item>, StreamError> {
        let at = self.at;
        let damaged = |what| StreamError::Damaged { at, what };
        let item = match mem::replace(&mut self.expected, Expected::Head) {
            Expected::Header => {
                let header = Header::decode(&part)?;
                self.cursor = Cursor::new(&header);
                self.hasher.update(&part);
                Item::Header(header)
            }
            Expected::Payload(head, _) if crc32fast::hash(&part) != head.payload_crc => {
                return Err(damaged("the checksum of a record's content is wrong"));
            }
            Expected::Payload(_, Some(hash)) if hash.as_bytes()[..] != part[..] => {
                return Err(damaged("the hash of the whole stream is wrong"));
            }
            Expected::Payload(_, Some(_)) => {
                self.expected = Expected::Nothing;
                Item::End
            }
            Expected::Payload(head, None) => {
                self.hasher.update(&part);
                Item::Run(self.unpack(&head, part).ok_or_else(|| damaged("a record cannot be decompressed"))?)
            }
            Expected::Head | Expected::Nothing | Expected::Failed(_) => {
                let head = RecordHead::decode(&part).map_err(|flaw| flaw.at(at))?;
                self.cursor.pass(&head).map_err(|flaw| flaw.at(at))?;
                let hash = (head.kind == Kind::End).then(|| self.hasher.finalize());
                self.hasher.update(&part);
                self.expected = Expected::Payload(head, hash);
                return Ok(None);
            }
        };
        Ok(Some(item))
    }

    fn unpack(&mut self, head: &RecordHead, payload: Vec<u8>) -> Option<Run> {
        let RecordHead { offset, len, .. } = *head;
        let data = match head.kind {
            Kind::Zeroes => return Some(Run::Zeroes { offset, len }),
            // The head's length is checked, and bounds the output whatever the zstd frame claims.
            Kind::Compressed => self.decompressor.decompress(&payload, len as usize).ok()?,
            Kind::Plain | Kind::End => payload,
        };
        (data.len() as u64 == len).then_some(Run::Data { offset, data })
    }
}
