//! Switching a mutation on makes the named tests fail: the unit tests of the workspace, built once with the feature
//! `mutations`, run with the switch off (all must pass) and on (all of the mutation's must fail).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blkrepl_tests::binary::cargo;

use super::table::Row;

/// A mutated test may wait for what never comes; then it counts as failed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Without a mutation every test ends, though late where other work has the processors.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(900);

/// The unit-test binary of each crate, by the crate's name less `blkrepl_`.
pub(crate) struct TestBinaries(BTreeMap<String, PathBuf>);

/// What the named tests of a mutation said.
pub(crate) struct Verdict {
    pub(crate) good: bool,
    pub(crate) text: String,
}

impl Verdict {
    pub(crate) fn left_out() -> Self {
        Self { good: true, text: "(left out)".into() }
    }
}

impl TestBinaries {
    pub(crate) fn build() -> Result<Self> {
        // Of all packages, as `tests/run` has built them: a single package would get other features.
        let output = cargo("test")?
            .args(["--workspace", "--lib", "--no-run"])
            .args(["--message-format", "json-render-diagnostics"])
            .stderr(Stdio::inherit())
            .output()
            .context("cannot run cargo to build the unit tests")?;
        if !output.status.success() {
            bail!("the unit tests do not build");
        }
        let text = String::from_utf8_lossy(&output.stdout);
        let artifact = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let binaries = artifact.filter(|v| v["profile"]["test"] == true).filter_map(|v| {
            let name = v["target"]["name"].as_str()?.strip_prefix("blkrepl_")?;
            Some((name.to_owned(), PathBuf::from(v["executable"].as_str()?)))
        });
        Ok(Self(binaries.collect()))
    }

    /// The named tests that do not pass without a mutation.
    pub(crate) fn control(&self, rows: &[&Row]) -> Result<Vec<&'static str>> {
        let names: BTreeSet<&str> = rows.iter().flat_map(|r| r.tests.iter().copied()).collect();
        let mut names: Vec<&str> = names.into_iter().collect();
        let (passed, _) = self.run("", &names)?;
        println!("control run: {} of {} named tests pass without a mutation", passed.len(), names.len());
        names.retain(|name| !passed.contains(name));
        Ok(names)
    }

    /// All named tests of the row fail under its mutation.
    pub(crate) fn fails_under(&self, row: &Row) -> Result<Verdict> {
        let (passed, finished) = self.run(row.mutation.name(), row.tests)?;
        let good = passed.is_empty() && !row.tests.is_empty();
        let short: Vec<&str> = row.tests.iter().map(|t| t.rsplit("::").next().unwrap_or(t)).collect();
        let mut text = short.join(", ");
        if !good {
            text = format!("THESE DO NOT FAIL: {}", passed.join(", "));
        } else if !finished {
            text += " (ended after a minute)";
        }
        Ok(Verdict { good, text })
    }

    /// Runs each test in the binary of its crate. Returns those that passed, and whether all binaries ended in time.
    fn run<'a>(&self, mutation: &str, names: &[&'a str]) -> Result<(Vec<&'a str>, bool)> {
        let mut by_crate: BTreeMap<&str, BTreeMap<String, &str>> = BTreeMap::new();
        for name in names {
            let (krate, path) = locate(name).with_context(|| format!("the test {name} names no crate"))?;
            by_crate.entry(krate).or_default().insert(path, name);
        }
        let mut all_passed = Vec::new();
        let mut all_finished = true;
        for (krate, paths) in by_crate {
            let binary =
                self.0.get(krate).with_context(|| format!("cargo built no tests of blkrepl_{krate}"))?;
            let (text, finished) = run_binary(binary, mutation, paths.keys())?;
            let passed = text.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... ok"));
            all_passed.extend(passed.filter_map(|path| paths.get(path.trim_end_matches(" - should panic"))));
            all_finished &= finished;
        }
        Ok((all_passed, all_finished))
    }
}

/// The crate of a named test, and the test's path in that crate's binary.
fn locate(name: &str) -> Option<(&str, String)> {
    if name.starts_with("scenarios") {
        return Some(("core", format!("replica::testing::{name}")));
    }
    name.split_once("::").map(|(krate, path)| (krate, path.to_owned()))
}

/// Returns what the binary has printed, and whether the binary ended in time.
fn run_binary<'a>(
    binary: &Path,
    mutation: &str,
    paths: impl Iterator<Item = &'a String>,
) -> Result<(String, bool)> {
    let mut child = Command::new(binary)
        .arg("--exact")
        .args(paths)
        .env("BLKREPL_MUTATION", mutation)
        .env("RUST_BACKTRACE", "0")
        .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot run the unit tests")?;
    let stdout = child.stdout.take().context("the tests' output is piped")?;
    let reader = std::thread::spawn(move || std::io::read_to_string(stdout));
    let finished = wait(&mut child, if mutation.is_empty() { CONTROL_TIMEOUT } else { TIMEOUT })?;
    let text = match reader.join() {
        Ok(text) => text.context("cannot read what the tests say")?,
        Err(_) => bail!("the reader of the tests' output panicked"),
    };
    Ok((text, finished))
}

/// Waits for the end, or brings it about.
fn wait(child: &mut Child, limit: Duration) -> Result<bool> {
    let end = Instant::now() + limit;
    while Instant::now() < end {
        if child.try_wait().context("cannot wait for the tests")?.is_some() {
            return Ok(true);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().context("cannot end the tests")?;
    child.wait().context("cannot wait for the tests")?;
    Ok(false)
}
