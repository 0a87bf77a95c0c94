//! The operating system as the control plane sees it, with TLS on its connections.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use blkrepl_engine::control::{
    Accepted, Environment, Listener, Pending, StoreDir, StoreWorker, Stream, System, names,
};
use blkrepl_engine::reactor::boottime_now;
use blkrepl_engine::tls::{Proof, Purpose, TlsError};
use blkrepl_engine::types::{Nanos, NodeId};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::enrol::{self, Applicant};
use super::{Link, Standing, Trust, lock};
use crate::node::strangers;
use crate::process::task;

/// How long a connection may take to prove whose it is.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection waits for the next call, when the one that it was made for has given up.
const SPARE_AGE_MAX: Duration = Duration::from_secs(1);

/// Connections that were ready too late for their call, with their addresses and since when.
type Spares = Mutex<BTreeMap<NodeId, (String, Instant, Box<dyn Stream>)>>;

/// See the module's head.
pub struct Secured {
    system: System,
    trust: Arc<Trust>,
    applicants: mpsc::Sender<Applicant>,
    spares: Arc<Spares>,
}

impl Secured {
    /// Nodes that come without a certificate go to `applicants`.
    pub fn new(trust: Arc<Trust>, applicants: mpsc::Sender<Applicant>) -> Self {
        Self { system: System::new(boottime_now), trust, applicants, spares: Arc::default() }
    }
}

fn boxed(link: Link) -> Box<dyn Stream> {
    match link {
        Link::Plain(socket) => Box::new(socket),
        Link::Tls(stream) => Box::new(stream),
    }
}

impl Environment for Secured {
    fn now(&self) -> Nanos {
        self.system.now()
    }

    fn random(&self) -> io::Result<u128> {
        self.system.random()
    }

    fn connect(&self, node: NodeId, addr: String) -> Pending<'static, io::Result<Box<dyn Stream>>> {
        let plain = self.system.connect(node, addr.clone());
        let (trust, spares) = (Arc::clone(&self.trust), Arc::clone(&self.spares));
        Box::pin(async move {
            // The control plane speaks as soon as it starts, and the members on file may be far older than its state.
            trust.state.wait().await;
            if !trust.is_required() {
                return Ok(Box::new(UntilSecured(plain.await?, trust)) as Box<dyn Stream>);
            }
            let spare = lock(&spares).remove(&node);
            if let Some((_, _, stream)) =
                spare.filter(|(to, since, _)| *to == addr && since.elapsed() < SPARE_AGE_MAX)
            {
                return Ok(stream);
            }
            let socket = TcpStream::connect(&*names::lookup(&addr).await?).await?;
            socket.set_nodelay(true)?;
            // A heartbeat has 100 ms. On a slow path or machine none would ever outlast its handshake.
            let (done, result) = oneshot::channel();
            task::spawn(async move {
                let dialled = timeout(HANDSHAKE_TIMEOUT, trust.dial(socket, node, Purpose::Plain)).await;
                let dialled = dialled.map_err(io::Error::from).and_then(|link| Ok(boxed(link?)));
                if let Err(Ok(stream)) = done.send(dialled) {
                    lock(&spares).insert(node, (addr, Instant::now(), stream));
                }
            });
            result.await.map_err(io::Error::other)?
        })
    }

    fn listen(&self, addr: SocketAddr) -> Pending<'static, io::Result<Box<dyn Listener>>> {
        let (trust, applicants) = (Arc::clone(&self.trust), self.applicants.clone());
        Box::pin(async move {
            let listener = TcpListener::bind(addr).await?;
            let (found, proven) = mpsc::channel(1);
            let mut task = JoinSet::new();
            task.spawn(strangers::accept(listener, move |socket, from| {
                let (trust, applicants, found) = (Arc::clone(&trust), applicants.clone(), found.clone());
                async move {
                    match timeout(HANDSHAKE_TIMEOUT, greet(&trust, socket, from, &applicants)).await {
                        // The control plane has stopped if nobody takes it.
                        Ok(Ok(Some(accepted))) => drop(found.send(accepted).await),
                        Ok(Ok(None)) => {}
                        Ok(Err(error)) => trust.refused(from, &error),
                        Err(_) => tracing::debug!(%from, "a control connection did not prove itself in time"),
                    }
                }
            }));
            Ok(Box::new(Proven { proven, _task: task }) as Box<dyn Listener>)
        })
    }

    fn store_dir(&self, dir: &Path) -> Box<dyn StoreDir> {
        self.system.store_dir(dir)
    }

    fn start_store(&self, worker: StoreWorker) -> io::Result<()> {
        self.system.start_store(worker)
    }
}

/// Finds out whose a connection is. `None`: it is not for the control plane.
async fn greet(
    trust: &Arc<Trust>,
    socket: TcpStream,
    from: SocketAddr,
    applicants: &mpsc::Sender<Applicant>,
) -> Result<Option<Accepted>, TlsError> {
    socket.set_nodelay(true)?;
    trust.state.wait().await;
    let (link, proof) = trust.answer(socket, Purpose::Plain).await?;
    let (shown, stream): (_, Box<dyn Stream>) = match (proof, link) {
        // Who asks a question shows no certificate. Nor does a node that only votes.
        (Some(proof @ Proof { key: Some(key), certified: Err(TlsError::Foreign(_)) }), Link::Tls(stream)) => {
            let mut stream = BufReader::new(stream);
            if enrol::begins_line(&mut stream).await {
                let no_question = || TlsError::Foreign("it has no certificate, and no question".into());
                let applicant = enrol::hear(stream, key, from).await.ok_or_else(no_question)?;
                // Whoever finds no room tries again.
                let _crowded = applicants.try_send(applicant);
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
    // The control plane refuses each request of a removed node, and tells it why.
    let credentials = Box::new(move |claimed| {
        // What was open before the cluster changed over to TLS is nobody's fault.
        let outlived = shown.is_none() && trust.is_required();
        !outlived && trust.judge(shown, Some(claimed), from) != Standing::Refused
    });
    Ok(Some(Accepted { stream, from: from.to_string(), credentials: Some(credentials) }))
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

/// Connections that have proved whose they are.
struct Proven {
    proven: mpsc::Receiver<Accepted>,
    /// Ends with the listener.
    _task: JoinSet<()>,
}

impl Listener for Proven {
    fn accept(&mut self) -> Pending<'_, io::Result<Accepted>> {
        Box::pin(async { self.proven.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into()) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::super::files::Members;
    use super::super::tests::founder;
    use super::*;

    #[tokio::test]
    async fn a_connection_from_before_the_change_over_takes_no_request_after_it() {
        let (_dir, trust) = founder();
        trust.follow(tokio::sync::watch::channel(Arc::default()).1, false).unwrap();
        let members: Option<Members> = lock(&trust.told).take();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let env = Secured::new(Arc::clone(&trust), mpsc::channel(1).0);
        let mut stream = env.connect(NodeId(2), listener.local_addr().unwrap().to_string()).await.unwrap();
        stream.write_all(b"before").await.unwrap();
        *lock(&trust.told) = members;
        stream.write_all(b"after").await.unwrap_err();
    }
}
