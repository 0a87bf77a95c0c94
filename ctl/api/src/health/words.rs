//! The cluster's health as text for people.

use std::collections::BTreeSet;
use std::fmt;

use blkrepl_cluster::listing::listed;

use super::{ALIKE_MAX, FEW_VOLUMES_MAX, Finding, FindingKind, HealthView, Loss, Nature, Risk, Severity};
use crate::{StatusView, VolumeView};

/// Subject and verb of a phrase: `db is`, `db and wal are`, `7 volumes are`. `verbs` has the singular and the plural.
fn subject(names: &[&str], kind: &str, verbs: [&str; 2]) -> Option<String> {
    match names {
        [] => None,
        [one] => Some(format!("{one} {}", verbs[0])),
        [one, other] => Some(format!("{one} and {other} {}", verbs[1])),
        _ => Some(format!("{} {kind} {}", names.len(), verbs[1])),
    }
}

/// The word for the health of a cluster whose worst finding has this severity.
pub fn level_word(level: Severity) -> &'static str {
    match level {
        Severity::Good | Severity::Busy => "OK",
        Severity::Warn => "WARNING",
        Severity::Bad => "CRITICAL",
    }
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind)?;
        self.subject.iter().try_for_each(|subject| write!(f, " {subject}"))
    }
}

impl HealthView {
    /// The findings, in groups of one kind that are all accepted or all not.
    pub fn groups(&self) -> impl Iterator<Item = &[Finding]> {
        self.findings.chunk_by(|a, b| (&a.kind, a.accepted) == (&b.kind, b.accepted))
    }

    /// A short phrase for each of the [groups](Self::groups).
    pub fn phrases(&self) -> Vec<String> {
        self.groups().map(Self::phrase).collect()
    }

    /// A short phrase for one group, such as "degraded: db, wal".
    pub fn phrase(group: &[Finding]) -> String {
        let Some(first) = group.first() else { return String::new() };
        let label = first.known_kind().map_or(first.kind.as_str(), |kind| kind.label());
        let mut names: Vec<_> = group.iter().filter_map(|finding| finding.subject.as_deref()).collect();
        names.dedup();
        match (first.accepted, names.is_empty()) {
            (false, true) => first.text.clone(),
            (false, false) => format!("{label}: {}", listed(&names)),
            (true, true) => format!("{label} (accepted)"),
            (true, false) => format!("{label} (accepted): {}", listed(&names)),
        }
    }
}

impl StatusView {
    /// The health in short phrases, the most severe first. Never empty: a healthy cluster has phrases that say so.
    pub fn health_phrases(&self) -> Vec<String> {
        let health = self.judged();
        let mut phrases = Vec::new();
        if health.level < Severity::Warn {
            let names = |is_filled: bool| {
                let served =
                    self.volumes.iter().filter(|it| it.serving && it.unfinished().is_some() == is_filled);
                Vec::from_iter(served.map(|it| it.name.as_str()))
            };
            phrases.extend(self.volumes.is_empty().then(|| "there are no volumes yet".into()));
            phrases.extend(subject(
                &names(false),
                "volumes",
                ["is served and in sync", "are served and in sync"],
            ));
            phrases.extend(subject(&names(true), "volumes", ["is being filled", "are being filled"]));
            let zones = &health.if_zone_dies;
            let what = if !zones.is_empty() && zones.values().all(|loss| *loss == Loss::default()) {
                "node or zone"
            } else {
                "node"
            };
            let needed = self.jobs.iter().find_map(|job| Some((job.progress.id, job.runs_on.as_ref()?)));
            phrases.extend(match needed {
                Some((job, node)) => Some(format!("job {job} needs {node}")),
                None => health.survives_any_node().then(|| format!("any one {what} may fail")),
            });
            phrases.extend(match &self.mirrors[..] {
                [] => None,
                [one] => Some(format!(
                    "mirror {}: {}, recovery point {}",
                    one.name,
                    one.role.words(),
                    one.age_words()
                )),
                all => Some(format!("{} mirrors are on time", all.len())),
            });
        }
        phrases.extend(health.phrases());
        phrases
    }

    /// The first line of `status`, without its end.
    pub fn health_line(&self) -> String {
        let level = self.judged().level;
        let next = if level >= Severity::Warn { "; see `blkrepl health`" } else { "" };
        format!("{}: {}{next}", level_word(level), self.health_phrases().join("; "))
    }
}

