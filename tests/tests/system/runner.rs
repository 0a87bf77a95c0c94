//! `tests/run` and `.ci/run` themselves: what they make of tests that fail, that are skipped or that are none, and of a
//! machine that lacks a program. cargo is a script that says what each case needs; all else is as it is.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::proc::{Finished, run, run_ok};
use blkrepl_tests::report::skipped;

const LIMIT: Duration = Duration::from_secs(120);
const OK: &str = "echo '     Summary [   1.000s] 3 tests run: 3 passed (1 slow), 2 skipped'";

/// Runs a script of the workspace with a cargo that does `build` to build, and `nextest` to run tests. Programs that
/// are `hidden` are not in PATH.
fn outcome(script: &str, build: &str, nextest: &str, hidden: &str) -> Result<Finished> {
    outcome_of(&[script], build, nextest, hidden)
}

/// The same for a script with arguments.
fn outcome_of(words: &[&str], build: &str, nextest: &str, hidden: &str) -> Result<Finished> {
    let scratch = tempfile::tempdir()?;
    let programs = scratch.path().join("bin");
    fs::create_dir(&programs)?;
    let cargo = format!("#!/bin/sh\ncase $* in *--no-run*) {build} ;; 'nextest run'*) {nextest} ;; esac\n");
    // Written by another process: a file that a thread here has open while another forks cannot be run.
    let write = [
        "-c",
        "printf %s \"$1\" >\"$0\"/cargo && chmod +x \"$0\"/cargo",
        &programs.to_string_lossy(),
        &cargo,
    ];
    run_ok("sh", &write, LIMIT)?;
    for dir in std::env::split_paths(&std::env::var_os("PATH").context("no PATH")?) {
        for entry in
            fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.file_name() != hidden)
        {
            let _first_wins = std::os::unix::fs::symlink(entry.path(), programs.join(entry.file_name()));
        }
    }
    let mut command = Command::new(workspace().join(words[0]));
    command.args(&words[1..]).env_remove("BLKREPL_FAULT_SECONDS").env_remove("BLKREPL_SEED");
    command.arg("--no-install").env("PATH", programs).env("CARGO_TARGET_DIR", scratch.path().join("target"));
    run(command.env_remove("BLKREPL_ALLOWED_SKIPS"), LIMIT)
}

fn ends(done: &Finished, code: i32, line: &str) -> Result<()> {
    ensure!(done.code() == code && done.stdout.lines().last() == Some(line), "not {line}: {}", done.text());
    Ok(())
}

#[test]
fn tests_are_counted_and_a_run_in_which_none_passed_fails() -> Result<()> {
    let skips = |lines: &str| format!("{OK}; printf '{lines}' >>$BLKREPL_REPORT");
    let bad =
        "echo '     Summary [   1.000s] 4 tests run: 1 passed, 2 failed, 1 timed out, 0 skipped'; exit 100";
    let none = "echo '     Summary [   0.000s] 0 tests run: 0 passed, 9 skipped'; exit 4";
    for (nextest, code, line) in [
        (OK, 0, "3 passed, 0 failed, 0 skipped"),
        (&skips("SKIPPED one: no disk\\n"), 0, "2 passed, 0 failed, 1 skipped"),
        (&skips("SKIPPED part of one: no disk\\n"), 0, "3 passed, 0 failed, 1 skipped"),
        (&skips(&"SKIPPED one: no disk\\n".repeat(3)), 1, "0 passed, 0 failed, 3 skipped"),
        (bad, 1, "1 passed, 3 failed, 0 skipped"),
        (none, 1, "0 passed, 1 failed, 0 skipped"),
        (&format!("{OK}; exit 1"), 1, "3 passed, 1 failed, 0 skipped"),
        ("true", 1, "0 passed, 0 failed, 0 skipped"),
    ] {
        ends(&outcome("tests/run", "true", nextest, "")?, code, line).context(nextest.to_owned())?;
    }
    ends(&outcome("tests/run", "exit 101", OK, "")?, 1, "0 passed, 1 failed, 0 skipped")
}

#[test]
fn the_reason_of_each_failure_is_repeated_after_all_logs() -> Result<()> {
    let nextest = "echo '        FAIL [   0.132s] (1/2) tests::system one::panics
     Summary [   0.187s] 2 tests run: 0 passed, 2 failed, 0 skipped
        FAIL [   0.132s] (1/2) tests::system one::panics
    STEP one: begins
    thread one::panics (7) panicked at one.rs:1:1:
    n1 has ended'; seq -f '    log %g' 100; echo '
        FAIL [   0.176s] (2/2) tests::system two::errs
    Error: no disk

    Stack backtrace:'; exit 100";
    let done = outcome("tests/run", "true", nextest, "")?;
    let end = done.stdout.rsplit("== done").next().unwrap_or_default();
    let recap: Vec<&str> =
        end.lines().skip(1).map(str::trim).filter(|line| !line.starts_with("log ")).collect();
    let expected = [
        "FAILED one::panics",
        "thread one::panics (7) panicked at one.rs:1:1:",
        "n1 has ended",
        "FAILED two::errs",
        "Error: no disk",
        "0 passed, 2 failed, 0 skipped",
    ];
    ensure!(recap == expected && end.lines().count() < 20, "{end}");
    Ok(())
}

