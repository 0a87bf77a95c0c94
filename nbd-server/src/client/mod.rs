//! A small NBD client: blocking calls, and a pipelined interface under them.
//!
//! Used by `blkrepl map`, `blkrepl bench` and the tests. The client runs on the calling thread, starts no thread, and
//! waits for the server only in poll(2), always with a deadline. While it waits for the socket to become writable, it
//! also receives replies, so that client and server cannot deadlock on full socket buffers.
//!
//! It never retries, reconnects or sends a request twice: after an error the caller decides, with
//! [`NbdClient::in_flight`], what to do about requests whose outcome is not known.

mod chunks;
mod error;
mod handshake;
mod relay;
mod sock;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use blkrepl_reactor::ClientSession;

use crate::proto::{self, NbdErrno, RequestHeader, SIMPLE_REPLY_LEN};
use crate::uri::NbdUri;
pub use chunks::StatusRun;
use chunks::{Chunk, Collected, ContextIds};
pub use error::{NbdError, OptionErrorKind};
pub use handshake::{ClientNegotiation, ExportFacts, Membership, WithoutTls, list_exports, places, size_of};
use sock::Ready;
pub(crate) use sock::Sock;
pub use sock::is_local;

/// While more than this many bytes are queued for sending, a further request waits instead of being queued.
const UNSENT_BYTES_MAX: usize = 64 << 20;
/// Size of the receive buffer in bytes. The data of a larger read is received straight into that read's buffer.
const STAGE_BYTES: usize = 64 << 10;

/// Time limits of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// Limit for connecting and for the whole negotiation.
    pub connect_timeout: Duration,
    /// Limit for one blocking call, and for the wait until a request can be queued.
    pub io_timeout: Duration,
}

impl Default for ClientOptions {
    /// 5 seconds to connect, 30 seconds for a call.
    fn default() -> Self {
        Self { connect_timeout: Duration::from_secs(5), io_timeout: Duration::from_secs(30) }
    }
}

/// An NBD request. Offsets and lengths are in bytes. The client does not check them against the export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// Reads a range (`NBD_CMD_READ`).
    Read {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u32,
    },
    /// Writes data (`NBD_CMD_WRITE`).
    Write {
        /// Byte offset in the export.
        offset: u64,
        /// The data to write, less than 4 GiB.
        data: &'a [u8],
        /// Force unit access: the server replies only when the data is on stable storage.
        fua: bool,
    },
    /// Makes all acknowledged writes durable (`NBD_CMD_FLUSH`).
    Flush,
    /// Discards a range (`NBD_CMD_TRIM`).
    Trim {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// Force unit access: the server replies only when the change is on stable storage.
        fua: bool,
    },
    /// Fills a range with zeroes (`NBD_CMD_WRITE_ZEROES`).
    WriteZeroes {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// Force unit access: the server replies only when the change is on stable storage.
        fua: bool,
        /// The server must keep the range allocated instead of punching a hole.
        no_hole: bool,
    },
    /// An arbitrary request header and payload, for tests of a server.
    Raw {
        /// The header's command field, valid or not.
        command: u16,
        /// The header's flags field.
        flags: u16,
        /// The header's offset field.
        offset: u64,
        /// The header's length field, which need not match `payload`.
        len: u32,
        /// The bytes to send after the header.
        payload: &'a [u8],
        /// How many bytes of data the client expects after a successful reply.
        reply_len: u32,
    },
}

/// The NBD command of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOp {
    /// [`Request::Read`].
    Read,
    /// [`Request::Write`].
    Write,
    /// [`Request::Flush`].
    Flush,
    /// [`Request::Trim`].
    Trim,
    /// [`Request::WriteZeroes`].
    WriteZeroes,
    /// [`Request::Raw`].
    Raw,
}

/// Identifies one request of an [`NbdClient`]. A client never reuses a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(pub u64);

/// An answered request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The request's handle.
    pub handle: Handle,
    /// The request's operation.
    pub op: RequestOp,
    /// The data of a read (empty for other requests), or the server's error.
    pub result: Result<Vec<u8>, NbdErrno>,
}

