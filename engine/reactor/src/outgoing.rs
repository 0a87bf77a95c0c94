//! The send queue of one socket, and the message that the kernel is currently sending.
//!
//! Headers are appended to one byte vector, and block content is referenced in its buffer without a copy. One `sendmsg`
//! carries as much of both as the kernel takes. While the kernel sends a message, the ring owns that message, because
//! its memory must not move. Bytes that are pushed meanwhile go into the next message. The queue holds one reference to
//! each pushed buffer until the buffer's bytes are sent or the socket is closed.
//!
//! With TLS in userspace, the queued bytes are encrypted into records, a batch at a time, and the kernel sends the
//! records.
//!
//! Never does: system calls, or reordering. The queue has no limit of its own: the core limits what it sends to a peer,
//! and the limit on requests in flight limits the replies to a client.

use blkrepl_core::wire::BufId;
use blkrepl_tls::{PLAIN_LEN_MAX, Records, TlsError};

use crate::buffers::Buffers;

/// Most iovecs in one `sendmsg`. The kernel's own limit is 1024.
const PARTS_MAX: usize = 256;
/// Most bytes in one `sendmsg`. The call completes only when all its bytes are in the socket, so this limit lets a long
/// message release its buffers, and show progress, step by step.
const SEND_LEN_MAX: usize = 2 << 20;
/// A message of at most this many bytes is expected to fit into the socket's buffer, so that its send completes at
/// once.
const AT_ONCE_MAX: usize = 64 << 10;

/// Most TLS records encrypted for one call: few enough to be in the CPU cache when the kernel copies them.
const RECORDS_MAX: usize = 16;

/// One stretch of bytes to send.
#[derive(Clone, Copy, Debug)]
enum Segment {
    /// `head[start .. start + len]`.
    Head { start: usize, len: usize },
    /// `len` bytes at `start` of a buffer.
    Buffer { buf: BufId, start: usize, len: usize },
}

impl Segment {
    fn len(&self) -> usize {
        match *self {
            Self::Head { len, .. } | Self::Buffer { len, .. } => len,
        }
    }
}

/// A message to send, as a list of parts. The first `next` parts are already sent, and so are `skip` bytes of the
/// following part.
pub(super) struct OutgoingMessage {
    head: Vec<u8>,
    parts: Vec<Segment>,
    /// The length of all parts together.
    len: usize,
    next: usize,
    skip: usize,
    /// The number of replies in this message, for the connection's limit on unanswered requests.
    answers: u32,
    /// With TLS in userspace: encrypted records for the kernel to send, of which it has sent `sealed_sent` bytes. A
    /// part counts as sent once it is encrypted.
    sealed: Vec<u8>,
    sealed_sent: usize,
    iovecs: Vec<libc::iovec>,
    header: libc::msghdr,
}

impl OutgoingMessage {
    fn new() -> Box<Self> {
        Box::new(Self {
            head: Vec::new(),
            parts: Vec::new(),
            len: 0,
            next: 0,
            skip: 0,
            answers: 0,
            sealed: Vec::new(),
            sealed_sent: 0,
            iovecs: Vec::new(),
            header: empty_header(),
        })
    }

    fn clear(&mut self) {
        self.head.clear();
        self.parts.clear();
        self.len = 0;
        self.iovecs.clear();
        self.sealed.clear();
        self.sealed_sent = 0;
        self.next = 0;
        self.skip = 0;
        self.answers = 0;
    }

    /// Points the `msghdr` at the unsent bytes and returns its address, valid until the message is changed or dropped.
    pub(super) fn prepare(&mut self, buffers: &Buffers) -> *const libc::msghdr {
        self.iovecs.clear();
        if self.sealed.is_empty() {
            self.point_at_parts(buffers);
        } else {
            let rest = &mut self.sealed[self.sealed_sent..];
            self.iovecs.push(libc::iovec { iov_base: rest.as_mut_ptr().cast(), iov_len: rest.len() });
        }
        self.header = empty_header();
        self.header.msg_iov = self.iovecs.as_mut_ptr();
        self.header.msg_iovlen = self.iovecs.len() as _;
        &raw const self.header
    }

    /// The address and the length of what [`Self::prepare`] has pointed at, if that is one stretch of memory.
    pub(super) fn single_part(&self) -> Option<(*const u8, u32)> {
        let [part] = self.iovecs[..] else { return None };
        Some((part.iov_base.cast_const().cast(), u32::try_from(part.iov_len).ok()?))
    }

