//! Turns a status into a verdict for a monitor. Pure: a status in, a state and a line out.

use blkrepl_api::overview::no_quorum;
use blkrepl_api::services::ServiceState;
use blkrepl_api::size::bytes;
use blkrepl_api::{NodeView, ReplicaState, SLOW_FLUSH_MS, StatusView, VolumeView, word};

/// Maximum number of names that one finding lists. Further names are only counted.
const NAMES_MAX: usize = 3;

/// The states of a plugin, numbered as its exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PluginState {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

impl PluginState {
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
        let volumes = |is: fn(&VolumeView) -> bool| names(view.volumes.iter().filter(|v| is(v)), |v| &v.name);
        let nodes = |is: fn(&NodeView) -> bool| names(view.nodes.iter().filter(|n| is(n)), |n| &n.name);
        let (unserved, demoted) = (volumes(|v| !v.serving && !v.demoted), volumes(|v| v.demoted));
        let degraded = volumes(|v| v.serving && is_degraded(v));
        let failed = volumes(|v| v.replicas.iter().any(|r| r.state == ReplicaState::Failed));
        let differing = volumes(VolumeView::copies_differ);
        let verify = format!("volume verify {} --status", differing.first().unwrap_or(&""));
        let (down, slow) = (nodes(|n| !n.reachable), nodes(|n| n.control_flush_ms >= Some(SLOW_FLUSH_MS)));
        let idle =
            view.services.iter().filter(|s| matches!(s.state, ServiceState::Waiting | ServiceState::Failed));
        let idle = names(idle, |s| &s.name);
        let why = |volumes: &[&str]| format!("why {}", volumes.first().unwrap_or(&""));
        let show = format!("service show {}", idle.first().unwrap_or(&""));
        // The findings are ordered by severity: the first that applies decides the state and the suggested command.
        let findings = [
            (PluginState::Critical, lack_of_quorum(view), "status".into()),
            (PluginState::Critical, finding("not served", &unserved), why(&unserved)),
            (PluginState::Critical, finding("service down", &idle), show),
            (PluginState::Warning, finding("node unreachable", &down), "status".into()),
            (PluginState::Warning, finding("replica failed", &failed), why(&failed)),
            (PluginState::Warning, finding("degraded", &degraded), why(&degraded)),
            (PluginState::Warning, finding("copies differ", &differing), verify),
            (PluginState::Warning, finding("slow control store", &slow), "doctor".into()),
        ];
        let found: Vec<_> =
            findings.into_iter().filter_map(|(s, text, next)| Some((s, text?, next))).collect();
        let (count, served) = (view.volumes.len(), volumes(|v| v.serving).len());
        let (state, text) = if let Some((state, _, next)) = found.first() {
            let all: Vec<&str> = found.iter().map(|(_, text, _)| text.as_str()).collect();
            (*state, format!("{}; see `blkrepl {next}`", all.join("; ")))
        } else {
            let more = finding("; demoted", &demoted).unwrap_or_default();
            (
                PluginState::Ok,
                format!("volumes served and in sync: {served}; nodes up: {}{more}", view.nodes.len()),
            )
        };
        let figures = vec![
            format!("volumes={count};;;0"),
            format!("unserved={};;0;0;{count}", unserved.len()),
            format!("degraded={};0;;0;{count}", degraded.len()),
            format!("nodes_down={};0;;0;{}", down.len(), view.nodes.len()),
            format!("services_down={};;0;0;{}", idle.len(), view.services.len()),
            format!("lag={}B;;;0", view.volumes.iter().map(lag).fold(0, u64::saturating_add)),
        ];
        Self { state, text, figures }
    }

    pub(super) fn of_volume(view: &StatusView, name: &str) -> Self {
        let Some(v) = view.volumes.iter().find(|v| v.name == name) else {
            return Self::unknown(&format!("no volume is named '{name}'; see `blkrepl volume list`"));
        };
        let (in_sync, count) = (v.in_sync.len(), v.replicas.len());
        let primary = v.primary.as_deref().unwrap_or("-");
        let served = format!("{name} is served by {primary}; replicas in sync: {in_sync} of {count}");
        let (mut state, mut text) = if v.demoted {
            (PluginState::Warning, format!("{name} was demoted by an operator"))
        } else if !v.serving {
            (
                PluginState::Critical,
                format!("{name} is not served: {}", v.note.as_deref().unwrap_or("no primary")),
            )
        } else if is_degraded(v) {
            let behind = v.replicas.iter().filter(|r| r.state != ReplicaState::InSync).map(|r| {
                let lacks =
                    r.dirty_bytes.filter(|lacks| *lacks > 0).map(|lacks| format!(", lacks {}", bytes(lacks)));
                format!("; {} is {}{}", r.node, word(r.state), lacks.unwrap_or_default())
            });
            (PluginState::Warning, served + &behind.collect::<String>())
        } else {
            (PluginState::Ok, served)
        };
        if state != PluginState::Ok {
            text += &format!("; see `blkrepl why {name}`");
        } else if v.copies_differ() {
            state = PluginState::Warning;
            text += &format!("; copies differ; see `blkrepl volume verify {name} --status`");
        }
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

/// Whether a volume is degraded. The replicas' states count too, because a dead member stays in the in-sync set until
/// its removal is committed.
fn is_degraded(volume: &VolumeView) -> bool {
    volume.degraded || volume.replicas.iter().any(|replica| replica.state != ReplicaState::InSync)
}

/// Bytes that the replicas of a volume are known to lack.
fn lag(volume: &VolumeView) -> u64 {
    volume.replicas.iter().filter_map(|replica| replica.dirty_bytes).fold(0, u64::saturating_add)
}

fn lack_of_quorum(view: &StatusView) -> Option<String> {
    if view.cluster.is_none() {
        return Some("the cluster is not formed".into());
    }
    no_quorum(view)
}

fn names<'a, T: 'a>(all: impl Iterator<Item = &'a T>, name: fn(&T) -> &String) -> Vec<&'a str> {
    all.map(|one| name(one).as_str()).collect()
}

/// Formats a problem with the names that it affects; `None` if there are no names.
fn finding(what: &str, names: &[&str]) -> Option<String> {
    let (told, more) = names.split_at(names.len().min(NAMES_MAX));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    (!told.is_empty()).then(|| format!("{what}: {}{more}", told.join(", ")))
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::sample;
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
            "BLKREPL CRITICAL - not served: v7; degraded: v0, v1, v2 and 46 more; see `blkrepl why v7` | \
             volumes=50;;;0 unserved=1;;0;0;50 degraded=49;0;;0;50 nodes_down=0;0;;0;3 services_down=0;;0;0;0 \
             lag=157286400B;;;0"
        );
    }

    #[test]
    fn a_demoted_volume_is_a_warning_only_to_whoever_asks_for_it() {
        let mut view = cluster(1);
        (view.volumes[0].serving, view.volumes[0].demoted) = (false, true);
        let whole = Verdict::of_cluster(&view);
        assert!(whole.state == PluginState::Ok && whole.text.ends_with("; demoted: v0"), "{whole:?}");
        assert_eq!(Verdict::of_volume(&view, "v0").state, PluginState::Warning);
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
    fn no_name_breaks_the_line_or_begins_its_figures() {
        let line = Verdict::of_volume(&cluster(1), "a|b\nc").line();
        assert_eq!(line, "BLKREPL UNKNOWN - no volume is named 'a b c'; see `blkrepl volume list`");
    }
}