/// A connection to an export, in the transmission phase.
#[derive(Debug)]
pub struct NbdClient {
    sock: Sock,
    facts: ExportFacts,
    options: ClientOptions,
    /// The selected metadata contexts. With them, replies are structured.
    contexts: Option<ContextIds>,
    next: u64,
    in_flight: BTreeMap<Handle, PendingRequest>,
    /// The send queue. `out[out_at..]` is not sent yet.
    out: Vec<u8>,
    out_at: usize,
    /// The receive buffer. `stage[stage_at..stage_end]` is received but not parsed yet.
    stage: Vec<u8>,
    stage_at: usize,
    stage_end: usize,
    /// The reply whose data is being received.
    reading: Option<ReceiveState>,
    done: VecDeque<Completion>,
    /// Once the connection has ended, the reason.
    over: Option<String>,
}

#[derive(Debug)]
struct PendingRequest {
    op: RequestOp,
    reply: Collected,
}

#[derive(Debug)]
struct ReceiveState {
    handle: Handle,
    /// The chunk whose payload this is; `None` for the data of a simple reply.
    chunk: Option<Chunk>,
    data: Vec<u8>,
    got: usize,
}

/// Connects and negotiates, and returns the socket in the transmission phase. The socket is non-blocking, and on TCP
/// has `TCP_NODELAY` set.
///
/// # Errors
/// As [`NbdClient::connect`]. Also fails for a URI with TLS, for which [`ClientNegotiation::hand_over`] must be used.
pub fn connect_raw(uri: &NbdUri, options: ClientOptions) -> Result<(OwnedFd, ExportFacts), NbdError> {
    open_raw(uri, Membership::default(), options)
}

/// As [`connect_raw`], for a client that will only read. A blkrepl server then does not keep other hosts from writing
/// because of this client.
///
/// # Errors
/// As [`connect_raw`].
pub fn connect_to_read(uri: &NbdUri, options: ClientOptions) -> Result<(OwnedFd, ExportFacts), NbdError> {
    open_raw(uri, Membership { only_reads: true, ..Membership::default() }, options)
}

/// As [`connect_raw`], for a connection of a client session. Once the server accepts the connection, it starts no more
/// requests from the session's connections with a lower generation number.
///
/// # Errors
/// As for [`connect_raw`]. Also fails if the server is not a blkrepl server, and so does not support client sessions.
pub fn connect_session(
    uri: &NbdUri,
    session: ClientSession,
    options: ClientOptions,
) -> Result<(OwnedFd, ExportFacts), NbdError> {
    connect_in_tenure(uri, session, None, options)
}

/// As [`connect_session`], for a client that reconnects. `tenure` is the [`ExportFacts::tenure`] of its previous
/// connection. The server refuses the client if another client host may have written to the volume since, because the
/// client's cached data is then stale.
///
/// # Errors
/// As for [`connect_session`]; [`NbdError::Refused`] with [`OptionErrorKind::Tenure`] if the server refuses the tenure.
/// A server that does not support tenures admits the client.
pub fn connect_in_tenure(
    uri: &NbdUri,
    session: ClientSession,
    tenure: Option<u64>,
    options: ClientOptions,
) -> Result<(OwnedFd, ExportFacts), NbdError> {
    open_raw(uri, Membership { session: Some(session), tenure, only_reads: false }, options)
}

fn open_raw(
    uri: &NbdUri,
    membership: Membership,
    options: ClientOptions,
) -> Result<(OwnedFd, ExportFacts), NbdError> {
    if uri.tls.is_some() {
        return Err(NbdError::Usage(format!("{uri} needs TLS, and a bare socket has none")));
    }
    let (sock, facts) = ClientNegotiation::to(uri, options)?.go(&uri.export, membership)?;
    Ok((sock.into_channel()?.fd, facts))
}

impl NbdClient {
    /// Connects to an export with `NBD_OPT_GO`, inside TLS if the address says so.
    ///
    /// # Errors
    /// [`NbdError::Refused`] with the server's text if it does not serve the export. Any other error means that the
    /// connection, TLS or the negotiation failed.
    pub fn connect(uri: &NbdUri, options: ClientOptions) -> Result<Self, NbdError> {
        ClientNegotiation::to(uri, options)?.into_client(&uri.export, Membership::default(), options)
    }

