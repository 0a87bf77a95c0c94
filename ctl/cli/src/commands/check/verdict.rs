//! Words the findings of a status for a monitor. Pure: a status in, a state and a line out.

use std::collections::BTreeSet;

use blkrepl_api::health::{About, Finding, FindingKind, HealthView, Severity, mirror_line, mirror_of};
use blkrepl_api::size::bytes;
use blkrepl_api::{ReplicaState, StatusView, VolumeView, word};

/// The states of a plugin, numbered as its exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PluginState {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

impl PluginState {
    fn of(level: Severity) -> Self {
        match level {
            Severity::Good | Severity::Busy => Self::Ok,
            Severity::Warn => Self::Warning,
            Severity::Bad => Self::Critical,
        }
    }

    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }
}

/// The result of a check.
#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) state: PluginState,
    pub(super) text: String,
    /// Performance data, each as `label=value;warning;critical;min;max`.
    figures: Vec<String>,
}

impl Verdict {
    pub(super) fn unknown(why: &str) -> Self {
        Self { state: PluginState::Unknown, text: why.into(), figures: Vec::new() }
    }

    pub(super) fn of_cluster(view: &StatusView) -> Self {
        let health = view.judged();
        let state = PluginState::of(health.level);
        let count = view.volumes.len();
        let mut phrases = Vec::new();
        if state == PluginState::Ok {
            let served = view.volumes.iter().filter(|volume| volume.serving).count();
            phrases.extend(health.survives_any_node().then(|| "any one node may fail".into()));
            phrases.push(format!("volumes served and in sync: {served}; nodes up: {}", view.nodes.len()));
        }
        phrases.extend(health.phrases());
        phrases.extend((state != PluginState::Ok).then(|| "see `blkrepl health`".into()));
        let subjects = |kinds: &[FindingKind]| {
            let found = health.open().filter(|finding| kinds.iter().any(|kind| finding.is(*kind)));
            found.map(|finding| &finding.subject).collect::<BTreeSet<_>>().len()
        };
        let degraded = subjects(&[FindingKind::Degraded, FindingKind::FirstSync]);
        let nodes_down = subjects(&[FindingKind::NodeDown, FindingKind::NodeRefused]);
        let services_down = subjects(&[FindingKind::ServiceDown, FindingKind::ServiceGivenUp]);
        let figures = vec![
            format!("volumes={count};;;0"),
            format!("unserved={};;0;0;{count}", subjects(&[FindingKind::NotServed])),
            format!("degraded={degraded};0;;0;{count}"),
            format!("nodes_down={nodes_down};0;;0;{}", view.nodes.len()),
            format!("services_down={services_down};;0;0;{}", view.services.len()),
            format!("lag={}B;;;0", view.volumes.iter().map(lag).fold(0, u64::saturating_add)),
        ];
        Self { state, text: phrases.join("; "), figures }
    }

    /// Counts the findings of one volume and its mirror, and those of the whole cluster, on which every volume depends.
    pub(super) fn of_volume(view: &StatusView, name: &str) -> Self {
        let Some(v) = view.volumes.iter().find(|v| v.name == name) else {
            return Self::unknown(&format!("no volume is named '{name}'; see `blkrepl volume list`"));
        };
        let in_sync = v.in_sync.len();
        let count = v.replicas.len();
        let primary = v.primary.as_deref().unwrap_or("-");
        let served = format!("{name} is served by {primary}; replicas in sync: {in_sync} of {count}");
        let mut health = view.judged().into_owned();
        let mirror = mirror_of(view, name);
        health.findings.retain(|finding| {
            finding.subject.is_none()
                || finding.is_about(About::Volume, name)
                || mirror.is_some_and(|mirror| finding.is_about(About::Mirror, &mirror.name))
        });
        // Whoever asks about one volume wants it served, so its demotion is a warning.
        let least = if v.demoted { Severity::Warn } else { Severity::Good };
        let state = PluginState::of(health.open().map(|finding| finding.severity).fold(least, Severity::max));
        let idle = [
            FindingKind::NotServed,
            FindingKind::Demoted,
            FindingKind::RollingBack,
            FindingKind::RollbackStuck,
        ];
        let is_idle = |finding: &Finding| idle.iter().any(|kind| finding.is(*kind));
        let mut phrases = match health.open().find(|finding| is_idle(finding)) {
            Some(finding) => vec![finding.text.clone()],
            None => {
                let behind = v.replicas.iter().filter(|r| r.state != ReplicaState::InSync).map(|r| {
                    let lacks = r.dirty_bytes.filter(|lacks| *lacks > 0);
                    let lacks = lacks.map(|lacks| format!(", lacks {}", bytes(lacks)));
                    format!("{} is {}{}", r.node, word(r.state), lacks.unwrap_or_default())
                });
                [served].into_iter().chain(behind).chain(mirror.map(mirror_line)).collect()
            }
        };
        phrases.extend(health.groups().filter(|group| !group.iter().any(is_idle)).map(HealthView::phrase));
        phrases.extend((state != PluginState::Ok).then(|| "see `blkrepl health`".into()));
        let text = phrases.join("; ");
        let figures = vec![format!("in_sync={in_sync};{count}:;;0;{count}"), format!("lag={}B;;;0", lag(v))];
        Self { state, text, figures }
    }

