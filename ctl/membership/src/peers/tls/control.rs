//! The operating system as the control plane sees it, with TLS on its connections.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use blkrepl_api::paths::Carries;
use blkrepl_cluster::security::Owner;
use blkrepl_core::types::{Fingerprint, Nanos, NodeId};
use blkrepl_host::task::{self, JoinSet};
use blkrepl_raft::{
    BoxFuture, ControlListener, DatabaseDir, DatabaseWorker, Environment, IncomingConnection, Stream, System,
    names,
};
use blkrepl_reactor::boot_time;
use blkrepl_tls::{Proof, Purpose, TlsError, TlsStream};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::enrol::{self, EnrollingNode};
use super::{PeerConnection, Standing, Trust, lock};
use crate::listener;
use crate::listener::bind::Binding;
use crate::paths::stream::OnPath;
use crate::paths::{Chosen, Paths};

/// How long a connection may take to authenticate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new connection is kept for the next call, after the call that it was made for has given up.
const SPARE_AGE_MAX: Duration = Duration::from_secs(1);

/// Connections that were ready too late for their call, with their addresses and the time when they were ready.
type Spares = Mutex<BTreeMap<NodeId, (String, Instant, Box<dyn Stream>)>>;

/// Where the connections to the control port go that are not for the control plane.
#[derive(Clone)]
pub struct Others {
    /// Nodes that have no certificate yet.
    pub nodes: mpsc::Sender<EnrollingNode>,
    /// Clients with a certificate.
    pub clients: mpsc::Sender<RemoteClient>,
}

/// A connection with the certificate of a client.
pub struct RemoteClient {
    /// The connection, after its handshake.
    pub stream: TlsStream<TcpStream>,
    /// The key that the client has shown.
    pub key: Fingerprint,
    /// The client's end of the connection.
    pub from: SocketAddr,
    /// If not, the client is only told why it is refused.
    pub is_certified: bool,
}

/// The control plane's [`Environment`]: the real system, with TLS on its connections once the cluster uses TLS.
pub struct Secured {
    system: System,
    trust: Arc<Trust>,
    paths: Paths,
    /// Where the control plane listens.
    binding: Binding,
    others: Others,
    spares: Arc<Spares>,
}

impl Secured {
    /// An environment that listens at `binding`.
    pub fn new(trust: Arc<Trust>, paths: Paths, binding: Binding, others: Others) -> Self {
        Self { system: System::new(boot_time), trust, paths, binding, others, spares: Arc::default() }
    }
}

fn boxed(link: PeerConnection) -> Box<dyn Stream> {
    match link {
        PeerConnection::Plain(socket) => Box::new(socket),
        PeerConnection::Tls(stream) => Box::new(stream),
    }
}

impl Environment for Secured {
    fn now(&self) -> Nanos {
        self.system.now()
    }

    fn random(&self) -> io::Result<u128> {
        self.system.random()
    }

    fn connect(&self, node: NodeId, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let trust = Arc::clone(&self.trust);
        let paths = self.paths.clone();
        let spares = Arc::clone(&self.spares);
        Box::pin(async move {
            // Wait until the cluster state is loaded. The control plane connects as soon as it starts, and the list of
            // members in the TLS files may be far older than that state.
            trust.state.wait().await;
            loop {
                let chosen = paths.choose(node, Carries::Control, &addr);
                tokio::select! {
                    dialled = dial(&trust, &spares, node, &chosen) => return dialled,
                    () = chosen.outdated() => {}
                }
            }
        })
    }

