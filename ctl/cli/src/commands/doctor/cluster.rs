//! Judges the cluster as a whole: its health, reachable nodes, releases, configs, clocks and links. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::facts::{Clock, Facts, LinkFacts, Survey, Unexamined};
use blkrepl_api::health::{self, About, FindingKind, HealthView};
use blkrepl_cluster::forecast::is_quorum;

use super::finding::{Findings, Severity, Subject, millis};
use super::machine::{self, MachineUse};

/// Wall clock offsets, in milliseconds, that count as a warning and as a problem. A join token is valid for an hour.
const OFFSET_MS: (f64, f64) = (2000.0, 3_600_000.0);
/// Clock drifts, in percent, that count as a warning and as a problem. Leases allow for 1 %; a quartz is off by a
/// hundredth of that.
const DRIFT_PERCENT: (f64, f64) = (0.2, 1.0);
/// The round-trip time between two data nodes, in microseconds, from which `doctor` adds a note. Every write waits for
/// one round trip.
const REPLICATION_US: u64 = 5000;

pub(super) fn judge(survey: &Survey) -> Findings {
    let mut found = Findings::default();
    presence(survey, &mut found);
    health(survey, &mut found);
    shared_machines(survey, &mut found);
    tls(survey, &mut found);
    differences(survey, &mut found);
    clocks(survey, &mut found);
    for facts in &survey.nodes {
        let is_client = survey.status.volumes.iter().any(|v| v.attached.as_ref() == Some(&facts.node));
        machine::judge(facts, &MachineUse { tls: survey.status.tls.on, is_client }, &mut found);
        found.of(&facts.node, |found| {
            renewals(survey, facts, found);
            facts.links.iter().for_each(|to| link(survey, facts, to, found));
        });
    }
    found
}

fn presence(survey: &Survey, found: &mut Findings) {
    let start = "start the node there, or repair the network; `blkrepl doctor` on its machine tells more";
    let upgrade = "install the release of the other nodes there, and restart it (docs/how-to/upgrading.md)";
    // The finding of `health` says all about a node that has joined and is not reached.
    if survey.status.unreached().is_none() {
        for missing in survey.status.missing.iter() {
            let text = format!("the cluster cannot form: not found at {} ({})", missing.control, missing.why);
            found.of(&missing.node, |found| found.problem(Subject::Nodes, text, start));
        }
    }
    for (name, why) in &survey.unexamined {
        let refused = survey.status.nodes.iter().find(|n| n.name == *name).and_then(|n| n.refused.as_ref());
        found.of(name, |found| match (refused, why) {
            (Some(why), _) => found.problem(Subject::Versions, why, upgrade),
            (None, Unexamined::Earlier) => {
                found.warning(Subject::Versions, "runs an earlier release, and cannot be examined", upgrade);
            }
            (None, Unexamined::Silent(why)) => {
                found.problem(Subject::Nodes, format!("not examined: {why}"), start)
            }
        });
    }
}

/// Adds the findings of the cluster's health.
fn health(survey: &Survey, found: &mut Findings) {
    // `presence` and `machine` say more about these nodes.
    let is_told = |finding: &health::Finding| {
        let name = finding.subject.as_deref().unwrap_or_default();
        match finding.known_kind() {
            Some(FindingKind::NodeDown | FindingKind::NodeRefused) => survey.unexamined.contains_key(name),
            Some(FindingKind::SlowStore) => survey.nodes.iter().any(|facts| facts.node == name),
            _ => false,
        }
    };
    let mut health = survey.status.judged().into_owned();
    health.findings.retain(|finding| !is_told(finding));
    for group in health.groups() {
        let Some(first) = group.first() else { continue };
        let severity = match first.severity {
            health::Severity::Bad => Severity::Problem,
            health::Severity::Warn if !first.accepted => Severity::Warning,
            _ => Severity::Note,
        };
        let check = match first.known_kind().map(|kind| (kind, kind.about())) {
            Some((FindingKind::NoWitness | FindingKind::QuorumAtRisk, _)) => Subject::Witness,
            Some((FindingKind::Overfill, _)) => Subject::DiskRoom,
            Some((FindingKind::PoolUnusable, _)) => Subject::Disk,
            Some((_, About::Volume | About::Replica)) => Subject::Volumes,
            Some((_, About::Service)) => Subject::Services,
            Some((_, About::Mirror)) => Subject::Mirrors,
            _ => Subject::Nodes,
        };
        match group {
            [one] if !one.accepted => found.add(severity, check, &one.text, &one.advice),
            _ => found.add(severity, check, HealthView::phrase(group), "see `blkrepl health`"),
        }
    }
}

