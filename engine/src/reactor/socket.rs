//! A connected socket, with what was received from it and what waits to be sent: all that clients and peers have in
//! common, and the only place where the bytes of either enter or leave. So TLS is here, and nowhere else in
//! the reactor.
//!
//! Never does: looking at the bytes, or deciding when to read on.

use std::os::fd::OwnedFd;
use std::rc::Rc;

use rustix::net::{SendFlags, Shutdown};

use crate::tls::{Channel, KEY_BYTES_MAX, Protection, TlsError};
use crate::wire::BufId;

use super::buffers::Buffers;
use super::outgoing::{Message, Outgoing};
use super::ring::{Io, Span, Token};
use super::staging::Staging;

/// See the module's head.
pub(super) struct Socket {
    fd: Rc<OwnedFd>,
    protection: Protection,
    /// With kernel TLS: bytes that its key may still protect.
    key_left: u64,
    /// Why this end has shut the socket down.
    given_up: Option<TlsError>,
    pub(super) staging: Staging,
    pub(super) outgoing: Outgoing,
    receiving: bool,
    /// The last receive left something in the kernel.
    more: bool,
    /// Its owner is among those with something to send.
    listed: bool,
}

/// What a receive brought.
pub(super) struct Received {
    pub(super) len: usize,
    /// It lies in the buffer that the receive was given, not among the staged bytes.
    pub(super) direct: bool,
}

/// Why nothing more can be received.
#[derive(Debug)]
pub(super) struct Broken {
    pub(super) reason: String,
    /// The name under which it is counted, if TLS refused what came.
    pub(super) refusal: Option<&'static str>,
}

/// What a send has done.
pub(super) struct Sent {
    pub(super) len: usize,
    /// Answers that have left whole.
    pub(super) answers: u32,
    /// The message has left whole: the next one may follow.
    pub(super) whole: bool,
}

impl Socket {
    pub(super) fn new(io: &mut Io, Channel { fd, protection }: Channel) -> Self {
        Self {
            fd: Rc::new(fd),
            protection,
            key_left: KEY_BYTES_MAX,
            given_up: None,
            staging: Staging::new(&mut io.buffers),
            outgoing: Outgoing::new(),
            receiving: false,
            more: true,
            listed: false,
        }
    }

    pub(super) fn fd(&self) -> &Rc<OwnedFd> {
        &self.fd
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.receiving
    }

    /// Reads on, unless it is being read: into `direct` if that can be done, or else up to `staged_max` bytes among the
    /// staged ones.
    pub(super) fn receive(&mut self, io: &mut Io, direct: Option<Span>, staged_max: usize, token: Token) {
        if std::mem::replace(&mut self.receiving, true) {
            return;
        }
        let span = if let Protection::Records(records) = &self.protection {
            if records.is_closed() {
                // The other end may wait with its socket open. A socket that has failed ends the receive as well.
                let _failed = rustix::net::shutdown(&*self.fd, Shutdown::Read);
            }
            self.staging.room_for_records(&mut io.buffers, staged_max)
        } else {
            direct.unwrap_or_else(|| self.staging.room(&mut io.buffers, staged_max))
        };
        // Kernel TLS does not say whether it holds more.
        let empty = !self.more && !matches!(self.protection, Protection::Kernel);
        io.receive(&self.fd, span, empty, token);
    }

    /// Takes what a receive brought.
    ///
    /// # Errors
    /// The other end closed the connection (`closed` says so), or the reason why nothing more can come.
    pub(super) fn received(
        &mut self,
        buffers: &mut Buffers,
        (buf, result, more): (BufId, i32, bool),
        closed: &str,
    ) -> Result<Received, Broken> {
        (self.receiving, self.more) = (false, more);
        let refused = |error: &TlsError| Broken { reason: error.to_string(), refusal: error.reason() };
        if let Some(error) = &self.given_up {
            return Err(refused(error));
        }
        let by_kernel = matches!(self.protection, Protection::Kernel);
        let len = match usize::try_from(result) {
            Ok(len @ 1..) => len,
            Err(_) if is_no_error(result) => 0,
            Err(_) if by_kernel && -result == libc::EBADMSG => return Err(refused(&TlsError::Forged)),
            // Kernel TLS has met a record that is no data: the other end's last.
            Err(_) if !(by_kernel && -result == libc::EIO) => {
                return Err(Broken { reason: format!("receiving failed: {}", error(result)), refusal: None });
            }
            _ => return Err(Broken { reason: closed.into(), refusal: None }),
        };
        let direct = !self.staging.is(buf);
        if let Protection::Records(records) = &mut self.protection {
            self.staging.open_records(buffers, records, len).map_err(|error| refused(&error))?;
        } else if !direct {
            self.staging.filled(len);
        }
        Ok(Received { len, direct })
    }

