//! The chart without a cluster: its schema, its version, and what it makes for the Prometheus operator.

use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::proc::{missing, refused, run};
use blkrepl_tests::report::skipped;

#[test]
fn the_chart_refuses_wrong_values_and_plugs_into_the_operator() -> Result<()> {
    if let Some(reason) = missing(&["helm"]) {
        skipped("chart", &reason);
        return Ok(());
    }
    let render = |options: &str| {
        let mut helm = Command::new("helm");
        run(
            helm.arg("template").arg(workspace().join("ctl/dist/chart")).args(options.split_whitespace()),
            COMMAND_LIMIT,
        )
    };
    let plain = render("")?.ok()?.stdout;
    let watched = render("-a monitoring.coreos.com/v1")?.ok()?.stdout;
    ensure!(
        plain.contains(concat!("localhost/blkrepl:", env!("CARGO_PKG_VERSION"), "\"")),
        "update Chart.yaml"
    );
    ensure!(!plain.contains("secrets") && !plain.contains('*'), "the chart has gained rights");
    for word in ["PodMonitor", "BlkreplVolumeNotServed", "--metrics"] {
        ensure!(watched.contains(word) && !plain.contains(word), "{word}");
    }
    for (value, word) in [
        ("storage.machine=a", "machine"),
        ("storageClass.parameters.copies=0", "copies"),
        ("storage.pools[0].name=a", "volumeGroup"),
    ] {
        refused(&render(&format!("--set {value}"))?, &[word])?;
    }
    Ok(())
}
