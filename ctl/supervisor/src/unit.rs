//! Units of systemd as steps of a service.

use anyhow::{Result, ensure};

use crate::cgroup::{self, Cgroup};
use crate::job::{Job, Timeout, ask};

/// Runs `systemctl show` for the properties `names`. The output has one line `NAME=VALUE` for each unit and property.
fn show(units: &[&str], names: &str) -> Result<String> {
    ask("systemctl", &[&["show", "--property", names, "--"], units].concat())
}

fn has(shown: &str, any_of: &[&str]) -> bool {
    shown.lines().any(|line| any_of.contains(&line))
}

fn values<'s>(shown: &'s str, prefix: &'s str) -> impl Iterator<Item = &'s str> {
    shown.lines().filter_map(move |line| line.strip_prefix(prefix))
}

/// Runs `systemctl show` for `units` and, recursively, for their parts (`PartOf=`) and the units that they trigger as a
/// timer, socket or path. The parts matter because a unit such as `postgresql.service` has no process of its own.
fn show_with_parts(units: &[&str]) -> Result<String> {
    let mut known: Vec<String> = units.iter().map(|&unit| unit.into()).collect();
    loop {
        let names: Vec<_> = known.iter().map(String::as_str).collect();
        let shown = show(&names, "Id,ConsistsOf,Triggers,ControlGroup,ActiveState")?;
        // Undo the quoting: systemctl puts a name that has a backslash in quotes, and doubles the backslash.
        let parts = values(&shown, "ConsistsOf=")
            .chain(values(&shown, "Triggers="))
            .flat_map(str::split_whitespace)
            .map(|part| part.trim_matches('"').replace(r"\\", r"\"));
        let new: Vec<_> = parts.filter(|part| !known.contains(part)).collect();
        if new.is_empty() {
            return Ok(shown);
        }
        known.extend(new);
    }
}

/// Checks that the run's units exist and are not running yet. Warns of units that the boot or another unit could start.
pub(super) fn check_free(job: &Job) -> Result<()> {
    let own: Vec<&str> = job.spec().units().collect();
    for unit in &own {
        let shown = show(&[unit], "LoadState,ActiveState,RefuseManualStop,UnitFileState,TriggeredBy")?;
        check_unused(unit, &shown)?;
        for starter in other_starters(&shown, &own) {
            tracing::warn!(service = job.name(), "{starter} starts {unit}, too, on any node; disable that");
        }
    }
    Ok(())
}

/// What else could start the unit: triggering units other than the service's `own` units, and the boot.
fn other_starters<'s>(shown: &'s str, own: &[&str]) -> Vec<&'s str> {
    let triggers = values(shown, "TriggeredBy=").flat_map(str::split_whitespace);
    let boot = has(shown, &["UnitFileState=enabled"]).then_some("the boot");
    triggers.filter(|trigger| !own.contains(trigger)).chain(boot).collect()
}

/// Checks that a unit can be started and stopped, and is not running: a unit that is already running has started
/// without the volume.
fn check_unused(unit: &str, shown: &str) -> Result<()> {
    ensure!(
        !has(shown, &["RefuseManualStop=yes"]),
        "unit {unit} cannot be stopped; remove its RefuseManualStop="
    );
    ensure!(has(shown, &["LoadState=loaded"]), "unit {unit} is missing, masked or broken on this node");
    ensure!(
        !has(shown, &["ActiveState=active", "ActiveState=activating", "ActiveState=reloading"]),
        "unit {unit} runs already; `systemctl disable --now {unit}` on every node leaves it to the cluster"
    );
    Ok(())
}

pub(super) fn start(job: &Job, timeout: Timeout, unit: &str) -> Result<()> {
    // Reset systemd's start limit, which would otherwise refuse repeated restarts. The cluster counts restarts itself.
    let _not_failed = ask("systemctl", &["reset-failed", "--", unit]);
    job.tool(timeout, &["systemctl", "start", unit])
}

/// Checks that the unit is active, or is a oneshot unit that has succeeded.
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

pub(super) fn stop(job: &Job, timeout: Timeout, unit: &str) -> Result<()> {
    // systemctl waits only for the units that it is given. A timer may start its service until the timer has stopped,
    // hence the second round.
    let mut groups = Vec::new();
    for round in 0..2 {
        let shown = show_with_parts(&[unit])?;
        groups.extend(cgroups(&shown)?);
        if round == 0 || !is_down(&shown) {
            let words: Vec<_> =
                ["systemctl", "stop", "--"].into_iter().chain(values(&shown, "Id=")).collect();
            job.tool(timeout, &words)?;
        }
    }
    // Terminate what is left in the units' cgroups: with `KillMode=process`, systemd stops only the main process.
    groups.iter().for_each(Cgroup::terminate);
    groups.iter().try_for_each(|group| job.wait_empty(timeout, group))
}

fn cgroups(shown: &str) -> Result<Vec<Cgroup>> {
    let root = cgroup::root()?;
    Ok(values(shown, "ControlGroup=/").map(|group| Cgroup::at(root.join(group))).collect())
}

fn is_down(shown: &str) -> bool {
    values(shown, "ActiveState=").all(|state| matches!(state, "inactive" | "failed"))
}

/// Kills all processes of these units and their parts.
///
/// The stop job is queued before the kill, so that `Restart=` does not start the units again.
pub(super) fn kill(units: &[&str]) -> Result<()> {
    if units.is_empty() {
        return Ok(());
    }
    let stopping = stop_soon(units);
    let shown = show_with_parts(units)?;
    let others: Vec<_> = values(&shown, "Id=").filter(|id| !units.contains(id)).collect();
    let stopping = stopping.and_then(|()| stop_soon(&others));
    cgroups(&shown)?.iter().try_for_each(Cgroup::kill)?;
    // systemd refuses to stop a unit whose file is gone, so ignore the error if the units are down.
    if is_down(&shown) { Ok(()) } else { stopping }
}

fn stop_soon(units: &[&str]) -> Result<()> {
    if units.is_empty() {
        Ok(())
    } else {
        ask("systemctl", &[&["stop", "--no-block", "--"], units].concat()).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_else_starts_a_unit_is_named() {
        let shown = "TriggeredBy=db.socket backup.timer\nUnitFileState=enabled\n";
        assert_eq!(other_starters(shown, &["db.service", "db.socket"]), ["backup.timer", "the boot"]);
        assert!(other_starters("TriggeredBy=\nUnitFileState=static\n", &[]).is_empty());
    }
}