#[test]
fn a_missing_program_is_named_to_a_user_and_fails_ci() -> Result<()> {
    let by_user = outcome("tests/run", "true", OK, "fio")?;
    let in_ci = outcome(".ci/run", "true", OK, "fio")?;
    for done in [&by_user, &in_ci] {
        let missing = done.stdout.lines().find(|line| line.starts_with("not installed:"));
        ensure!(missing.is_some_and(|line| line.contains(" fio")), "{}", done.text());
    }
    ends(&by_user, 0, "3 passed, 0 failed, 0 skipped")?;
    ends(&in_ci, 1, "0 passed, 1 failed, 0 skipped")
}

#[test]
fn slices_run_in_turn_with_a_fresh_seed_and_their_own_settings() -> Result<()> {
    let nextest = format!("echo \"seconds=$BLKREPL_FAULT_SECONDS seed=${{BLKREPL_SEED:+drawn}}\"; {OK}");
    let done = outcome_of(&["tests/run", "--long", "faults", "guests"], "true", &nextest, "")?;
    let runs = Vec::from_iter(done.stdout.lines().filter(|line| line.starts_with("seconds=")));
    ensure!(runs == ["seconds=1200 seed=drawn", "seconds= seed=drawn"], "{}", done.text());
    ends(&done, 0, "6 passed, 0 failed, 0 skipped")
}

#[test]
fn wrong_options_are_refused_before_anything_is_built() -> Result<()> {
    for (words, hint) in [
        (&["--long", "fault"][..], "there are: tutorial guests"),
        (&["--long", "--changed"], "only one of"),
        (&["--changed", "--since", "no-such-commit"], "takes a commit"),
        (&["--changed", "kills::"], "--since kills::"),
        (&["--hours=2"], "goes with --long"),
    ] {
        let done = outcome_of(&[&["tests/run"], words].concat(), "exit 101", OK, "")?;
        ensure!(done.code() == 2 && done.stderr.contains(hint), "{words:?}: {}", done.text());
    }
    Ok(())
}

#[test]
fn wrong_variables_and_names_are_refused() -> Result<()> {
    for (line, hint) in [
        ("BLKREPL_FAULT_SECONDS=30s tests/run", "without a unit"),
        ("BLKREPL_MUTATION=r0 tests/run", "no mutation is called r0"),
        ("tests/run nothing::", "no test has 'nothing::'"),
    ] {
        let done = outcome_of(
            &["/bin/sh", "-c", &format!("cd \"$0\" && {line} \"$@\""), &workspace().to_string_lossy()],
            "true",
            OK,
            "",
        )?;
        ensure!(done.code() == 2 && done.stderr.contains(hint), "{line}: {}", done.text());
    }
    Ok(())
}

#[test]
fn the_directory_of_a_test_that_was_killed_is_removed() -> Result<()> {
    let base = tempfile::tempdir()?;
    let [left, other] = ["blkrepl-left", "blkrepl-other"].map(|name| base.path().join(name));
    [&left, &other].into_iter().try_for_each(fs::create_dir)?;
    let nextest = format!("echo directory {} >>$BLKREPL_SWEEP_LIST; {OK}", left.display());
    ends(&outcome("tests/run", "true", &nextest, "")?, 0, "3 passed, 0 failed, 0 skipped")?;
    ensure!(!left.exists() && other.exists());
    Ok(())
}

#[test]
fn a_changed_file_gets_the_tests_of_its_longest_path_and_of_its_package() -> Result<()> {
    for (file, wanted) in [
        ("ctl/cli/src/commands/volume/verify.rs", "checksums verify rdeps(blkrepl-ctl) | none()"),
        ("engine/stream/src/gone.rs", "seeds snapshot_stream rdeps(blkrepl-stream) | none()"),
        ("tests/tests/system/mirror/life.rs", "mirror none()"),
        ("tests/tests/guest/hidden.rs", "guest::hidden none()"),
        ("docs/concepts.md", "none()"),
    ] {
        let script = r#". tests/select.sh; tests_of_files <<<"$0"; packages_of_files <<<"$0""#;
        let done =
            run(Command::new("bash").args(["-c", script, file]).current_dir(workspace()), LIMIT)?.ok()?;
        ensure!(done.stdout.split_whitespace().eq(wanted.split(' ')), "{file}: {}", done.text());
    }
    Ok(())
}

#[test]
#[ignore = "a_skip_fails_in_ci_unless_the_list_has_it runs it"]
fn skips() {
    skipped("one", "no disk");
}

#[test]
fn a_skip_fails_in_ci_unless_the_list_has_it() -> Result<()> {
    let list = tempfile::NamedTempFile::new()?;
    for (text, code) in [("# Why.\none: no disk\n", 0), ("one: no root\n", 101), ("", 101)] {
        fs::write(&list, text)?;
        let mut test = Command::new(std::env::current_exe()?);
        test.args(["--ignored", "--exact", "runner::skips"]).env_remove("BLKREPL_REPORT");
        let done = run(test.env("BLKREPL_ALLOWED_SKIPS", list.path()), LIMIT)?;
        ensure!(done.code() == code && done.text().contains("one: no disk"), "{text}: {}", done.text());
    }
    Ok(())
}
