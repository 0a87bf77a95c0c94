//! The metrics of mirrors. The counters are those of this node's own connections to the far site.

use blkrepl_api::mirrors::MirrorView;
use blkrepl_api::word;

use super::sheet::Sheet;

pub(super) fn fill(sheet: &mut Sheet, view: &MirrorView) {
    let mirror = ("mirror", view.name.as_str());
    let link = &view.link;
    let labels = &[mirror];
    let role = word(view.role);
    sheet.flag("mirror_role", &[mirror, ("role", &role)], true, "1 for this site's role in the mirror.");
    sheet.flag("mirror_paused", labels, view.is_paused, "1 if an operator has paused the mirror.");
    if let Some(age) = view.age_s() {
        let help = "Age of the last whole state at the standby; absent while there is none.";
        sheet.gauge("mirror_recovery_age_seconds", labels, age as f64, help);
    }
    let help = "The age of the recovery point above which the mirror is behind.";
    sheet.gauge("mirror_promised_age_seconds", labels, view.alert_after_s as f64, help);
    if let Some(unsent) = view.unsent_bytes {
        let help = "Bytes that the source had changed since the recovery point, at the last contact.";
        sheet.gauge("mirror_unsent_bytes", labels, unsent as f64, help);
    }
    let help = "1 if this node has the connection to the far site.";
    sheet.flag("mirror_link_up", labels, link.node.is_some(), help);
    let help = "Bytes that this node has sent to the far site.";
    sheet.counter("mirror_sent_bytes", labels, link.sent_bytes as f64, help);
    let help = "Bytes that this node has received from the far site.";
    sheet.counter("mirror_received_bytes", labels, link.received_bytes as f64, help);
    sheet.counter("mirror_passes", labels, link.passes as f64, "Passes that have ended on this node.");
}

#[cfg(test)]
mod tests {
    use blkrepl_api::fixture::mirror;
    use blkrepl_api::mirrors::MirrorRole;

    use super::*;

    fn series(view: &MirrorView) -> Vec<String> {
        let mut sheet = Sheet::default();
        fill(&mut sheet, view);
        let text = sheet.text("n1").unwrap().replace("node=\"n1\",mirror=\"shop\"", "").replace("{}", "");
        text.lines().filter_map(|line| line.strip_prefix("blkrepl_mirror_")).map(Into::into).collect()
    }

    #[test]
    fn a_mirror_has_an_age_only_once_it_has_a_recovery_point() {
        let all = [
            "link_up 1.0",
            "passes_total 3.0",
            "paused 0.0",
            "promised_age_seconds 600.0",
            "received_bytes_total 100.0",
            "recovery_age_seconds 45.0",
            "role{,role=\"handed_over\"} 1.0",
            "sent_bytes_total 8192.0",
            "unsent_bytes 4096.0",
        ];
        assert_eq!(series(&mirror(MirrorRole::HandedOver, Some(45))), all);
        assert!(!series(&mirror(MirrorRole::Source, None)).concat().contains("recovery_age"));
    }
}