    fn point_at_parts(&mut self, buffers: &Buffers) {
        let mut skip = self.skip;
        let mut room = SEND_LEN_MAX;
        for part in self.parts[self.next..].iter().take(PARTS_MAX) {
            let start: *const u8 = match *part {
                Segment::Head { start, len } => self.head[start..start + len].as_ptr(),
                Segment::Buffer { buf, start, len } => buffers.address(buf, start, len).0,
            };
            let base = start.wrapping_add(skip).cast_mut().cast();
            let len = (part.len() - skip).min(room);
            self.iovecs.push(libc::iovec { iov_base: base, iov_len: len });
            room -= len;
            if room == 0 {
                break;
            }
            skip = 0;
        }
    }

    /// Encrypts the next parts into records and releases their buffers, unless earlier records are still unsent.
    pub(super) fn seal(&mut self, buffers: &mut Buffers, records: &mut Records) -> Result<(), TlsError> {
        if !self.sealed.is_empty() {
            return Ok(());
        }
        for _ in 0..RECORDS_MAX {
            let mut skip = self.skip;
            let mut room = PLAIN_LEN_MAX;
            records.seal(&mut self.sealed, |out| {
                for part in &self.parts[self.next..] {
                    let bytes = match *part {
                        Segment::Head { start, len } => &self.head[start + skip..start + len],
                        Segment::Buffer { buf, start, len } => &buffers.bytes(buf)[start + skip..start + len],
                    };
                    let len = bytes.len().min(room);
                    out.extend_from_slice(&bytes[..len]);
                    skip = 0;
                    room -= len;
                    if room == 0 {
                        break;
                    }
                }
            })?;
            if self.advance(PLAIN_LEN_MAX - room, buffers) {
                break;
            }
        }
        Ok(())
    }

    /// Records that the kernel has sent `sent` more bytes, of plain parts or of TLS records. True if the whole message
    /// is sent.
    fn taken(&mut self, sent: usize, buffers: &mut Buffers) -> bool {
        if self.sealed.is_empty() {
            return self.advance(sent, buffers);
        }
        self.sealed_sent += sent;
        if self.sealed_sent == self.sealed.len() {
            self.sealed.clear();
            self.sealed_sent = 0;
        }
        self.sealed.is_empty() && self.next == self.parts.len()
    }

    /// True if the message is small enough that its send is expected to complete at once.
    pub(super) fn leaves_at_once(&self) -> bool {
        self.len <= AT_ONCE_MAX
    }

    /// Advances by `sent` bytes through the parts, and releases the buffer of each completed part. True if no part is
    /// left.
    fn advance(&mut self, mut sent: usize, buffers: &mut Buffers) -> bool {
        while let Some(part) = self.parts.get(self.next) {
            let left = part.len() - self.skip;
            if sent < left {
                self.skip += sent;
                return false;
            }
            sent -= left;
            if let Segment::Buffer { buf, .. } = *part {
                buffers.release(buf);
            }
            self.next += 1;
            self.skip = 0;
        }
        assert_eq!(sent, 0, "the kernel sent more than it was given");
        true
    }

    /// Discards the unsent parts of the message, and releases their buffers.
    pub(super) fn abandon(&mut self, buffers: &mut Buffers) {
        for part in &self.parts[self.next..] {
            if let Segment::Buffer { buf, .. } = *part {
                buffers.release(buf);
            }
        }
        self.clear();
    }
}

fn empty_header() -> libc::msghdr {
    // SAFETY: `msghdr` has only integers and pointers, for which zero is valid. (A struct literal is impossible,
    // because musl's `msghdr` has private fields.)
    unsafe { std::mem::zeroed() }
}

/// The send queue of one socket.
pub(super) struct Outgoing {
    gathering: Box<OutgoingMessage>,
    /// An empty message for reuse. `None` while one message is in the kernel and the other collects new bytes.
    spare: Option<Box<OutgoingMessage>>,
    in_kernel: bool,
}

/// The state of a message after a send has completed.
pub(super) struct AfterSend {
    /// The message, if it has unsent bytes. The caller must submit it again.
    pub(super) rest: Option<Box<OutgoingMessage>>,
    /// The number of replies that have now been sent completely.
    pub(super) answers: u32,
}

impl Outgoing {
    pub(super) fn new() -> Self {
        Self { gathering: OutgoingMessage::new(), spare: Some(OutgoingMessage::new()), in_kernel: false }
    }

    /// Queues the bytes that `write` appends to the given vector.
    pub(super) fn push_head<R>(&mut self, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let message = &mut self.gathering;
        let before = message.head.len();
        let result = write(&mut message.head);
        let added = message.head.len() - before;
        message.len += added;
        match message.parts.last_mut() {
            _ if added == 0 => {}
            Some(Segment::Head { len, .. }) => *len += added,
            _ => message.parts.push(Segment::Head { start: before, len: added }),
        }
        result
    }

