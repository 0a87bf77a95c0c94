//! The receive buffer of a socket (the *staging buffer*), which holds received bytes until they are parsed.
//!
//! Headers and small bodies are parsed in place or copied out; what remains of a large body is received straight into
//! its own buffer by the caller, which does so only while the staging buffer is empty.
//!
//! With TLS in userspace, all bytes pass through the staging buffer. Records are decrypted in place, and their data is
//! appended to the unparsed bytes.
//!
//! Never does: system calls, or interpreting bytes.

use std::ops::Range;

use blkrepl_core::wire::BufId;
use blkrepl_tls::{RECORD_LEN_MAX, Records, TlsError};

use crate::buffers::Buffers;
use crate::ring::Span;

/// Size of a staging buffer. It must hold 32 write requests of 4 KiB, so that one receive can fetch them all.
pub(super) const STAGING_LEN: usize = 256 << 10;
/// The part of a staging buffer that is used when a volume has many connections, to keep resident memory small.
pub(super) const SHARED_LEN: usize = 64 << 10;
/// If at least this many bytes of a body are still to come, they are received straight into the body's own buffer.
const DIRECT_MIN: usize = 32 << 10;

/// After a body of at least this many bytes, the next receive is limited to [`SHORT_LEN`]. If another large body
/// follows, most of it is then received straight into its own buffer, without a copy.
const LARGE_MIN: usize = 2 * DIRECT_MIN;
/// Length of the short receive that follows a large body.
const SHORT_LEN: usize = 4096;

const _: () = assert!(2 * RECORD_LEN_MAX < SHARED_LEN / 4 * 3);

/// Bytes `start .. end` of the buffer are received and not yet consumed.
pub(super) struct Staging {
    buf: BufId,
    start: usize,
    end: usize,
    /// With TLS: the received part of an incomplete record, at or after `end`.
    sealed: Range<usize>,
    /// The most recent body had at least [`LARGE_MIN`] bytes.
    after_large: bool,
}

impl Staging {
    /// Allocates an empty staging buffer. The caller must free it with [`Self::release`].
    pub(super) fn new(buffers: &mut Buffers) -> Self {
        Self { buf: buffers.alloc_lasting(STAGING_LEN), start: 0, end: 0, sealed: 0..0, after_large: false }
    }

    /// True if `buf` is this buffer.
    pub(super) fn is(&self, buf: BufId) -> bool {
        self.buf == buf
    }

    /// The unparsed bytes.
    pub(super) fn bytes<'a>(&self, buffers: &'a Buffers) -> &'a [u8] {
        &buffers.bytes(self.buf)[self.start..self.end]
    }

    /// Number of unparsed bytes.
    pub(super) fn len(&self) -> usize {
        self.end - self.start
    }

    /// Removes the first `len` unparsed bytes.
    pub(super) fn consume(&mut self, len: usize) {
        assert!(len <= self.len(), "consumed {len} of {} bytes", self.len());
        self.start += len;
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        }
    }

    /// Moves up to `len` unparsed bytes to offset `at` of the buffer `to`. Returns the number of bytes moved.
    pub(super) fn move_to(&mut self, buffers: &mut Buffers, len: usize, to: BufId, at: usize) -> usize {
        let len = len.min(self.len());
        buffers.copy(self.buf, self.start, len, to, at);
        self.consume(len);
        len
    }

    /// Records the length of the body that follows the header just parsed. The length decides how the next receives are
    /// made.
    pub(super) fn expect_body(&mut self, len: usize) {
        self.after_large = len >= LARGE_MIN;
    }

    /// True if the remaining `left` bytes of a body should be received straight into the body's own buffer.
    pub(super) fn bypass(&self, left: usize) -> bool {
        left >= DIRECT_MIN || self.after_large
    }

    /// The span for the next receive: the free space in the buffer's first `most` bytes, limited to [`SHORT_LEN`] after
    /// a large body. If less than a quarter of `most` is free, the unparsed bytes are first moved to the front.
    pub(super) fn room(&mut self, buffers: &mut Buffers, most: usize) -> Span {
        if self.end + most / 4 > most {
            buffers.bytes_mut(self.buf).copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        assert!(self.end < most, "a header never fills the staging buffer");
        let room = most - self.end;
        let len = if self.after_large && self.len() == 0 { room.min(SHORT_LEN) } else { room };
        Span { buf: self.buf, start: self.end, len }
    }

    /// Notes that `len` more bytes were received.
    pub(super) fn filled(&mut self, len: usize) {
        self.end += len;
        assert!(self.end <= STAGING_LEN, "more was received than there was room for");
    }

    /// Like [`Self::room`], but for a socket that receives TLS records.
    pub(super) fn room_for_records(&mut self, buffers: &mut Buffers, most: usize) -> Span {
        if self.sealed.is_empty() {
            self.sealed = self.end..self.end;
        }
        if self.sealed.end + most / 4 > most {
            let bytes = buffers.bytes_mut(self.buf);
            bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            bytes.copy_within(self.sealed.clone(), self.end);
            self.sealed = self.end..self.end + self.sealed.len();
        }
        assert!(self.sealed.end < most, "a header and a record never fill the staging buffer");
        Span { buf: self.buf, start: self.sealed.end, len: most - self.sealed.end }
    }

    /// Like [`Self::filled`], but for TLS records: decrypts each record that has arrived completely.
    pub(super) fn open_records(
        &mut self,
        buffers: &mut Buffers,
        records: &mut Records,
        len: usize,
    ) -> Result<(), TlsError> {
        self.sealed.end += len;
        let bytes = &mut buffers.bytes_mut(self.buf)[..self.sealed.end];
        while let Some(opened) = records.open(&mut bytes[self.end..], self.sealed.start - self.end)? {
            self.end += opened.len;
            self.sealed.start += opened.record_len;
        }
        Ok(())
    }

    /// Releases the reference to the buffer. A receive in flight keeps its own reference.
    pub(super) fn release(self, buffers: &mut Buffers) {
        buffers.release(self.buf);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_moves_to_the_front_before_room_is_short() {
        let mut buffers = Buffers::new(0);
        let mut staging = Staging::new(&mut buffers);
        // The connection filled its whole staging buffer, and is then limited to `SHARED_LEN`, as when many others
        // connect.
        staging.filled(STAGING_LEN - 100);
        staging.consume(STAGING_LEN - 140);
        buffers.bytes_mut(staging.buf)[STAGING_LEN - 140..STAGING_LEN - 100].fill(9);
        let room = staging.room(&mut buffers, SHARED_LEN);
        assert_eq!((room.start, room.len), (40, SHARED_LEN - 40));
        assert_eq!(staging.bytes(&buffers), [9; 40]);
        for _ in 0..100 {
            let room = staging.room(&mut buffers, SHARED_LEN);
            assert!(room.start + room.len <= SHARED_LEN && room.len >= SHARED_LEN / 4);
            staging.filled(1000);
            staging.consume(1000);
            assert_eq!(staging.len(), 40);
        }
        let room = staging.room(&mut buffers, STAGING_LEN);
        assert_eq!(room.start + room.len, STAGING_LEN);
    }
}
