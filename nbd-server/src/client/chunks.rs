//! Structured replies on the client's side: the chunks of reads, of errors, and of block status. Does no I/O.
//!
//! The client asks for unfragmented reads (`NBD_CMD_FLAG_DF`), so one chunk covers a whole read. No length from the
//! server sizes an allocation before [`Collected::payload_len`] has checked it.

use super::error::NbdError;
use crate::proto::{self, NbdErrno, STRUCTURED_REPLY_LEN, be16, be32, be64};

/// Longest payload of a chunk without data of a read, in bytes. The specification allows 2^20 extents of 8 bytes.
const PAYLOAD_BYTES_MAX: u32 = 4 + (8 << 20);
/// The most metadata contexts that the client selects.
const CONTEXTS_MAX: usize = 2;
/// The bit that is set in the type of every error chunk.
const TYPE_ERROR: u16 = 1 << 15;

/// Consecutive bytes of an export that have the same status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusRun {
    /// Length in bytes, never 0.
    pub len: u64,
    /// The bytes read as zeroes (`base:allocation`). Other bytes may be zeroes, too.
    pub zero: bool,
    /// The bytes were written or zeroed since the point that the client named (`qemu:dirty-bitmap:NAME`). Always true
    /// if the client named none.
    pub changed: bool,
}

/// The ids that the server gave to the selected metadata contexts.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContextIds {
    pub(super) allocation: u32,
    pub(super) changes: Option<u32>,
}

/// The header of a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chunk {
    pub(super) handle: u64,
    pub(super) is_last: bool,
    kind: u16,
    len: u32,
    /// The offset of a data chunk, which is read together with the header.
    offset: u64,
}

impl Chunk {
    /// Decodes the header that `bytes` begin with, and returns it with its length. `None` if it is not complete.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, usize)> {
        let head = bytes.first_chunk::<STRUCTURED_REPLY_LEN>()?;
        let kind = be16(head, 6);
        let handle = be64(head, 8);
        let len = be32(head, 16);
        let chunk =
            Self { handle, is_last: be16(head, 4) & proto::NBD_REPLY_FLAG_DONE != 0, kind, len, offset: 0 };
        if kind != proto::NBD_REPLY_TYPE_OFFSET_DATA || len < 8 {
            return Some((chunk, STRUCTURED_REPLY_LEN));
        }
        let offset = be64(bytes.get(..STRUCTURED_REPLY_LEN + 8)?, STRUCTURED_REPLY_LEN);
        Some((Self { offset, ..chunk }, STRUCTURED_REPLY_LEN + 8))
    }
}

/// What has arrived of the reply to one request.
#[derive(Debug, Default)]
pub(super) struct Collected {
    /// The request's offset.
    offset: u64,
    /// The length of a read; 0 for other requests.
    pub(super) read_len: u32,
    /// The data of a read. Or the payloads of block status chunks, each after its length of 4 bytes.
    data: Vec<u8>,
    statuses: usize,
    error: Option<NbdErrno>,
}

impl Collected {
    pub(super) fn new(offset: u64, read_len: u32) -> Self {
        Self { offset, read_len, ..Self::default() }
    }

    /// How many bytes follow the header of `chunk`. `None` if the request cannot be answered with this chunk.
    pub(super) fn payload_len(&self, chunk: &Chunk) -> Option<usize> {
        let lacks_data = self.read_len > 0 && self.data.is_empty();
        let fits = match chunk.kind {
            proto::NBD_REPLY_TYPE_OFFSET_DATA => {
                let is_whole = chunk.offset == self.offset && chunk.len.checked_sub(8) == Some(self.read_len);
                return (lacks_data && is_whole).then_some(self.read_len as usize);
            }
            proto::NBD_REPLY_TYPE_NONE => chunk.len == 0,
            proto::NBD_REPLY_TYPE_OFFSET_HOLE => lacks_data && chunk.len == 12,
            proto::NBD_REPLY_TYPE_BLOCK_STATUS => {
                self.read_len == 0 && self.statuses < CONTEXTS_MAX && chunk.len >= 12 && chunk.len % 8 == 4
            }
            kind => kind & TYPE_ERROR != 0 && chunk.len >= 6,
        };
        (fits && chunk.len <= PAYLOAD_BYTES_MAX).then_some(chunk.len as usize)
    }

