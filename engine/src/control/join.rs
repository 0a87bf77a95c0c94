//! Joining a cluster: the token that an operator carries to the new machine, and what that machine asks with it.
//!
//! The token names the cluster, the place that is kept for the node, and nodes to turn to. It ends with its first use
//! (see `apply/joining.rs`). The new node's store knows the cluster from its first byte on, so that it founds none and
//! takes Raft's messages from whoever leads.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, Fingerprint, Incarnation, NodeId};

use super::codec;
use super::environment::{Environment, System};
use super::error::ControlError;
use super::rpc::{self, Reply, ReplyBody, Request, RequestBody, Sender};
use super::runtime::timeout;
use super::state::{NodeKind, StoreId};
use super::store;

/// How long a node may take to answer.
const DEADLINE: Duration = Duration::from_secs(15);
/// What a token begins with.
const PREFIX: &str = "blkrepl-";
/// Longest token, in characters.
const TEXT_MAX: usize = 8192;

/// A node to turn to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The node.
    pub node: NodeId,
    /// Its store.
    pub store: StoreId,
    /// Address of its control plane.
    pub control: String,
    /// Its key, in a cluster with TLS.
    pub key: Option<Fingerprint>,
}

/// What lets one new node into a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The cluster.
    pub cluster: ClusterId,
    /// The new node's id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// What it will be for.
    pub kind: NodeKind,
    /// Whoever knows this is let in.
    pub secret: u128,
    /// The key of the cluster's authority; `None`: the cluster does not use TLS.
    pub authority: Option<Fingerprint>,
    /// Nodes to turn to.
    pub contacts: Vec<Contact>,
    /// The node belongs to the cluster already, and rejoins: how often it has started until now.
    #[serde(default, with = "codec::later")]
    pub rejoins: Option<u64>,
}

/// What the cluster keeps of a token's secret.
#[must_use]
pub fn key_of(secret: u128) -> u128 {
    let hash = blake3::hash(&secret.to_le_bytes());
    let (key, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    u128::from_le_bytes(*key)
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = codec::encode(self).map_err(|_| fmt::Error)?;
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = String;

    /// Reads a token, also one that a terminal or a mail has broken into lines.
    fn from_str(text: &str) -> Result<Self, String> {
        let text: String = text.chars().filter(|c| !c.is_whitespace()).take(TEXT_MAX + 1).collect();
        let bytes = text.strip_prefix(PREFIX).filter(|_| text.len() <= TEXT_MAX);
        let bytes = bytes.and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(text).ok());
        bytes.and_then(|bytes| codec::decode(&bytes).ok()).ok_or_else(|| {
            format!(
                "this is no token, or not all of one: it is what `blkrepl node add` prints, from {PREFIX} on"
            )
        })
    }
}

/// Creates the store of a node that joins `cluster`. One that rejoins has had `starts` with its earlier stores.
///
/// # Errors
/// As [`init`](super::init).
pub fn init_joining(
    dir: &Path,
    me: NodeId,
    cluster: ClusterId,
    starts: u64,
) -> Result<StoreId, ControlError> {
    init_joining_in(&System::new(super::boot_time), dir, me, cluster, starts)
}

/// As [`init_joining`], in another environment.
///
/// # Errors
/// As there.
pub fn init_joining_in(
    env: &dyn Environment,
    dir: &Path,
    me: NodeId,
    cluster: ClusterId,
    starts: u64,
) -> Result<StoreId, ControlError> {
    store::create(env, dir, me, Some(store::Joins { cluster, starts }))
}

/// Puts the store with which a node has rejoined in the place of its old one.
///
/// # Errors
/// A file cannot be read or written.
pub fn replace_store(dir: &Path, from: &Path) -> Result<(), ControlError> {
    store::replace_by(dir, from)
}

/// The store in `dir` if it was made for that node of that cluster, by a try that was cut short or has succeeded.
///
/// # Errors
/// There is none, it is another's, or it is in use.
pub fn store_of(dir: &Path, me: NodeId, cluster: ClusterId) -> Result<StoreId, ControlError> {
    let env = System::new(super::boot_time);
    let (db, identity, _) = store::open_uncounted(&env, dir, me)?;
    let path = store::store_path(&env, dir);
    match db.cluster().map_err(|e| e.at(&path))? {
        Some(mine) if mine == cluster => Ok(identity.store),
        _ => Err(ControlError::Exists(path)),
    }
}

/// True if the store in `dir` is that of `me` and has never started.
#[must_use]
pub fn is_unused(dir: &Path, me: NodeId) -> bool {
    let opened = store::open_uncounted(&System::new(super::boot_time), dir, me);
    opened.is_ok_and(|(_, _, boot)| boot == 0)
}

/// Removes the store of a node that was refused, if it never started.
///
/// # Errors
/// It cannot be opened or removed.
pub fn remove_unused(dir: &Path, me: NodeId) -> Result<bool, ControlError> {
    store::remove_unused(&System::new(super::boot_time), dir, me)
}

