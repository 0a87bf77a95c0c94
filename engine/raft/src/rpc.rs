//! Messages between the control planes of two nodes, how they are framed, and who may send what.
//!
//! Every request and every reply carries the sender's identity. A node answers Raft traffic only if the sender's
//! cluster and database are those that the membership knows, and its incarnation is the known one or newer [R13, R19].
//! A caller accepts a reply on the same terms. No function here does more than one frame's I/O.
//!
//! A connection begins with a greeting, in which both sides announce the feature levels that they support. The first
//! release knows no levels: it treats a greeting as a plain `Identify`, and sends no greeting itself.

use std::io;

use blkrepl_cluster::Refused;
use blkrepl_cluster::codec::{self, CodecError, HEADER_LEN};
use blkrepl_cluster::command::{Applied, ClusterOp, Command, REJOIN};
use blkrepl_cluster::lease::LeaseGrant;
use blkrepl_cluster::level::{Level, Speaks};
use blkrepl_cluster::state::{ClusterState, DatabaseId, NodeRecord};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::{ClusterId, Health, Incarnation, Member, NodeId, ReplicaReport, VolumeId};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::type_config::{SnapshotMeta, TypeConfig, Vote};

/// Longest payload of an admin call or its answer, in bytes.
pub const ADMIN_BYTES_MAX: usize = 1 << 20;
/// Longest reason why a replica is unhealthy, in bytes; a longer text is truncated.
pub(super) const HEALTH_TEXT_MAX: usize = 256;
/// Maximum number of commands in one call. More than this do not fit the size of one command.
pub(super) const COMMANDS_MAX: usize = 1024;

/// Maximum memory that is allocated for a frame before its bytes have arrived.
const READ_AHEAD: usize = 64 << 10;

/// The identity of a message's sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sender {
    pub(super) cluster: Option<ClusterId>,
    pub(super) node: NodeId,
    #[serde(rename = "store")]
    pub(super) database: DatabaseId,
    pub(super) incarnation: Incarnation,
}

/// A request. `to` names the intended receiver. Only `Identify` may omit `to`, or use it to carry a greeting.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RpcRequest {
    pub(super) from: Sender,
    pub(super) to: Option<(NodeId, DatabaseId)>,
    pub(super) body: RequestBody,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RequestBody {
    /// Asks for the receiver's identity.
    Identify,
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<u64>),
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        #[serde(with = "codec::bytes")]
        data: Vec<u8>,
    },
    Submit(Command),
    Renew(Renewal),
    Admin(#[serde(with = "codec::bytes")] Vec<u8>),
    /// The process of the sender's incarnation has ended. Its sentry sends this, from [`Level::SENTRIES`] on [R33].
    Ended,
    /// Several commands. This and the following requests are sent from [`Level::MANY_VOLUMES`] on.
    SubmitAll(#[serde(with = "codec::later::variant")] Vec<Command>),
    /// A renewal that has only the reports that have changed.
    RenewChanged(Renewal, Changes),
    /// The bytes of a snapshot from `offset` on. The last piece makes the receiver install the snapshot.
    SnapshotPiece {
        vote: Vote,
        meta: SnapshotMeta,
        offset: u64,
        is_last: bool,
        #[serde(with = "codec::bytes")]
        data: Vec<u8>,
    },
}

impl RpcRequest {
    /// The first request of a connection.
    pub(super) fn greeting(from: Sender) -> Self {
        Self { from, to: Some(Speaks::OURS.as_addressee()), body: RequestBody::Identify }
    }

    /// The sender's feature levels, if this request is a greeting.
    pub(super) fn greets(&self) -> Option<Speaks> {
        if !matches!(self.body, RequestBody::Identify) {
            return None;
        }
        let to = self.to?;
        Speaks::from_addressee(to)
    }
}

impl RequestBody {
    /// True for Raft's own messages. Apart from `Identify`, a node without a cluster accepts only these.
    pub(super) fn is_raft(&self) -> bool {
        matches!(self, Self::Append(_) | Self::Vote(_) | Self::Snapshot { .. } | Self::SnapshotPiece { .. })
    }
}

/// A request for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Renewal {
    pub(super) member: Member,
    pub(super) nonce: u64,
    pub(super) volumes: Vec<(VolumeId, Health, ReplicaReport)>,
}

