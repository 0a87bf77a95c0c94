//! The alert rules as they are shipped, on made-up series: each waits and lasts as long as docs/how-to/monitoring.md
//! says.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::proc::{self, run_ok};
use blkrepl_tests::report::skipped;
use serde_json::{Value, json};

use super::LIMIT;
use super::prometheus::shipped;

/// Seconds between two samples, and between two evaluations.
const STEP: u32 = 5;
/// The second at which each series turns from its good value to its bad one.
const BREAK: u32 = 60;
/// The last second with a sample.
const END: u32 = BREAK + 3600;
/// The end of a certificate that has less than 14 days left from the break on.
const EXPIRY: f64 = (14 * 86400 + BREAK - 1) as f64;

/// A series, its good value and its bad one.
type Series = (&'static str, f64, f64);

/// An alert, for how many seconds it is silent after the break, after how many it ends by itself, and its series.
const ALERTS: [(&str, u32, Option<u32>, &[Series]); 13] = [
    (
        "VolumeNotServed",
        30,
        None,
        &[("blkrepl_volume_serving", 1.0, 0.0), ("blkrepl_volume_demoted", 0.0, 0.0)],
    ),
    ("RequestsHeld", 30, None, &[("blkrepl_held_request_age_seconds", 5.0, 5.1)]),
    ("NoLease", 60, None, &[("blkrepl_lease_valid", 1.0, 0.0)]),
    (
        "ServiceDown",
        60,
        None,
        &[(r#"blkrepl_finding{kind="service_given_up",severity="critical"}"#, 0.0, 1.0)],
    ),
    ("NodeDown", 120, None, &[(r#"up{job="blkrepl"}"#, 1.0, 0.0)]),
    ("VolumeDegraded", 600, None, &[(r#"blkrepl_finding{kind="degraded",severity="warning"}"#, 0.0, 1.0)]),
    ("Finding", 120, None, &[(r#"blkrepl_finding{kind="one_copy",severity="warning"}"#, 0.0, 1.0)]),
    ("ReplicaUnhealthy", 60, None, &[("blkrepl_replica_healthy", 1.0, 0.0)]),
    ("DiskErrors", 0, Some(3600), &[("blkrepl_disk_errors_total", 3.0, 4.0)]),
    ("CopiesDiffer", 0, None, &[(r#"blkrepl_finding{kind="copies_differ",severity="warning"}"#, 0.0, 1.0)]),
    ("Failover", 0, Some(900), &[("blkrepl_failovers_total", 3.0, 4.0)]),
    (
        "ControlStoreSlow",
        600,
        None,
        &[(r#"blkrepl_finding{kind="slow_store",severity="warning"}"#, 0.0, 1.0)],
    ),
    // Time passes, and the date stays.
    (
        "ClientCertificateEnds",
        0,
        None,
        &[("blkrepl_client_certificate_expiry_timestamp_seconds", EXPIRY, EXPIRY)],
    ),
];

/// A test for `promtool`: these alerts fire at that second, and no others.
fn firing(second: u32, alerts: &[&str]) -> Value {
    let sample = |name| json!({"labels": format!(r#"{{alertname="Blkrepl{name}"}}"#), "value": 1});
    json!({
        "expr": r#"count by (alertname) (ALERTS{alertstate="firing"})"#,
        "eval_time": format!("{second}s"),
        "exp_samples": alerts.iter().map(sample).collect::<Vec<_>>(),
    })
}

#[test]
fn each_alert_is_silent_until_its_time_and_fires_from_then_on() -> Result<()> {
    if let Some(reason) = proc::missing(&["promtool"]) {
        skipped("monitoring_rules", &reason);
        return Ok(());
    }
    let rules = shipped("alerts.yml");
    let text = fs::read_to_string(&rules)?;
    let named: BTreeSet<_> =
        text.lines().filter_map(|line| Some(line.split_once("alert: Blkrepl")?.1)).collect();
    ensure!(named == ALERTS.map(|(name, ..)| name).into(), "the rules have other alerts: {named:?}");
    let tests = ALERTS.map(|(name, silent, ends, series)| {
        let series = series.iter().map(|(series, good, bad)| {
            let values = format!("{good}+0x{} {bad}+0x{}", BREAK / STEP - 1, (END - BREAK) / STEP);
            json!({"series": series, "values": values})
        });
        let mut expected = vec![firing(BREAK + silent - STEP, &[]), firing(BREAK + silent, &[name])];
        expected.extend(match ends {
            // Releases of Prometheus differ in whether a range holds the sample at its very beginning.
            Some(ends) => vec![firing(BREAK + ends - 2 * STEP, &[name]), firing(BREAK + ends, &[])],
            None => vec![firing(BREAK + silent + 60, &[name])],
        });
        json!({
            "name": name,
            "interval": format!("{STEP}s"),
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": expected,
        })
    });
    let during = |series| json!({"series": series, "values": "0+0x60"});
    let rollback = json!({
        "name": "a volume that is being rolled back is no alarm",
        "interval": format!("{STEP}s"),
        "input_series": (["blkrepl_volume_serving", "blkrepl_rollback_remaining_bytes"].map(during)),
        "promql_expr_test": [firing(60, &[])],
    });
    let behind = json!({
        "name": "a mirror that is behind needs no alert of its own",
        "interval": format!("{STEP}s"),
        "input_series": [{"series": r#"blkrepl_finding{kind="mirror_behind",severity="warning"}"#, "values": "1+0x60"}],
        "promql_expr_test": [firing(180, &["Finding"])],
    });
    let tests = [&tests[..], &[rollback, behind]].concat();
    let scratch = scratch_dir()?;
    let file = scratch.path().join("tests.yml");
    let all = json!({"rule_files": [rules], "evaluation_interval": format!("{STEP}s"), "tests": tests});
    fs::write(&file, all.to_string())?;
    run_ok("promtool", &["test", "rules", &file.to_string_lossy()], LIMIT).map(drop)
}