    fn listen(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ControlListener>>> {
        let trust = Arc::clone(&self.trust);
        let others = self.others.clone();
        let binding = self.binding;
        Box::pin(async move {
            let (found, proven) = mpsc::channel(1);
            let admit = move |socket, from| {
                let trust = Arc::clone(&trust);
                let others = others.clone();
                let found = found.clone();
                async move {
                    match timeout(HANDSHAKE_TIMEOUT, greet(&trust, socket, from, &others)).await {
                        // The send fails only if the control plane has stopped.
                        Ok(Ok(Some(accepted))) => drop(found.send(accepted).await),
                        Ok(Ok(None)) => {}
                        Ok(Err(error)) => trust.refused(from, &error),
                        Err(_) => tracing::debug!(%from, "a control connection did not prove itself in time"),
                    }
                }
            };
            let listeners = binding.bind().await?.into_iter();
            let tasks = listeners.map(|listener| listener::accept(listener, admit.clone())).collect();
            Ok(Box::new(Proven { proven, _tasks: tasks }) as Box<dyn ControlListener>)
        })
    }

    fn database_dir(&self, dir: &Path) -> Box<dyn DatabaseDir> {
        self.system.database_dir(dir)
    }

    fn start_database(&self, worker: DatabaseWorker) -> io::Result<()> {
        self.system.start_database(worker)
    }
}

/// Connects to a node over the chosen path.
async fn dial(
    trust: &Arc<Trust>,
    spares: &Arc<Spares>,
    node: NodeId,
    chosen: &Chosen,
) -> io::Result<Box<dyn Stream>> {
    let spare = lock(spares).remove(&node);
    if let Some((_, _, stream)) =
        spare.filter(|(to, since, _)| *to == chosen.address && since.elapsed() < SPARE_AGE_MAX)
    {
        return Ok(stream);
    }
    let socket = TcpStream::connect(&*names::lookup(&chosen.address).await?).await?;
    socket.set_nodelay(true)?;
    let trust = Arc::clone(trust);
    let spares = Arc::clone(spares);
    let chosen = chosen.clone();
    if !trust.is_required() {
        return Ok(Box::new(UntilSecured(on_path(PeerConnection::Plain(socket), chosen), trust)));
    }
    // Do the handshake in its own task, and keep a late result as a spare. A heartbeat times out after 100 ms, so on a
    // slow link or machine no heartbeat would ever outlast its handshake.
    let (done, result) = oneshot::channel();
    task::spawn(async move {
        let address = chosen.address.clone();
        let dialled = timeout(HANDSHAKE_TIMEOUT, trust.dial(socket, node, Purpose::Plain)).await;
        let dialled = dialled.map_err(io::Error::from).and_then(|link| Ok(on_path(link?, chosen)));
        if let Err(Ok(stream)) = done.send(dialled) {
            lock(&spares).insert(node, (address, Instant::now(), stream));
        }
    });
    result.await.map_err(io::Error::other)?
}

fn on_path(link: PeerConnection, chosen: Chosen) -> Box<dyn Stream> {
    match link {
        PeerConnection::Plain(socket) => Box::new(OnPath::new(socket, |socket| socket, chosen)),
        PeerConnection::Tls(stream) => Box::new(OnPath::new(stream, |stream| stream.socket(), chosen)),
    }
}

/// Authenticates an incoming connection. Returns `None` if it is refused, or is not for the control plane.
async fn greet(
    trust: &Arc<Trust>,
    socket: TcpStream,
    from: SocketAddr,
    others: &Others,
) -> Result<Option<IncomingConnection>, TlsError> {
    if listener::is_probe(&socket).await {
        return Ok(None);
    }
    socket.set_nodelay(true)?;
    trust.state.wait().await;
    let (link, proof) = trust.answer(socket, Purpose::Plain).await?;
    // A client that was removed, or whose certificate has ended, is told so.
    let is_client = |key, is_certified| {
        let judge = |owner: Option<Owner<'_>>| match owner {
            Some(Owner::Client(_, client)) => is_certified || client.role.is_some(),
            Some(Owner::Node(_)) => false,
            None => is_certified,
        };
        trust.known(|known| judge(known.owner(key))) == Some(true)
    };
    let (shown, stream): (_, Box<dyn Stream>) = match (proof, link) {
        (Some(Proof { key: Some(key), certified }), PeerConnection::Tls(stream))
            if is_client(key, matches!(certified, Ok(None))) =>
        {
            let client = RemoteClient { stream, key, from, is_certified: matches!(certified, Ok(None)) };
            let _has_stopped = others.clients.send(client).await;
            return Ok(None);
        }
        // An unverifiable certificate comes either from an enrolling node, which sends a line of JSON, or from a node
        // that is known by its key alone, such as a vote-only node.
        (
            Some(proof @ Proof { key: Some(key), certified: Err(TlsError::Foreign(_)) }),
            PeerConnection::Tls(stream),
        ) => {
            let mut stream = BufReader::new(stream);
            if enrol::begins_line(&mut stream).await {
                let no_question = || TlsError::Foreign("it has no certificate, and no question".into());
                let applicant = enrol::hear(stream, key, from).await.ok_or_else(no_question)?;
                // If the queue is full, the applicant is dropped, and tries again.
                let _crowded = others.nodes.try_send(applicant);
                return Ok(None);
            }
            (Some(trust.certified(proof)?), Box::new(stream))
        }
        (proof, link) => (proof.map(|proof| trust.certified(proof)).transpose()?, boxed(link)),
    };
    if trust.judge(shown, None, from) == Standing::Refused {
        return Ok(None);
    }
    let trust = Arc::clone(trust);
    // A removed node is let through, so that the control plane can refuse each of its requests and tell it why.
    let credentials = Box::new(move |claimed| {
        // A connection from before the change-over to TLS is closed, but not counted as a refusal.
        let outlived = shown.is_none() && trust.is_required();
        !outlived && trust.judge(shown, Some(claimed), from) != Standing::Refused
    });
    Ok(Some(IncomingConnection { stream, from: from.to_string(), credentials: Some(credentials) }))
}

/// A connection without TLS. It takes no request once the cluster requires TLS, whether the other end closes it or not.
struct UntilSecured(Box<dyn Stream>, Arc<Trust>);

impl AsyncRead for UntilSecured {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, out)
    }
}

impl AsyncWrite for UntilSecured {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.1.is_required() {
            return Poll::Ready(Err(io::Error::other("the cluster has changed over to TLS")));
        }
        Pin::new(&mut self.0).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Yields the connections that `greet` has admitted. Once the cluster requires TLS, all of them are authenticated.
struct Proven {
    proven: mpsc::Receiver<IncomingConnection>,
    /// The accept tasks, which are aborted when the listener is dropped.
    _tasks: JoinSet<()>,
}

impl ControlListener for Proven {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<IncomingConnection>> {
        Box::pin(async { self.proven.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into()) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::super::files::Members;
    use super::super::tests::founder;
    use super::*;

    #[tokio::test]
    async fn a_connection_from_before_the_change_over_takes_no_request_after_it() {
        let (_dir, trust) = founder();
        trust.follow(tokio::sync::watch::channel(Arc::default()).1, false).unwrap();
        let members: Option<Members> = lock(&trust.told).take();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unused = listener.local_addr().unwrap().into();
        let env = Secured::new(
            Arc::clone(&trust),
            Paths::default(),
            unused,
            Others { nodes: mpsc::channel(1).0, clients: mpsc::channel(1).0 },
        );
        let mut stream = env.connect(NodeId(2), listener.local_addr().unwrap().to_string()).await.unwrap();
        stream.write_all(b"before").await.unwrap();
        *lock(&trust.told) = members;
        stream.write_all(b"after").await.unwrap_err();
    }
}