/// The names of the other nodes that a stopped node knows in its cluster.
///
/// # Errors
/// The store cannot be opened.
pub fn other_nodes(dir: &Path, me: NodeId) -> Result<Vec<String>, ControlError> {
    let env = System::new(super::boot_time);
    let (db, ..) = store::open_uncounted(&env, dir, me)?;
    let state = super::recover::committed(&db).map_err(|e| e.at(&store::store_path(&env, dir)))?.state;
    let others = state.nodes.values().filter(|node| node.id != me && !state.retired.contains(&me));
    Ok(others.map(|node| node.name.clone()).collect())
}

/// True if the cluster has told a stopped node that its store was rolled back or copied.
#[must_use]
pub fn was_refused(dir: &Path, me: NodeId) -> bool {
    let opened = store::open_uncounted(&System::new(super::boot_time), dir, me);
    opened.is_ok_and(|(db, ..)| matches!(db.outdated(), Ok(Some(_))))
}

/// Removes the store of a stopped node, whatever it holds.
///
/// # Errors
/// A file cannot be removed.
pub fn remove_store(dir: &Path) -> Result<(), ControlError> {
    store::remove(&System::new(super::boot_time), dir)
}

/// What the cluster says to a node that is about to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To its request.
    Said(Vec<u8>),
    /// It belongs to the cluster, and has run.
    Known,
    /// Nobody speaks with such a node, and why.
    Refused(String),
}

/// Asks the contacts of a cluster without TLS, one after the other, as the node that is about to join with `store`.
///
/// # Errors
/// Why none of them answered.
pub async fn ask(token: &Token, store: StoreId, request: Vec<u8>) -> Result<Answer, String> {
    let env = System::new(super::boot_time);
    let me = Sender {
        cluster: Some(token.cluster),
        // Under its own id nobody believes the new store of a node that rejoins.
        node: if token.rejoins.is_some() { NodeId(u64::MAX) } else { token.node },
        store,
        // Before its first start.
        incarnation: Incarnation::default(),
    };
    let (mut failures, mut refused) = (Vec::new(), None);
    for contact in &token.contacts {
        let to = Some((contact.node, contact.store));
        let request = Request { from: me, to, body: RequestBody::Admin(request.clone()) };
        match timeout(DEADLINE, exchange(&env, contact, &request)).await {
            // Another one may know more of the cluster.
            Ok(Ok(Answer::Refused(why))) => refused = Some(why),
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(why)) => failures.push(format!("{}: {why}", contact.control)),
            Err(_) => failures.push(format!("{}: no answer", contact.control)),
        }
    }
    match refused.filter(|_| failures.is_empty()) {
        Some(why) => Ok(Answer::Refused(why)),
        None => Err(format!("no node of the cluster can be asked ({})", failures.join("; "))),
    }
}

async fn exchange(env: &System, contact: &Contact, request: &Request) -> Result<Answer, String> {
    let mut stream = env.connect(contact.node, contact.control.clone()).await.map_err(|e| e.to_string())?;
    rpc::write_frame(&mut stream, &Request::greeting(request.from)).await.map_err(|e| e.to_string())?;
    rpc::write_frame(&mut stream, request).await.map_err(|e| e.to_string())?;
    let mut answer = None;
    // The greeting's, then the request's.
    for _ in 0..2 {
        let reply = rpc::read_frame::<Reply>(&mut stream).await.map_err(|e| e.to_string())?;
        answer = Some(reply.ok_or("it closed the connection")?.map_err(|e| e.to_string())?.body);
    }
    match answer {
        Some(ReplyBody::Admin(bytes)) => Ok(Answer::Said(bytes)),
        Some(ReplyBody::Outdated(_)) => Ok(Answer::Known),
        Some(ReplyBody::Refused(why) | ReplyBody::Removed(why)) => Ok(Answer::Refused(format!(
            "this token is used up ({why}); get a new one with `blkrepl node add`"
        ))),
        Some(ReplyBody::Failed(why)) => Err(why),
        other => Err(format!("it answered {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_is_pasted() {
        let contact = Contact {
            node: NodeId(1),
            store: StoreId(9),
            control: "db1.example:7100".into(),
            key: Some(Fingerprint([3; 32])),
        };
        let token = Token {
            cluster: ClusterId(7),
            node: NodeId(4),
            name: "db4".into(),
            kind: NodeKind::Data,
            secret: u128::MAX - 5,
            authority: Some(Fingerprint([4; 32])),
            contacts: vec![contact],
            rejoins: None,
        };
        let text = token.to_string();
        assert_eq!(text.parse::<Token>().as_ref(), Ok(&token));
        let broken = format!("  {}\r\n {}\n", &text[..40], &text[40..]);
        assert_eq!(broken.parse::<Token>().as_ref(), Ok(&token));
        for bad in ["", "blkrepl-", &text[1..], &text[..text.len() - 2], &text.replace("blkrepl-", "x")] {
            assert!(bad.parse::<Token>().unwrap_err().contains("node add"), "{bad}");
        }
    }
}
