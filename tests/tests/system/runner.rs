//! `tests/run` itself: what it makes of steps that fail, that run nothing, or that cannot run here. cargo and the
//! simulator are scripts that say what each case needs; all else is the script as it is.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::proc::run;

const LIMIT: Duration = Duration::from_secs(60);
const OK: &str = "echo 'test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 2 filtered out'";
const NONE: &str = "echo 'test result: ok. 0 passed; 0 failed; 0 ignored; 0 measured; 9 filtered out'";
const BAD: &str =
    "echo 'test result: FAILED. 1 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out'; exit 101";
/// Hashes of as many seeds as are asked for.
const SAME: &str = "seq 50";

fn script(path: &Path, text: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).with_context(|| format!("write {}", path.display()))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// Runs one step with a cargo that does this and a simulator that does that; exit code, and the last line.
fn outcome(step: &str, cargo: &str, simulator: &str) -> Result<(i32, String)> {
    let scratch = tempfile::tempdir()?;
    let (programs, target) = (scratch.path().join("bin"), scratch.path().join("target"));
    fs::create_dir_all(&programs)?;
    fs::create_dir_all(target.join("debug"))?;
    script(&programs.join("cargo"), &format!("case $* in *--version* | *--no-run*) exit ;; esac\n{cargo}"))?;
    script(&target.join("debug/sim"), simulator)?;
    script(&target.join("debug/sim-control"), simulator)?;
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(workspace().join("tests/run"));
    command.args(["--no-install", "--only", step]);
    command.env("PATH", format!("{}:{path}", programs.display())).env("CARGO_TARGET_DIR", &target);
    let done = run(&mut command, LIMIT)?;
    let last = done.stdout.lines().last().unwrap_or_default().to_owned();
    Ok((done.status.code().context("tests/run was killed")?, last))
}

#[test]
fn tests_are_counted_and_a_step_without_any_fails() -> Result<()> {
    let skip = format!("{OK}; echo 'SKIPPED one: no disk' >>$BLKREPL_REPORT");
    let part = format!("{OK}; echo 'SKIPPED part of one: no disk' >>$BLKREPL_REPORT");
    for (cargo, expected) in [
        (OK, (0, "3 passed, 0 failed, 0 skipped")),
        (skip.as_str(), (0, "2 passed, 0 failed, 1 skipped")),
        (part.as_str(), (0, "3 passed, 0 failed, 1 skipped")),
        (BAD, (1, "1 passed, 2 failed, 0 skipped")),
        (NONE, (1, "0 passed, 1 failed, 0 skipped")),
        ("true", (1, "0 passed, 1 failed, 0 skipped")),
        ("exit 101", (1, "0 passed, 1 failed, 0 skipped")),
    ] {
        for step in ["tidy", "models"] {
            let (code, last) = outcome(step, cargo, SAME)?;
            assert_eq!((code, last.as_str()), expected, "{step}, cargo: {cargo}");
        }
    }
    Ok(())
}

#[test]
fn two_runs_are_compared_only_if_both_were_made() -> Result<()> {
    // The first call runs seeds; each one after it is to repeat what the one before said.
    let differs = "echo $$; seq 50";
    let dies = "case $* in *--hashes* | *--seed\\ *) seq 50; exit 1 ;; esac";
    let silent = "true";
    for (simulator, good) in
        [(SAME, true), (differs, false), (dies, false), (silent, false), ("exit 1", false)]
    {
        for step in ["sim", "lockstep"] {
            let (code, last) = outcome(step, "true", simulator)?;
            let expected = if good {
                (0, "1 passed, 0 failed, 0 skipped")
            } else {
                (1, "0 passed, 1 failed, 0 skipped")
            };
            assert_eq!((code, last.as_str()), expected, "{step}, simulator: {simulator}");
        }
    }
    Ok(())
}