/// What a renewal leaves out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Changes {
    /// The nonce of the renewal since which the other reports have not changed.
    pub(super) since: u64,
    /// The volumes whose reports have been removed since.
    pub(super) gone: Vec<VolumeId>,
}

/// The result of one attempt to submit a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Attempt {
    /// The command was committed to the Raft log and applied, with this result, which may be a refusal.
    Applied(Applied),
    /// The leader did not propose the command.
    Declined(String),
    /// The attempt had no effect; try again.
    NoEffect(String),
    /// The attempt may have taken effect; try again under the same request id.
    Uncertain(String),
}

impl From<ReplyBody> for Attempt {
    fn from(reply: ReplyBody) -> Self {
        match reply {
            ReplyBody::Applied(applied) => Self::Applied(applied),
            ReplyBody::Declined(why) => Self::Declined(why),
            ReplyBody::NotLeader(_) => Self::NoEffect("the leader has changed".into()),
            ReplyBody::Failed(why) => Self::Uncertain(why),
            other => Self::Uncertain(format!("unexpected answer {other:?}")),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RpcReply {
    pub(super) from: Sender,
    pub(super) body: ReplyBody,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReplyBody {
    Identity,
    Append(AppendEntriesResponse<u64>),
    Vote(VoteResponse<u64>),
    /// The answer to a snapshot: the Raft vote of the node that received it.
    Snapshot(Vote),
    /// The command was committed to the Raft log and applied, with this result, which may be a refusal.
    Applied(Applied),
    /// The leader did not propose the command or grant the lease, for this reason. An earlier attempt under the same
    /// request id may still take effect.
    Declined(String),
    Grant(LeaseGrant),
    Admin(#[serde(with = "codec::bytes")] Vec<u8>),
    /// This node cannot act as leader; holds the leader, if known. The request had no effect.
    NotLeader(Option<NodeId>),
    /// The sender or the request is not acceptable.
    Refused(String),
    /// The request was tried and failed; it may have taken effect.
    Failed(String),
    /// The sender is not its node's newest incarnation, so its database was rolled back or copied. Holds the newest
    /// incarnation [R13].
    Outdated(Incarnation),
    /// The answer to a greeting.
    Speaks(#[serde(with = "codec::later")] Speaks),
    /// The sender was removed from the cluster. The text says what to do with its machine.
    Removed(String),
    /// The answer to `SubmitAll`: what became of each command.
    Attempts(Vec<Attempt>),
    /// The leader lacks the renewal that `RenewChanged` builds on, and grants no lease.
    ReportAll,
    /// A piece of a snapshot, not the last, has arrived.
    PieceTaken,
}

/// Reads and decodes one frame. `None` if the stream ends before a whole header has arrived.
pub(super) async fn read_frame<T: serde::de::DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<Result<T, CodecError>>> {
    let mut header = [0; HEADER_LEN];
    match stream.read_exact(&mut header).await {
        Ok(_) => {}
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(e) => return Err(e),
    }
    let header = match codec::decode_header(&header) {
        Ok(header) => header,
        Err(e) => return Ok(Some(Err(e))),
    };
    // The buffer grows with the bytes that arrive, not with the length that the header claims.
    let mut body = Vec::with_capacity(header.len.min(READ_AHEAD));
    stream.take(header.len as u64).read_to_end(&mut body).await?;
    Ok(Some(codec::decode_body(header, &body)))
}

/// Writes one frame.
pub(super) async fn write_frame<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &T,
) -> io::Result<()> {
    let bytes = codec::encode(value).map_err(io::Error::other)?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Checks an identity against the cluster state [R13]. An unknown node passes, because it may have joined after this
/// state: knowing the cluster id shows that it was admitted.
///
/// # Errors
/// Why the identity is not acceptable.
pub(super) fn check_sender(state: &ClusterState, from: &Sender) -> Result<(), Refused> {
    if mutated(Mutation::R13) {
        return Ok(());
    }
    let node = from.node;
    if state.retired.contains(&node) {
        return Err(Refused::WrongState(removed(node)));
    }
    let Some(record) = state.nodes.get(&node) else { return Ok(()) };
    if record.database != from.database {
        return Err(Refused::WrongState(format!(
            "{node} is known with state id {}, not {}; if it lost its disk, {REJOIN}",
            record.database, from.database
        )));
    }
    match newer_run(state, from) {
        Some(newest) => Err(Refused::WrongState(format!(
            "{node} has run as {newest} already and speaks as {}: its cluster state was rolled back or copied; \
             {REJOIN}",
            from.incarnation
        ))),
        None => Ok(()),
    }
}

/// The message for a node that was removed from the cluster.
#[must_use]
pub fn removed(node: NodeId) -> String {
    format!(
        "{node} was removed from the cluster; to use its machine again, type `blkrepl uninit` there, get a \
         token with `blkrepl node add`, and type `blkrepl join`"
    )
}

/// Detects a sender whose database was rolled back or copied. Returns the registered incarnation of that database if
/// that incarnation differs from the sender's, and its boot counter is at least the sender's. This is conclusive,
/// because a node counts each start durably before it sends any message [R13].
pub(super) fn newer_run(state: &ClusterState, from: &Sender) -> Option<Incarnation> {
    if mutated(Mutation::R13) {
        return None;
    }
    let record = state.nodes.get(&from.node).filter(|record| record.database == from.database)?;
    record.incarnation.filter(|newest| *newest != from.incarnation && newest.boot >= from.incarnation.boot)
}

/// True if the sender may have rejoined with a new database while this node was away. Its Raft messages are then
/// accepted: the sender stands for election only once the cluster has made its new database a voter, and this node may
/// need those messages to learn of that.
fn has_rejoined(state: &ClusterState, from: &Sender) -> bool {
    let is_later = |known: &NodeRecord| {
        known.database != from.database
            && known.incarnation.is_none_or(|run| run.boot < from.incarnation.boot)
    };
    state.level >= Level::REJOINING && state.nodes.get(&from.node).is_some_and(is_later)
}

/// A vote-only node may register, renew its lease and make admin calls. It may neither stand for election nor lead.
fn check_rights(state: &ClusterState, request: &RpcRequest) -> Result<(), Refused> {
    let from = request.from.node;
    let is_harmless = match &request.body {
        RequestBody::Identify
        | RequestBody::Renew(_)
        | RequestBody::RenewChanged(..)
        | RequestBody::Admin(_)
        | RequestBody::Ended => true,
        RequestBody::Submit(Command { request, op: ClusterOp::Register { node, .. }, .. }) => {
            *node == from && request.node == from
        }
        RequestBody::Submit(_)
        | RequestBody::Append(_)
        | RequestBody::Vote(_)
        | RequestBody::SubmitAll(_)
        | RequestBody::SnapshotPiece { .. }
        | RequestBody::Snapshot { .. } => false,
    };
    if is_harmless || !state.only_votes(from) {
        Ok(())
    } else {
        Err(Refused::WrongState(only_votes(state, from)))
    }
}

/// The refusal for a request that a vote-only node may not make.
#[must_use]
pub fn only_votes(state: &ClusterState, node: NodeId) -> String {
    format!("{} only votes; type the command on another node", state.node_label(node))
}

/// The receiving node's identity and cluster state, against which it checks a sender.
pub(super) struct Receiver<'a> {
    pub(super) me: Sender,
    pub(super) state: &'a ClusterState,
    /// The nodes in the receiver's config. A receiver without a cluster id adopts one only from these nodes.
    pub(super) contacts: &'a [NodeId],
}

impl Receiver<'_> {
    /// Checks whether a request may be handled [R13, R19]. `Ok(Some(_))` names the cluster that this node,
    /// which had none, has to adopt durably before it handles the request.
    ///
    /// # Errors
    /// Why the request is refused.
    pub(super) fn check(&self, request: &RpcRequest) -> Result<Option<ClusterId>, Refused> {
        if matches!(request.body, RequestBody::Identify) {
            return Ok(None);
        }
        let from = &request.from;
        if request.to != Some((self.me.node, self.me.database)) {
            return Err(Refused::WrongState(format!(
                "the request is not meant for {} with state id {}; if it lost its disk, {REJOIN}",
                self.me.node, self.me.database
            )));
        }
        match (self.me.cluster, from.cluster) {
            (Some(mine), Some(theirs)) if mine == theirs || mutated(Mutation::R19) => {
                if !(request.body.is_raft() && has_rejoined(self.state, from)) {
                    check_sender(self.state, from)?;
                }
                check_rights(self.state, request).map(|()| None)
            }
            (Some(mine), theirs) => {
                let theirs = theirs.map_or("none".into(), |c| c.to_string());
                Err(Refused::WrongState(format!(
                    "this is cluster {mine}, the sender belongs to {theirs}; add it as a new node"
                )))
            }
            (None, Some(theirs)) if request.body.is_raft() && self.contacts.contains(&from.node) => {
                Ok(Some(theirs))
            }
            (None, _) => Err(Refused::WrongState(format!("{} belongs to no cluster yet", self.me.node))),
        }
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::command::RequestId;
    use blkrepl_cluster::fixture::{Cluster, member, record};
    use blkrepl_cluster::security::Security;
    use blkrepl_cluster::state::{NodeAddrs, NodeKind};
    use blkrepl_core::types::Fingerprint;
    use proptest::prelude::*;

    use super::*;

    fn sender(node: u64, boot: u64) -> Sender {
        let database = record(node, NodeKind::Data).database;
        let incarnation = member(node, boot).incarnation;
        Sender { cluster: Some(ClusterId(99)), node: NodeId(node), database, incarnation }
    }

    fn vote() -> RequestBody {
        RequestBody::Vote(VoteRequest::new(Vote::new(3, 1), None))
    }

    fn check(me: Sender, from: Sender, to: Sender, body: RequestBody) -> Result<Option<ClusterId>, Refused> {
        let mut c = Cluster::pair();
        c.register(1, 2);
        let receiver = Receiver { me, state: &c.state, contacts: &[NodeId(1), NodeId(2)] };
        receiver.check(&RpcRequest { from, to: Some((to.node, to.database)), body })
    }

    #[test]
    fn r13_another_database_or_an_older_run_under_a_known_id_is_refused() {
        let me = sender(2, 1);
        assert_eq!(check(me, sender(1, 2), me, vote()), Ok(None));
        assert_eq!(check(me, sender(1, 3), me, vote()), Ok(None), "started anew, not registered yet");
        check(me, sender(1, 1), me, vote()).unwrap_err();
        let mut twin = sender(1, 2);
        twin.incarnation.nonce += 1;
        check(me, twin, me, vote()).unwrap_err();
        let other = Sender { database: DatabaseId(123), ..sender(1, 9) };
        check(me, other, me, vote()).unwrap_err();
        // Addressed to the database that this node had before it lost its disk.
        let lost = Sender { database: DatabaseId(5), ..me };
        check(lost, sender(1, 2), me, vote()).unwrap_err();
    }

    #[test]
    fn r13_a_removed_node_is_refused_and_one_not_known_yet_is_not() {
        let mut c = Cluster::new(&[1, 2]);
        assert_eq!(check_sender(&c.state, &sender(8, 1)), Ok(()));
        c.state.retired.insert(NodeId(8));
        check_sender(&c.state, &sender(8, 1)).unwrap_err();
    }

    #[test]
    fn r19_another_cluster_is_refused_and_a_new_node_adopts_one_from_its_contacts_only() {
        let me = sender(2, 1);
        let old = Sender { cluster: Some(ClusterId(98)), ..sender(1, 2) };
        check(me, old, me, vote()).unwrap_err();
        check(me, Sender { cluster: None, ..old }, me, vote()).unwrap_err();
        let blank = Sender { cluster: None, ..me };
        assert_eq!(check(blank, sender(1, 2), blank, vote()), Ok(Some(ClusterId(99))));
        check(blank, sender(8, 1), blank, vote()).unwrap_err();
        check(blank, sender(1, 2), blank, RequestBody::Admin(vec![])).unwrap_err();
        assert_eq!(check(blank, old, me, RequestBody::Identify), Ok(None));
    }

    #[test]
    fn a_node_that_only_votes_neither_leads_nor_changes_anything() {
        let mut c = Cluster::pair();
        let mut security = Security::new(Fingerprint([0; 32]), true, [].into());
        security.vote_only.insert(NodeId(3));
        c.state.security = Some(security);
        let me = sender(2, 1);
        let may = |node, body| {
            let request = RpcRequest { from: sender(node, 1), to: Some((me.node, me.database)), body };
            Receiver { me, state: &c.state, contacts: &[] }.check(&request).is_ok()
        };
        let incarnation = member(3, 1).incarnation;
        let submit = |op| {
            let request = RequestId { node: NodeId(3), incarnation, volume: None, number: 1 };
            RequestBody::Submit(Command::new(request, op))
        };
        let register =
            |node| submit(ClusterOp::Register { node, incarnation, os_boot: 0, addrs: NodeAddrs::default() });
        let vote_of_3 = Vote::new_committed(9, 3);
        let append =
            AppendEntriesRequest { vote: vote_of_3, prev_log_id: None, entries: vec![], leader_commit: None };
        assert!(may(1, vote()) && may(3, register(NodeId(3))));
        for body in [
            vote(),
            RequestBody::Append(append),
            register(NodeId(1)),
            submit(ClusterOp::Revoke { node: me.node }),
        ] {
            assert!(!may(3, body));
        }
    }

    #[tokio::test]
    async fn a_frame_that_lies_about_its_length_ends_the_connection() {
        let mut bytes = codec::encode(&7u64).unwrap();
        let mut stream = bytes.as_slice();
        assert_eq!(read_frame::<u64>(&mut stream).await.unwrap(), Some(Ok(7)));
        assert!(read_frame::<u64>(&mut stream).await.unwrap().is_none());
        bytes[1] = 200;
        assert!(matches!(read_frame::<u64>(&mut bytes.as_slice()).await, Ok(Some(Err(_)))));
        bytes[4] = 200;
        assert!(matches!(read_frame::<u64>(&mut bytes.as_slice()).await, Ok(Some(Err(_)))));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1024, failure_persistence: None, ..ProptestConfig::default() })]

        /// Compares `Receiver::check` with a plain restatement of its rules, for random senders and receivers.
        #[test]
        fn r13_r19_a_request_is_accepted_exactly_by_the_rules(
            clusters in (prop::option::of(97u128..100), prop::option::of(97u128..100)),
            node in prop::sample::select(vec![1u64, 2, 3, 8]), boot in 1u64..4, twin in any::<bool>(),
            lost_disk in prop::bool::weighted(0.2), removed in prop::bool::weighted(0.2),
            strayed in prop::bool::weighted(0.2), contact in any::<bool>(), kind in 0u8..3,
        ) {
            let mut c = Cluster::pair();
            c.register(1, 2);
            c.register(2, 2);
            if removed {
                c.state.nodes.remove(&NodeId(node));
                c.state.retired.insert(NodeId(node));
            }
            let me = Sender { cluster: clusters.0.map(ClusterId), ..sender(2, 9) };
            let mut from = Sender { cluster: clusters.1.map(ClusterId), ..sender(node, boot) };
            from.incarnation.nonce += u64::from(twin);
            from.database = if lost_disk { DatabaseId(5) } else { from.database };
            let to = if strayed { DatabaseId(6) } else { me.database };
            let body = match kind {
                0 => RequestBody::Identify,
                1 => vote(),
                _ => RequestBody::Admin(Vec::new()),
            };
            let contacts: Vec<NodeId> = if contact { vec![NodeId(node)] } else { Vec::new() };
            let receiver = Receiver { me, state: &c.state, contacts: &contacts };
            let found = receiver.check(&RpcRequest { from, to: Some((me.node, to)), body });

            // A known node must use its recorded database, and be its registered incarnation or one that started later.
            let registered = c.state.newest(NodeId(node));
            let known = c.state.nodes.contains_key(&NodeId(node));
            let own_run = registered.is_none_or(|run| run == from.incarnation || run.boot < from.incarnation.boot);
            let credible = !removed && (!known || !lost_disk && own_run);
            let same_cluster = me.cluster.is_some() && me.cluster == from.cluster;
            // A node without a cluster adopts the sender's cluster id from a Raft message, if the sender is one of its
            // contacts.
            let adopts = me.cluster.is_none() && from.cluster.is_some() && kind == 1 && contact;
            let expected = match kind {
                0 => Some(None),
                _ if strayed => None,
                _ if adopts => Some(from.cluster),
                _ if same_cluster && credible => Some(None),
                _ => None,
            };
            prop_assert_eq!(found.ok(), expected);
        }
    }
}
