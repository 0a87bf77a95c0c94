//! Begins and ends the findings on record. Each beginning and each end is one notice, whichever command causes it.

use super::{Notice, NoticeKind};
use crate::level::Level;
use crate::state::ClusterState;
use crate::state::findings::{FindingKey, FindingKind, OPEN_MAX, OpenFinding, Severity, Subject};

/// Why a finding ends.
#[derive(Clone, Copy)]
pub(crate) enum Ending {
    /// Its cause has ended.
    Resolved,
    /// An operator has accepted the risk.
    Accepted,
    /// Its node, volume, replica or service was removed.
    Gone,
}

/// Records that a finding has begun. If it is open already, only replaces its texts.
///
/// Below [`Level::HEALTH`] nothing is recorded, and only the notice is sent.
pub(crate) fn begin(state: &mut ClusterState, key: FindingKey, text: &str, advice: &str) {
    let name = if state.findings.accepted.contains(&key) { None } else { state.name_of(&key.subject) };
    let Some(name) = name.map(str::to_owned) else { return };
    let finding = OpenFinding::new(key, name, text, advice);
    if let Some(open) = state.findings.open.iter_mut().find(|open| open.key == finding.key) {
        *open = finding;
        return;
    }
    post(state, &finding.key, beginning(&finding));
    let is_summed_up =
        finding.key.subject.is_one_volume() && state.room_for_alike(finding.key.kind) == Some(0);
    if state.level >= Level::HEALTH && state.findings.open.len() < OPEN_MAX && !is_summed_up {
        state.findings.open.push(finding);
    }
}

/// Records that a finding has ended. Returns false if it was not open.
pub(crate) fn end(state: &mut ClusterState, key: &FindingKey, ending: Ending) -> bool {
    let Some(at) = state.findings.open.iter().position(|open| open.key == *key) else { return false };
    let OpenFinding { name, text, .. } = state.findings.open.remove(at);
    let in_sync = if key.kind == FindingKind::Degraded { in_sync(state, &key.subject) } else { None };
    let (kind, text) = match (ending, in_sync) {
        (Ending::Resolved, Some(text)) => (NoticeKind::InSync, text),
        (Ending::Resolved, None) => (NoticeKind::Resolved, format!("resolved: {text}")),
        (Ending::Accepted, _) => (NoticeKind::Resolved, format!("accepted by an operator: {text}")),
        (Ending::Gone, _) => (NoticeKind::Resolved, format!("no longer applies: {text}")),
    };
    let notice = Notice::new(kind, state.name_of(&key.subject).unwrap_or(&name), &text, None);
    post(state, key, notice);
    true
}

/// The text that says that a replica is in sync; `None` if it is not.
pub(super) fn in_sync(state: &ClusterState, subject: &Subject) -> Option<String> {
    let Subject::Replica(volume, node) = subject else { return None };
    let volume = state.volumes.get(volume).filter(|volume| volume.member(*node).is_some())?;
    let name = &volume.name;
    let node = state.node_label(*node);
    let members = volume.in_sync.len();
    let replicas = volume.replicas.len();
    Some(format!("volume {name} is in sync on {node}; replicas in sync: {members} of {replicas}"))
}

/// Ends the findings, and forgets the accepted risks, whose subject does not exist any more.
pub(crate) fn forget_gone(state: &mut ClusterState) {
    let keys = state.findings.open.iter().map(|open| &open.key).chain(&state.findings.accepted);
    let gone: Vec<_> = keys.filter(|key| state.name_of(&key.subject).is_none()).cloned().collect();
    for key in gone {
        end(state, &key, Ending::Gone);
        state.findings.accepted.remove(&key);
    }
}

/// Sends the beginning of each open finding, for receivers that have not heard of it.
pub(crate) fn repeat_open(state: &mut ClusterState) {
    for finding in state.findings.open.clone() {
        post(state, &finding.key, beginning(&finding));
    }
}

fn beginning(OpenFinding { key, name, text, advice }: &OpenFinding) -> Notice {
    let kind = match (key.kind, key.kind.severity()) {
        (FindingKind::Degraded, _) => NoticeKind::Degraded,
        (FindingKind::ReplicaFailed | FindingKind::CopiesDiffer | FindingKind::DiskRots, _) => {
            NoticeKind::DiskFailing
        }
        (FindingKind::ServiceGivenUp, _) => NoticeKind::ServiceGivenUp,
        (_, Severity::Bad) => NoticeKind::Critical,
        (_, Severity::Warn) => NoticeKind::Warning,
        (_, Severity::Busy | Severity::Good) => NoticeKind::Note,
    };
    let text = if advice.is_empty() { text.clone() } else { format!("{text}; {advice}") };
    Notice::new(kind, name, &text, None)
}

fn post(state: &mut ClusterState, key: &FindingKey, notice: Notice) {
    let notice = Notice { finding: (state.level >= Level::HEALTH).then_some(key.kind), ..notice };
    if key.subject.is_one_volume() {
        state.notify_of_volume(notice);
    } else if let Some(outbox) = &mut state.outbox {
        outbox.push(notice);
    }
}
