//! `doctor`: has every node examine its machine and its links, and compares their clocks. The command judges.

mod clocks;
mod links;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{NodeAnswer, NodeCall, call, patient_status};
use crate::admin::facts::{Facts, Survey, Unexamined};
use crate::node::daemon::Node;
use crate::node::examine::{self, Running};

/// How long a node may take for a question that needs no work.
const QUICK: Duration = Duration::from_secs(2);
/// How long until a node counts as away, and a volume as not served: a busy machine is no problem to report.
const PRESENCE: Duration = Duration::from_secs(4);
/// How long for its facts. Its own examination gives up before.
const SLOW: Duration = examine::PATIENCE.saturating_add(Duration::from_secs(5));

/// What one node asks of another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Question {
    /// Examine yourself.
    Facts,
    /// What do your clocks show? The text, which may be long, is sent back.
    Time(String),
}

/// Its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// What it found, or why it could not look.
    Facts(Result<Box<Facts>, String>),
    /// Its clocks, and the text.
    Time(clocks::Reading, String),
}

/// Boxed, because the answer makes calls itself.
pub(super) fn answer(
    node: &Arc<Node>,
    question: Question,
) -> Pin<Box<dyn Future<Output = Answer> + Send + '_>> {
    Box::pin(find_out(node, question))
}

async fn find_out(node: &Arc<Node>, question: Question) -> Answer {
    match question {
        Question::Time(text) => Answer::Time(clocks::Reading::now(), text),
        Question::Facts => {
            let state = node.state();
            let here = state.volumes.values().filter(|volume| volume.replica(node.config.id).is_some());
            let mut replicas: Vec<_> = here.map(|v| (v.name.clone(), v.home().to_owned(), v.id)).collect();
            replicas.sort();
            let running = Running { replicas, store_flush: node.control.flush_time() };
            let machine = examine::machine(Some(node.config.clone()), Some(running));
            let (facts, links) = tokio::join!(machine, links::look(node));
            let facts = facts.map(|facts| Box::new(Facts { links, ..facts }));
            Answer::Facts(facts.map_err(|error| format!("it cannot start a thread: {error}")))
        }
    }
}

async fn ask(
    node: &Arc<Node>,
    to: NodeId,
    question: Question,
    limit: Duration,
) -> Result<Answer, Unexamined> {
    match call(node, to, NodeCall::Doctor(question), limit).await {
        Ok(NodeAnswer::Doctor(answer)) => Ok(answer),
        Ok(_) => Err(Unexamined::Earlier),
        Err(refusal) => Err(Unexamined::Silent(refusal.text)),
    }
}

/// Asks all nodes at once.
pub(super) async fn survey(node: &Arc<Node>) -> Survey {
    let state = node.state();
    let mut ids: Vec<NodeId> = state.nodes.keys().copied().collect();
    // While the cluster is not formed.
    if !ids.contains(&node.config.id) {
        ids.push(node.config.id);
    }
    let mut asked = JoinSet::new();
    for id in ids {
        let node = Arc::clone(node);
        asked.spawn(async move { (id, facts_of(&node, id).await) });
    }
    let (examined, status) = tokio::join!(asked.join_all(), patient_status(node, PRESENCE));
    let (mut nodes, mut unexamined) = (Vec::new(), BTreeMap::new());
    for (id, facts) in examined.into_iter().collect::<BTreeMap<_, _>>() {
        match facts {
            Ok(facts) => nodes.push(facts),
            Err(why) => drop(unexamined.insert(state.node_label(id), why)),
        }
    }
    let lease_ms = u64::try_from(state.lease.as_millis()).unwrap_or(u64::MAX);
    Survey { status, lease_ms, nodes, unexamined }
}

async fn facts_of(node: &Arc<Node>, id: NodeId) -> Result<Facts, Unexamined> {
    // A node that is switched off is not waited for long.
    ask(node, id, Question::Time(String::new()), PRESENCE).await?;
    let (answer, clock) = tokio::join!(ask(node, id, Question::Facts, SLOW), clocks::compare(node, id));
    match answer? {
        Answer::Facts(facts) => Ok(Facts { clock, ..*facts.map_err(Unexamined::Silent)? }),
        Answer::Time(..) => Err(Unexamined::Earlier),
    }
}
