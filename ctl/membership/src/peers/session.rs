//! Sessions between the replicas of a volume, up to the point where the reactor takes the socket.
//!
//! One session per pair of nodes and volume: the node with the lower id dials, the other accepts. Both ends do the TLS
//! handshake, and check cluster, volume, node and incarnation in a hello of fixed size, under one deadline; only then
//! the socket goes to the reactor. Nothing of a session's later traffic passes here. A dialer redials with a growing
//! pause until it is stopped.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::{ClusterId, Incarnation, Member, NodeId, VolumeId};
use blkrepl_core::wire::{
    Established, HELLO_LEN, HELLO_REPLY_LEN, Hello, HelloAnswer, HelloReply, LocalEnd, SessionRefusal,
    VersionRange,
};
use blkrepl_raft::names;
use blkrepl_tls::{Channel, TlsError};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::tls::Trust;
use crate::listener;
use crate::peers::tls::Standing;

/// How long connecting and the handshake may take.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// First pause before a redial; doubles up to [`REDIAL_INTERVAL_MAX`].
pub(crate) const REDIAL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Longest pause before a redial.
pub(crate) const REDIAL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Why a session could not be established.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The connection has failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The TLS handshake has failed.
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// The other node has not answered in time.
    #[error("no answer within {} ms", HANDSHAKE_TIMEOUT.as_millis())]
    Timeout,
    /// Not our protocol, damaged, or refused.
    #[error("{0}")]
    Wire(#[from] blkrepl_core::wire::WireError),
}

/// The node's interface for incoming peer sessions: it authorizes a peer, and takes over the accepted session.
pub trait PeerGate: Send + Sync + 'static {
    /// The local end of a session for the volume that `hello` names.
    ///
    /// # Errors
    /// The code and the text with which the session is refused.
    fn local_end(&self, hello: &Hello) -> Result<LocalEnd, (SessionRefusal, String)>;

    /// This node's identity, for refusals that are sent before the volume is known.
    fn identity(&self) -> (ClusterId, NodeId, Incarnation);

    /// Takes the session or the link that `hello` has asked for.
    fn connected(&self, hello: &Hello, peer: Established, socket: Channel);
}

/// Dials a peer and shakes hands.
///
/// # Errors
/// [`SessionError`].
pub async fn dial(
    trust: &Trust,
    addr: &str,
    local: &LocalEnd,
    to: NodeId,
) -> Result<(Established, Channel), SessionError> {
    greet(trust, addr, Hello::new(local, to)).await
}

/// Like [`dial`], with any hello.
pub(super) async fn greet(
    trust: &Trust,
    addr: &str,
    hello: Hello,
) -> Result<(Established, Channel), SessionError> {
    let shake = async {
        let socket = TcpStream::connect(&*names::lookup(addr).await?).await?;
        socket.set_nodelay(true)?;
        let purpose = trust.peer_purpose();
        let mut link = trust.dial(socket, hello.to, purpose).await?;
        let stream = link.stream();
        stream.write_all(&hello.encode()).await?;
        stream.flush().await?;
        let mut bytes = [0; HELLO_REPLY_LEN];
        stream.read_exact(&mut bytes).await?;
        let established = HelloReply::decode(&bytes)?.check(&hello)?;
        Ok((established, trust.hand_over(link, purpose)?))
    };
    timeout(HANDSHAKE_TIMEOUT, shake).await.unwrap_or(Err(SessionError::Timeout))
}

/// Accepts sessions until the task is dropped.
pub async fn accept(listener: TcpListener, trust: Arc<Trust>, gate: Arc<dyn PeerGate>) {
    listener::accept(listener, |socket, from| {
        let trust = Arc::clone(&trust);
        let gate = Arc::clone(&gate);
        async move {
            let answered = timeout(HANDSHAKE_TIMEOUT, answer(socket, from, &trust, gate.as_ref())).await;
            match answered.unwrap_or(Err(SessionError::Timeout)) {
                Ok(()) => {}
                Err(SessionError::Tls(error)) => trust.refused(from, &error),
                Err(error) => tracing::debug!(%from, "no session: {error}"),
            }
        }
    })
    .await;
}

async fn answer(
    socket: TcpStream,
    from: SocketAddr,
    trust: &Trust,
    gate: &dyn PeerGate,
) -> Result<(), SessionError> {
    if listener::is_probe(&socket).await {
        return Ok(());
    }
    socket.set_nodelay(true)?;
    let purpose = trust.peer_purpose();
    let (mut link, proof) = trust.answer(socket, purpose).await?;
    let shown = proof.map(|proof| trust.certified(proof)).transpose()?;
    if shown.is_some_and(|shown| trust.only_votes(shown.node())) {
        return Err(TlsError::WrongName("a node with replicas".into()).into());
    }
    let may_speak = |claimed| trust.judge(shown, claimed, from) == Standing::Member;
    if !may_speak(None) {
        return Ok(());
    }
    let mut bytes = [0; HELLO_LEN];
    let stream = link.stream();
    stream.read_exact(&mut bytes).await?;
    let hello = Hello::decode(&bytes)?;
    if !may_speak(Some(hello.node)) {
        return Ok(());
    }
    let (reply, established) = judge(&hello, gate);
    stream.write_all(&reply.encode()).await?;
    stream.flush().await?;
    if let Some(established) = established {
        gate.connected(&hello, established, trust.hand_over(link, purpose)?);
    } else if let HelloAnswer::Refused { code, reason } = reply.answer {
        tracing::debug!(peer = hello.node.0, "session refused ({code}): {reason}");
    }
    Ok(())
}

