//! The notices that a command causes, found by comparing the state before and after it.
//!
//! A finding that follows from the command alone begins here, at once, however briefly it lasts. The leader then finds
//! it on record, so it is not sent twice.

use std::collections::BTreeMap;

use blkrepl_core::types::{LogIndex, NodeId, ProposalKind, VolumeId};

use super::findings::{self, Ending};
use super::{Notice, NoticeKind};
use crate::command::ClusterOp;
use crate::level::Level;
use crate::service::{Failures, Service};
use crate::state::findings::{FindingKey, FindingKind, Subject};
use crate::state::{ClusterState, VolumeRecord};

/// What a command has changed about a volume or service.
enum Change {
    /// An event, with a text that follows the name of the volume or service.
    Event(NoticeKind, String),
    /// A finding begins, with such a text, and with advice.
    Begins(FindingKind, Subject, String, String),
    /// A replica has come into sync. True if that is worth a notice even if it ends no finding.
    InSync(Subject, bool),
}

/// The part of the state that a command may change, captured before the command is applied.
pub(crate) enum Before {
    /// A volume, and the cause if the command is an unplanned change of primary.
    Volume(Box<VolumeRecord>, Option<&'static str>),
    Services(BTreeMap<String, ServiceBefore>),
}

pub(crate) struct ServiceBefore {
    run: Option<LogIndex>,
    failures: BTreeMap<NodeId, Failures>,
    given_up: bool,
}

/// The volume whose primary or members a command may change, and the cause if the command is an unplanned change of
/// primary.
pub fn change_of_volume(op: &ClusterOp) -> Option<(VolumeId, Option<&'static str>)> {
    let (volume, cause) = match op {
        ClusterOp::Promote { volume, operator, .. } => (volume, (!operator).then_some("the lease ended")),
        ClusterOp::PromoteRestarted { volume, operator, .. } => {
            (volume, (!operator).then_some("all replicas that were in sync restarted"))
        }
        ClusterOp::ForcePromote { volume, .. } => (volume, Some("an operator forced it")),
        ClusterOp::Propose(p) => {
            (&p.volume, matches!(p.kind, ProposalKind::HandOver(_)).then_some("the disk failed or hung"))
        }
        _ => return None,
    };
    Some((*volume, cause))
}

/// What follows a volume's name when its primary on `node` has given up the store.
pub(crate) fn store_dropped(node: &str) -> String {
    format!(
        "has lost all snapshots and bookmarks, because {node} cannot make or write its snapshot space; the volume \
         itself is unharmed, and its next backup is a full one; `blkrepl events --local` on {node} tells more"
    )
}

impl Before {
    /// Captures the state before `op` is applied. `None` if `op` can cause neither a notice nor a finding.
    pub(crate) fn of(state: &ClusterState, op: &ClusterOp) -> Option<Self> {
        if state.outbox.is_none() && state.level < Level::HEALTH {
            return None;
        }
        let (volume, cause) = match op {
            ClusterOp::Service(_) | ClusterOp::RemoveNode { .. } => {
                let before = |service: &Service| ServiceBefore {
                    run: service.run.as_ref().map(|run| run.id),
                    failures: service.failures.clone(),
                    given_up: state.has_given_up(service),
                };
                let all = state.services.by_name.iter();
                return Some(Self::Services(all.map(|(name, s)| (name.clone(), before(s))).collect()));
            }
            op => change_of_volume(op)?,
        };
        Some(Self::Volume(Box::new(state.volumes.get(&volume)?.clone()), cause))
    }

