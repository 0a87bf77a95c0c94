//! Accept loops and the negotiation of each connection, on tokio.
//!
//! This module owns a connection from its accept to the end of its negotiation, for at most
//! [`ServerOptions::negotiation_timeout`]. Then it passes the socket to [`Admission::attach`]. It never reads a byte of
//! the transmission phase: the negotiation says how many bytes it wants, and exactly as many are read from the socket.
//!
//! At most [`ServerOptions::negotiations_max`] connections of one listener negotiate at once. At that limit the
//! listener accepts nothing until a negotiation ends or the oldest negotiation is aborted after [`CROWDED_TIMEOUT`];
//! clients wait in the kernel's backlog. So silent connections cannot keep clients out for long.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_tls::{Channel, Protection, Purpose, TlsError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::admission::ConnectionLimiter;
use crate::export::{Admission, Attached, ClientOrigin, Exports, LocalSocket};
use crate::limits::{ClientHost, ConnectionLimits, Connections};
use crate::listen::{AcceptedSocket, ListenAddr, ListenError, Listener};
use crate::misbehaviour::{CounterKind, Guest, Misbehaviour};
use crate::negotiate::{CloseReason, Negotiation, NegotiationStatus, OPTION_BYTES_MAX, Terms, Want};
use crate::session::Session;

/// Pause after a failed accept, usually for lack of file descriptors, so that the accept loop does not spin.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The negotiation timeout while the limit on negotiations is reached. A negotiation needs only a few round trips.
const CROWDED_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerOptions {
    /// Longest time from accept to the transmission phase. A client that takes longer is disconnected.
    pub negotiation_timeout: Duration,
    /// Most connections that negotiate at once, for each address that the server listens on; at least 1. At this limit,
    /// the oldest negotiation is aborted once it has lasted a second.
    pub negotiations_max: usize,
    /// A connection whose file descriptor has a higher number than this is closed at once. The kernel assigns the
    /// lowest free number, so this reserves the higher descriptors for the other needs of the process.
    pub descriptor_max: i32,
    /// Limits on open connections, including those that have been handed to a volume.
    pub connections: ConnectionLimits,
}

impl Default for ServerOptions {
    /// 10 seconds, 256 negotiations, any descriptor, and the default limits on connections.
    fn default() -> Self {
        Self {
            negotiation_timeout: Duration::from_secs(10),
            negotiations_max: 256,
            descriptor_max: i32::MAX,
            connections: ConnectionLimits::default(),
        }
    }
}

/// A running NBD server. Dropping it stops the listeners and the negotiations in progress.
#[derive(Debug)]
pub struct Server {
    stop: watch::Sender<bool>,
    loops: JoinSet<()>,
    addrs: Vec<ListenAddr>,
    watch: Arc<Misbehaviour>,
    connections: Arc<Connections>,
    negotiation_timeout: watch::Sender<Duration>,
}

impl Server {
    /// Listens on all addresses, and starts to accept connections. Must be called within a tokio runtime that has I/O
    /// and timers enabled.
    ///
    /// # Errors
    /// The first address that cannot be listened on; nothing is left listening then.
    pub async fn start(
        listen: &[ListenAddr],
        exports: Arc<dyn Exports>,
        options: ServerOptions,
    ) -> Result<Self, ListenError> {
        Self::start_on(Vec::new(), listen, exports, options).await
    }