/// Decides the reply to a hello. If the hello is accepted, also returns the established session.
fn judge(hello: &Hello, gate: &dyn PeerGate) -> (HelloReply, Option<Established>) {
    let (cluster, node, incarnation) = gate.identity();
    let own = LocalEnd { versions: VersionRange::OWN, cluster, volume: hello.volume, node, incarnation };
    // First check which cluster and node the sender meant to reach: that refusal names the cluster or address to
    // correct.
    let reply = hello.answer(&own);
    let HelloAnswer::Accepted(version) = reply.answer else { return (reply, None) };
    if hello.node > node {
        let text = format!(
            "{} dials {}: the node with the lower id dials; both must run one version of blkrepl",
            hello.node, node
        );
        return (HelloReply::refuse(&own, SessionRefusal::Sender, &text), None);
    }
    match gate.local_end(hello) {
        Ok(_) => (reply, Some(Established { version, node: hello.node, incarnation: hello.incarnation })),
        Err((code, text)) => (HelloReply::refuse(&own, code, &text), None),
    }
}

/// This end of a session; `None` until the cluster is formed.
pub fn local_end(me: Member, state: &ClusterState, volume: VolumeId) -> Option<LocalEnd> {
    Some(LocalEnd {
        versions: VersionRange::OWN,
        cluster: state.cluster?,
        volume,
        node: me.node,
        incarnation: me.incarnation,
    })
}

/// Refuses an incarnation that is older than the newest registered one [R2]. A newer incarnation means that this node's
/// state lags behind; the core checks that incarnation against the config.
pub fn check_incarnation(state: &ClusterState, node: NodeId, given: Incarnation) -> Result<(), Refusal> {
    match state.newest(node) {
        Some(newest) if given.boot < newest.boot || (given.boot == newest.boot && given != newest) => {
            Err(Refusal::failed(format!(
                "this process of {node} is from start {given}, but the cluster has registered start {newest} since: \
                 end the older process"
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    struct Gate {
        refuse: Option<(SessionRefusal, String)>,
        got: Mutex<Vec<Established>>,
    }

    const CLUSTER: ClusterId = ClusterId(7);
    const VOLUME: VolumeId = VolumeId(9);

    fn end(node: u64) -> LocalEnd {
        LocalEnd {
            versions: VersionRange::OWN,
            cluster: CLUSTER,
            volume: VOLUME,
            node: NodeId(node),
            incarnation: Incarnation { boot: node, nonce: 1 },
        }
    }

    impl PeerGate for Gate {
        fn local_end(&self, _: &Hello) -> Result<LocalEnd, (SessionRefusal, String)> {
            self.refuse.clone().map_or(Ok(end(2)), Err)
        }
        fn identity(&self) -> (ClusterId, NodeId, Incarnation) {
            (CLUSTER, NodeId(2), end(2).incarnation)
        }
        fn connected(&self, hello: &Hello, peer: Established, _: Channel) {
            assert_eq!(hello.volume, VOLUME);
            self.got.lock().unwrap().push(peer);
        }
    }

    /// The `Trust` of a node without TLS.
    fn trust() -> Arc<Trust> {
        let text = "[node]\nid = 1\nname = 'n'\nkind = 'data'\n[listen]\ncontrol = 'localhost:1'\npeer = 'localhost:2'";
        Trust::open(&blkrepl_host::config::parse("/nowhere/node.toml".as_ref(), text).unwrap()).unwrap()
    }

    async fn start(refuse: Option<(SessionRefusal, String)>) -> (String, Arc<Gate>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let gate = Arc::new(Gate { refuse, got: Mutex::default() });
        tokio::spawn(accept(listener, trust(), Arc::clone(&gate) as Arc<dyn PeerGate>));
        (addr, gate)
    }

    #[tokio::test]
    async fn both_ends_learn_the_others_incarnation_r2() {
        let (addr, gate) = start(None).await;
        let (peer, _stream) = dial(&trust(), &addr, &end(1), NodeId(2)).await.unwrap();
        assert_eq!(peer.incarnation, end(2).incarnation);
        for _ in 0..100 {
            if !gate.got.lock().unwrap().is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(gate.got.lock().unwrap()[0].incarnation, end(1).incarnation);
    }

    #[tokio::test]
    async fn strangers_that_say_nothing_do_not_keep_a_peer_out() {
        let (addr, _gate) = start(None).await;
        let mut silent = Vec::new();
        for _ in 0..2 * listener::HANDSHAKES_MAX {
            silent.push(TcpStream::connect(&addr).await.unwrap());
        }
        let begun = std::time::Instant::now();
        dial(&trust(), &addr, &end(1), NodeId(2)).await.unwrap();
        assert!(begun.elapsed() < HANDSHAKE_TIMEOUT, "{:?}", begun.elapsed());
    }

    #[tokio::test]
    async fn who_must_not_be_a_peer_is_told_why() {
        let (addr, gate) = start(Some((SessionRefusal::NotReady, "not open yet; try again".into()))).await;
        let error = dial(&trust(), &addr, &end(1), NodeId(2)).await.unwrap_err().to_string();
        assert!(error.contains("not open yet"), "{error}");
        let error = dial(&trust(), &addr, &end(3), NodeId(2)).await.unwrap_err().to_string();
        assert!(error.contains("lower id dials"), "{error}");
        let error = dial(&trust(), &addr, &end(1), NodeId(5)).await.unwrap_err().to_string();
        assert!(error.contains("reached node 2"), "{error}");
        let stranger = LocalEnd { cluster: ClusterId(8), ..end(1) };
        assert!(
            dial(&trust(), &addr, &stranger, NodeId(2)).await.unwrap_err().to_string().contains("cluster")
        );
        assert!(gate.got.lock().unwrap().is_empty());
    }
}
