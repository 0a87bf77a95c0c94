//! A connected socket with its receive buffer and its send queue, used for clients, peers and links. All network
//! traffic of the reactor passes through this module, so TLS is applied here.
//!
//! Never does: interpreting the bytes, or deciding when to receive.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use blkrepl_core::wire::BufId;
use blkrepl_tls::{Channel, KEY_BYTES_MAX, Protection, TlsError};
use rustix::net::{SendFlags, Shutdown};

use crate::buffers::Buffers;
use crate::error::ConnectionError;
use crate::outgoing::{Outgoing, OutgoingMessage};
use crate::ring::{Io, RingToken, Span};
use crate::staging::Staging;

/// A connected socket with its receive buffer, its send queue and its TLS state.
pub(super) struct Socket {
    fd: Rc<OwnedFd>,
    protection: Protection,
    /// With kernel TLS: how many more bytes may be sent before the key reaches its usage limit.
    key_left: u64,
    /// The TLS error for which this end has shut the socket down, if any.
    given_up: Option<TlsError>,
    pub(super) staging: Staging,
    pub(super) outgoing: Outgoing,
    receiving: bool,
    /// After the last receive, the socket still held data.
    more: bool,
    /// The socket's owner is on the list of connections with something to send.
    listed: bool,
}

/// The result of a receive.
pub(super) struct ReceiveResult {
    pub(super) len: usize,
    /// The bytes went straight into the caller's buffer, not into the staging buffer.
    pub(super) direct: bool,
}

/// Why nothing more can be received.
#[derive(Debug)]
pub(super) struct Broken {
    pub(super) reason: String,
    /// The name of the counter for this failure, if TLS refused the data.
    pub(super) refusal: Option<&'static str>,
}

impl From<ConnectionError> for Broken {
    fn from(error: ConnectionError) -> Self {
        Self { reason: error.to_string(), refusal: None }
    }
}

/// The result of a send.
pub(super) struct SendResult {
    pub(super) len: usize,
    /// The number of replies that have been sent completely.
    pub(super) answers: u32,
    /// The message has been sent completely, so the next message may follow.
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

    /// Starts a receive, unless one is in flight: into `direct` if possible, or else into the first `staged_max` bytes
    /// of the staging buffer.
    pub(super) fn receive(&mut self, io: &mut Io, direct: Option<Span>, staged_max: usize, token: RingToken) {
        if std::mem::replace(&mut self.receiving, true) {
            return;
        }
        let span = if let Protection::Records(records) = &self.protection {
            if records.is_closed() {
                // The other end has closed TLS but may keep its socket open, so force the receive to end. If the
                // shutdown fails, the socket is broken, which ends the receive as well.
                let _failed = rustix::net::shutdown(&*self.fd, Shutdown::Read);
            }
            self.staging.room_for_records(&mut io.buffers, staged_max)
        } else {
            direct.unwrap_or_else(|| self.staging.room(&mut io.buffers, staged_max))
        };
        // With kernel TLS, a receive does not report whether more data waits, so never assume that the socket is empty.
        let empty = !self.more && !matches!(self.protection, Protection::Kernel);
        io.receive(&self.fd, span, empty, token);
    }