    /// As [`start`](Self::start), and also accepts on `sockets`, which are already listening. Their socket files are
    /// never removed.
    ///
    /// # Errors
    /// As [`start`](Self::start), or one of the sockets does not listen.
    pub async fn start_on(
        sockets: Vec<OwnedFd>,
        listen: &[ListenAddr],
        exports: Arc<dyn Exports>,
        options: ServerOptions,
    ) -> Result<Self, ListenError> {
        let mut listeners = Vec::with_capacity(sockets.len() + listen.len());
        let mut addrs = Vec::with_capacity(sockets.len() + listen.len());
        for socket in sockets {
            let (listener, addr) = Listener::adopt(socket)?;
            addrs.push(addr);
            listeners.push(listener);
        }
        for addr in listen {
            let listener = Listener::bind(addr).await?;
            // A bound socket has an address. If the kernel does not report it, use the requested address.
            addrs.push(listener.addr().unwrap_or_else(|_| addr.clone()));
            listeners.push(listener);
        }
        let (stop, stopped) = watch::channel(false);
        let mut loops = JoinSet::new();
        let limiter = ConnectionLimiter::new(exports, options.connections);
        let watch = Arc::clone(limiter.watch());
        let (negotiation_timeout, timeout) = watch::channel(options.negotiation_timeout);
        for listener in listeners {
            let acceptor =
                ListenerTask { listener, limiter: limiter.clone(), options, timeout: timeout.clone() };
            loops.spawn(acceptor.run(stopped.clone()));
        }
        let connections = Arc::clone(limiter.connections());
        Ok(Self { stop, loops, addrs, watch, connections, negotiation_timeout })
    }

    /// Changes two of the [`ServerOptions`] for new connections. Open connections stay, also beyond a lower limit.
    pub fn set_limits(&self, connections: ConnectionLimits, negotiation_timeout: Duration) {
        self.connections.set_limits(connections);
        self.negotiation_timeout.send_replace(negotiation_timeout);
    }

    /// The addresses that the server listens on: first those of the inherited sockets, then those that it has bound.
    /// Ports chosen by the kernel are filled in.
    #[must_use]
    pub fn addrs(&self) -> &[ListenAddr] {
        &self.addrs
    }

    /// The server's counters of open connections, refusals and client errors.
    #[must_use]
    pub fn misbehaviour(&self) -> &Arc<Misbehaviour> {
        &self.watch
    }

    /// Stops accepting, ends negotiations under way, removes unix socket files. Connections that were handed
    /// over are not touched.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.loops.join_next().await.is_some() {}
    }
}

struct ListenerTask {
    listener: Listener,
    limiter: ConnectionLimiter,
    options: ServerOptions,
    /// The negotiation timeout that applies now.
    timeout: watch::Receiver<Duration>,
}

