//! The answer of `doctor`, as JSON and for people: what was measured, then what was found.

use std::collections::BTreeMap;

use blkrepl_api::facts::{DiskFacts, Facts, LinkFacts};
use blkrepl_api::health::{ALIKE_MAX, FEW_VOLUMES_MAX};
use blkrepl_api::size::bytes;
use blkrepl_api::table::table;
use serde::Serialize;

use super::finding::{Finding, Findings, Severity, millis};

/// `doctor --json`.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// The node that answered; `null`: none, and only this machine was examined.
    asked: Option<String>,
    findings: Vec<Finding>,
    nodes: Vec<Facts>,
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".into())
}

impl Report {
    pub(super) fn new(asked: Option<String>, found: Findings, nodes: Vec<Facts>) -> Self {
        Self { asked, findings: found.into_sorted(), nodes }
    }

    pub(super) fn count(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }

    pub(super) fn text(&self) -> String {
        let all = || self.nodes.iter();
        let nodes: Vec<_> = all().map(node).collect();
        let disks: Vec<_> = all().flat_map(disks).collect();
        let links: Vec<_> = all().flat_map(|n| n.links.iter().map(|to| link(n, to))).collect();
        let tables: [(&[&str], _); 3] = [
            (&["NODE", "VERSION", "LINUX", "OPEN FILES", "DATE", "DRIFT"], nodes),
            (&["NODE", "DISK", "FREE", "FLUSH", "HOLDS"], disks),
            (&["NODE", "TO", "ADDRESS", "ROUND TRIP", "MTU"], links),
        ];
        let tables = tables.iter().filter(|(_, rows)| !rows.is_empty());
        let mut out: String = tables.map(|(head, rows)| table(head, rows) + "\n").collect();
        let most = if self.findings.len() > FEW_VOLUMES_MAX { ALIKE_MAX } else { usize::MAX };
        let mut seen = BTreeMap::<_, usize>::new();
        for finding in &self.findings {
            let sort = (finding.severity, finding.check);
            let count = seen.entry(sort).or_default();
            *count += 1;
            if *count <= most {
                out += &finding.to_string();
            } else if *count - 1 == most {
                let more =
                    self.findings.iter().filter(|other| (other.severity, other.check) == sort).count() - most;
                out += &format!("         and {more} more of this kind; `blkrepl doctor --json` has all\n");
            }
        }
        let [problems, warnings, notes] =
            [Severity::Problem, Severity::Warning, Severity::Note].map(|severity| self.count(severity));
        let gap = if self.findings.is_empty() { "" } else { "\n" };
        format!("{out}{gap}problems: {problems}, warnings: {warnings}, notes: {notes}\n")
    }
}

fn node(facts: &Facts) -> Vec<String> {
    let files = facts.process.as_ref().map(|process| {
        format!("{} of {}", process.open_files, or_dash(process.open_files_max.map(|max| max.to_string())))
    });
    // A value within its margin of error is shown as zero.
    let certain = |value: f64, error: f64| if value.abs() > error { value } else { 0.0 };
    vec![
        facts.node.clone(),
        facts.version.clone(),
        facts.kernel.release.clone(),
        or_dash(files),
        or_dash(facts.clock.map(|c| format!("{:+.0} ms", certain(c.offset_ms, c.offset_error_ms)))),
        or_dash(facts.clock.map(|c| format!("{:+.2} %", certain(c.drift_percent, c.drift_error_percent)))),
    ]
}

/// The rows of a node's disks. Of many disks, only the first have a row.
fn disks(facts: &Facts) -> Vec<Vec<String>> {
    let all = &facts.storage.disks;
    let (shown, more) = all.split_at(if all.len() > FEW_VOLUMES_MAX { ALIKE_MAX } else { all.len() });
    let more = (!more.is_empty()).then(|| vec![facts.node.clone(), format!("and {} more", more.len())]);
    shown.iter().map(|on| disk(facts, on)).chain(more).collect()
}

fn disk(facts: &Facts, disk: &DiskFacts) -> Vec<String> {
    let volumes = match &disk.volumes[..] {
        [] => None,
        few @ ([_] | [_, _]) => Some(few.join(", ")),
        many => Some(format!("{} volumes", many.len())),
    };
    let holds: Vec<_> =
        disk.control_store.then(|| "cluster state".into()).into_iter().chain(volumes).collect();
    let free = or_dash(disk.free_bytes.map(bytes));
    let flush = or_dash(disk.flush_us.map(millis));
    vec![facts.node.clone(), disk.path.display().to_string(), free, flush, holds.join(", ")]
}

fn link(facts: &Facts, link: &LinkFacts) -> Vec<String> {
    let time = or_dash(link.round_trip_us.map(millis));
    let mtu = or_dash(link.mtu.map(|mtu| mtu.to_string()));
    vec![facts.node.clone(), link.to.clone(), link.address.clone(), time, mtu]
}