    /// Handles a completed receive.
    ///
    /// # Errors
    /// The connection has failed, or the other end has closed it. In the second case the reason is the text `closed`.
    pub(super) fn received(
        &mut self,
        buffers: &mut Buffers,
        (buf, result, more): (BufId, i32, bool),
        closed: &str,
    ) -> Result<ReceiveResult, Broken> {
        self.receiving = false;
        self.more = more;
        let refused = |error: &TlsError| Broken { reason: error.to_string(), refusal: error.reason() };
        if let Some(error) = &self.given_up {
            return Err(refused(error));
        }
        let by_kernel = matches!(self.protection, Protection::Kernel);
        let len = match usize::try_from(result) {
            Ok(len @ 1..) => len,
            Err(_) if is_no_error(result) => 0,
            Err(_) if by_kernel && -result == libc::EBADMSG => return Err(refused(&TlsError::Forged)),
            // With kernel TLS, EIO means that a record other than data has arrived, such as close_notify. This is
            // treated as a close by the other end.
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
        Ok(ReceiveResult { len, direct })
    }

    /// Notes that the connection has something to send. True if the caller must add the connection to its list of
    /// connections to flush, false if the connection is on that list already.
    pub(super) fn list(&mut self) -> bool {
        !std::mem::replace(&mut self.listed, true)
    }

    /// Submits the queued message. The caller must have taken the connection off its list of connections to flush.
    /// Returns whether the send is expected to complete at once, or `None` if nothing was submitted, for example
    /// because the queue is empty or a message is still in the kernel.
    pub(super) fn send(&mut self, io: &mut Io, token: RingToken) -> Option<bool> {
        self.listed = false;
        let message = self.outgoing.take()?;
        let at_once = message.leaves_at_once();
        self.hand_over(io, message, token).then_some(at_once)
    }

    /// Submits the next bytes of a message. False if they cannot be encrypted: the socket is then shut down, and its
    /// owner notices that through its pending receive or shutdown poll.
    fn hand_over(&mut self, io: &mut Io, mut message: Box<OutgoingMessage>, token: RingToken) -> bool {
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
        // Kernel TLS refuses MSG_WAITALL.
        io.send(&self.fd, message, !matches!(self.protection, Protection::Kernel), token);
        true
    }

    /// Handles a completed send, and sends the rest of its message, if any.
    ///
    /// # Errors
    /// The reason why nothing more can be sent.
    pub(super) fn sent(
        &mut self,
        io: &mut Io,
        mut message: Box<OutgoingMessage>,
        result: i32,
        token: RingToken,
    ) -> Result<SendResult, ConnectionError> {
        let len = match usize::try_from(result) {
            Ok(len) => len,
            Err(_) if is_no_error(result) => 0,
            Err(_) => {
                message.abandon(&mut io.buffers);
                return Err(ConnectionError::Send(error(result)));
            }
        };
        // Each TLS record uses two extra cipher blocks (32 bytes) of the key's usage limit. The number of records is
        // not known here, so count one record per send and one more per 8 KiB.
        self.key_left = self.key_left.saturating_sub((len + len / 256 + 32) as u64);
        let left = self.outgoing.on_sent(message, len, &mut io.buffers);
        let whole = left.rest.is_none();
        if let Some(rest) = left.rest {
            self.hand_over(io, rest, token);
        }
        Ok(SendResult { len, answers: left.answers, whole })
    }

    /// Shuts the connection down, and drops its unparsed and unsent bytes.
    pub(super) fn close(mut self, buffers: &mut Buffers) {
        let mut last = Vec::new();
        if let Protection::Records(records) = &mut self.protection
            && self.outgoing.is_idle()
            && records.seal_end(&mut last).is_ok()
        {
            // Send TLS's close_notify. Without it, a client reports an error although the connection ends normally.
            let _failed = rustix::net::send(&*self.fd, &last, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
        self.outgoing.abandon(buffers);
        self.staging.release(buffers);
        // Ends the socket's pending operations in the kernel. An error means that the socket has failed already.
        let _failed = rustix::net::shutdown(&*self.fd, Shutdown::Both);
    }
}

/// Prepares a socket for the ring: blocking mode (the ring waits for the socket, the thread never does) and, for TCP,
/// `TCP_NODELAY` and keepalive probes.
pub(super) fn prepare_socket(socket: &OwnedFd) -> rustix::io::Result<()> {
    rustix::net::sockopt::socket_type(socket)?;
    rustix::io::ioctl_fionbio(socket, false)?;
    // This fails on a Unix socket, which needs no such option.
    let _unix = rustix::net::sockopt::set_tcp_nodelay(socket, true);
    rustix::net::sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

/// Has the kernel end a session whose other end is gone: after 10 s of silence it sends probes for another 10 s, or
/// for the volume's `peer_timeout` if that is longer. An idle volume may not ping for minutes (`roster.rs`), and the
/// kernel's probes wake no thread.
pub(super) fn watch_peer(socket: &OwnedFd, peer_timeout: Duration) {
    use rustix::net::sockopt::{set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
    const SILENCE: Duration = Duration::from_secs(10);
    const PROBES: u32 = 5;
    // This fails on a Unix socket, which needs no probes.
    let _unix = set_tcp_keepidle(socket, SILENCE)
        .and_then(|()| set_tcp_keepintvl(socket, peer_timeout.max(SILENCE) / PROBES))
        .and_then(|()| set_tcp_keepcnt(socket, PROBES));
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

    use super::*;
    use crate::ring::Hold;

    #[test]
    fn the_kernel_probes_a_silent_peer_for_at_least_the_peer_timeout() {
        use rustix::net::sockopt::{tcp_keepcnt, tcp_keepintvl};
        let socket = OwnedFd::from(std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        for (timeout, probing) in [(1, 10), (120, 120), (86_400, 86_400)] {
            watch_peer(&socket, Duration::from_secs(timeout));
            assert_eq!((tcp_keepintvl(&socket).unwrap() * tcp_keepcnt(&socket).unwrap()).as_secs(), probing);
        }
    }

    #[test]
    fn a_socket_of_kernel_tls_sends_no_more_once_its_key_is_spent() {
        let mut io = Io::new(8, 0).unwrap();
        let (here, mut there) = UnixStream::pair().unwrap();
        let mut socket = Socket::new(&mut io, Channel { fd: here.into(), protection: Protection::Kernel });
        socket.key_left = 4;
        socket.outgoing.push_head(|out| out.extend_from_slice(b"last"));
        assert!(socket.send(&mut io, RingToken::Wake).is_some());
        let mut done = Vec::new();
        io.turn(Some(Duration::from_secs(10)), &mut done).unwrap();
        let Some(Hold::Message(message)) = done.pop().map(|done| done.hold) else {
            panic!("nothing was sent")
        };
        assert!(socket.sent(&mut io, message, 4, RingToken::Wake).unwrap().whole);
        socket.outgoing.push_head(|out| out.extend_from_slice(b"more"));
        assert!(socket.send(&mut io, RingToken::Wake).is_none());
        let mut got = String::new();
        there.read_to_string(&mut got).unwrap();
        assert_eq!(got, "last");
        let broken = socket.received(&mut io.buffers, (BufId(0), 0, false), "closed").err().unwrap();
        assert!(broken.reason.contains("one key") && broken.refusal.is_none(), "{broken:?}");
    }
}
