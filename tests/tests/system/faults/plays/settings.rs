//! Plays that change no data: looks, services that run nowhere, access, notices, the cluster file, and mistakes.

use std::fs;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::status::{Status, text};

use super::is;
use super::volumes::one_of;
use crate::faults::operator::Operator;
use crate::faults::world::Site::Near;
use crate::faults::world::VOLUMES;

fn must_all(operator: &mut Operator<'_>, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| operator.must(Near, line).map(drop))
}

pub(super) fn look(operator: &mut Operator<'_>) -> Result<()> {
    let name = operator.pick(&VOLUMES);
    must_all(
        operator,
        &["status", "node list", "volume list", "pool list", "events", "health", "doctor", "check"],
    )?;
    must_all(
        operator,
        &[&format!("volume show {name}"), &format!("why {name}"), "log info", "config reload"],
    )?;
    // The strikes count on a lease that is no longer than the default.
    must_all(operator, &["cluster lease 1400ms", "cluster lease", "cluster lease 1500ms"])
}

pub(super) fn life_of_a_service(operator: &mut Operator<'_>) -> Result<()> {
    let exists = |status: &Status| status.more["services"][0]["name"] == "job";
    let create = "service create job --start exec:true --stopped --if-missing";
    operator.achieve(Near, create, exists)?;
    must_all(operator, &[create])?;
    must_all(operator, &["service set job --start exec:false", "service set job --restarts 2"])?;
    must_all(operator, &["service list", "service show job", "maintenance on job", "maintenance off job"])?;
    must_all(
        operator,
        &["service start job --no-wait", "service restart job --no-wait", "service reset job"],
    )?;
    must_all(operator, &["service stop job --no-wait"])?;
    operator.achieve(Near, "service delete job", |status| !exists(status))
}

pub(super) fn access(operator: &mut Operator<'_>) -> Result<()> {
    let name = operator.pick(&VOLUMES);
    let dir = operator.world.path("web");
    let has = |status: &Status, is_wanted| {
        is(status, name, |volume| volume.more["allow"]["web"].is_null() != is_wanted)
    };
    // If the answer is lost, nothing is written there.
    fs::create_dir_all(&dir)?;
    let add = format!("client add web --volume {name} --dir {}", dir.display());
    operator.achieve(Near, &add, |status| has(status, true))?;
    must_all(
        operator,
        &[&format!("{add} --if-missing"), "client list", "secure", "node add late --valid 7d"],
    )?;
    operator.remove(Near, "node revoke late")?;
    operator.achieve(Near, "client remove web", |status| has(status, false))?;
    Ok(fs::remove_dir_all(dir)?)
}

pub(super) fn notices(operator: &mut Operator<'_>) -> Result<()> {
    must_all(operator, &["notify set --command true", "notify show", "health accept one_copy shared"])?;
    operator.achieve(Near, "maintenance on", |status| status.more["maintenance"].is_u64())?;
    operator.achieve(Near, "maintenance off", |status| status.more["maintenance"].is_null())?;
    operator.remove(Near, "health unaccept one_copy shared")?;
    must_all(operator, &["notify off"])
}

/// A file that `export` has printed takes a later change back.
pub(super) fn apply(operator: &mut Operator<'_>) -> Result<()> {
    let file = operator.world.path("cluster.toml");
    let before = operator.must(Near, "export")?;
    fs::write(&file, text(&before))?;
    let name = operator.pick(&VOLUMES);
    operator.must(Near, &format!("volume set {name} --peer-timeout 3456"))?;
    operator.must(Near, &format!("apply {} --yes", file.display()))?;
    let after = operator.must(Near, "export")?;
    ensure!(before == after, "after `apply`, {before} is {after}");
    Ok(())
}

pub(super) fn mistakes(operator: &mut Operator<'_>) -> Result<()> {
    let volume = one_of(operator, &VOLUMES)?;
    let name = volume.name;
    let primary = volume.primary.context("no primary")?;
    for (line, kind) in [
        (format!("volume create {name} --size 1MiB"), "exists"),
        ("volume delete home".to_owned(), "in_use"),
        (format!("volume rename {name} --to other"), "in_use"),
        (format!("volume resize {name} --size 1MiB"), "invalid"),
        (format!("volume move {name} --to none"), "not_found"),
        (format!("volume detach {name} --client none"), "not_found"),
        (format!("node remove {primary} --lost"), "invalid"),
    ] {
        operator.must_not(&line, kind)?;
    }
    Ok(())
}
