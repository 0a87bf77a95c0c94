//! Debian's Prometheus on loopback, with the nodes of one cluster as its targets and the shipped alert rules.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::proc::{Proc, run_ok};
use blkrepl_tests::wait::wait_for;
use serde_json::{Value, json};

use super::{LIMIT, get, loopback};

/// A file that is shipped.
pub(super) fn shipped(name: &str) -> PathBuf {
    workspace().join("ctl/dist/monitoring").join(name)
}

/// It ends when this is dropped.
pub(super) struct Prometheus {
    address: SocketAddr,
    _process: Proc,
}

impl Prometheus {
    pub(super) fn start(dir: &Path, nodes: &[SocketAddr]) -> Result<Self> {
        let rules = shipped("alerts.yml");
        run_ok("promtool", &["check", "rules", "--lint-fatal", &rules.to_string_lossy()], LIMIT)?;
        fs::write(dir.join("alerts.yml"), hurried(&fs::read_to_string(rules)?))?;
        let config = json!({
            "global": {"scrape_interval": "500ms", "evaluation_interval": "250ms"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "blkrepl", "static_configs": [{"targets": nodes}]}],
        });
        fs::write(dir.join("prometheus.yml"), config.to_string())?;
        let address = loopback()?;
        let mut command = Command::new("prometheus");
        command.current_dir(dir).args(["--config.file=prometheus.yml", "--storage.tsdb.path=series"]);
        command.arg(format!("--web.listen-address={address}"));
        Ok(Self { address, _process: Proc::spawn("prometheus", &mut command, &dir.join("prometheus.log"))? })
    }

    fn api(&self, target: &str) -> Result<Value> {
        Ok(serde_json::from_str::<Value>(&get(self.address, &format!("/api/v1/{target}"))?)?["data"].take())
    }

    /// The present values of an expression, one for each series.
    pub(super) fn query(&self, expression: &str) -> Result<Vec<f64>> {
        let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = self.api(&format!("query?query={encoded}"))?;
        let series = data["result"].as_array().context("no series")?;
        series.iter().map(|one| Ok(one["value"][1].as_str().context("no value")?.parse()?)).collect()
    }

    /// Waits until an expression gives a series.
    pub(super) fn wait(&self, expression: &str) -> Result<()> {
        wait_for(expression, LIMIT, || self.query(expression)?.first().map(drop).context("it is false"))
    }

    /// Every rule, with `name`, `health` and its firing `alerts`.
    pub(super) fn rules(&self) -> Result<Vec<Value>> {
        let data = self.api("rules")?;
        let groups = data["groups"].as_array().context("no groups")?;
        Ok(groups.iter().filter_map(|group| group["rules"].as_array()).flatten().cloned().collect())
    }
}

/// The same rules without their patience: no `for`, and each range is six seconds long.
fn hurried(rules: &str) -> String {
    let shortened = |line: &str| match (line.find('['), line.find(']')) {
        (Some(start), Some(end)) => format!("{}[6s{}\n", &line[..start], &line[end..]),
        _ => format!("{line}\n"),
    };
    rules.lines().filter(|line| !line.trim_start().starts_with("for:")).map(shortened).collect()
}