    fn on(sock: Sock, facts: ExportFacts, options: ClientOptions, contexts: Option<ContextIds>) -> Self {
        Self {
            sock,
            facts,
            options,
            contexts,
            next: 1,
            in_flight: BTreeMap::new(),
            out: Vec::new(),
            out_at: 0,
            stage: vec![0; STAGE_BYTES],
            stage_at: 0,
            stage_end: 0,
            reading: None,
            done: VecDeque::new(),
            over: None,
        }
    }

    /// The properties of the export, as the server reported them in the negotiation.
    #[must_use]
    pub fn facts(&self) -> &ExportFacts {
        &self.facts
    }

    /// Size of the export in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.facts.size
    }

    /// Reads `buf.len()` bytes at `offset` into `buf`.
    ///
    /// # Errors
    /// [`NbdError::Server`] if the server answers with an error, and [`NbdError::Usage`] for a buffer of 4 GiB or more.
    /// Any other error ends the connection.
    pub fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), NbdError> {
        let data = self.call(Request::Read { offset, len: request_len(buf.len())? })?;
        buf.copy_from_slice(&data);
        Ok(())
    }

    /// Writes `data` at `offset`.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        self.call(Request::Write { offset, data, fua: false }).map(drop)
    }

    /// Writes `data` at `offset` with the FUA flag, so that the data is on stable storage when the call returns.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn write_fua(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        self.call(Request::Write { offset, data, fua: true }).map(drop)
    }

    /// Makes all writes durable that have been acknowledged so far, on any connection.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn flush(&mut self) -> Result<(), NbdError> {
        self.call(Request::Flush).map(drop)
    }

    /// Discards `len` bytes at `offset`.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn trim(&mut self, offset: u64, len: u32) -> Result<(), NbdError> {
        self.call(Request::Trim { offset, len, fua: false }).map(drop)
    }

    /// Writes `len` zeroes at `offset`.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn write_zeroes(&mut self, offset: u64, len: u32) -> Result<(), NbdError> {
        self.call(Request::WriteZeroes { offset, len, fua: false, no_hole: false }).map(drop)
    }

    /// The status of the bytes from `offset` on, which must lie within the export. The server decides how far the runs
    /// reach: at least one byte, and at most 1 GiB or the end of the export.
    ///
    /// # Errors
    /// As [`read`](Self::read). [`NbdError::Usage`] unless [`ClientNegotiation::into_reader`] has made this client.
    pub fn block_status(&mut self, offset: u64) -> Result<Vec<StatusRun>, NbdError> {
        let ids = self.contexts.ok_or_else(|| NbdError::Usage("no metadata context is selected".into()))?;
        let len = self.size().saturating_sub(offset).min(1 << 30) as u32;
        let command = proto::NBD_CMD_BLOCK_STATUS;
        let collected =
            self.call(Request::Raw { command, flags: 0, offset, len, payload: &[], reply_len: 0 })?;
        chunks::runs(&collected, ids, u64::from(len))
            .inspect_err(|error| drop(self.fail_text(&error.to_string())))
    }

    /// Sends one request and waits for its answer, at most [`ClientOptions::io_timeout`]. Answers to other
    /// requests that come in meanwhile are kept for [`poll`](Self::poll).
    ///
    /// # Errors
    /// As [`read`](Self::read). A time-out ends the connection, because the request may still be carried out.
    pub fn call(&mut self, request: Request<'_>) -> Result<Vec<u8>, NbdError> {
        let handle = self.submit(request)?;
        let deadline = deadline_after(self.options.io_timeout);
        loop {
            if let Some(at) = self.done.iter().position(|completion| completion.handle == handle) {
                let completion = self.done.remove(at).expect("the position was just found");
                return completion.result.map_err(NbdError::Server);
            }
            if !self.progress(deadline)? {
                return Err(self.fail_timeout("an answer"));
            }
        }
    }

    /// Sends a request, or queues it behind those that wait to be sent, and returns without waiting for its answer.
    /// Blocks only while more than 64 MiB are queued.
    ///
    /// # Errors
    /// [`NbdError::Usage`] for a write of 4 GiB or more. Any other error means that the connection has ended.
    pub fn submit(&mut self, request: Request<'_>) -> Result<Handle, NbdError> {
        self.check()?;
        let deadline = deadline_after(self.options.io_timeout);
        while self.out.len() - self.out_at > UNSENT_BYTES_MAX {
            if !self.progress(deadline)? {
                return Err(self.fail_timeout("room to send a request"));
            }
        }
        let handle = Handle(self.next);
        let (header, payload, pending) = encode(handle, request, self.contexts.is_some())?;
        self.next += 1;
        self.in_flight.insert(handle, pending);
        let sent = if self.out_at == self.out.len() { self.send_now(&header, payload) } else { 0 };
        self.out.extend_from_slice(header.get(sent..).unwrap_or_default());
        self.out.extend_from_slice(payload.get(sent.saturating_sub(header.len())..).unwrap_or_default());
        Ok(handle)
    }

    /// Returns the next answer, in the order in which the server sends them. `None` if no answer arrives within
    /// `timeout`, which may be zero. Unlike in [`call`](Self::call), a timeout does not end the connection.
    ///
    /// # Errors
    /// The connection has ended. Answers that arrived before the end are returned first.
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<Completion>, NbdError> {
        let deadline = deadline_after(timeout);
        loop {
            if let Some(completion) = self.done.pop_front() {
                return Ok(Some(completion));
            }
            self.check()?;
            if !self.progress(deadline)? {
                return Ok(None);
            }
        }
    }

    /// The handles of the unanswered requests, in ascending order. If the connection has ended, the outcome of these
    /// requests is unknown.
    pub fn in_flight(&self) -> impl ExactSizeIterator<Item = Handle> + '_ {
        self.in_flight.keys().copied()
    }

    /// Tells the server that no more requests will come (`NBD_CMD_DISC`) and waits until it has closed the
    /// connection. Answers that come in meanwhile are dropped.
    ///
    /// # Errors
    /// [`NbdError::TimedOut`] if the server does not close the connection in time.
    pub fn disconnect(mut self) -> Result<(), NbdError> {
        self.check()?;
        let disc = RequestHeader { flags: 0, command: proto::NBD_CMD_DISC, handle: 0, offset: 0, len: 0 };
        self.out.extend_from_slice(&disc.encode());
        let deadline = deadline_after(self.options.io_timeout);
        loop {
            match self.progress(deadline) {
                Ok(true) => self.done.clear(),
                Ok(false) => return Err(self.fail_timeout("the server to close the connection")),
                Err(NbdError::Disconnected(_)) => return Ok(()),
                Err(e) => return Err(e),
            }
        }
    }

    fn check(&self) -> Result<(), NbdError> {
        match &self.over {
            None => Ok(()),
            Some(reason) => Err(NbdError::Disconnected(reason.clone())),
        }
    }

    /// Sends and receives, waiting until some bytes have been transferred. Returns false if the deadline passes first.
    fn progress(&mut self, deadline: Instant) -> Result<bool, NbdError> {
        self.check()?;
        loop {
            let sent = self.send_queued();
            let answered = self.done.len();
            let received = match self.receive() {
                // The caller gets the last answers first, and the error at its next call.
                Err(NbdError::Disconnected(_)) if self.done.len() > answered => true,
                received => received?,
            };
            if sent || received {
                return Ok(true);
            }
            let want = Ready { read: true, write: self.out_at < self.out.len() || self.sock.has_unsent() };
            match self.sock.wait(want, deadline) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(e) => return Err(self.fail(&e)),
            }
        }
    }

    /// Sends as much of a request as fits without waiting, and returns the number of bytes sent. The send queue must be
    /// empty. An error is ignored here, because it shows again when the rest is sent or the next reply is awaited.
    fn send_now(&mut self, header: &[u8], payload: &[u8]) -> usize {
        self.sock.send(&[io::IoSlice::new(header), io::IoSlice::new(payload)]).unwrap_or(0)
    }

    /// Sends from the queue without waiting; true if any bytes were sent. A send error is ignored, and `receive`
    /// reports the broken connection instead, so that replies that have already arrived are not lost.
    fn send_queued(&mut self) -> bool {
        let before = self.out_at;
        let _found_by_receiving = self.sock.flush();
        while self.out_at < self.out.len() {
            match self.sock.send(&[io::IoSlice::new(&self.out[self.out_at..])]) {
                Ok(0) => break,
                Ok(sent) => self.out_at += sent,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {
                    self.out.clear();
                    self.out_at = 0;
                    return false;
                }
            }
        }
        let moved = self.out_at > before;
        if self.out_at == self.out.len() {
            self.out.clear();
            self.out_at = 0;
        } else if self.out_at > UNSENT_BYTES_MAX {
            self.out.drain(..self.out_at);
            self.out_at = 0;
        }
        moved
    }

    /// Receives and parses what has arrived, without waiting. True if any bytes were received.
    fn receive(&mut self) -> Result<bool, NbdError> {
        let mut moved = false;
        loop {
            self.consume_stage()?;
            // Large data goes straight into the read's buffer, everything else through the staging buffer.
            let room = match &mut self.reading {
                Some(reading) if reading.data.len() - reading.got >= STAGE_BYTES => {
                    &mut reading.data[reading.got..]
                }
                _ => {
                    self.stage.copy_within(self.stage_at..self.stage_end, 0);
                    self.stage_end -= self.stage_at;
                    self.stage_at = 0;
                    &mut self.stage[self.stage_end..]
                }
            };
            let direct = room.len();
            match self.sock.receive(room, false) {
                Ok(0) => return Err(self.fail_text("the server closed the connection")),
                Ok(got) => {
                    moved = true;
                    match &mut self.reading {
                        Some(reading) if reading.data.len() - reading.got >= STAGE_BYTES => {
                            reading.got += got
                        }
                        _ => self.stage_end += got,
                    }
                    // A short receive means that the socket is empty: skip the call that would return EAGAIN.
                    if got < direct {
                        self.consume_stage()?;
                        return Ok(true);
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(moved),
                Err(e) => return Err(self.fail(&e)),
            }
        }
    }

    /// Parses the bytes in the receive buffer, and queues a completion for each complete reply.
    fn consume_stage(&mut self) -> Result<(), NbdError> {
        loop {
            let staged = &self.stage[self.stage_at..self.stage_end];
            if let Some(mut reading) = self.reading.take() {
                let take = staged.len().min(reading.data.len() - reading.got);
                reading.data[reading.got..reading.got + take].copy_from_slice(&staged[..take]);
                reading.got += take;
                self.stage_at += take;
                if reading.got < reading.data.len() {
                    self.reading = Some(reading);
                    return Ok(());
                }
                self.take_payload(reading)?;
                continue;
            }
            let Some(header) = staged.first_chunk::<SIMPLE_REPLY_LEN>() else { return Ok(()) };
            let (error, handle, chunk, used) = match proto::decode_simple_reply(header) {
                Ok((error, handle)) => (error, Handle(handle), None, SIMPLE_REPLY_LEN),
                Err(proto::NBD_STRUCTURED_REPLY_MAGIC) if self.contexts.is_some() => {
                    let Some((chunk, used)) = Chunk::decode(staged) else { return Ok(()) };
                    (None, Handle(chunk.handle), Some(chunk), used)
                }
                Err(magic) => {
                    return Err(self.fail_protocol(format!("a reply begins with {magic:#010x}")));
                }
            };
            self.stage_at += used;
            let Some(PendingRequest { reply, .. }) = self.in_flight.get(&handle) else {
                return Err(self.fail_protocol(format!("a reply to request {}, which is not open", handle.0)));
            };
            // The server cannot force a large allocation: the length is that of the request, or is checked.
            let Some(len) = chunk.map_or(Some(reply.read_len as usize), |chunk| reply.payload_len(&chunk))
            else {
                return Err(self.fail_protocol(format!("a chunk that does not fit request {}", handle.0)));
            };
            match error {
                Some(errno) => self.complete(handle, |_| Err(errno)),
                None => self.reading = Some(ReceiveState { handle, chunk, data: vec![0; len], got: 0 }),
            }
        }
    }

    /// Takes the complete data of a simple reply, or the complete payload of a chunk.
    fn take_payload(
        &mut self,
        ReceiveState { handle, chunk, data, .. }: ReceiveState,
    ) -> Result<(), NbdError> {
        let Some(chunk) = chunk else {
            self.complete(handle, |_| Ok(data));
            return Ok(());
        };
        if !self.in_flight.get_mut(&handle).is_some_and(|pending| pending.reply.add(&chunk, data)) {
            return Err(self.fail_protocol(format!("the chunks do not cover request {}", handle.0)));
        }
        if chunk.is_last {
            self.complete(handle, Collected::finish);
        }
        Ok(())
    }

    fn complete(&mut self, handle: Handle, result: impl FnOnce(Collected) -> Result<Vec<u8>, NbdErrno>) {
        if let Some(PendingRequest { op, reply }) = self.in_flight.remove(&handle) {
            self.done.push_back(Completion { handle, op, result: result(reply) });
        }
    }

    fn fail(&mut self, error: &io::Error) -> NbdError {
        self.fail_text(&error.to_string())
    }

    fn fail_text(&mut self, reason: &str) -> NbdError {
        self.reading = None;
        self.sock.shutdown();
        self.over = Some(reason.to_owned());
        NbdError::Disconnected(reason.to_owned())
    }

    fn fail_timeout(&mut self, what: &'static str) -> NbdError {
        self.fail_text("a request was not answered in time");
        NbdError::TimedOut(what)
    }

    fn fail_protocol(&mut self, what: String) -> NbdError {
        self.fail_text(&what);
        NbdError::Protocol(what)
    }
}

impl AsFd for NbdClient {
    /// The socket, to wait on several clients at once. Reading from it or writing to it breaks the client.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.sock.as_fd()
    }
}

