//! Joining a cluster: the token that an operator carries to the new machine, and the request that the machine makes
//! with it.
//!
//! The token names the cluster, the id and name reserved for the node, and the nodes to contact. The token works only
//! once (see `blkrepl_cluster::apply`). The new node's database records the cluster id from its creation, so the node
//! never founds a cluster, and accepts Raft messages from whichever node is the leader.

use std::path::Path;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use blkrepl_cluster::codec;
use blkrepl_cluster::state::{DatabaseId, NodeKind};
use blkrepl_core::types::{ClusterId, Fingerprint, Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::database;
use crate::environment::{Environment, System};
use crate::error::ControlError;
use crate::rpc::{self, ReplyBody, RequestBody, RpcReply, RpcRequest, Sender};
use crate::runtime::timeout;

/// Timeout for the join request to one contact, including the connect.
const JOIN_CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The prefix of every join token.
const PREFIX: &str = "blkrepl-";
/// Longest token, in characters.
const TEXT_MAX: usize = 8192;

/// A node of the cluster that the joining node can contact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The node.
    pub node: NodeId,
    /// The id of the node's database.
    #[serde(rename = "store")]
    pub database: DatabaseId,
    /// Address of its control plane.
    pub control: String,
    /// The fingerprint of the node's key, in a cluster with TLS.
    pub key: Option<Fingerprint>,
}

/// A join token, which admits one new node to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The cluster.
    pub cluster: ClusterId,
    /// The new node's id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Data node or witness.
    pub kind: NodeKind,
    /// The secret that admits any machine that presents it.
    pub secret: u128,
    /// The key fingerprint of the cluster's certificate authority; `None`: the cluster does not use TLS.
    pub authority: Option<Fingerprint>,
    /// Nodes to contact.
    pub contacts: Vec<Contact>,
    /// `Some` if an existing node rejoins with a new database: the node's last registered boot counter.
    #[serde(default, with = "codec::later")]
    pub rejoins: Option<u64>,
}

/// The hash of a token's secret. The cluster state stores only this hash.
#[must_use]
pub fn key_of(secret: u128) -> u128 {
    short_hash(&secret.to_le_bytes())
}

/// As [`key_of`], for a token that admits only the machine with this public key. Such a token is no secret.
#[must_use]
pub fn bound_key_of(secret: u128, public_key: Fingerprint) -> u128 {
    short_hash(&[&secret.to_le_bytes()[..], &public_key.0].concat())
}

fn short_hash(bytes: &[u8]) -> u128 {
    let hash = blake3::hash(bytes);
    let (key, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    u128::from_le_bytes(*key)
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = codec::encode(self).map_err(|_| fmt::Error)?;
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// Why a node cannot ask to join.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum TokenError {
    /// The text does not decode as a join token.
    #[error("this is no token, or not all of one: it is what `blkrepl node add` prints, from {PREFIX} on")]
    NoToken,
    /// No node that the token names has answered. Holds each address with its error.
    #[error("no node of the cluster can be asked ({})", .0.join("; "))]
    Unreachable(Vec<String>),
}

impl FromStr for Token {
    type Err = TokenError;

    /// Parses a token. Ignores whitespace, because a terminal or a mail program may have broken the token into lines.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text: String = text.chars().filter(|c| !c.is_whitespace()).take(TEXT_MAX + 1).collect();
        let bytes = if text.len() <= TEXT_MAX { text.strip_prefix(PREFIX) } else { None };
        let bytes = bytes.and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(text).ok());
        bytes.and_then(|bytes| codec::decode(&bytes).ok()).ok_or(TokenError::NoToken)
    }
}

/// Creates the database of a node that joins `cluster`. For a node that rejoins, `starts` is how often it has started
/// with its earlier databases.
///
/// # Errors
/// As [`init`](crate::init).
pub fn init_joining(
    dir: &Path,
    me: NodeId,
    cluster: ClusterId,
    starts: u64,
) -> Result<DatabaseId, ControlError> {
    init_joining_in(&System::new(crate::boot_time), dir, me, cluster, starts)
}

/// As [`init_joining`], in another environment.
///
/// # Errors
/// As [`init_joining`].
pub fn init_joining_in(
    env: &dyn Environment,
    dir: &Path,
    me: NodeId,
    cluster: ClusterId,
    starts: u64,
) -> Result<DatabaseId, ControlError> {
    database::create(env, dir, me, Some(database::Joins { cluster, starts }))
}

/// Replaces the old database in `dir` by the database in `from`, with which the node has rejoined.
///
/// # Errors
/// A file cannot be read or written.
pub fn replace_database(dir: &Path, from: &Path) -> Result<(), ControlError> {
    database::replace_by(dir, from)
}

/// The id of the database in `dir`, if an earlier attempt to join, interrupted or successful, created it for this node
/// and cluster.
///
/// # Errors
/// The database is missing, belongs to another node or cluster, or is in use.
pub fn database_of(dir: &Path, me: NodeId, cluster: ClusterId) -> Result<DatabaseId, ControlError> {
    let env = System::new(crate::boot_time);
    let (db, identity, _) = database::open_uncounted(&env, dir, me)?;
    let path = database::database_path(&env, dir);
    match db.cluster().map_err(|e| e.at(&path))? {
        Some(mine) if mine == cluster => Ok(identity.database),
        _ => Err(ControlError::Exists(path)),
    }
}

