//! The metrics of the cluster's health: the findings that the leader has recorded, and the accepted risks.

use blkrepl_cluster::health::{FindingKey, FindingKind, Severity, Subject};
use blkrepl_cluster::{ClusterState, Level};

use super::sheet::Sheet;

/// `is_current`: this node has a lease, so its copy of the record is up to date.
pub(super) fn fill(sheet: &mut Sheet, state: &ClusterState, is_current: bool) {
    let of_cluster = |kind| vec![FindingKey { kind, subject: Subject::Cluster }];
    let open = if state.cluster.is_none() {
        of_cluster(FindingKind::NotFormed)
    } else if !is_current {
        of_cluster(FindingKind::NoQuorum)
    } else if state.level >= Level::HEALTH {
        state.findings.open.iter().map(|open| open.key.clone()).collect()
    } else {
        // Nothing is recorded during an upgrade, and that must not look like health.
        return;
    };
    let worst = open.iter().map(|key| key.kind.severity()).max().unwrap_or(Severity::Good);
    let help = "0 if all is served and any one node may fail, 1 for a warning, 2 if something is not served.";
    sheet.gauge("health", &[], f64::from((worst as u8).saturating_sub(1)), help);
    for FindingKey { kind, subject } in &open {
        let severity = ["note", "note", "warning", "critical"][kind.severity() as usize];
        let peer = match subject {
            Subject::Replica(_, node) => state.node_label(*node),
            _ => String::new(),
        };
        let subject = state.name_of(subject).unwrap_or_default();
        let labels = [("kind", kind.word()), ("subject", subject), ("peer", &peer), ("severity", severity)];
        sheet.flag("finding", &labels, true, "1 for each finding of `blkrepl health` that is not accepted.");
    }
    for FindingKey { kind, subject } in &state.findings.accepted {
        let labels = [("kind", kind.word()), ("subject", state.name_of(subject).unwrap_or_default())];
        sheet.flag("accepted_risk", &labels, true, "1 for each risk that an operator has accepted.");
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::mirror_record;
    use blkrepl_cluster::health::{Nature, OpenFinding};
    use blkrepl_cluster::mirrors::Role;
    use blkrepl_cluster::service::Service;
    use blkrepl_membership::cluster::fixture::{VOLUME, cluster};

    use super::*;

    fn text(state: &ClusterState, is_current: bool) -> String {
        let mut sheet = Sheet::default();
        fill(&mut sheet, state, is_current);
        sheet.text("n1").unwrap()
    }

    #[test]
    fn each_finding_on_record_is_a_series_and_a_node_that_is_cut_off_shows_none_of_them() {
        let mut state = ClusterState { level: Level::HEALTH, ..cluster(&[1, 2]) };
        state.services.by_name.insert("db".into(), Service::default());
        state.mirrors.insert("shop".into(), mirror_record(VOLUME, Role::Source));
        assert!(text(&state, true).ends_with("blkrepl_health{node=\"n1\"} 0.0\n"), "{}", text(&state, true));
        for &kind in FindingKind::ALL.iter().filter(|kind| kind.nature() != Nature::Leaderless) {
            let key = ["vol0", "n2", "db", "shop"]
                .iter()
                .find_map(|name| state.finding_key(kind, name, Some("n2")));
            state.findings.open = vec![OpenFinding::new(key.unwrap(), String::new(), "", "")];
            let label = format!("kind=\"{}\"", kind.word());
            let level = kind.severity() as u8 - 1;
            let current = text(&state, true);
            let cut_off = text(&state, false);
            assert!(current.contains(&label) && current.contains(&format!("health{{node=\"n1\"}} {level}")));
            assert!(!cut_off.contains(&label) && cut_off.contains("kind=\"no_quorum\""), "{cut_off}");
        }
    }
}