    /// Compares the captured state with `state`, and queues a notice in the outbox for each change.
    pub(crate) fn compare(self, state: &mut ClusterState) {
        match self {
            Self::Volume(before, cause) => {
                let changes = of_volume(state, &before, cause);
                tell(state, "volume", &before.name, changes);
            }
            Self::Services(all) => {
                for (name, before) in &all {
                    let changes = of_service(state, name, before);
                    tell(state, "service", name, changes);
                }
            }
        }
    }
}

fn tell(state: &mut ClusterState, noun: &str, name: &str, changes: Vec<Change>) {
    for change in changes {
        let event = match change {
            Change::Event(kind, text) => Some((kind, format!("{noun} {name} {text}"))),
            Change::Begins(kind, subject, text, advice) => {
                findings::begin(
                    state,
                    FindingKey { kind, subject },
                    &format!("{noun} {name} {text}"),
                    &advice,
                );
                None
            }
            Change::InSync(subject, is_news) => {
                let key = FindingKey { kind: FindingKind::Degraded, subject };
                let is_due = !findings::end(state, &key, Ending::Resolved) && is_news;
                if is_due {
                    findings::in_sync(state, &key.subject).map(|text| (NoticeKind::InSync, text))
                } else {
                    None
                }
            }
        };
        match (event.map(|(kind, text)| Notice::new(kind, name, &text, None)), &mut state.outbox) {
            (Some(notice), _) if noun == "volume" => state.notify_of_volume(notice),
            (Some(notice), Some(outbox)) => outbox.push(notice),
            _ => {}
        }
    }
}

fn of_volume(state: &ClusterState, before: &VolumeRecord, cause: Option<&str>) -> Vec<Change> {
    let mut changes = Vec::new();
    let Some(now) = state.volumes.get(&before.id) else { return changes };
    if let (Some(cause), Some(from), Some(to)) = (cause, before.primary_last, now.primary)
        && now.reign != before.reign
    {
        let from = state.node_label(from.node);
        let to = state.node_label(to.node);
        let what = if from == to {
            format!("is served by {to} again")
        } else {
            format!("failed over from {from} to {to}")
        };
        changes.push(Change::Event(NoticeKind::Failover, format!("{what}: {cause}")));
    }
    // Of the commands that come here, only a primary's proposal takes the store away.
    if let (Some(_), None, Some(primary)) = (before.geometry.store(), now.geometry.store(), before.primary) {
        changes.push(Change::Event(NoticeKind::DiskFailing, store_dropped(&state.node_label(primary.node))));
    }
    let count = format!("replicas in sync: {} of {}", now.in_sync.len(), now.replicas.len());
    // If every epoch so far has added a member, this is the initial sync of a new volume, which gets no notice.
    let is_new = now.epoch.0 == now.in_sync.len() as u64;
    for node in now.replicas.iter().map(|replica| replica.node) {
        let replica = Subject::Replica(now.id, node);
        match (before.member(node), now.member(node)) {
            (Some(_), None) => {
                let text = format!("is degraded: {} is out; {count}", state.node_label(node));
                changes.push(Change::Begins(FindingKind::Degraded, replica, text, String::new()));
            }
            (None, Some(_)) => changes.push(Change::InSync(replica, !is_new && cause.is_none())),
            _ => {}
        }
    }
    changes
}

fn of_service(state: &ClusterState, name: &str, before: &ServiceBefore) -> Vec<Change> {
    let mut changes = Vec::new();
    let Some(now) = state.services.by_name.get(name) else { return changes };
    let past = now.history.front();
    if let Some(run) = &now.run {
        let node = state.node_label(run.node);
        if let Some(failures) = now.failures.get(&run.node)
            && before.failures.get(&run.node).map(|before| before.count) != Some(failures.count)
        {
            let next = if failures.barred { "is barred from that node" } else { "is restarted" };
            let count = failures.count;
            let why = run.ending.as_deref().unwrap_or_default();
            changes.push(Change::Event(
                NoticeKind::ServiceFailed,
                format!("failed on {node} and {next} (failure {count}): {why}"),
            ));
        }
        if let Some(past) = past.filter(|past| before.run != Some(run.id) && past.node != node) {
            changes.push(Change::Event(
                NoticeKind::ServiceMoved,
                format!("moved from {} to {node}: {}", past.node, past.reason),
            ));
        }
    } else if let Some(past) = past.filter(|past| before.run.is_some() && past.ended.is_none()) {
        // Notify as soon as the node is lost, because there may be no node to move the service to.
        changes.push(Change::Event(NoticeKind::ServiceFailed, format!("is down: {} was lost", past.node)));
    }
    let mut begins =
        |kind, text, advice| changes.push(Change::Begins(kind, Subject::Service(name.into()), text, advice));
    let has_ended = before.run.is_some() && before.run != now.run.as_ref().map(|run| run.id);
    if let Some(past) = past.filter(|past| has_ended && past.forced && state.level >= Level::HEALTH) {
        let text = format!("was ended by force on {}", past.node);
        begins(FindingKind::ServiceForced, text, format!("see `blkrepl service show {name}`"));
    }
    if !before.given_up && state.has_given_up(now) {
        let text = "is given up: no node is left for it, and it is tried again only slowly".into();
        begins(
            FindingKind::ServiceGivenUp,
            text,
            format!("mend the cause, then `blkrepl service reset {name}`"),
        );
    }
    changes
}
