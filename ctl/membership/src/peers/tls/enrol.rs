//! How a node gets the authority and the newest members: one line of JSON each way, over TLS on the control port.
//!
//! The node that asks shows its key without a certificate, and knows the key of the node that it asks. It is answered
//! if it has a token's secret, or if its key is a member's. That serves a node that joins, the change-over of a cluster
//! to TLS, and a node that was away while others joined. A node that only votes gets no authority, and is not asked.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::security::Owner;
use blkrepl_cluster::{DatabaseId, NodeAddrs};
use blkrepl_core::types::{Fingerprint, NodeId};
use blkrepl_host::task::{self, JoinSet};
use blkrepl_mirror::Knock;
use blkrepl_raft::join::Token;
use blkrepl_raft::{names, removed};
use blkrepl_tls::{Expect, Identity, Key, Purpose, TlsStream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::files::{Authorities, Files, Members};
use super::{Trust, lock};
use crate::cluster::Cluster;

/// Limit of enrolling nodes in the queue, and also of enrolling nodes that are answered concurrently.
pub const APPLICANTS_MAX: usize = 16;
/// Longest enrolment request, in bytes.
const QUESTION_LEN_MAX: u64 = 4 << 10;
/// Longest answer, in bytes.
const ANSWER_LEN_MAX: u64 = 1 << 20;
/// How long an admission may take.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for fetching the list of cluster members from another node.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

/// A request from a node that has no certificate.
#[derive(Serialize, Deserialize)]
pub enum EnrolRequest {
    /// Asks to join the cluster, with the key that the sender has presented in the TLS handshake.
    Join {
        /// The node id that the token assigns.
        node: NodeId,
        /// The token's secret.
        secret: u128,
        /// The id of the joining node's database.
        #[serde(rename = "store")]
        database: DatabaseId,
        /// The joining node's addresses.
        addrs: NodeAddrs,
    },
    /// Asks for the list of cluster nodes and the certificate authority. The sender must have presented the key of a
    /// cluster node in the TLS handshake.
    Members,
    /// Like `Members`, from the vote-only node with this id. The answer says so if that node was removed.
    MembersFor(NodeId),
    /// Opens a session of a mirror, from a node of another cluster. The protocol of mirrors answers.
    Mirror(Knock),
}

/// The answer to an [`EnrolRequest`]. It holds the authority's key, so it has no `Debug`.
#[derive(Serialize, Deserialize)]
struct Welcome {
    authority: Option<String>,
    /// The key of the authority that is about to replace the present one.
    #[serde(default)]
    next: Option<String>,
    members: Members,
    /// What the new node's operator should know.
    remark: String,
}

/// A node that asks to join with a token.
pub struct Newcomer {
    /// The node id that the token assigns.
    pub id: NodeId,
    /// The token's secret.
    pub secret: u128,
    /// The id of the joining node's database.
    pub database: DatabaseId,
    /// The joining node's addresses.
    pub addrs: NodeAddrs,
    /// The key that the joining node has presented in the TLS handshake; `None` in a cluster without TLS.
    pub key: Option<Fingerprint>,
}

/// A TLS connection from an enrolling node, whose request has been read and awaits its answer.
pub struct EnrollingNode {
    stream: BufReader<TlsStream<TcpStream>>,
    key: Fingerprint,
    from: SocketAddr,
    question: EnrolRequest,
}

/// A TLS connection from a node of another cluster, which has knocked for a mirror.
pub struct FarCaller {
    /// The connection, after its handshake.
    pub stream: TlsStream<TcpStream>,
    /// The key that the node has shown.
    pub key: Fingerprint,
    /// What the node has asked for.
    pub knock: Knock,
}

/// Says on a new connection to another cluster which mirror it is for.
pub async fn knock(stream: &mut TlsStream<TcpStream>, knock: Knock) -> std::io::Result<()> {
    write_line(stream, &EnrolRequest::Mirror(knock)).await
}

/// Peeks at the stream: true if a line of JSON comes next, rather than a frame of the control plane.
pub(super) async fn begins_line(stream: &mut BufReader<impl AsyncRead + Unpin>) -> bool {
    matches!(stream.fill_buf().await, Ok([b'{' | b'"', ..]))
}

async fn read_line<T: DeserializeOwned>(stream: impl AsyncRead + Unpin, len_max: u64) -> Option<T> {
    let mut reader = BufReader::new(stream.take(len_max));
    let mut line = Vec::new();
    // Give up at once on other input: a node of another cluster sends frames, and a newline would never come.
    if !begins_line(&mut reader).await {
        return None;
    }
    reader.read_until(b'\n', &mut line).await.ok()?;
    serde_json::from_slice(&line).ok()
}

async fn write_line(stream: &mut TlsStream<TcpStream>, value: &impl Serialize) -> std::io::Result<()> {
    stream.write_all(format!("{}\n", serde_json::to_string(value)?).as_bytes()).await?;
    stream.flush().await
}

/// Reads the enrolment request of an unauthenticated peer; `None` if the input is not such a request.
pub async fn read_question(stream: impl AsyncRead + Unpin) -> Option<EnrolRequest> {
    read_line(stream, QUESTION_LEN_MAX).await
}

/// Reads the enrolment request of a connection, and makes the connection an [`EnrollingNode`]. The caller sets the
/// timeout.
pub(super) async fn hear(
    mut stream: BufReader<TlsStream<TcpStream>>,
    key: Fingerprint,
    from: SocketAddr,
) -> Option<EnrollingNode> {
    let question = read_question(&mut stream).await?;
    Some(EnrollingNode { stream, key, from, question })
}

/// Answers applicants until the task is dropped. `admit` lets a node with a token into the cluster, and returns a note
/// for its operator. The connections for mirrors are passed on to `callers`.
pub async fn serve<F: Future<Output = Result<String, Refusal>> + Send>(
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    mut applicants: mpsc::Receiver<EnrollingNode>,
    callers: mpsc::Sender<FarCaller>,
    admit: impl FnOnce(Newcomer) -> F + Clone + Send + 'static,
) {
    let mut answering = JoinSet::new();
    while let Some(EnrollingNode { mut stream, key, from, question }) = applicants.recv().await {
        if let EnrolRequest::Mirror(knock) = question {
            // If the queue is full, the far site dials again.
            let _crowded = callers.try_send(FarCaller { stream: stream.into_inner(), key, knock });
            continue;
        }
        while answering.try_join_next().is_some() {}
        if answering.len() >= APPLICANTS_MAX {
            answering.join_next().await;
        }
        let cluster = Arc::clone(&cluster);
        let trust = Arc::clone(&trust);
        let admit = admit.clone();
        answering.spawn(timeout(JOIN_TIMEOUT, async move {
            let answer = answer(&cluster, &trust, key, from, question, admit).await;
            write_line(stream.get_mut(), &answer).await
        }));
    }
}

async fn answer<F: Future<Output = Result<String, Refusal>>>(
    cluster: &Cluster,
    trust: &Trust,
    key: Fingerprint,
    from: SocketAddr,
    question: EnrolRequest,
    admit: impl FnOnce(Newcomer) -> F,
) -> Result<Welcome, Refusal> {
    let remark = match question {
        EnrolRequest::Join { node: id, secret, database, addrs } => {
            // Without the next authority, the new node could not start once only that authority is trusted.
            let lacks = |next| trust.held().is_none_or(|held| held.authority(next).is_none());
            if trust.known(|known| known.next).flatten().is_some_and(lacks) {
                return Err(RefusalKind::Uncertain
                    .with("it lacks the new authority; repeat `blkrepl secure --rotate`"));
            }
            admit(Newcomer { id, secret, database, addrs, key: Some(key) }).await?
        }
        EnrolRequest::MembersFor(id) if cluster.state().retired.contains(&id) => {
            return Err(RefusalKind::NotFound.with(removed(id)));
        }
        EnrolRequest::Members | EnrolRequest::MembersFor(_) => String::new(),
        EnrolRequest::Mirror(_) => return Err(Refusal::invalid("this is no question about members")),
    };
    let is_member = |members: &Members| matches!(members.security.owner(key), Some(Owner::Node(_)));
    let Some(members) = trust.members().filter(is_member) else {
        trust
            .refusals
            .note("unknown_node", format_args!("{from}: it asks for the members, and its key is not theirs"));
        return Err(RefusalKind::Uncertain.with("this key is not known here"));
    };
    let security = &members.security;
    if matches!(security.owner(key), Some(Owner::Node(id)) if security.vote_only.contains(&id)) {
        return Ok(Welcome { authority: None, next: None, members, remark });
    }
    let pem = |key| Some(trust.held()?.authority(key)?.key().to_pem());
    let authority = pem(security.authority);
    let authority = authority.ok_or_else(|| RefusalKind::Uncertain.with("this node lacks the authority"))?;
    Ok(Welcome { authority: Some(authority), next: security.next.and_then(pem), members, remark })
}

/// Sends an enrolment request to the node at `addr`, which must have the key `contact`. The inner error is that node's
/// refusal.
async fn ask(
    addr: &str,
    contact: Fingerprint,
    own: &Identity,
    question: &EnrolRequest,
    limit: Duration,
) -> anyhow::Result<Result<Welcome, Refusal>> {
    let exchange = async {
        let socket = TcpStream::connect(&*names::lookup(addr).await?).await?;
        socket.set_nodelay(true)?;
        let mut stream = blkrepl_tls::connect(socket, own, Purpose::Plain, Expect::Key(contact)).await?;
        write_line(&mut stream, question).await?;
        read_line(&mut stream, ANSWER_LEN_MAX).await.context("it closed the connection")
    };
    timeout(limit, exchange).await.context("no answer").flatten().with_context(|| addr.to_owned())
}

impl Welcome {
    fn keys(&self, expected: Fingerprint) -> anyhow::Result<Authorities<Key>> {
        let pems = Authorities { present: self.authority.as_deref(), next: self.next.as_deref() };
        let keys = pems.try_map(Key::from_pem)?;
        let found = keys.present.as_ref().map_or(self.members.security.authority, Key::fingerprint);
        anyhow::ensure!(found == expected, "the answer has another authority than {expected}");
        Ok(keys)
    }
}

/// Asks the token's contacts, one after the other, to let this node in, and saves what they send. Returns what the
/// operator should know. The inner error is a refusal.
///
/// # Errors
/// It is unknown whether the node was admitted.
pub async fn join(
    token: &Token,
    authority: Fingerprint,
    files: &Files,
    database: DatabaseId,
    addrs: NodeAddrs,
) -> anyhow::Result<Result<String, Refusal>> {
    let own = Identity::bare(&files.key()?)?;
    let question = EnrolRequest::Join { node: token.node, secret: token.secret, database, addrs };
    let mut failures = Vec::new();
    for contact in &token.contacts {
        let key = contact.key.context("the token lacks a key")?;
        match ask(&contact.control, key, &own, &question, JOIN_TIMEOUT).await {
            Ok(Ok(welcome)) => {
                files.save(&welcome.keys(authority)?, &welcome.members)?;
                return Ok(Ok(welcome.remark));
            }
            Ok(Err(Refusal { kind: RefusalKind::Uncertain, text })) => {
                failures.push(format!("{}: {text}", contact.control));
            }
            Ok(Err(refusal)) => return Ok(Err(refusal)),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    bail!("no node of the cluster can be asked ({})", failures.join("; "))
}

impl Trust {
    /// The key of this node; a new one if it has none.
    ///
    /// # Errors
    /// Its file cannot be read or written.
    pub async fn key(&self) -> anyhow::Result<Key> {
        let files = self.files.clone();
        task::spawn_blocking(move || files.key()).await?
    }

    /// An identity that shows this node's key without a certificate, for another cluster.
    pub fn bare_identity(&self) -> anyhow::Result<Identity> {
        Ok(Identity::bare(&self.held().context("this node has no key")?.key)?)
    }

    /// Asks the nodes that `is_asked` selects for their list of members, in parallel. Each node is tried at its
    /// registered addresses, and at its address in this node's config.
    fn ask_members(
        &self,
        known: &Members,
        own: &Identity,
        is_asked: impl Fn(NodeId) -> bool,
    ) -> JoinSet<anyhow::Result<Welcome>> {
        let configured = self.config.founders.iter().map(|founder| (founder.id, founder.control.to_string()));
        let places: BTreeSet<(NodeId, String)> =
            known.addrs.clone().into_iter().chain(known.others.clone()).chain(configured).collect();
        let mut asked = JoinSet::new();
        for (id, addr) in places.into_iter().filter(|(id, _)| is_asked(*id) && !self.only_votes(*id)) {
            let (Some(&key), own) = (known.security.nodes.get(&id), own.clone()) else { continue };
            let me = self.config.id;
            let question =
                if self.only_votes(me) { EnrolRequest::MembersFor(me) } else { EnrolRequest::Members };
            asked.spawn(async move { Ok(ask(&addr, key, &own, &question, MEMBERS_TIMEOUT).await??) });
        }
        asked
    }

    /// Gets the authority that cluster state names from a node that has it.
    ///
    /// # Errors
    /// That node does not answer; a file cannot be written.
    pub async fn fetch_authority(&self, from: NodeId) -> anyhow::Result<()> {
        let known = self.members().context("the cluster names no authority")?;
        let mut asked = self.ask_members(&known, &Identity::bare(&self.key().await?)?, |id| id == from);
        let mut failures = Vec::new();
        while let Some(answer) = asked.join_next().await {
            match answer? {
                Ok(welcome) => {
                    let Authorities { present, next } = welcome.keys(known.security.authority)?;
                    return self.adopt([present, next].into_iter().flatten()).await;
                }
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        bail!("it does not get the authority from {from} ({})", failures.join("; "))
    }

    /// Asks the known nodes for their list of members, and adopts a list that is newer than this node's.
    pub(super) async fn refresh_members(&self) -> anyhow::Result<()> {
        let Some((known, held)) = self.members().zip(self.held()) else { return Ok(()) };
        let mut asked = self.ask_members(&known, &Identity::bare(&held.key)?, |id| id != self.config.id);
        while let Some(answer) = asked.join_next().await {
            let members = match answer {
                Ok(Ok(welcome)) => welcome.members,
                Ok(Err(error))
                    if matches!(error.downcast_ref(), Some(Refusal { kind: RefusalKind::NotFound, .. })) =>
                {
                    self.removed.send_replace(true);
                    continue;
                }
                _ => continue,
            };
            let is_newer = |now: &Members| {
                let same = now.cluster.is_none() || now.cluster == members.cluster;
                same && members.security.required && members.index > now.index
            };
            if self.members().as_ref().is_some_and(is_newer) {
                *lock(&self.told) = Some(members);
            }
        }
        Ok(())
    }
}