impl ListenerTask {
    async fn run(self, mut stopped: watch::Receiver<bool>) {
        // Dropping the set at the end aborts the negotiations that are still under way.
        let mut negotiations = JoinSet::new();
        let mut by_age: VecDeque<(Instant, ClientHost, AbortHandle)> = VecDeque::new();
        loop {
            by_age.retain(|(.., negotiation)| !negotiation.is_finished());
            let room = by_age.len() < self.options.negotiations_max.max(1);
            let oldest = by_age.front().map_or_else(Instant::now, |(since, ..)| *since);
            let accepted = tokio::select! {
                _ = stopped.wait_for(|stop| *stop) => return,
                Some(_) = negotiations.join_next(), if !negotiations.is_empty() => continue,
                () = tokio::time::sleep_until(oldest + CROWDED_TIMEOUT), if !room => {
                    if let Some((_, host, negotiation)) = by_age.pop_front() {
                        negotiation.abort();
                        self.cut_short(host);
                    }
                    continue;
                }
                accepted = self.listener.accept(), if room => accepted,
            };
            let accepted = accepted.map(|(stream, from, peer)| (stream, from, ClientHost::of(from), peer));
            match accepted {
                Ok((stream, _, host, peer)) if stream.descriptor() > self.options.descriptor_max => {
                    drop(stream);
                    self.limiter.watch().note(CounterKind::RefusedDescriptors, host, || {
                        format!(
                            "NBD client {peer} refused: too many open files; end clients or raise the limit of \
                             open files (LimitNOFILE=, ulimit -n)"
                        )
                    });
                    // Pause, so that a client that reconnects at once cannot keep this loop busy.
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
                Ok((stream, from, host, peer)) => {
                    let Some(received) = self.limiter.receive(host, &peer) else { continue };
                    let timeout = *self.timeout.borrow();
                    let timeout = if received.refusal { timeout.min(CROWDED_TIMEOUT) } else { timeout };
                    let serving = async move {
                        serve((stream, from), &peer, received.exports.as_ref(), timeout, received.guest)
                            .await;
                    };
                    by_age.push_back((Instant::now(), host, negotiations.spawn(serving)));
                }
                Err(e) => {
                    tracing::warn!("cannot accept an NBD connection: {e}");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }
}

impl ListenerTask {
    /// Records a negotiation that was aborted because the listener had reached `negotiations_max`.
    fn cut_short(&self, host: ClientHost) {
        self.limiter.watch().note(CounterKind::HandshakeTimeout, host, || {
            format!(
                "an NBD client on {host} was closed: others wait, and its handshake was not done within \
                 {CROWDED_TIMEOUT:?}"
            )
        });
    }
}

/// The result of a successful negotiation.
struct Negotiated {
    terms: Terms,
    admission: Box<dyn Admission>,
    protection: Protection,
}

/// The result of the option exchange on one stream, plain or TLS.
enum NegotiationResult {
    Negotiated(Box<Negotiated>),
    StartTls,
    Closed(CloseReason),
}

/// Runs the negotiation of an accepted connection within `timeout`, and on success hands the connection over.
async fn serve(
    (mut stream, from): (AcceptedSocket, ClientOrigin),
    peer: &str,
    exports: &dyn Exports,
    timeout: Duration,
    guest: Guest,
) {
    let negotiation = async {
        let own = match &stream {
            AcceptedSocket::Tcp(_) if from.elsewhere().is_some() => None,
            AcceptedSocket::Tcp(stream) => exports.for_local(LocalSocket::Tcp(stream)).await,
            AcceptedSocket::Unix(stream) => exports.for_local(LocalSocket::Unix(stream)).await,
        };
        let exports = own.as_deref().unwrap_or(exports);
        match &mut stream {
            AcceptedSocket::Tcp(stream) => negotiate(stream, from, exports).await,
            AcceptedSocket::Unix(stream) => negotiate(stream, from, exports).await,
        }
    };
    let Negotiated { terms, admission, protection } = match tokio::time::timeout(timeout, negotiation).await {
        Ok(Ok(Ok(agreed))) => agreed,
        Ok(Ok(Err(reason))) => {
            tracing::debug!(peer, "NBD negotiation ended: {reason}");
            if reason.is_violation() {
                guest.broke_handshake(&reason.to_string());
            }
            return;
        }
        Ok(Err(e)) => return tracing::debug!(peer, "NBD connection lost in the negotiation: {e}"),
        Err(_) => return guest.was_slow(timeout),
    };
    match into_fd(stream) {
        Ok(fd) => {
            tracing::debug!(peer, export = terms.export.name, "NBD client attached");
            let session = Session::on(&terms).with_changes(admission.changes());
            let protocol = Box::new(session.with_guest(guest).with_gate(admission.gate()));
            admission.attach(Attached {
                socket: Channel { fd, protection },
                protocol,
                session: terms.session,
                peer: peer.to_owned(),
            });
        }
        Err(e) => tracing::warn!(peer, "cannot hand over an NBD connection: {e}"),
    }
}

/// Runs a negotiation on a socket, and inside TLS if the client asks for that.
async fn negotiate<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut S,
    from: ClientOrigin,
    exports: &dyn Exports,
) -> io::Result<Result<Negotiated, CloseReason>> {
    let policy = exports.tls(from);
    let mut greeting = Vec::new();
    let mut machine = Negotiation::new(from, &mut greeting).with_tls(&policy);
    let identity = match haggle(socket, &mut machine, greeting, exports).await? {
        NegotiationResult::Negotiated(agreed) => return Ok(Ok(*agreed)),
        NegotiationResult::Closed(reason) => return Ok(Err(reason)),
        NegotiationResult::StartTls => policy.identity.expect("TLS is offered with a certificate only"),
    };
    let failed = |error: &TlsError| exports.tls_failed(from, error);
    // No kernel TLS: clients update their keys, and most kernels cannot handle a key update.
    let (mut stream, proof) =
        blkrepl_tls::accept(socket, &identity, Purpose::Plain).await.inspect_err(failed)?;
    let own = exports.for_client(from, proof);
    let outcome = haggle(&mut stream, &mut machine, Vec::new(), own.as_deref().unwrap_or(exports)).await;
    match outcome.inspect_err(|error| TlsError::within(error).map_or((), failed))? {
        NegotiationResult::Negotiated(agreed) => {
            let (_, records) = stream.into_parts().inspect_err(failed)?;
            Ok(Ok(Negotiated { protection: Protection::Records(Box::new(records)), ..*agreed }))
        }
        NegotiationResult::Closed(reason) => Ok(Err(reason)),
        NegotiationResult::StartTls => unreachable!("TLS begins once"),
    }
}

/// Sends `out`, then answers options, reading exactly what the negotiation wants.
async fn haggle<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    machine: &mut Negotiation,
    mut out: Vec<u8>,
    exports: &dyn Exports,
) -> io::Result<NegotiationResult> {
    let mut admission = None;
    // Most negotiations need only a few hundred bytes. The buffer grows to `OPTION_BYTES_MAX` if necessary.
    let mut buf = vec![0; 256];
    loop {
        stream.write_all(&out).await?;
        stream.flush().await?;
        out.clear();
        let bytes = match machine.wants() {
            Want::Bytes(len) => {
                if buf.len() < len {
                    buf.resize(OPTION_BYTES_MAX as usize, 0);
                }
                stream.read_exact(&mut buf[..len]).await?;
                &buf[..len]
            }
            Want::Discard(mut left) => {
                while left > 0 {
                    let chunk = buf.len().min(left as usize);
                    let got = stream.read(&mut buf[..chunk]).await?;
                    if got == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    // `got` is at most `left`, a u32.
                    left -= got as u32;
                }
                &[]
            }
        };
        let mut progress = machine.advance(bytes, exports, &mut out);
        if let NegotiationStatus::Admit(info) = &progress {
            let client = machine.applicant();
            let admitting = match &info.snapshot {
                Some(snapshot) => {
                    exports.admit_to_snapshot(&info.name, snapshot.id, machine.since(info), client)
                }
                None => exports.admit_as(&info.name, client),
            };
            let result = admitting.await;
            let grant = result.map(|given| admission.insert(given).grant());
            progress = machine.admitted(grant, &mut out);
        }
        match progress {
            NegotiationStatus::Continue => {}
            NegotiationStatus::Admit(_) => {
                unreachable!("an admission is asked for by the client, not by its answer")
            }
            NegotiationStatus::StartTls => {
                stream.write_all(&out).await?;
                return Ok(NegotiationResult::StartTls);
            }
            NegotiationStatus::Transmission(terms) => {
                stream.write_all(&out).await?;
                stream.flush().await?;
                let admission = admission.expect("a client enters the transmission phase admitted");
                return Ok(NegotiationResult::Negotiated(Box::new(Negotiated {
                    terms,
                    admission,
                    protection: Protection::None,
                })));
            }
            NegotiationStatus::Close(reason) => {
                stream.write_all(&out).await?;
                stream.shutdown().await?;
                return Ok(NegotiationResult::Closed(reason));
            }
        }
    }
}

/// Takes the socket out of tokio, back in blocking mode.
fn into_fd(stream: AcceptedSocket) -> io::Result<OwnedFd> {
    match stream {
        AcceptedSocket::Tcp(stream) => {
            let stream = stream.into_std()?;
            stream.set_nonblocking(false)?;
            Ok(stream.into())
        }
        AcceptedSocket::Unix(stream) => {
            let stream = stream.into_std()?;
            stream.set_nonblocking(false)?;
            Ok(stream.into())
        }
    }
}