    /// Queues `len` bytes at offset `start` of a buffer, and holds a reference to the buffer until they are sent.
    pub(super) fn push_buffer(&mut self, buffers: &mut Buffers, buf: BufId, start: usize, len: usize) {
        let _checked = buffers.address(buf, start, len);
        if len > 0 {
            buffers.retain(buf);
            self.gathering.len += len;
            self.gathering.parts.push(Segment::Buffer { buf, start, len });
        }
    }

    /// Counts one more reply in the queued message, for [`AfterSend::answers`].
    pub(super) fn count_answer(&mut self) {
        self.gathering.answers += 1;
    }

    /// The next message to submit, if anything is queued and no message is in the kernel.
    pub(super) fn take(&mut self) -> Option<Box<OutgoingMessage>> {
        if self.in_kernel || self.gathering.parts.is_empty() {
            return None;
        }
        self.in_kernel = true;
        let next = self.spare.take().unwrap_or_else(OutgoingMessage::new);
        Some(std::mem::replace(&mut self.gathering, next))
    }

    /// The number of queued bytes, without those of the message in the kernel.
    pub(super) fn queued_len(&self) -> usize {
        self.gathering.len
    }

    /// True while a message is in the kernel.
    pub(super) fn is_sending(&self) -> bool {
        self.in_kernel
    }

    /// Appends the queued bytes to `out`, and takes them off the queue.
    pub(super) fn move_queued(&mut self, buffers: &mut Buffers, out: &mut Vec<u8>) {
        for part in &self.gathering.parts {
            out.extend_from_slice(match *part {
                Segment::Head { start, len } => &self.gathering.head[start..start + len],
                Segment::Buffer { buf, start, len } => &buffers.bytes(buf)[start..start + len],
            });
        }
        self.gathering.abandon(buffers);
    }

    /// True if nothing is queued and no send is in flight.
    pub(super) fn is_idle(&self) -> bool {
        !self.in_kernel && self.gathering.parts.is_empty()
    }

    /// Handles the completion of a send in which the kernel sent `sent` bytes of `message`.
    pub(super) fn on_sent(
        &mut self,
        mut message: Box<OutgoingMessage>,
        sent: usize,
        buffers: &mut Buffers,
    ) -> AfterSend {
        assert!(self.in_kernel, "a send completed that was not under way");
        if !message.taken(sent, buffers) {
            return AfterSend { rest: Some(message), answers: 0 };
        }
        let answers = message.answers;
        message.clear();
        // Let the next message reuse the buffer for TLS records. One buffer is enough, because only one message is in
        // the kernel at a time.
        std::mem::swap(&mut message.sealed, &mut self.gathering.sealed);
        self.in_kernel = false;
        self.spare = Some(message);
        AfterSend { rest: None, answers }
    }

    /// Drops the queued message. A message in the kernel is not affected: the ring returns that message with its
    /// completion.
    pub(super) fn abandon(&mut self, buffers: &mut Buffers) {
        self.gathering.abandon(buffers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_leave_in_order_and_buffers_are_released_as_they_are_sent() {
        let mut buffers = Buffers::new(0);
        let buf = buffers.alloc(10);
        let mut queue = Outgoing::new();
        queue.push_head(|out| out.extend_from_slice(b"ab"));
        queue.push_head(|out| out.extend_from_slice(b"cd"));
        queue.push_buffer(&mut buffers, buf, 2, 8);
        queue.push_head(|out| out.push(b'z'));
        queue.count_answer();
        buffers.release(buf);
        let mut message = queue.take().unwrap();
        assert!(queue.take().is_none(), "nothing new to send");
        queue.push_head(|out| out.push(b'n'));
        assert!(queue.take().is_none(), "one message at a time");
        message.prepare(&buffers);
        assert_eq!(message.iovecs.iter().map(|v| v.iov_len).collect::<Vec<_>>(), [4, 8, 1]);
        let sent = queue.on_sent(message, 5, &mut buffers);
        let mut message = sent.rest.unwrap();
        message.prepare(&buffers);
        assert_eq!(message.iovecs.iter().map(|v| v.iov_len).collect::<Vec<_>>(), [7, 1]);
        let sent = queue.on_sent(message, 7, &mut buffers);
        assert_eq!(buffers.in_use(), 0);
        let sent = queue.on_sent(sent.rest.unwrap(), 1, &mut buffers);
        assert!(sent.rest.is_none());
        assert_eq!(sent.answers, 1);
        assert!(!queue.is_idle());
        assert!(queue.take().is_some());
    }

    #[test]
    fn a_queue_that_is_given_up_releases_its_buffers() {
        let mut buffers = Buffers::new(0);
        let buf = buffers.alloc(10);
        let mut queue = Outgoing::new();
        queue.push_buffer(&mut buffers, buf, 0, 10);
        buffers.release(buf);
        assert_eq!(buffers.in_use(), 1);
        queue.abandon(&mut buffers);
        assert_eq!(buffers.in_use(), 0);
    }
}
