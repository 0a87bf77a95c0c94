//! TLS on a blocking socket or a tokio socket. By default a stream reads no byte beyond the record that it needs, so
//! that the socket can be passed to the reactor or the kernel between two records.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use blkrepl_core::types::Fingerprint;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use crate::records::{self, HEADER_LEN};
use crate::{ANY_NODE, Expect, Handshake, Identity, PLAIN_LEN_MAX, Proof, Purpose, Records, TlsError};

/// Most bytes that one write encrypts, and the size of the receive buffer if read-ahead is on.
const BATCH_LEN: usize = 16 * PLAIN_LEN_MAX;

/// Runs a server's handshake. The caller must check the returned [`Proof`] of the client before it reads any data, and
/// must apply a timeout.
///
/// # Errors
/// The handshake failed.
pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: S,
    identity: &Identity,
    purpose: Purpose,
) -> Result<(TlsStream<S>, Proof), TlsError> {
    let mut handshake = Handshake::server(identity, purpose)?;
    shake(&mut socket, &mut handshake).await?;
    let (records, proof) = handshake.accepted()?;
    Ok((TlsStream::new(socket, records), proof))
}

/// Runs a client's handshake. The caller must set a timeout.
///
/// # Errors
/// The handshake failed, or the server is not the one that is expected.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: S,
    identity: &Identity,
    purpose: Purpose,
    expect: Expect<'_>,
) -> Result<TlsStream<S>, TlsError> {
    let mut handshake = Handshake::client(identity, purpose, expect)?;
    shake(&mut socket, &mut handshake).await?;
    Ok(TlsStream::new(socket, handshake.connected(expect)?))
}

/// Runs a client's handshake with any server. The caller must check the server's key, which is returned, before it
/// sends a secret or believes an answer, and must set a timeout.
///
/// # Errors
/// The handshake failed.
pub async fn connect_to_any<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: S,
    identity: &Identity,
) -> Result<(TlsStream<S>, Fingerprint), TlsError> {
    let mut handshake = Handshake::client(identity, Purpose::Plain, Expect::Host(ANY_NODE))?;
    shake(&mut socket, &mut handshake).await?;
    let (records, proof) = handshake.accepted()?;
    Ok((TlsStream::new(socket, records), proof.key.ok_or(TlsError::NoCertificate)?))
}

/// Like [`connect`], but on a blocking socket.
///
/// # Errors
/// As [`connect`].
pub fn connect_blocking<S: Read + Write>(
    mut socket: S,
    identity: &Identity,
    purpose: Purpose,
    expect: Expect<'_>,
) -> Result<TlsStream<S>, TlsError> {
    let mut handshake = Handshake::client(identity, purpose, expect)?;
    let mut bytes = Vec::new();
    loop {
        let mut out = Vec::new();
        let wanted = handshake.advance(&bytes, &mut out);
        let sent = socket.write_all(&out);
        bytes.resize(wanted?, 0);
        sent?;
        if bytes.is_empty() {
            return Ok(TlsStream::new(socket, handshake.connected(expect)?));
        }
        socket.read_exact(&mut bytes)?;
    }
}

async fn shake<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut S,
    handshake: &mut Handshake,
) -> Result<(), TlsError> {
    let mut bytes = Vec::new();
    loop {
        let mut out = Vec::new();
        let wanted = handshake.advance(&bytes, &mut out);
        let sent = socket.write_all(&out).await;
        bytes.resize(wanted?, 0);
        sent?;
        if bytes.is_empty() {
            return Ok(());
        }
        socket.read_exact(&mut bytes).await?;
    }
}

/// A socket with TLS. Written data may stay buffered until the next write or flush. A connection that ends without
/// `close_notify` reads as a normal end of stream: every protocol on top knows where its messages end.
#[derive(Debug)]
pub struct TlsStream<S> {
    socket: S,
    state: Box<StreamState>,
}

#[derive(Debug)]
struct StreamState {
    records: Records,
    incoming: Vec<u8>,
    /// Decrypted data in `incoming` that the caller has not read yet.
    plain: Range<usize>,
    /// The bytes after `plain` that are not decrypted yet.
    sealed: Range<usize>,
    reads_ahead: bool,
    outgoing: Vec<u8>,
    sent: usize,
    ended: bool,
}