    /// True if its owner has to be put on the list of those with something to send.
    pub(super) fn list(&mut self) -> bool {
        !std::mem::replace(&mut self.listed, true)
    }

    /// Hands what has gathered to the kernel, its owner being on no list any more. `None`: there was nothing, or the
    /// kernel has a message already. Else whether the completion will come at once.
    pub(super) fn send(&mut self, io: &mut Io, token: Token) -> Option<bool> {
        self.listed = false;
        let message = self.outgoing.take()?;
        let at_once = message.leaves_at_once();
        self.hand_over(io, message, token).then_some(at_once)
    }

    /// Gives the kernel the next bytes of a message. False if they cannot be protected: the socket is shut down then,
    /// which its owner learns by the receive or the watch that it has on it.
    fn hand_over(&mut self, io: &mut Io, mut message: Box<Message>, token: Token) -> bool {
        let protected = match &mut self.protection {
            Protection::Records(records) => message.seal(&mut io.buffers, records),
            Protection::Kernel if self.key_left == 0 => Err(TlsError::Spent),
            Protection::Kernel | Protection::None => Ok(()),
        };
        if let Err(error) = protected {
            message.abandon(&mut io.buffers);
            self.given_up = Some(error);
            let _failed = rustix::net::shutdown(&*self.fd, Shutdown::Both);
            return false;
        }
        // Kernel TLS refuses to wait for all.
        io.send(&self.fd, message, !matches!(self.protection, Protection::Kernel), token);
        true
    }

    /// Takes back what a send left of its message, and sends the rest.
    ///
    /// # Errors
    /// The reason why nothing more can be sent.
    pub(super) fn sent(
        &mut self,
        io: &mut Io,
        mut message: Box<Message>,
        result: i32,
        token: Token,
    ) -> Result<Sent, String> {
        let len = match usize::try_from(result) {
            Ok(len) => len,
            Err(_) if is_no_error(result) => 0,
            Err(_) => {
                message.abandon(&mut io.buffers);
                return Err(format!("sending failed: {}", error(result)));
            }
        };
        // Each record costs the key two blocks more.
        self.key_left = self.key_left.saturating_sub((len + len / 256 + 32) as u64);
        let left = self.outgoing.on_sent(message, len, &mut io.buffers);
        let whole = left.rest.is_none();
        if let Some(rest) = left.rest {
            self.hand_over(io, rest, token);
        }
        Ok(Sent { len, answers: left.answers, whole })
    }

    /// Gives up what was received and what waits to be sent, and ends the connection.
    pub(super) fn close(mut self, buffers: &mut Buffers) {
        let mut last = Vec::new();
        if let Protection::Records(records) = &mut self.protection
            && self.outgoing.is_idle()
            && records.seal_end(&mut last).is_ok()
        {
            // Without it a client reports an error where the connection ends in order.
            let _failed = rustix::net::send(&*self.fd, &last, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
        self.outgoing.abandon(buffers);
        self.staging.release(buffers);
        // Whatever the kernel has of this socket ends now; it may have failed already.
        let _failed = rustix::net::shutdown(&*self.fd, Shutdown::Both);
    }
}

fn is_no_error(result: i32) -> bool {
    matches!(-result, libc::EINTR | libc::EAGAIN)
}

fn error(result: i32) -> std::io::Error {
    std::io::Error::from_raw_os_error(-result)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::super::ring::Hold;
    use super::*;

    #[test]
    fn a_socket_of_kernel_tls_sends_no_more_once_its_key_is_spent() {
        let (mut io, (here, mut there)) = (Io::new(8, 0).unwrap(), UnixStream::pair().unwrap());
        let mut socket = Socket::new(&mut io, Channel { fd: here.into(), protection: Protection::Kernel });
        socket.key_left = 4;
        socket.outgoing.push_head(|out| out.extend_from_slice(b"last"));
        assert!(socket.send(&mut io, Token::Wake).is_some());
        let mut done = Vec::new();
        io.turn(Some(Duration::from_secs(10)), &mut done).unwrap();
        let Some(Hold::Message(message)) = done.pop().map(|done| done.hold) else {
            panic!("nothing was sent")
        };
        assert!(socket.sent(&mut io, message, 4, Token::Wake).unwrap().whole);
        socket.outgoing.push_head(|out| out.extend_from_slice(b"more"));
        assert!(socket.send(&mut io, Token::Wake).is_none());
        let mut got = String::new();
        there.read_to_string(&mut got).unwrap();
        assert_eq!(got, "last");
        let broken = socket.received(&mut io.buffers, (BufId(0), 0, false), "closed").err().unwrap();
        assert!(broken.reason.contains("one key") && broken.refusal.is_none(), "{broken:?}");
    }
}