/// Looks for voters that share a machine. The cluster's health knows only nodes.
fn shared_machines(survey: &Survey, found: &mut Findings) {
    let voters: Vec<&String> =
        survey.status.nodes.iter().filter(|node| node.votes).map(|node| &node.name).collect();
    let all = voters.len();
    let voting = survey.nodes.iter().filter(|facts| voters.contains(&&facts.node));
    for (id, names) in by_value(voting.map(|facts| (facts, &facts.kernel.boot_id))) {
        if !id.is_empty() && is_quorum(all - 1, all) && !is_quorum(all - names.len(), all) {
            let text = format!("{} run on one machine, and the quorum ends with it", names.join(", "));
            found.warning(
                Subject::Witness,
                text,
                "give each voter a machine of its own: `blkrepl node replace`",
            );
        }
    }
}

fn tls(survey: &Survey, found: &mut Findings) {
    let status = &survey.status;
    if !status.tls.on && status.cluster.is_some() {
        let text =
            "the nodes do not use TLS: any host that reaches their ports can read and change the volumes";
        found.warning(Subject::Tls, text, "`blkrepl secure` changes over, also under load");
    }
    if status.tls.on && !status.tls.checks_local_users {
        found.warning(
            Subject::Tls,
            blkrepl_api::security::EVERY_USER,
            "`blkrepl secure --local-users` changes that",
        );
    }
    if status.tls.on {
        for node in status.nodes.iter() {
            if let Some(tls) = node.tls.as_ref().filter(|tls| !tls.insecure.is_empty()) {
                let text = format!("serves other machines without TLS: {}", tls.insecure.join(", "));
                // Only a note: Prometheus needs the HTTP listener, which exposes no volume data.
                let (severity, fix) = if tls.insecure == ["listen.http"] {
                    (Severity::Note, "let only your monitoring and your operators reach that port")
                } else {
                    (Severity::Warning, "set `nbd = \"require\"` in [tls] (docs/how-to/security.md)")
                };
                found.of(&node.name, |found| found.add(severity, Subject::Tls, text, fix));
            }
        }
    }
}

/// The names of the nodes that have each value.
fn by_value<'a>(values: impl Iterator<Item = (&'a Facts, &'a String)>) -> BTreeMap<&'a String, Vec<&'a str>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    values.for_each(|(facts, value)| groups.entry(value).or_default().push(facts.node.as_str()));
    groups
}

/// Lists each value with the nodes that have it; `None` if all nodes agree.
fn differing<'a>(values: impl Iterator<Item = (&'a Facts, &'a String)>) -> Option<String> {
    let groups = by_value(values);
    let each = groups.iter().map(|(value, names)| format!("{value} on {}", names.join(", ")));
    (groups.len() > 1).then(|| each.collect::<Vec<_>>().join("; "))
}

fn differences(survey: &Survey, found: &mut Findings) {
    if let Some(who) = differing(survey.nodes.iter().map(|facts| (facts, &facts.version))) {
        let fix = "finish the upgrade, one node at a time (docs/how-to/upgrading.md)";
        found.warning(Subject::Versions, format!("the releases differ: {who}"), fix);
    }
    let settings = || survey.nodes.iter().filter_map(|facts| Some((facts, &facts.config.as_ref()?.settings)));
    for key in settings().flat_map(|(_, all)| all.keys()).collect::<BTreeSet<_>>() {
        let Some(who) = differing(settings().filter_map(|(facts, all)| Some((facts, all.get(key)?)))) else {
            continue;
        };
        let (severity, effect) = match key.split('.').next() {
            Some("timing") => {
                (Severity::Warning, "a node may give up on another that is in time by its own config")
            }
            Some("admin") => (Severity::Note, "who may operate the cluster depends on the node"),
            Some("[services]") => (Severity::Note, "services fail over only to nodes that have it"),
            _ => (Severity::Warning, "after a failover clients are treated differently"),
        };
        let fix = "make it the same in each node.toml, and restart these nodes one at a time";
        found.add(severity, Subject::Config, format!("{key} differs ({who}): {effect}"), fix);
    }
}

/// Checks a node's renewal interval against the cluster's lease. No node checks this at its start, because
/// `timing.lease_ms` applies only to a new cluster.
fn renewals(survey: &Survey, facts: &Facts, found: &mut Findings) {
    let lease = survey.lease_ms;
    let is_formed = survey.status.cluster.is_some();
    if let Some(config) = facts.config.as_ref().filter(|config| is_formed && config.renew_ms > lease / 2) {
        let text = format!("renews every {} ms, and the cluster's lease lasts {lease} ms", config.renew_ms);
        found.problem(
            Subject::Config,
            text,
            &format!(
                "set timing.renew_ms to {} or less, and restart; or run `blkrepl cluster lease {}ms`",
                lease / 2,
                config.renew_ms.saturating_mul(2)
            ),
        );
    }
}