impl<S> TlsStream<S> {
    /// Wraps a socket whose handshake is complete. `records` is the record layer from that handshake.
    pub fn new(socket: S, records: Records) -> Self {
        let incoming = Vec::new();
        let outgoing = Vec::new();
        let plain = 0..0;
        let sealed = 0..0;
        let state = StreamState {
            records,
            incoming,
            plain,
            sealed,
            reads_ahead: false,
            outgoing,
            sent: 0,
            ended: false,
        };
        Self { socket, state: Box::new(state) }
    }

    /// The underlying socket, for example to set socket options. Reading or writing it directly breaks the stream.
    pub fn socket(&self) -> &S {
        &self.socket
    }

    /// Lets later reads fetch bytes beyond the current record, which saves system calls. After such a read,
    /// [`Self::into_parts`] may fail.
    pub fn read_ahead(&mut self) {
        self.state.reads_ahead = true;
    }

    /// Returns the socket and its record layer, so that the reactor or the kernel can continue the connection.
    ///
    /// # Errors
    /// The stream still buffers data: received but not read, or written but not flushed.
    pub fn into_parts(self) -> Result<(S, Records), TlsError> {
        let state = self.state;
        if !state.plain.is_empty() || !state.sealed.is_empty() || !state.outgoing.is_empty() {
            return Err(TlsError::Protocol("data follows the negotiation before its answer"));
        }
        Ok((self.socket, state.records))
    }
}

impl StreamState {
    /// Copies decrypted data into `out`, and returns its length. `None` if more bytes must first be received into
    /// [`Self::room`].
    fn read(&mut self, out: &mut [u8]) -> io::Result<Option<usize>> {
        while self.plain.is_empty() && !self.records.is_closed() {
            let Some(opened) = self.records.open(&mut self.incoming[self.sealed.clone()], 0)? else {
                return Ok(None);
            };
            self.plain = self.sealed.start..self.sealed.start + opened.len;
            self.sealed.start += opened.record_len;
        }
        let len = out.len().min(self.plain.len());
        out[..len].copy_from_slice(&self.incoming[self.plain.start..][..len]);
        self.plain.start += len;
        Ok(Some(len))
    }

    fn room(&mut self) -> &mut [u8] {
        self.incoming.copy_within(self.sealed.clone(), 0);
        self.sealed = 0..self.sealed.len();
        let record = self.incoming[self.sealed.clone()].first_chunk().and_then(records::len_of);
        let end = if self.reads_ahead { BATCH_LEN } else { record.unwrap_or(HEADER_LEN) };
        if self.incoming.len() < end {
            self.incoming.resize(end, 0);
        }
        &mut self.incoming[self.sealed.end..end]
    }

    /// Encrypts up to [`BATCH_LEN`] bytes of `data`, and returns how many.
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = &data[..data.len().min(BATCH_LEN)];
        for part in data.chunks(PLAIN_LEN_MAX) {
            self.records.seal(&mut self.outgoing, |out| out.extend_from_slice(part))?;
        }
        Ok(data.len())
    }

    fn unsent(&self) -> Option<&[u8]> {
        Some(&self.outgoing[self.sent..]).filter(|rest| !rest.is_empty())
    }

    fn has_sent(&mut self, len: usize) -> io::Result<()> {
        if len == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.sent += len;
        if self.sent == self.outgoing.len() {
            self.outgoing.clear();
            self.sent = 0;
        }
        Ok(())
    }
}

impl<S: Read> Read for TlsStream<S> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(len) = self.state.read(out)? {
                return Ok(len);
            }
            match self.socket.read(self.state.room())? {
                0 => return Ok(0),
                len => self.state.sealed.end += len,
            }
        }
    }
}

impl<S: Write> Write for TlsStream<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.flush()?;
        self.state.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(rest) = self.state.unsent() {
            match self.socket.write(rest) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                sent => self.state.has_sent(sent?)?,
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, state } = self.get_mut();
        loop {
            if let Some(len) = state.read(out.initialize_unfilled_to(out.remaining().min(PLAIN_LEN_MAX)))? {
                out.advance(len);
                return Poll::Ready(Ok(()));
            }
            let mut room = ReadBuf::new(state.room());
            ready!(Pin::new(&mut *socket).poll_read(cx, &mut room))?;
            match room.filled().len() {
                0 => return Poll::Ready(Ok(())),
                len => state.sealed.end += len,
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Poll::Ready(self.state.write(data))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, state } = self.get_mut();
        while let Some(rest) = state.unsent() {
            let sent = ready!(Pin::new(&mut *socket).poll_write(cx, rest))?;
            state.has_sent(sent)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.state;
        if !std::mem::replace(&mut state.ended, true) {
            state.records.seal_end(&mut state.outgoing)?;
        }
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
