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

fn values<'s>(shown: &'s str, prefix: &'s str) -> impl Iterator<Item = &'s str> {
    shown.lines().filter_map(move |line| line.strip_prefix(prefix))
}

/// Properties of units and of their parts (`PartOf=`). A unit such as `postgresql.service` has no process of its own.
fn show_with_parts(units: &[&str]) -> Result<String> {
    let mut known: Vec<String> = units.iter().map(|&unit| unit.into()).collect();
    loop {
        let names: Vec<_> = known.iter().map(String::as_str).collect();
        let shown = show(&names, "Id,ConsistsOf,ControlGroup,ActiveState")?;
        // A name with a backslash is shown in quotes.
        let parts = values(&shown, "ConsistsOf=")
            .flat_map(str::split_whitespace)
            .map(|part| part.trim_matches('"').replace(r"\\", r"\"));
        let new: Vec<_> = parts.filter(|part| !known.contains(part)).collect();
        if new.is_empty() {
            return Ok(shown);
        }
        known.extend(new);
    }
}

/// The unit exists, and nobody else has started it: it would not have found the volume.
pub(super) fn check_free(unit: &str) -> Result<()> {
    let shown = show(&[unit], "LoadState,ActiveState,RefuseManualStop")?;
    ensure!(
        !has(&shown, &["RefuseManualStop=yes"]),
        "unit {unit} cannot be stopped; remove its RefuseManualStop="
    );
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
    // systemctl waits only for the units that it is given.
    let shown = show_with_parts(&[unit])?;
    job.tool(limit, &["systemctl", "stop", "--"].into_iter().chain(values(&shown, "Id=")).collect::<Vec<_>>())
}

/// Kills all processes of these units and their parts.
///
/// The order to stop comes first, so that `Restart=` starts none again.
pub(super) fn kill(units: &[&str]) -> Result<()> {
    if units.is_empty() {
        return Ok(());
    }
    let stopping = ask("systemctl", &[&["stop", "--no-block", "--"], units].concat());
    let (root, shown) = (cgroup::root()?, show_with_parts(units)?);
    for group in values(&shown, "ControlGroup=/") {
        Cgroup::at(root.join(group)).kill()?;
    }
    // systemd refuses to stop a unit whose file is gone.
    let is_down = values(&shown, "ActiveState=").all(|state| matches!(state, "inactive" | "failed"));
    if is_down { Ok(()) } else { stopping.map(drop) }
}