/// The time `span` from now, or a year from now if `span` would overflow the clock.
fn deadline_after(span: Duration) -> Instant {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    let now = Instant::now();
    now.checked_add(span).unwrap_or(now + YEAR)
}

fn request_len(len: usize) -> Result<u32, NbdError> {
    u32::try_from(len).map_err(|_| NbdError::Usage(format!("{len} bytes do not fit into one NBD request")))
}

/// Encodes a request. Returns its header, its payload, and what the client needs to parse its reply.
fn encode(
    handle: Handle,
    request: Request<'_>,
    is_structured: bool,
) -> Result<([u8; proto::REQUEST_LEN], &[u8], PendingRequest), NbdError> {
    let fua_flag = |fua| if fua { proto::NBD_CMD_FLAG_FUA } else { 0 };
    let mut payload: &[u8] = &[];
    let mut reply_len = 0;
    let (op, command, flags, offset, len) = match request {
        Request::Read { offset, len } => {
            reply_len = len;
            let whole = if is_structured { proto::NBD_CMD_FLAG_DF } else { 0 };
            (RequestOp::Read, proto::NBD_CMD_READ, whole, offset, len)
        }
        Request::Write { offset, data, fua } => {
            payload = data;
            (RequestOp::Write, proto::NBD_CMD_WRITE, fua_flag(fua), offset, request_len(data.len())?)
        }
        Request::Flush => (RequestOp::Flush, proto::NBD_CMD_FLUSH, 0, 0, 0),
        Request::Trim { offset, len, fua } => {
            (RequestOp::Trim, proto::NBD_CMD_TRIM, fua_flag(fua), offset, len)
        }
        Request::WriteZeroes { offset, len, fua, no_hole } => {
            let hole = if no_hole { proto::NBD_CMD_FLAG_NO_HOLE } else { 0 };
            (RequestOp::WriteZeroes, proto::NBD_CMD_WRITE_ZEROES, fua_flag(fua) | hole, offset, len)
        }
        Request::Raw { command, flags, offset, len, payload: bytes, reply_len: expected } => {
            payload = bytes;
            reply_len = expected;
            (RequestOp::Raw, command, flags, offset, len)
        }
    };
    let header = RequestHeader { flags, command, handle: handle.0, offset, len };
    Ok((header.encode(), payload, PendingRequest { op, reply: Collected::new(offset, reply_len) }))
}
