//! Units of systemd as steps of a service.

use anyhow::{Result, ensure};

use super::cgroup::{self, Cgroup};
use super::job::{Job, Limit, ask};

/// Properties of units: a line `NAME=VALUE` for each.
fn show(units: &[&str], names: &str) -> Result<String> {
    ask("systemctl", &[&["show", "--property", names, "--"], units].concat())
}

fn has(shown: &str, any_of: &[&str]) -> bool {
    shown.lines().any(|line| any_of.contains(&line))
}

/// The unit exists, and nobody else has started it: it would not have found the volume.
pub(super) fn check_free(unit: &str) -> Result<()> {
    let shown = show(&[unit], "LoadState,ActiveState")?;
    ensure!(has(&shown, &["LoadState=loaded"]), "unit {unit} is missing, masked or broken on this node");
    ensure!(
        !has(&shown, &["ActiveState=active", "ActiveState=activating", "ActiveState=reloading"]),
        "unit {unit} runs already; `systemctl disable --now {unit}` on every node leaves it to the cluster"
    );
    Ok(())
}

pub(super) fn start(job: &Job, limit: Limit, unit: &str) -> Result<()> {
    // The cluster counts restarts; systemd's own limit would refuse the next one.
    let _not_failed = ask("systemctl", &["reset-failed", "--", unit]);
    job.tool(limit, &["systemctl", "start", unit])
}

/// The unit is active, or was one that runs once and has succeeded.
pub(super) fn check(unit: &str) -> Result<()> {
    let shown = show(&[unit], "ActiveState,Type,Result,RemainAfterExit")?;
    let ran_once =
        ["Type=oneshot", "Result=success", "RemainAfterExit=no"].iter().all(|line| has(&shown, &[line]));
    ensure!(
        ran_once || has(&shown, &["ActiveState=active", "ActiveState=reloading"]),
        "unit {unit} is not active; see `journalctl -u {unit}`"
    );
    Ok(())
}

pub(super) fn stop(job: &Job, limit: Limit, unit: &str) -> Result<()> {
    job.tool(limit, &["systemctl", "stop", unit])
}

/// Kills all processes of these units. The order to stop comes first, so that `Restart=` starts none again.
pub(super) fn kill(units: &[&str]) -> Result<()> {
    if units.is_empty() {
        return Ok(());
    }
    let stopping = ask("systemctl", &[&["stop", "--no-block", "--"], units].concat());
    let root = cgroup::root()?;
    for group in show(units, "ControlGroup")?.lines().filter_map(|line| line.strip_prefix("ControlGroup=/")) {
        Cgroup::at(root.join(group)).kill()?;
    }
    stopping.map(drop)
}