/// The two nodes whose values are furthest apart after allowing for measurement error, the higher first, and their
/// least possible difference.
fn widest(survey: &Survey, value: fn(&Clock) -> (f64, f64)) -> Option<(&str, &str, f64)> {
    let all =
        || survey.nodes.iter().filter_map(|facts| Some((facts.node.as_str(), value(facts.clock.as_ref()?))));
    let high = all().map(|(name, (is, error))| (name, is - error)).max_by(|a, b| a.1.total_cmp(&b.1))?;
    let low = all().map(|(name, (is, error))| (name, is + error)).min_by(|a, b| a.1.total_cmp(&b.1))?;
    Some((high.0, low.0, high.1 - low.1))
}

fn clocks(survey: &Survey, found: &mut Findings) {
    let severity = |gap: f64, (warning, problem): (f64, f64)| {
        (gap >= warning).then_some(if gap >= problem { Severity::Problem } else { Severity::Warning })
    };
    if let Some((ahead, behind, ms)) = widest(survey, |clock| (clock.offset_ms, clock.offset_error_ms))
        && let Some(severity) = severity(ms, OFFSET_MS)
    {
        let text = format!(
            "the date of {ahead} is {:.0} s ahead of {behind}: logs disagree, and tokens and certificates end at \
             the wrong time",
            ms / 1000.0
        );
        found.add(
            severity,
            Subject::ClockOffset,
            text,
            "run NTP on every machine: `timedatectl set-ntp true`",
        );
    }
    if let Some((fast, slow, percent)) =
        widest(survey, |clock| (clock.drift_percent, clock.drift_error_percent))
        && let Some(severity) = severity(percent, DRIFT_PERCENT)
    {
        let text =
            format!("the clock of {fast} runs {percent:.1} % faster than {slow}; leases are safe below 1 %");
        let fix =
            "limit how fast NTP corrects (chrony: `maxslewrate 1000`), and check the machines' clock source";
        found.add(severity, Subject::ClockDrift, text, fix);
    }
}

fn link(survey: &Survey, from: &Facts, link: &LinkFacts, found: &mut Findings) {
    let LinkFacts { to, address, .. } = link;
    let other = survey.nodes.iter().find(|facts| facts.node == *to);
    let is_silent = matches!(survey.unexamined.get(to), Some(Unexamined::Silent(_)));
    let has_other_path = from.links.iter().any(|other| other.to == *to && other.error.is_none());
    if let Some(why) = link.error.as_ref()
        && has_other_path
    {
        let text = format!("cannot connect to {to} at {address}, so only its other address is left: {why}");
        // A node with one address may well be on only one of the two networks.
        if survey.status.nodes.iter().any(|node| node.name == from.node && node.second.is_some()) {
            found.warning(Subject::Network, text, "check the cables, switches and firewalls of that network");
        } else {
            found.note(Subject::Network, text, "to use both networks, give this node a second address too");
        }
    } else if let Some(why) = link.error.as_ref()
        && !is_silent
    {
        let text = format!("cannot connect to {to} at {address}, which runs: {why}");
        found.problem(
            Subject::Network,
            text,
            "open that port in the firewalls, or correct the address in node.toml",
        );
    }
    if link.loses_large_packets {
        let text = format!("small packets reach {to}, and large ones get lost");
        let fix =
            "use one MTU on the whole path, also on switches and tunnels; `ping -M do -s SIZE` finds it";
        found.problem(Subject::Mtu, text, fix);
    }
    let back = other.and_then(|other| {
        other.links.iter().find(|back| back.to == from.node && back.fallback == link.fallback)
    });
    if let Some((ours, theirs)) =
        link.mtu.zip(back.and_then(|back| back.mtu)).filter(|(ours, theirs)| ours < theirs)
    {
        let text = format!("the MTU towards {to} is {ours}, and {theirs} on the way back");
        found.warning(Subject::Mtu, text, "use one MTU on the whole path: `ip link set DEVICE mtu SIZE`");
    }
    // Judge only the faster direction, because a busy node's measurement includes its own delay.
    let Some(time) = link.round_trip_us else { return };
    if back.and_then(|back| back.round_trip_us).is_some_and(|back| (back, to) < (time, &from.node)) {
        return;
    }
    let text = format!("a round trip to {to} takes {}", millis(time));
    if from.config.as_ref().is_some_and(|config| time / 1000 >= config.election_min_ms / 4) {
        let fix = "use a quicker network, or raise the times of [timing] (docs/reference/config.md) and \
                   lengthen the lease with `blkrepl cluster lease TIME`";
        found.warning(
            Subject::Latency,
            format!("{text}, which leaves elections and leases little time"),
            fix,
        );
    } else if time >= REPLICATION_US && from.holds_data && other.is_some_and(|other| other.holds_data) {
        let fix = "place replicas close to each other; only the witness may be far away";
        found.note(Subject::Latency, format!("{text}; every write waits for one"), fix);
    }
}
