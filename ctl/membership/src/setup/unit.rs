//! `--start` of `init` and `join`: the node's systemd unit.

use std::ffi::OsStr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::{StatusView, client};
use blkrepl_host::child;
use blkrepl_host::config::{CONFIG_DEFAULT, NodeConfig};

const UNIT: &str = "blkrepl.service";
/// How long `systemctl` may take. A start waits for the network.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a started node may take until the cluster knows of it.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two questions to a node that starts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether the unit runs the node of this config file.
pub(super) fn is_for(config: &Path) -> bool {
    config == Path::new(CONFIG_DEFAULT) && Path::new("/run/systemd/system").exists()
}

pub(super) fn systemctl(words: &[&str]) -> Result<()> {
    let args: Vec<&OsStr> = words.iter().map(OsStr::new).collect();
    let said = child::ask("systemctl", &args, SYSTEMCTL_TIMEOUT).context("cannot run systemctl")?;
    ensure!(said.status.success(), "`systemctl {}` failed: {}", words.join(" "), said.err.trim());
    Ok(())
}

/// Fails unless [`start`] can be expected to work.
pub(super) fn check(config: &Path) -> Result<()> {
    ensure!(
        is_for(config),
        "--start needs systemd, and the config file {CONFIG_DEFAULT}. Leave it out, and start the node with \
         `blkrepl serve --config {}`",
        config.display()
    );
    systemctl(&["cat", UNIT]).context("--start needs the unit; see docs/how-to/install.md")
}

/// Starts the node now and at each boot, and waits until it takes part in its cluster.
pub(super) fn start(config: &NodeConfig) -> Result<()> {
    systemctl(&["enable", "--now", UNIT])?;
    let has_arrived = |status: StatusView| {
        status.leader.is_some() && status.nodes.iter().any(|node| node.id == config.id.0 && node.boot > 0)
    };
    let begun = Instant::now();
    loop {
        let why = match client::status(&config.admin).map(has_arrived) {
            Ok(true) => return Ok(()),
            Ok(false) => "it has no contact with its cluster yet, and keeps trying; see `blkrepl doctor`",
            Err(_) => "it does not answer; see `journalctl -u blkrepl`",
        };
        if begun.elapsed() > ARRIVAL_TIMEOUT {
            bail!("{why}");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Keeps the boot from starting a node that has no config any more. Returns whether the unit was enabled.
pub(super) fn disable(config: &NodeConfig) -> Result<bool> {
    let is_enabled = is_for(&config.file) && systemctl(&["is-enabled", UNIT]).is_ok();
    if is_enabled {
        systemctl(&["disable", "--now", UNIT])?;
    }
    Ok(is_enabled)
}
