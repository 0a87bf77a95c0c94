//! The entries of the history that a command causes, found by comparing the state before and after it.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{NodeId, ProposalKind, VolumeId};

use super::{Entry, EntryKind};
use crate::command::{ClusterOp, Command};
use crate::level::Level;
use crate::notify::{change_of_volume, store_dropped};
use crate::quote::quoting;
use crate::service::{Run, Service};
use crate::shared::Shared;
use crate::shared_map::SharedMap;
use crate::state::findings::{FindingKind, OpenFinding, Severity, Subject};
use crate::state::mirrors::Role;
use crate::state::{ClusterState, Duty, NodeRecord, VolumeRecord};

/// Findings that get no entries, because the change of the state that is behind them has one.
const TOLD_OTHERWISE: [FindingKind; 5] = [
    FindingKind::Degraded,
    FindingKind::FirstSync,
    FindingKind::Demoted,
    FindingKind::Drained,
    FindingKind::ServiceForced,
];

/// The parts of the state that the history tells of, captured before a command is applied.
pub(crate) struct Before {
    time_ms: u64,
    /// Name of the node that asked for the change.
    origin: String,
    /// Why the primary changes, if the command is an unplanned change of primary.
    cause: Option<&'static str>,
    /// The command is that of a primary which gives up its store.
    drops_store: bool,
    level: Level,
    nodes: BTreeMap<NodeId, NodeRecord>,
    duties: BTreeMap<NodeId, Duty>,
    volumes: SharedMap<VolumeId, VolumeRecord>,
    services: Shared<BTreeMap<String, Service>>,
    mirrors: BTreeMap<String, Role>,
    findings: Vec<OpenFinding>,
}

/// An entry without its time and name: the kind, the node that is concerned, if one is, and the text.
type Change = (EntryKind, Option<NodeId>, String);

impl Before {
    /// Captures the state before `command` is applied. `None` if the command has no time, as in a forecast.
    pub(crate) fn of(state: &ClusterState, command: &Command) -> Option<Self> {
        let time_ms = command.time_ms?;
        Some(Self {
            time_ms,
            origin: state.node_label(command.request.node),
            cause: change_of_volume(&command.op).and_then(|(_, cause)| cause),
            drops_store: matches!(&command.op, ClusterOp::Propose(p) if matches!(p.kind, ProposalKind::DropStore(_))),
            level: state.level,
            nodes: state.nodes.clone(),
            duties: state.duties.clone(),
            volumes: state.volumes.clone(),
            findings: state.findings.open.clone(),
            mirrors: state.mirrors.iter().map(|(name, mirror)| (name.clone(), mirror.role)).collect(),
            services: state.services.by_name.clone(),
        })
    }

    /// Compares the captured state with `state`, and appends an entry to the history for each change.
    pub(crate) fn compare(self, state: &mut ClusterState) {
        if state.level < Level::HEALTH {
            return;
        }
        let mut entries = Vec::new();
        let mut add = |name: Option<&String>, changes: Vec<Change>| {
            for (kind, node, text) in changes {
                let node = node.map_or_else(|| self.origin.clone(), |node| self.name_of(state, node));
                entries.push(Entry { time_ms: self.time_ms, kind, node, name: name.cloned(), text });
            }
        };
        if state.level != self.level {
            let text = format!("the cluster uses feature level {} from now on", state.level);
            add(None, vec![(EntryKind::LevelRaised, None, text)]);
        }
        state.nodes.values().for_each(|node| add(None, self.of_node(state, node)));
        let volumes: Vec<_> = state.volumes.differences(&self.volumes).collect();
        for volume in volumes.iter().filter_map(|(_, _, now)| *now) {
            add(Some(&volume.name), self.of_volume(state, volume));
        }
        let may_differ = !state.services.by_name.is_copy_of(&self.services);
        if may_differ {
            for (name, service) in state.services.by_name.iter() {
                add(Some(name), self.of_service(state, name, service));
            }
        }
        add(None, self.of_mirrors(state));
        if may_differ {
            for name in self.services.keys().filter(|name| !state.services.by_name.contains_key(*name)) {
                add(
                    Some(name),
                    vec![(EntryKind::ServiceChanged, None, format!("service {name} is deleted"))],
                );
            }
        }
        for volume in volumes.iter().filter_map(|(_, old, now)| if now.is_none() { *old } else { None }) {
            add(Some(&volume.name), vec![(EntryKind::Deleted, None, "is no longer in the cluster".into())]);
        }
        for node in self.nodes.values().filter(|node| !state.nodes.contains_key(&node.id)) {
            let text = format!("{} is removed from the cluster", node.name);
            add(None, vec![(EntryKind::NodeRemoved, Some(node.id), text)]);
        }
        for (finding, kind, word) in self.of_findings(state) {
            let (volume, node) = match finding.key.subject {
                Subject::Volume(_) => (Some(&finding.name), None),
                Subject::Replica(_, node) => (Some(&finding.name), Some(node)),
                Subject::Node(node) => (None, Some(node)),
                _ => (None, None),
            };
            add(volume, vec![(kind, node, format!("{word}: {}", finding.text))]);
        }
        entries.into_iter().for_each(|entry| state.note(entry));
        state.end_burst(self.time_ms);
        state.history.keep_nodes(|node| state.nodes.contains_key(&node));
    }

