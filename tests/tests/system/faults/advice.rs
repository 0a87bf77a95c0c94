//! Tries the advice of each finding that appears while the faults last [B3].
//!
//! A command that only looks is typed as it is. Any other would spoil the plays, so it is typed as a dry run, or only
//! parsed. `healing` types it for real if its finding outlasts the faults.

use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::commands;
use blkrepl_tests::status::{Status, items, text};
use serde_json::Value;

use super::operator::{PASSING, advised};
use super::world::{Counted, Machine, Site, World};

const LOOK_PAUSE: Duration = Duration::from_millis(700);
/// These end only with what they watch.
const WATCHING: [&str; 3] = ["job watch", "volume watch", "client heartbeat"];
/// The exit code of a command line that is not understood.
const EXIT_USAGE: i32 = 2;

fn findings(status: &Status) -> &[Value] {
    items(&status.more["health"]["findings"])
}

/// Tries each command of each kind of finding once in a run, until the storm `is_over`.
pub(super) fn watch(world: &World, is_over: impl Fn() -> bool) -> Result<()> {
    while !is_over() {
        for site in world.sites() {
            let Ok(status) = world.status(*site) else { continue };
            let Ok(machine) = world.machine(text(&status.more["asked"])) else { continue };
            for finding in findings(&status) {
                let mut lines = advised(text(&finding["advice"]));
                lines.try_for_each(|line| attempt(world, *site, machine, finding, line))?;
            }
        }
        std::thread::sleep(LOOK_PAUSE);
    }
    Ok(())
}

fn attempt(world: &World, site: Site, machine: &Machine, finding: &Value, line: &str) -> Result<()> {
    let command = commands::of(line);
    ensure!(command.is_some() || line.ends_with("--help"), "{finding} advises no command");
    let Some(command) = command else { return Ok(()) };
    let key = format!("{}: {command}", text(&finding["kind"]));
    if world.story.counts(Counted::Tried).contains_key(&key) {
        return Ok(());
    }
    world.story.count(Counted::Tried, &key);
    let run = |flag| {
        machine.run(
            &Vec::from_iter(line.split(' ').chain(flag).chain(["--json"])),
            &world.path("tmp"),
            || None,
        )
    };
    let help = machine
        .run(&Vec::from_iter(command.split(' ').chain(["--help"])), &world.path("tmp"), || None)?
        .ok()?;
    let mut flags = line.split(' ').filter(|word| word.starts_with("--"));
    ensure!(flags.all(|flag| help.stdout.contains(flag)), "`{line}` has an unknown flag: {finding}");
    // A word in capitals is for the operator to fill in.
    let is_whole =
        line.split(' ').all(|word| word.len() < 3 || word.chars().any(|c| !c.is_ascii_uppercase()));
    let done = match () {
        () if !is_whole || WATCHING.contains(&command) => return Ok(()),
        () if commands::LOOKING.contains(&command) => run(None)?,
        () if help.stdout.contains("--dry-run") => run(Some("--dry-run"))?,
        () => return Ok(()),
    };
    let printed: Value = serde_json::from_str(&done.stdout).unwrap_or_default();
    let is_final = printed["error"]["kind"].as_str().is_some_and(|kind| !PASSING.contains(&kind));
    let lasts = || world.status(site).is_ok_and(|now| findings(&now).contains(finding));
    let is_misspelt = done.code() == EXIT_USAGE && printed.is_null();
    ensure!(!(is_misspelt || is_final && lasts()), "`{line}` fails for {finding}: {}", done.text());
    Ok(())
}