    /// The output line. A `|` starts the performance data, so it is removed from the text.
    pub(super) fn line(&self) -> String {
        let text = self.text.replace(|c: char| c == '|' || c.is_control(), " ");
        let figures =
            if self.figures.is_empty() { String::new() } else { format!(" | {}", self.figures.join(" ")) };
        format!("BLKREPL {} - {text}{figures}", self.state.word())
    }
}

/// Bytes that the replicas of a volume are known to lack.
fn lag(volume: &VolumeView) -> u64 {
    volume.replicas.iter().filter_map(|replica| replica.dirty_bytes).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::sample;
    use blkrepl_api::health::{level_word, samples};
    use serde_json::json;

    use super::*;

    /// A status with three voters and `volumes` served volumes, of each of which n1 lacks 3 MiB.
    fn cluster(volumes: usize) -> StatusView {
        let node = |id: u64| {
            json!({"id": id, "name": format!("n{id}"), "kind": "data", "reachable": true, "leader": false,
                "boot": 1, "control": "", "peer": "", "nbd": "", "votes": true})
        };
        let volumes: Vec<_> =
            (0..volumes).map(|n| VolumeView { name: format!("v{n}"), ..sample() }).collect();
        let view = json!({"cluster": "c", "asked": "n2", "leader": "n2", "nodes": ([1, 2, 3].map(node)),
            "volumes": volumes});
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn fifty_volumes_in_trouble_make_a_short_line_with_the_worst_first() {
        let mut view = cluster(50);
        view.volumes[7].serving = false;
        assert_eq!(
            Verdict::of_cluster(&view).line(),
            "BLKREPL CRITICAL - not served: v7; degraded: v0, v1, v2 and 46 more; see `blkrepl health` | \
             volumes=50;;;0 unserved=1;;0;0;50 degraded=49;0;;0;50 nodes_down=0;0;;0;3 services_down=0;;0;0;0 \
             lag=157286400B;;;0"
        );
    }

    #[test]
    fn a_demoted_volume_is_a_warning_only_to_whoever_asks_for_it() {
        let mut view = cluster(1);
        view.volumes[0].serving = false;
        view.volumes[0].demoted = true;
        let whole = Verdict::of_cluster(&view);
        assert!(whole.state == PluginState::Ok && whole.text.ends_with("; demoted: v0"), "{whole:?}");
        assert_eq!(Verdict::of_volume(&view, "v0").state, PluginState::Warning);
    }

    #[test]
    fn a_volume_counts_the_findings_of_its_own_mirror_only() {
        let mut view = samples::with(Some(FindingKind::MirrorBehind));
        let verdict = Verdict::of_volume(&view, "v00");
        assert_eq!(verdict.state, PluginState::Warning);
        assert!(verdict.text.contains("; mirror shop: source; mirror behind: shop"), "{verdict:?}");
        view.mirrors[0].volumes = vec!["other".into()];
        assert_eq!(Verdict::of_volume(&view, "v00").state, PluginState::Ok);
    }

    #[test]
    fn a_cluster_without_volumes_is_judged_by_its_voters() {
        let mut view = cluster(0);
        let states = [0, 2].map(|node| {
            view.nodes[node].reachable = false;
            Verdict::of_cluster(&view).state
        });
        assert_eq!(states, [PluginState::Warning, PluginState::Critical]);
    }

    #[test]
    fn each_kind_of_finding_is_named_and_gives_the_state_of_its_severity() {
        assert!(
            Verdict::of_cluster(&samples::with(None))
                .line()
                .starts_with("BLKREPL OK - any one node may fail")
        );
        for (kind, status, phrase) in samples::all() {
            let verdict = Verdict::of_cluster(&status);
            assert_eq!(verdict.state.word(), level_word(kind.severity()), "{kind:?}");
            assert!(verdict.text.contains(&phrase), "{verdict:?}");
            let concerns_volume = matches!(kind.about(), About::Cluster | About::Volume | About::Replica);
            // A volume has all its copies while its replica moves, or a job runs.
            let is_harmless = matches!(kind, FindingKind::Relocating | FindingKind::JobRuns);
            let is_ok = Verdict::of_volume(&status, "v00").state == PluginState::Ok;
            assert!(!concerns_volume || is_ok == is_harmless, "{kind:?}");
        }
    }

    #[test]
    fn no_name_breaks_the_line_or_begins_its_figures() {
        let line = Verdict::of_volume(&cluster(1), "a|b\nc").line();
        assert_eq!(line, "BLKREPL UNKNOWN - no volume is named 'a b c'; see `blkrepl volume list`");
    }
}