    /// The name of a node, also if the command has removed it.
    fn name_of(&self, state: &ClusterState, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| state.node_label(node), |node| node.name.clone())
    }

    /// The findings that have ended, then those that have begun, each with the word that precedes its text.
    fn of_findings<'a>(&'a self, state: &'a ClusterState) -> Vec<(&'a OpenFinding, EntryKind, &'static str)> {
        if self.findings == state.findings.open {
            return Vec::new();
        }
        let only_in = |these: &'a [OpenFinding], others: &'a [OpenFinding]| {
            let others: BTreeSet<_> = others.iter().map(|finding| &finding.key).collect();
            these
                .iter()
                .filter(move |one| !others.contains(&one.key) && !TOLD_OTHERWISE.contains(&one.key.kind))
        };
        let ended = only_in(&self.findings, &state.findings.open).map(|finding| {
            let word = match state.name_of(&finding.key.subject) {
                None => "no longer applies",
                Some(_) if state.findings.accepted.contains(&finding.key) => "accepted by an operator",
                Some(_) => "resolved",
            };
            (finding, EntryKind::FindingEnded(finding.key.kind), word)
        });
        let begun = only_in(&state.findings.open, &self.findings).map(|finding| {
            let word = match finding.key.kind.severity() {
                Severity::Bad => "critical",
                Severity::Warn => "warning",
                Severity::Busy | Severity::Good => "note",
            };
            (finding, EntryKind::FindingBegun(finding.key.kind), word)
        });
        ended.chain(begun).collect()
    }

    fn of_node(&self, state: &ClusterState, now: &NodeRecord) -> Vec<Change> {
        let change = |kind, what: &str| (kind, Some(now.id), format!("{} {what}", now.name));
        let Some(before) = self.nodes.get(&now.id) else {
            return vec![change(EntryKind::NodeJoined, "has joined the cluster")];
        };
        let mut changes = Vec::new();
        if now.database != before.database {
            changes.push(change(EntryKind::NodeJoined, "has rejoined the cluster"));
        } else if now.incarnation != before.incarnation {
            let has_booted = before.incarnation.is_some() && now.os_boot != before.os_boot;
            let what = if has_booted { "has started, after a boot of its machine" } else { "has started" };
            changes.push(change(EntryKind::Started, what));
        }
        let duty = state.duties.get(&now.id);
        if duty != self.duties.get(&now.id) {
            changes.push(match duty {
                Some(Duty::Drained) => change(EntryKind::NodeDrained, "is drained"),
                Some(Duty::Leaving) => change(EntryKind::NodeDrained, "is leaving the cluster"),
                None => change(EntryKind::NodeUndrained, "may serve volumes again"),
            });
        }
        changes
    }

    fn of_volume(&self, state: &ClusterState, now: &VolumeRecord) -> Vec<Change> {
        let name = |node| self.name_of(state, node);
        let Some(before) = self.volumes.get(&now.id) else {
            let nodes: Vec<String> = now.replicas.iter().map(|replica| name(replica.node)).collect();
            let text = format!("is created with {} bytes, on {}", now.geometry.size(), nodes.join(", "));
            return vec![(EntryKind::Created, None, text)];
        };
        let mut changes = Vec::new();
        if now.name != before.name {
            changes.push((EntryKind::Renamed, None, format!("is the new name of {}", before.name)));
        }
        if now.epoch == before.epoch {
            return changes;
        }
        if now.geometry.size() != before.geometry.size() {
            changes.push((EntryKind::Resized, None, format!("has {} bytes now", now.geometry.size())));
        }
        changes.extend(self.of_store(before, now));
        changes.extend(self.of_primary(state, before, now));
        let count = format!("replicas in sync: {} of {}", now.in_sync.len(), now.replicas.len());
        for node in before.replicas.iter().map(|r| r.node).filter(|node| now.replica(*node).is_none()) {
            let text = format!("the replica on {} is removed; {count}", name(node));
            changes.push((EntryKind::ReplicaRemoved, Some(node), text));
        }
        for node in now.replicas.iter().map(|replica| replica.node) {
            let (kind, what) = match (before.replica(node), before.member(node), now.member(node)) {
                (None, ..) => (EntryKind::ReplicaAdded, "gets a replica"),
                (_, Some(_), None) => (EntryKind::Degraded, "is out of sync"),
                // A replica that is promoted by force has not caught up with anything.
                (_, None, Some(_)) if self.cause.is_none() => (EntryKind::InSync, "is in sync"),
                _ => continue,
            };
            changes.push((kind, Some(node), format!("{} {what}; {count}", name(node))));
        }
        changes
    }

    fn of_mirrors(&self, state: &ClusterState) -> Vec<Change> {
        let was = |name: &str| self.mirrors.get(name).map(std::mem::discriminant);
        let changed =
            state.mirrors.iter().filter(|(name, now)| was(name) != Some(std::mem::discriminant(&now.role)));
        let gone = self.mirrors.keys().filter(|name| !state.mirrors.contains_key(*name));
        let texts = changed.map(|(name, now)| now.role.sentence(name));
        let texts = texts.chain(gone.map(|name| format!("mirror {name} is deleted")));
        texts.map(|text| (EntryKind::MirrorChanged, None, text)).collect()
    }

    fn of_store(&self, before: &VolumeRecord, now: &VolumeRecord) -> Option<Change> {
        let changed = EntryKind::SnapshotSpaceChanged;
        let (kind, text) = match (before.geometry.store(), now.geometry.store()) {
            (old, new) if old == new => return None,
            (_, Some(new)) => (changed, format!("has {} MiB of snapshot space now", new.size >> 20)),
            (_, None) if self.drops_store => (EntryKind::SnapshotsLost, store_dropped(&self.origin)),
            (_, None) => {
                (changed, "has no snapshot space any more; its snapshots and bookmarks are gone".into())
            }
        };
        Some((kind, None, text))
    }

    fn of_primary(&self, state: &ClusterState, before: &VolumeRecord, now: &VolumeRecord) -> Option<Change> {
        let name = |node| self.name_of(state, node);
        let Some(to) = now.primary.map(|primary| primary.node) else {
            let from = before.primary?.node;
            return Some((
                EntryKind::Demoted,
                Some(from),
                format!("{} is demoted; there is no primary", name(from)),
            ));
        };
        if now.reign == before.reign {
            return None;
        }
        let from = before.primary_last.map(|primary| primary.node).filter(|from| *from != to);
        let what = match from {
            Some(from) => format!("{} is primary in place of {}", name(to), name(from)),
            None => format!("{} is primary again", name(to)),
        };
        Some(match self.cause {
            Some(cause) => (EntryKind::Failover, Some(to), format!("failover: {what}: {cause}")),
            None if before.primary.is_some() && from.is_some() => {
                (EntryKind::Moved, Some(to), format!("move: {what}"))
            }
            None => (EntryKind::Promoted, Some(to), what),
        })
    }

    /// A reason may quote a program, so it follows the first colon. Users with read-only access see only what
    /// precedes that colon.
    fn of_service(&self, state: &ClusterState, name: &str, now: &Service) -> Vec<Change> {
        let Some(before) = self.services.get(name) else {
            return vec![(EntryKind::ServiceChanged, None, format!("service {name} is created"))];
        };
        let mut changes = Vec::new();
        let mut add = |kind, node, verb: &str, rest: &str| {
            let text = format!("service {name} {verb} on {}{rest}", self.name_of(state, node));
            changes.push((kind, Some(node), text));
        };
        for run in before.runs().filter(|run| now.runs().all(|other| other.id != run.id)) {
            let node = self.name_of(state, run.node);
            match now.history.iter().find(|past| past.node == node) {
                Some(past) if past.ended.is_none() => {
                    add(EntryKind::ServiceFailed, run.node, "is down", ", because that node was lost");
                }
                Some(past) if past.forced => {
                    add(EntryKind::ServiceFailed, run.node, "was ended by force", &quoting("", &past.reason));
                }
                Some(past) => {
                    add(EntryKind::ServiceStopped, run.node, "has stopped", &quoting("", &past.reason))
                }
                None => add(EntryKind::ServiceStopped, run.node, "has stopped", ""),
            }
        }
        for run in now.runs() {
            let has_started = |run: &Run| run.started.is_some();
            if has_started(run) && !before.runs().any(|old| old.id == run.id && has_started(old)) {
                add(EntryKind::ServiceStarted, run.node, "runs", "");
            }
            let count = before.failures.get(&run.node).map_or(0, |failures| failures.count);
            if let Some(failures) = now.failures.get(&run.node).filter(|failures| failures.count > count) {
                let barred = if failures.barred { ", and is barred from that node" } else { "" };
                let rest = quoting(barred, run.ending.as_deref().unwrap_or_default());
                add(EntryKind::ServiceFailed, run.node, "has failed", &rest);
            }
        }
        changes
    }
}
