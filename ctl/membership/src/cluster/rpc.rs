//! Makes calls to other nodes over the control plane, and answers theirs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::Level;
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_host::task::JoinSet;
use blkrepl_raft::Delivery;

use super::Cluster;
use super::calls::wire::{AdoptAnswer, NodeAnswer, NodeCall, RefusalForm, ReleaseAnswer};
use super::calls::{self, Call, Responder};

/// Timeout for asking another node for the status of its replicas.
pub const STATUS_CALL_TIMEOUT: Duration = Duration::from_millis(400);

/// How long another node may take for its part of a change.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a call to another node failed.
#[derive(Debug, PartialEq, Eq)]
pub enum CallError {
    /// No readable answer arrived. The node may still carry the call out.
    Unanswered(Refusal),
    /// The node has answered with this refusal.
    Refused(Refusal),
    /// The node runs a release that does not know the call. For a call with [`RefusalForm::Plain`], such a node's
    /// answer arrives as `Refused` instead.
    Unknown(Refusal),
}

impl CallError {
    /// True if the node may still carry the call out.
    pub fn is_unanswered(&self) -> bool {
        matches!(self, Self::Unanswered(_))
    }

    /// The refusal, in words that name the called node. `ability` completes "an earlier release, which cannot".
    pub fn naming(self, node: &str, ability: &str) -> Refusal {
        match self {
            Self::Unanswered(refusal) => refusal,
            Self::Refused(refusal) => refusal.reworded(|why| format!("{node}: {why}")),
            Self::Unknown(_) => RefusalKind::Unsupported.with(format!(
                "{node} runs an earlier release, which cannot {ability}; install this release on every node, and try \
                 again"
            )),
        }
    }
}

impl From<CallError> for Refusal {
    fn from(error: CallError) -> Self {
        let (CallError::Unanswered(refusal) | CallError::Refused(refusal) | CallError::Unknown(refusal)) =
            error;
        refusal
    }
}

impl Cluster {
    /// Calls a node. A call to this node itself bypasses the network, and has no timeout.
    pub async fn call<C: Call>(&self, to: NodeId, call: C, limit: Duration) -> Result<C::Answer, CallError> {
        let name = self.state().node_label(to);
        let answer = self.exchange(to, &name, call.into_wire(), limit).await;
        interpret::<C>(answer.map_err(CallError::Unanswered)?, &name)
    }

