//! The answer of `blkrepl why`, as JSON and for people (docs/how-to/health.md).

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::{Deserialize, Serialize};

/// The explanation of a volume's state, as `why --json` prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WhyView {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node that answered.
    pub asked: String,
    /// The volume's primary serves clients now.
    pub served: bool,
    /// Name of the primary's node; `null` after a demote.
    pub primary: Option<String>,
    /// Why the volume is served or not, and what to do.
    pub reason: String,
    /// What the volume's mirror means for its clients; absent if it has none. A standby's volume is served, but admits
    /// no client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<String>,
    /// The client host that the volume is attached to, so that it refuses all others; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached: Option<String>,
    /// The hosts that the volume is granted to; absent if any host may attach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<blkrepl_cluster::grants::Grants>,
    /// What a repair or a move of its replicas waits for; absent if nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// A majority of the voters runs.
    pub quorum: bool,
    /// All nodes, sorted by id, or only the node that the request named.
    pub nodes: Vec<CandidateView>,
    /// The state after the loss of each zone; absent unless the cluster has several.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub if_zone_dies: BTreeMap<String, OutcomeView>,
}

/// One node's standing as a candidate for the volume's primary role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CandidateView {
    /// Its name.
    pub node: String,
    /// The cluster may promote this node automatically when the present primary fails.
    pub may_take_over: bool,
    /// Why the node may take over, or why not.
    pub reason: String,
    /// What `blkrepl promote` would do on this node now.
    pub promote: PromoteWord,
    /// The resulting state of the cluster if this node dies now; `null` if the node does not answer.
    pub if_it_dies: Option<OutcomeView>,
}

/// What `blkrepl promote` on a node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PromoteWord {
    /// The node is primary already.
    Nothing,
    /// The node becomes primary, and nothing is lost.
    Works,
    /// Only `--force` makes the node primary, which may lose acknowledged writes.
    NeedsForce,
    /// The promotion is refused.
    Refused,
}

/// The state that the cluster would reach after a node's death.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OutcomeView {
    /// A majority of the voters is left.
    pub quorum: bool,
    /// Name of the node that serves the volume; `null`: none does.
    pub served_by: Option<String>,
    /// Names of the nodes in the in-sync set, before any resync.
    pub in_sync: Vec<String>,
    /// The in-sync set is smaller than the replica set.
    pub degraded: bool,
    /// This outcome in words.
    pub text: String,
    /// The services that use the volume, and those of the dead node.
    pub services: Vec<ServiceOutcome>,
}

/// Where a service would run after a node's death.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceOutcome {
    /// Its name.
    pub name: String,
    /// Name of the node that runs it; `null`: none does.
    pub node: Option<String>,
    /// This outcome in words.
    pub text: String,
}

/// Formats the answer for people.
pub fn render(view: &WhyView) -> String {
    let is = if view.served { "is served" } else { "is NOT served" };
    let mirror = view.mirror.as_ref().map(|mirror| format!("Mirror: {mirror}\n")).unwrap_or_default();
    let attached = view.attached.as_ref().map(|client| {
        let detach = format!("blkrepl detach {} --client {client}", view.volume);
        format!(
            "Attached by {client}, so other client hosts are refused; if it is gone for good: `{detach}`\n"
        )
    });
    let granted =
        view.grants.as_ref().map(|it| format!("It is {}, so no other host may write\n", it.words()));
    let attached = granted.or(attached).unwrap_or_default();
    let waits = view.waits.as_ref().map(|waits| format!("Its replicas wait: {waits}\n")).unwrap_or_default();
    let mut out =
        format!("{} {is}: {}\n{mirror}{attached}{waits}\nWho may take over:\n", view.volume, view.reason);
    let width = view.nodes.iter().map(|node| node.node.len()).max().unwrap_or(0);
    for node in &view.nodes {
        let word = match node.promote {
            _ if node.may_take_over => "yes",
            PromoteWord::Nothing => "-",
            _ => "no",
        };
        let _infallible = writeln!(out, "  {:width$}  {word:3}  {}", node.node, node.reason);
    }
    let nodes = view.nodes.iter().filter_map(|node| Some((node.node.clone(), node.if_it_dies.as_ref()?)));
    for (what, outcome) in
        nodes.chain(view.if_zone_dies.iter().map(|(zone, it)| (format!("zone {zone}"), it)))
    {
        let _infallible = writeln!(out, "\nIf {what} dies now: {}", outcome.text);
        for service in &outcome.services {
            let _infallible = writeln!(out, "  service {} {}", service.name, service.text);
        }
    }
    out
}