    /// Takes the payload of a chunk that [`Self::payload_len`] has accepted. False if the chunk is wrong after all, or
    /// ends a read that has neither data nor an error.
    pub(super) fn add(&mut self, chunk: &Chunk, payload: Vec<u8>) -> bool {
        match chunk.kind {
            proto::NBD_REPLY_TYPE_NONE => {}
            proto::NBD_REPLY_TYPE_OFFSET_DATA => self.data = payload,
            proto::NBD_REPLY_TYPE_OFFSET_HOLE => {
                if (be64(&payload, 0), be32(&payload, 8)) != (self.offset, self.read_len) {
                    return false;
                }
                self.data = vec![0; self.read_len as usize];
            }
            proto::NBD_REPLY_TYPE_BLOCK_STATUS => {
                self.statuses += 1;
                self.data.extend_from_slice(&chunk.len.to_be_bytes());
                self.data.extend_from_slice(&payload);
            }
            _ => self.error = Some(NbdErrno::from_code(be32(&payload, 0)).unwrap_or(NbdErrno::Inval)),
        }
        !chunk.is_last || self.error.is_some() || self.data.len() >= self.read_len as usize
    }

    /// The outcome of the request, after its last chunk.
    pub(super) fn finish(self) -> Result<Vec<u8>, NbdErrno> {
        self.error.map_or(Ok(self.data), Err)
    }
}

/// The extents of one context in a collected block status: length and flags.
fn extents(mut collected: &[u8], id: u32) -> Option<impl Iterator<Item = (u64, u32)>> {
    loop {
        let (len, rest) = collected.split_first_chunk()?;
        let payload;
        (payload, collected) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        let (found, descriptors) = payload.split_first_chunk()?;
        if u32::from_be_bytes(*found) == id {
            return Some(
                descriptors.as_chunks::<8>().0.iter().map(|pair| (u64::from(be32(pair, 0)), be32(pair, 4))),
            );
        }
    }
}

