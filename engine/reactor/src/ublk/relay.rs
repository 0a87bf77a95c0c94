//! Passes the requests of a queue to a socket, and the replies back.

use std::os::fd::OwnedFd;

use blkrepl_tls::{Channel, Protection};

use super::tags::Tags;
use crate::client::{FrontOp, FrontRequest, RelayCodec};
use crate::ring::{Hold, Io, QueueEvent, RingCompletion, RingToken};
use crate::socket::Socket;
use crate::staging::STAGING_LEN;

/// No further write is copied out of the kernel while so many bytes wait for the socket.
const QUEUED_LEN_MAX: usize = 1 << 20;

pub(super) struct Relay {
    socket: Socket,
    codec: RelayCodec,
    /// Tells this relay's completions from those of its predecessors.
    pub(super) event: QueueEvent,
    /// The read whose data is arriving, and how many bytes it has got.
    reading: Option<(FrontRequest, u64)>,
}

impl Relay {
    pub(super) fn new(io: &mut Io, fd: OwnedFd, codec: RelayCodec, event: QueueEvent) -> Self {
        Self {
            socket: Socket::new(io, Channel { fd, protection: Protection::None }),
            codec,
            event,
            reading: None,
        }
    }

    /// Sends the waiting requests, and keeps a receive in flight. `None` if the relay has to end.
    pub(super) fn pump(&mut self, io: &mut Io, tags: &mut Tags) -> Option<()> {
        let outgoing = &mut self.socket.outgoing;
        while outgoing.queued_len() < QUEUED_LEN_MAX
            && let Some(request) = tags.take()
        {
            outgoing.push_head(|out| (self.codec.put_request)(&request, out));
            if request.op == FrontOp::Write {
                let buf = io.buffers.alloc(request.len as usize);
                let is_whole = tags.copy_out(request.handle, io.buffers.bytes_mut(buf));
                outgoing.push_buffer(&mut io.buffers, buf, 0, request.len as usize);
                io.buffers.release(buf);
                is_whole.then_some(())?;
            }
        }
        self.socket.send(io, RingToken::Queue(self.event));
        self.socket.receive(io, None, STAGING_LEN, RingToken::Queue(self.event));
        Some(())
    }

    /// Takes a completed send or receive. `None` if the relay has to end.
    pub(super) fn complete(&mut self, io: &mut Io, tags: &mut Tags, done: RingCompletion) -> Option<()> {
        match done.hold {
            Hold::Message(message) => self.socket.sent(io, message, done.result, done.token).ok().map(drop),
            Hold::Buffer(buf) => {
                let received = self.socket.received(&mut io.buffers, (buf, done.result, done.more), "");
                io.buffers.release(buf);
                received.ok().and_then(|_| self.take_replies(io, tags))
            }
            Hold::Nothing | Hold::Word(_) => None,
        }
    }

    fn take_replies(&mut self, io: &Io, tags: &mut Tags) -> Option<()> {
        loop {
            let bytes = self.socket.staging.bytes(&io.buffers);
            let used = match self.reading {
                Some((read, got)) if got == read.len => {
                    tags.answer(read.handle, true);
                    self.reading = None;
                    0
                }
                Some((read, got)) if !bytes.is_empty() => {
                    let len = bytes.len().min((read.len - got) as usize);
                    tags.copy_in(read.handle, got, &bytes[..len]).then_some(())?;
                    self.reading = Some((read, got + len as u64));
                    len
                }
                None if bytes.len() >= self.codec.reply_len => {
                    let (handle, is_done) = (self.codec.parse_reply)(&bytes[..self.codec.reply_len])?;
                    match tags.taken(handle)? {
                        read if is_done && read.op == FrontOp::Read => self.reading = Some((read, 0)),
                        _ => tags.answer(handle, is_done),
                    }
                    self.codec.reply_len
                }
                _ => return Some(()),
            };
            self.socket.staging.consume(used);
        }
    }

    pub(super) fn close(self, io: &mut Io) {
        self.socket.close(&mut io.buffers);
    }
}