/// What stops with a node, as the subject of a sentence: "volume db and service pg". `None` if nothing stops.
pub fn what_stops(status: &StatusView, node: &str) -> Option<String> {
    let Loss { quorum, volumes, services } = status.health.as_ref()?.if_it_dies.as_ref()?.get(node)?;
    let (volumes, services): (Vec<_>, Vec<_>) = if *quorum {
        let running = status.services.iter().filter(|service| service.place().is_some());
        let served = status.volumes.iter().filter(|volume| volume.serving);
        (served.map(|volume| &volume.name).collect(), running.map(|service| &service.name).collect())
    } else {
        (volumes.iter().collect(), services.keys().collect())
    };
    let named = |(noun, names): (&str, Vec<&String>)| {
        let plural = if names.len() > 1 { "s" } else { "" };
        (!names.is_empty()).then(|| format!("{noun}{plural} {}", listed(&names)))
    };
    let mut all: Vec<_> =
        [("volume", volumes), ("service", services)].into_iter().filter_map(named).collect();
    let jobs = status.jobs.iter().filter(|job| job.runs_on.as_deref() == Some(node));
    all.extend(jobs.map(|job| format!("job {}, which fills {}", job.progress.id, listed(&job.volumes))));
    let why = if *quorum { ", because the quorum is lost" } else { "" };
    (!all.is_empty()).then(|| all.join(" and ") + why)
}

/// A sentence about the volumes that have a replica on a node and bad blocks on any node. The node may have the only
/// good copy of such a block, or serve errors in its place.
pub fn bad_blocks_with(status: &StatusView, node: &str) -> Option<String> {
    let is_here = |volume: &&VolumeView| volume.replicas.iter().any(|replica| replica.node == node);
    let damaged = status.volumes.iter().filter(is_here).filter(|volume| volume.has_bad_blocks());
    let names = Vec::from_iter(damaged.map(|volume| &*volume.name));
    let subject = subject(&names, "volumes", ["has", "have"])?;
    Some(format!("{subject} blocks that fail their checksum; read `blkrepl health` before you stop {node}"))
}

/// A finding with its advice.
fn in_full(finding: &Finding) -> String {
    let risk = finding.risk();
    let is_risk = finding.known_kind().map(FindingKind::nature) == Some(Nature::Risk);
    let (word, advice) = match finding.severity {
        _ if finding.accepted => ("accepted", format!("`blkrepl health unaccept {risk}` takes that back")),
        Severity::Good | Severity::Busy => ("note", finding.advice.clone()),
        level if is_risk => {
            (level_word(level), format!("{}; or `blkrepl health accept {risk}`", finding.advice))
        }
        level => (level_word(level), finding.advice.clone()),
    };
    format!("{word:8}  {}\n          -> {advice}\n", finding.text)
}

/// `blkrepl health`.
pub fn report(status: &StatusView) -> String {
    let health = status.judged();
    let mut out = format!("{}: {}\n", level_word(health.level), status.health_phrases().join("; "));
    if !health.findings.is_empty() {
        out.push('\n');
    }
    let most = if status.volumes.len() > FEW_VOLUMES_MAX { ALIKE_MAX } else { usize::MAX };
    for group in health.groups() {
        out.extend(group.iter().take(most).map(in_full));
        if group.len() > most {
            let more = group.len() - most;
            out += &format!("          and {more} more of this kind; `blkrepl health --json` has all\n");
        }
    }
    let present: BTreeSet<_> = health.findings.iter().map(Finding::risk).collect();
    let absent: Vec<_> =
        health.accepted.iter().filter(|risk| !present.contains(risk)).map(Risk::to_string).collect();
    if !absent.is_empty() {
        let absent = if absent.len() > most { listed(&absent) } else { absent.join(", ") };
        out += &format!("\nAccepted, but not present now: {absent}\n");
    }
    let line = |node: &crate::NodeView| {
        Some(format!("Without {}, this would stop: {}\n", node.name, what_stops(status, &node.name)?))
    };
    let lines: String = status.nodes.iter().filter_map(line).collect();
    if health.if_it_dies.is_none() {
        out += &format!(
            "\n{} makes no forecast, so risks may be missing; ask a node of this release, as an operator or viewer.\n",
            status.asked
        );
    } else if !lines.is_empty() {
        out += &format!("\n{lines}");
    }
    out
}
