//! What `doctor` finds: how bad it is, where, and what to do.

use std::fmt;

use serde::Serialize;

/// How bad a finding is; the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    /// Something does not work, or data is in danger.
    Problem,
    /// The cluster works, but is at risk when something fails or grows.
    Warning,
    /// The finding matters only for some uses.
    Note,
}

/// What was examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Subject {
    Nodes,
    Versions,
    Witness,
    Volumes,
    Services,
    Mirrors,
    Tls,
    Kernel,
    IoUring,
    Modules,
    Watchdog,
    OpenFiles,
    LockedMemory,
    ClockOffset,
    ClockDrift,
    Disk,
    DiskRoom,
    DiskFlush,
    RawReplica,
    StrayReplica,
    BootMount,
    Network,
    Latency,
    Mtu,
    Config,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(super) severity: Severity,
    pub(super) check: Subject,
    /// The affected nodes; empty if the finding concerns the whole cluster.
    pub(super) nodes: Vec<String>,
    pub(super) text: String,
    pub(super) fix: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = match self.severity {
            Severity::Problem => "PROBLEM",
            Severity::Warning => "warning",
            Severity::Note => "note",
        };
        let nodes =
            if self.nodes.is_empty() { String::new() } else { format!("{}: ", self.nodes.join(", ")) };
        writeln!(f, "{word:7}  {nodes}{}\n         -> {}", self.text.replace('\n', "\n         "), self.fix)
    }
}

/// Collects findings. Identical findings of several nodes are merged.
#[derive(Default)]
pub(super) struct Findings {
    all: Vec<Finding>,
    node: Option<String>,
}

impl Findings {
    /// Runs `judge`, and attributes its findings to `node`.
    pub(super) fn of(&mut self, node: &str, judge: impl FnOnce(&mut Self)) {
        self.node = Some(node.into());
        judge(self);
        self.node = None;
    }

    pub(super) fn add(&mut self, severity: Severity, check: Subject, text: impl Into<String>, fix: &str) {
        let text = text.into();
        let fix = fix.to_owned();
        let nodes = Vec::from_iter(self.node.clone());
        match self.all.iter_mut().find(|old| (old.severity, &old.text, &old.fix) == (severity, &text, &fix)) {
            Some(same) => same.nodes.extend(nodes),
            None => self.all.push(Finding { severity, check, nodes, text, fix }),
        }
    }

    pub(super) fn problem(&mut self, check: Subject, text: impl Into<String>, fix: &str) {
        self.add(Severity::Problem, check, text, fix);
    }

    pub(super) fn warning(&mut self, check: Subject, text: impl Into<String>, fix: &str) {
        self.add(Severity::Warning, check, text, fix);
    }

    pub(super) fn note(&mut self, check: Subject, text: impl Into<String>, fix: &str) {
        self.add(Severity::Note, check, text, fix);
    }

    /// Returns the findings, the most severe first.
    pub(super) fn into_sorted(mut self) -> Vec<Finding> {
        self.all.sort_by_key(|finding| finding.severity);
        self.all
    }
}

/// Formats a time given in microseconds as milliseconds.
pub(super) fn millis(us: u64) -> String {
    let digits = if us < 10_000 { 2 } else { 0 };
    format!("{:.digits$} ms", us as f64 / 1000.0)
}
