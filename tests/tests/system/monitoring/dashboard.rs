//! The queries of the Grafana dashboard, against what Prometheus has scraped.

use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::wait::wait_for;
use serde_json::Value;

use super::LIMIT;
use super::prometheus::{Prometheus, shipped};

/// Each query gives a number, with the variables as Grafana fills them in for all volumes and for one.
pub(super) fn every_query_gives_series(prometheus: &Prometheus) -> Result<()> {
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(shipped("dashboard.json"))?)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    ensure!(!panels.is_empty(), "no panels");
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        let targets =
            panel["targets"].as_array().filter(|all| !all.is_empty()).context("a panel without a query")?;
        for (target, volume) in targets.iter().flat_map(|target| [(target, ".*"), (target, "vol0")]) {
            let query = target["expr"].as_str().context("no expression")?;
            let query =
                query.replace("$__rate_interval", "15m").replace("$cluster", ".*").replace("$volume", volume);
            wait_for(&query, LIMIT, || {
                let values = prometheus.query(&query)?;
                ensure!(values.iter().any(|value| value.is_finite()), "{} shows {values:?}", panel["title"]);
                Ok(())
            })?;
        }
    }
    // The collapsed row is about mirrors, of which this cluster has none. Prometheus must still accept its queries.
    for panel in panels.iter().filter_map(|row| row["panels"].as_array()).flatten() {
        for target in panel["targets"].as_array().context("a panel without a query")? {
            let query = target["expr"].as_str().context("no expression")?;
            prometheus.query(&query.replace("$__rate_interval", "15m").replace("$cluster", ".*"))?;
        }
    }
    Ok(())
}
