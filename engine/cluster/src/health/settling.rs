//! Decides when the leader records that a finding has begun or ended: once that has been so for some seconds.
//!
//! Only the timers are the leader's own. A new leader compares the same record with what it sees, so a change of leader
//! neither repeats a notification nor loses one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_core::types::Nanos;

use crate::state::ClusterState;
use crate::state::findings::{
    ALIKE_MAX, FindingKey, FindingKind, HealthOp, Nature, OPEN_MAX, OpenFinding, Subject,
};

/// How long a finding has to be present, or absent, before that is recorded. A failover takes less time.
pub(super) const SETTLING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a service may take to start or move before that is recorded.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a live migration may take before its two writers are recorded.
pub(super) const MIGRATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The most findings that one command begins, and the most that it ends, so that the command is not too large.
const BATCH_MAX: usize = 32;

/// The leader's timers for findings that differ from the record.
#[derive(Clone, Debug, Default)]
pub struct Settling {
    /// For each difference, and whether it is a beginning: when the leader first saw it.
    since: BTreeMap<(FindingKey, bool), Nanos>,
}

impl Settling {
    /// True if the record was what the leader saw at its last decision.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.since.is_empty()
    }

    /// The command that is due, if any. `present` are the findings of this moment, the most severe first.
    pub fn decide(&mut self, state: &ClusterState, present: &[OpenFinding], now: Nanos) -> Option<HealthOp> {
        let record = &state.findings;
        let before = std::mem::take(&mut self.since);
        let mut has_settled = |key: &FindingKey, begins: bool| {
            let change = (key.clone(), begins);
            let since = before.get(&change).copied().unwrap_or(now);
            let timeout = match key.kind {
                FindingKind::ServiceNotReady if begins => START_TIMEOUT,
                FindingKind::TwoWriters if begins => MIGRATION_TIMEOUT,
                _ => SETTLING_TIMEOUT,
            };
            self.since.insert(change, since);
            now.since(since) >= timeout
        };
        let sums = sums(state, present);
        let present = || present.iter().chain(sums.values());
        let keys: BTreeSet<_> = present().map(|finding| &finding.key).collect();
        let mut ended = Vec::new();
        for OpenFinding { key, .. } in &record.open {
            let lasts = keys.contains(key) || keys.iter().any(|now| hides(state, now, key));
            if !lasts && has_settled(key, false) && ended.len() < BATCH_MAX {
                ended.push(key.clone());
            }
        }
        let mut begun = Vec::new();
        let mut room = OPEN_MAX.saturating_sub(record.open.len());
        for finding in present() {
            let key = &finding.key;
            let is_due = match record.get(key) {
                Some(open) if key.subject == Subject::OtherVolumes => open.text != finding.text,
                // The volume was renamed, so the texts are replaced.
                Some(open) => open.name != finding.name,
                None if key.kind.nature() == Nature::Leaderless || record.accepted.contains(key) => false,
                None if key.subject.is_one_volume() && sums.contains_key(&key.kind) => false,
                None => has_settled(key, true) && room > 0,
            };
            if is_due && begun.len() < BATCH_MAX {
                room = room.saturating_sub(1);
                begun.push(finding.clone());
            }
        }
        (!begun.is_empty() || !ended.is_empty()).then_some(HealthOp::Record { begun, ended })
    }
}

/// For each kind of which more volumes have a finding than the record names one by one: a finding that stands for all
/// that are not on record.
fn sums(state: &ClusterState, present: &[OpenFinding]) -> BTreeMap<FindingKind, OpenFinding> {
    let recorded: BTreeSet<_> = state.findings.open.iter().map(|open| &open.key).collect();
    let mut others = BTreeMap::<_, Vec<_>>::new();
    for finding in
        present.iter().filter(|one| one.key.subject.is_one_volume() && !recorded.contains(&one.key))
    {
        others.entry(finding.key.kind).or_default().push(finding);
    }
    let sum = |(kind, others): (FindingKind, Vec<&OpenFinding>)| {
        state.room_for_alike(kind).filter(|room| others.len() > *room)?;
        let count = others.iter().map(|finding| &finding.name).collect::<BTreeSet<_>>().len();
        let label = kind.label();
        let plural = if count == 1 { "" } else { "s" };
        let more = if state.room_for_alike(kind) == Some(ALIKE_MAX) { "" } else { " more" };
        let text = format!("{label}: {count}{more} volume{plural}, for example: {}", others.first()?.text);
        let key = FindingKey { kind, subject: Subject::OtherVolumes };
        let name = state.name_of(&key.subject)?.into();
        Some((kind, OpenFinding::new(key, name, &text, "see `blkrepl volume list --trouble`")))
    };
    others.into_iter().filter_map(sum).collect()
}

/// True if, while the finding `present` lasts, the absence of the finding `open` is no good news. For example, a failed
/// replica is not reported while its node is down.
fn hides(state: &ClusterState, present: &FindingKey, open: &FindingKey) -> bool {
    use FindingKind as K;
    use Subject::{Node, OtherVolumes, Replica, Service, Volume};
    match (present.kind, &present.subject, &open.subject) {
        (K::NodeDown, Node(down), Node(node) | Replica(_, node)) => down == node,
        // The instance of a service that runs on every node is not judged while its node is down.
        (K::NodeDown, Node(down), Service(name)) => {
            state.services.by_name.get(name).is_some_and(|service| service.only_on == Some(*down))
        }
        (K::NodeDown, _, OtherVolumes) => open.kind == K::ReplicaFailed,
        (K::NotServed, OtherVolumes, OtherVolumes) => true,
        (K::Degraded, OtherVolumes, OtherVolumes) => matches!(open.kind, K::FirstSync | K::NoTakeover),
        (K::Maintenance, ..) => open.kind == K::NoStandby,
        (K::NotServed, Volume(idle), Volume(volume) | Replica(volume, _))
        | (K::Demoted, Volume(idle), Replica(volume, _)) => idle == volume,
        (K::Degraded, Replica(degraded, _), Volume(volume)) => {
            degraded == volume && matches!(open.kind, K::FirstSync | K::NoTakeover)
        }
        (K::ServiceGivenUp | K::ServiceDown | K::ServiceNotReady, Service(idle), Service(name)) => {
            idle == name
        }
        _ => false,
    }
}