/// True if the database in `dir` is that of `me` and has never started.
#[must_use]
pub fn is_unused(dir: &Path, me: NodeId) -> bool {
    let opened = database::open_uncounted(&System::new(crate::boot_time), dir, me);
    opened.is_ok_and(|(_, _, boot)| boot == 0)
}

/// Removes the database that a failed attempt to join has left, unless the node has started with it. True if it was
/// removed.
///
/// # Errors
/// The database cannot be opened or removed.
pub fn remove_unused(dir: &Path, me: NodeId) -> Result<bool, ControlError> {
    database::remove_unused(&System::new(crate::boot_time), dir, me)
}

/// The names of the cluster's other nodes, read from the database of the stopped node `me`. Empty if that database
/// records that `me` was removed.
///
/// # Errors
/// The database cannot be opened.
pub fn other_nodes(dir: &Path, me: NodeId) -> Result<Vec<String>, ControlError> {
    let env = System::new(crate::boot_time);
    let (db, ..) = database::open_uncounted(&env, dir, me)?;
    let state = crate::recover::committed(&db).map_err(|e| e.at(&database::database_path(&env, dir)))?.state;
    let others = state.nodes.values().filter(|node| node.id != me && !state.retired.contains(&me));
    Ok(others.map(|node| node.name.clone()).collect())
}

/// True if the database in `dir` records that the cluster refused it as rolled back or copied. The node must be
/// stopped.
#[must_use]
pub fn was_refused(dir: &Path, me: NodeId) -> bool {
    let opened = database::open_uncounted(&System::new(crate::boot_time), dir, me);
    opened.is_ok_and(|(db, ..)| matches!(db.outdated(), Ok(Some(_))))
}

/// Removes the database of a stopped node, whatever it holds.
///
/// # Errors
/// A file cannot be removed.
pub fn remove_database(dir: &Path) -> Result<(), ControlError> {
    database::remove(&System::new(crate::boot_time), dir)
}

/// The cluster's answer to a node that is about to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinReply {
    /// The reply to the node's admin request.
    Said(Vec<u8>),
    /// The node already belongs to the cluster, and has run before.
    Known,
    /// The cluster refuses the node, for this reason.
    Refused(String),
}

/// Sends the admin request of a joining node, whose database id is `database`, to the token's contacts in turn until
/// one accepts it. For clusters without TLS.
///
/// # Errors
/// No contact accepted the request, and some could not be asked. The error gives the reason for each of those.
pub async fn ask(token: &Token, database: DatabaseId, request: Vec<u8>) -> Result<JoinReply, TokenError> {
    let env = System::new(crate::boot_time);
    let me = Sender {
        cluster: Some(token.cluster),
        // A node that rejoins uses a dummy id: under its own id, the other nodes would refuse its new database.
        node: if token.rejoins.is_some() { NodeId(u64::MAX) } else { token.node },
        database,
        // The node has not started yet, so it has no incarnation.
        incarnation: Incarnation::default(),
    };
    let mut failures = Vec::new();
    let mut refused = None;
    for contact in &token.contacts {
        let to = Some((contact.node, contact.database));
        let request = RpcRequest { from: me, to, body: RequestBody::Admin(request.clone()) };
        match timeout(JOIN_CALL_TIMEOUT, exchange(&env, contact, &request)).await {
            // Try the next contact: its cluster state may be newer.
            Ok(Ok(JoinReply::Refused(why))) => refused = Some(why),
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(why)) => failures.push(format!("{}: {why}", contact.control)),
            Err(_) => failures.push(format!("{}: no answer", contact.control)),
        }
    }
    match refused {
        Some(why) if failures.is_empty() => Ok(JoinReply::Refused(why)),
        // A silent contact may have admitted the node.
        _ => {
            failures.extend(refused.map(|why| format!("another node refuses: {why}")));
            Err(TokenError::Unreachable(failures))
        }
    }
}

async fn exchange(env: &System, contact: &Contact, request: &RpcRequest) -> io::Result<JoinReply> {
    let mut stream = env.connect(contact.node, contact.control.clone()).await?;
    rpc::write_frame(&mut stream, &RpcRequest::greeting(request.from)).await?;
    rpc::write_frame(&mut stream, request).await?;
    let mut answer = None;
    // Read the reply to the greeting, then the reply to the request.
    for _ in 0..2 {
        let reply = rpc::read_frame::<RpcReply>(&mut stream).await?;
        answer = Some(
            reply
                .ok_or_else(|| io::Error::other("it closed the connection"))?
                .map_err(io::Error::other)?
                .body,
        );
    }
    match answer {
        Some(ReplyBody::Admin(bytes)) => Ok(JoinReply::Said(bytes)),
        Some(ReplyBody::Outdated(_)) => Ok(JoinReply::Known),
        Some(ReplyBody::Refused(why) | ReplyBody::Removed(why)) => Ok(JoinReply::Refused(format!(
            "this token is used up ({why}); get a new one with `blkrepl node add`"
        ))),
        Some(ReplyBody::Failed(why)) => Err(io::Error::other(why)),
        other => Err(io::Error::other(format!("it answered {other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_is_pasted() {
        let contact = Contact {
            node: NodeId(1),
            database: DatabaseId(9),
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
            assert!(bad.parse::<Token>().unwrap_err().to_string().contains("node add"), "{bad}");
        }
    }
}
