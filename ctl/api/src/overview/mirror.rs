//! The overview of a mirror: its two sites, which way the data goes, and how old the standby's copy is.

use serde::Serialize;

use super::Severity;
use crate::health::{About, Finding, FindingKind, HealthView, is_standby};
use crate::mirrors::{MirrorRole, MirrorView};
use crate::size::bytes;

/// A mirror's row in the overview.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MirrorSummary {
    /// Its name.
    pub name: String,
    /// The severity of `state`.
    pub level: Severity,
    /// `on time`, or a word for its worst finding, such as `behind`.
    pub state: &'static str,
    /// The names of its volumes at this site.
    pub volumes: Vec<String>,
    /// This site's role in words.
    pub role: String,
    /// The far site's role in words, or why it is not known.
    pub far_role: String,
    /// The far site's nodes that carry the link.
    pub far_nodes: Vec<String>,
    /// Which way the data goes.
    pub flow: Flow,
    /// The age of the recovery point in words.
    pub recovery: String,
    /// What it does now.
    pub activity: String,
    /// What is not sent yet, and what is in the way. It may quote the far site.
    pub detail: String,
}

/// Which way the data of a mirror goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Flow {
    /// From this site to the far site.
    Out,
    /// From the far site to this site.
    In,
    /// Nowhere: the link is down, or both sites have been the source.
    Cut,
}

impl MirrorSummary {
    pub(super) fn of(view: &MirrorView, health: &HealthView) -> Self {
        let worst = health.open().find(|finding| finding.is_about(About::Mirror, &view.name));
        let state = match worst.and_then(Finding::known_kind) {
            None => "on time",
            Some(FindingKind::MirrorSplit) => "split",
            Some(FindingKind::MirrorSwitching) => "changing",
            Some(kind) => kind.label().trim_start_matches("mirror "),
        };
        let has_joined = !view.far_nodes.is_empty();
        let is_linked = view.link.node.is_some();
        let is_split = matches!(view.role, MirrorRole::Superseded | MirrorRole::Yielding)
            || view.far_role == Some(MirrorRole::Superseded);
        let flow = match is_standby(view) {
            _ if is_split || !is_linked => Flow::Cut,
            true => Flow::In,
            false => Flow::Out,
        };
        let unknown = if has_joined { "not known" } else { "not joined" };
        let failure = if is_linked { None } else { view.link.failure.clone() };
        let detail = [
            view.unsent_bytes
                .filter(|unsent| *unsent > 0)
                .map(|unsent| format!("{} not sent", bytes(unsent))),
            view.refusal().or(view.trouble.as_ref()).cloned(),
            failure,
        ];
        Self {
            name: view.name.clone(),
            level: worst.map_or(Severity::Good, |finding| finding.severity),
            state,
            volumes: view.volumes.clone(),
            role: view.role.words(),
            far_role: view.far_role.map_or_else(|| unknown.into(), MirrorRole::words),
            far_nodes: view.far_nodes.clone(),
            flow,
            recovery: view.age_words(),
            activity: view.activity(),
            detail: detail.into_iter().flatten().collect::<Vec<_>>().join("; "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, mirror};
    use crate::overview::Overview;
    use crate::overview::load::Loads;

    #[test]
    fn the_summary_says_which_way_the_data_goes_and_marks_the_volumes_of_a_standby() {
        let mut status = cluster(1);
        let json = serde_json::to_value(Overview::of(&status, &Loads::new())).unwrap();
        assert_eq!(json.get("mirrors"), None);
        for (role, age_s, expected) in [
            (MirrorRole::Source, Some(45), ("on time", Flow::Out, "served")),
            (MirrorRole::Source, None, ("incomplete", Flow::Out, "served")),
            (MirrorRole::Standby, Some(900), ("behind", Flow::In, "standby")),
            (MirrorRole::Superseded, Some(900), ("split", Flow::Cut, "served")),
        ] {
            status.mirrors = vec![mirror(role, age_s)];
            let Overview { mirrors, volumes, .. } = Overview::of(&status, &Loads::new());
            assert_eq!((mirrors[0].state, mirrors[0].flow, volumes[0].state), expected);
        }
    }
}