    /// Makes calls at the same time, each to its node. Every result comes with the key that the caller gave its call.
    pub fn call_all<K: Send + 'static, C: Call>(
        self: &Arc<Self>,
        calls: Vec<(K, NodeId, C)>,
        limit: Duration,
    ) -> impl Future<Output = Vec<(K, Result<C::Answer, CallError>)>> {
        let mut tasks = JoinSet::new();
        for (key, to, call) in calls {
            let cluster = Arc::clone(self);
            tasks.spawn(async move { (key, cluster.call(to, call, limit).await) });
        }
        tasks.join_all()
    }

    /// Fails unless a node answers at all.
    pub async fn probe(&self, node: NodeId, limit: Duration) -> Result<(), Refusal> {
        match self.serves(node, VolumeId(0), limit).await {
            Err(CallError::Unanswered(refusal)) => Err(refusal),
            _ => Ok(()),
        }
    }

    /// Asks a node whether it serves a volume; `None` if it has no replica of it.
    pub async fn serves(
        &self,
        node: NodeId,
        volume: VolumeId,
        limit: Duration,
    ) -> Result<Option<bool>, CallError> {
        if self.state().level >= Level::MANY_VOLUMES {
            return self.call(node, calls::Serves { volume }, limit).await;
        }
        // An earlier release can only report all its replicas.
        let own = self.call(node, calls::Replicas {}, limit).await?;
        Ok(own.of(volume).map(|replica| replica.status.as_ref().is_some_and(|status| status.serving)))
    }

    async fn exchange(
        &self,
        to: NodeId,
        name: &str,
        call: NodeCall,
        limit: Duration,
    ) -> Result<NodeAnswer, Refusal> {
        if to == self.config.id {
            return Ok(self.respond(call).await);
        }
        let bytes = serde_json::to_vec(&call).map_err(Refusal::failed)?;
        let unreachable = |text| RefusalKind::Unreachable.with(text);
        let sent = if call.only_looks() { Delivery::Repeatably } else { Delivery::Once };
        match tokio::time::timeout(limit, self.control.call_within(to, bytes, sent, limit)).await {
            Err(_) => Err(unreachable(format!("{name} did not answer within {} ms", limit.as_millis()))),
            Ok(Err(error)) => Err(unreachable(format!("{name} cannot be reached: {error}"))),
            Ok(Ok(bytes)) => parse(&bytes, name),
        }
    }

    /// Registers the responder that carries out the calls to this node. Only a weak reference is kept.
    pub fn set_responder(&self, responder: &Arc<impl Responder + 'static>) {
        let responder = Arc::downgrade(responder);
        let _set_before = self.responder.set(responder);
    }

    async fn respond(&self, call: NodeCall) -> NodeAnswer {
        match self.responder.get().and_then(Weak::upgrade) {
            Some(responder) => responder.respond(call).await,
            None => RefusalForm::Plain
                .answer(Refusal::failed(format!("{} is starting or stopping", self.config.name))),
        }
    }

    /// Answers a call from the node `from`. A vote-only node may make only read-only calls.
    pub async fn answer(&self, from: NodeId, only_votes: bool, call: &[u8]) -> Vec<u8> {
        let refuse = |kind: RefusalKind, why: String| RefusalForm::Plain.answer(kind.with(why));
        let answer = match serde_json::from_slice::<NodeCall>(call) {
            Ok(call) if only_votes && !call.only_looks() => {
                refuse(RefusalKind::Denied, blkrepl_raft::only_votes(&self.state(), from))
            }
            Ok(call) => self.respond(call).await,
            Err(error) => {
                let name = &self.config.name;
                let why = format!(
                    "{name} does not understand the call ({error}); run one version of blkrepl on all nodes"
                );
                refuse(RefusalKind::Unsupported, why)
            }
        };
        let answer = match answer {
            NodeAnswer::Refused(refusal) if self.state().level == Level::FIRST => {
                NodeAnswer::Refused(refusal.without_kind())
            }
            answer => answer,
        };
        serde_json::to_vec(&answer).unwrap_or_default()
    }
}

/// The answers among the results of [`Cluster::call_all`], by their keys.
pub fn answered<K: Ord, A>(results: Vec<(K, Result<A, CallError>)>) -> BTreeMap<K, A> {
    results.into_iter().filter_map(|(key, result)| Some((key, result.ok()?))).collect()
}

/// Serializes a call, for a joining machine that has no control plane yet.
pub fn encode(call: impl Call) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&call.into_wire())
}

/// Parses the answer of the node `name` to a call that [`encode`] serialized.
pub fn decode<C: Call>(answer: &[u8], name: &str) -> Result<C::Answer, CallError> {
    interpret::<C>(parse(answer, name).map_err(CallError::Unanswered)?, name)
}

fn parse(answer: &[u8], name: &str) -> Result<NodeAnswer, Refusal> {
    serde_json::from_slice(answer)
        .map_err(|e| Refusal::failed(format!("cannot read the answer of {name}: {e}")))
}

fn interpret<C: Call>(answer: NodeAnswer, name: &str) -> Result<C::Answer, CallError> {
    match answer {
        NodeAnswer::Adopted(AdoptAnswer::Refused(refusal))
        | NodeAnswer::Released(ReleaseAnswer::Refused(refusal))
        | NodeAnswer::Snapshot(Err(refusal))
        | NodeAnswer::Verify(Err(refusal)) => Err(CallError::Refused(refusal)),
        NodeAnswer::Refused(body) if C::REFUSAL == RefusalForm::Plain => Err(CallError::Refused(body.into())),
        NodeAnswer::Refused(body) => Err(CallError::Unknown(body.into())),
        answer => C::answer_from_wire(answer).ok_or_else(|| {
            let why = format!(
                "the answer of {name} does not fit the call; run one version of blkrepl on all nodes"
            );
            CallError::Unknown(Refusal::failed(why))
        }),
    }
}