/// Merges the contexts of a collected block status into runs, as far as all contexts reach and for at most `len` bytes.
pub(super) fn runs(collected: &[u8], ids: ContextIds, len: u64) -> Result<Vec<StatusRun>, NbdError> {
    let lacking = || NbdError::Protocol("a block status lacks a context, or has an empty extent".into());
    let mut allocation = extents(collected, ids.allocation).ok_or_else(lacking)?;
    let mut changes = ids.changes.map(|id| extents(collected, id).ok_or_else(lacking)).transpose()?;
    let mut next_change = || changes.as_mut().map_or(Some((len, proto::QEMU_STATE_DIRTY)), Iterator::next);
    let mut space = allocation.next();
    let mut change = next_change();
    let mut left = len;
    let mut runs: Vec<StatusRun> = Vec::new();
    while let (Some((space_len, space_flags)), Some((change_len, change_flags)), 1..) = (space, change, left)
    {
        let len = space_len.min(change_len).min(left);
        let zero = space_flags & proto::NBD_STATE_ZERO != 0;
        let changed = change_flags & proto::QEMU_STATE_DIRTY != 0;
        match runs.last_mut() {
            _ if len == 0 => return Err(lacking()),
            Some(last) if (last.zero, last.changed) == (zero, changed) => last.len += len,
            _ => runs.push(StatusRun { len, zero, changed }),
        }
        left -= len;
        space = if space_len > len { Some((space_len - len, space_flags)) } else { allocation.next() };
        change = if change_len > len { Some((change_len - len, change_flags)) } else { next_change() };
    }
    Ok(runs)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const IDS: ContextIds = ContextIds { allocation: 1, changes: Some(7) };

    fn chunk(kind: u16, is_last: bool, payload: &[u8]) -> Vec<u8> {
        [&proto::encode_chunk(u16::from(is_last), kind, 1, payload.len() as u32)[..], payload].concat()
    }

    fn status(id: u32, is_last: bool, extents: &[[u32; 2]]) -> Vec<u8> {
        let payload: Vec<u8> =
            [id].iter().chain(extents.as_flattened()).flat_map(|n| n.to_be_bytes()).collect();
        chunk(proto::NBD_REPLY_TYPE_BLOCK_STATUS, is_last, &payload)
    }

    /// The outcome of a request at offset 8 that is answered with `bytes`; `None` if they are refused or incomplete.
    fn collect(read_len: u32, mut bytes: &[u8]) -> Option<Result<Vec<u8>, NbdErrno>> {
        let mut collected = Collected::new(8, read_len);
        loop {
            let (chunk, used) = Chunk::decode(bytes)?;
            let payload;
            (payload, bytes) = bytes[used..].split_at_checked(collected.payload_len(&chunk)?)?;
            collected.add(&chunk, payload.to_vec()).then_some(())?;
            if chunk.is_last {
                return Some(collected.finish());
            }
        }
    }

    #[test]
    fn a_read_succeeds_only_with_one_chunk_that_covers_it() {
        let data = |offset: u64, bytes: &[u8]| {
            chunk(proto::NBD_REPLY_TYPE_OFFSET_DATA, true, &[&offset.to_be_bytes(), bytes].concat())
        };
        let hole =
            |len: u8| chunk(proto::NBD_REPLY_TYPE_OFFSET_HOLE, true, &[0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, len]);
        assert_eq!(collect(3, &data(8, b"abc")), Some(Ok(b"abc".to_vec())));
        assert_eq!(collect(3, &hole(3)), Some(Ok(vec![0; 3])));
        let error = chunk(proto::NBD_REPLY_TYPE_ERROR, true, &[0, 0, 0, 5, 0, 0]);
        assert_eq!(collect(3, &error), Some(Err(NbdErrno::Io)));
        let none = chunk(proto::NBD_REPLY_TYPE_NONE, true, &[]);
        for wrong in [data(9, b"abc"), data(8, b"ab"), hole(2), none, status(1, true, &[[3, 0]])] {
            assert_eq!(collect(3, &wrong), None);
        }
    }

    #[test]
    fn contexts_are_merged_as_far_as_both_reach() {
        let reply =
            [status(7, false, &[[5, 1], [20, 0]]), status(1, true, &[[10, 0], [10, 3], [99, 0]])].concat();
        let collected = collect(0, &reply).unwrap().unwrap();
        let said = |ids, len| -> Vec<_> {
            runs(&collected, ids, len).unwrap().iter().map(|run| (run.len, run.zero, run.changed)).collect()
        };
        assert_eq!(
            said(IDS, 50),
            [(5, false, true), (5, false, false), (10, true, false), (5, false, false)]
        );
        assert_eq!(said(ContextIds { changes: None, ..IDS }, 12), [(10, false, true), (2, true, true)]);
        assert!(runs(&collected, ContextIds { changes: Some(2), ..IDS }, 50).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn no_reply_panics_or_yields_more_than_was_asked(
            chunks in prop::collection::vec(
                (prop::sample::select(vec![0, 1, 2, 5, 5, 5, 0x8001]), any::<bool>(),
                 prop::collection::vec(prop::sample::select(vec![0u32, 1, 7, 8, u32::MAX]), 0..6)),
                1..4,
            ),
            read_len in prop::sample::select(vec![0u32, 0, 8]),
        ) {
            let words = |words: &[u32]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<u8>>();
            let bytes: Vec<u8> =
                chunks.iter().flat_map(|(kind, last, body)| chunk(*kind, *last, &words(body))).collect();
            match collect(read_len, &bytes) {
                Some(Ok(data)) if read_len > 0 => prop_assert_eq!(data.len(), 8),
                Some(Ok(data)) => {
                    prop_assert!(runs(&data, IDS, 9).unwrap_or_default().iter().map(|run| run.len).sum::<u64>() <= 9);
                }
                _ => {}
            }
        }
    }
}
