//! What cargo's tools say of the sources, and the programs that only cargo can run.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::panic::catch_unwind;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::{self, in_workspace, workspace};
use blkrepl_tests::depth;
use blkrepl_tests::proc::{Finished, run};
use blkrepl_tests::released::{Release, with_released_program};
use blkrepl_tests::report::{measured, skipped, skipped_part};
use blkrepl_tests::vm::{Kind, unavailable};

/// They get what other tests leave of the processors.
const LIMIT: Duration = Duration::from_secs(3 * 3600);

fn cargo(words: &str) -> Result<Finished> {
    run(in_workspace("cargo")?.args(words.split(' ')), LIMIT)
}

/// Runs a command of cargo that builds, and has to succeed.
fn build(command: &str, words: &str) -> Result<()> {
    run(binary::cargo(command)?.args(words.split(' ')), LIMIT)?.ok().map(drop)
}

#[test]
fn fmt() -> Result<()> {
    cargo("fmt --all --check")?.ok().map(drop)
}

/// In the gate, `tests/rustc` has had clippy compile the tests, and cargo repeats the warnings of that build.
#[test]
fn clippy() -> Result<()> {
    let command = if cfg!(clippy) { "build" } else { "clippy" };
    let mut warnings = BTreeSet::new();
    // `--tests` leaves out the tests that `cargo test` does.
    for targets in ["--lib --bins --tests --bench=* --examples", "--test=*"] {
        let words = format!("--workspace {targets} --message-format json");
        for line in run(binary::cargo(command)?.args(words.split(' ')), LIMIT)?.ok()?.stdout.lines() {
            let told: serde_json::Value = serde_json::from_str(line)?;
            warnings.extend(told["message"]["rendered"].as_str().map(str::to_owned));
        }
    }
    ensure!(warnings.is_empty(), "{}", String::from_iter(warnings));
    Ok(())
}

/// `tests/rustc` takes checks out of crates that forbid unsafe code, such as this one.
#[test]
fn safe_crates_keep_their_assertions_and_overflow_checks() {
    assert!(catch_unwind(|| debug_assert!(black_box(false))).is_err());
    assert!(catch_unwind(|| black_box(u8::MAX) + 1).is_err());
}

/// The replication core uses no clock, socket, file, thread or unordered map.
#[test]
fn core_lints() -> Result<()> {
    let mut clippy = binary::cargo("clippy")?;
    clippy.args("-p blkrepl-core --lib -- -D warnings".split(' '));
    run(clippy.env("CLIPPY_CONF_DIR", workspace().join("engine/core/lints")), LIMIT)?.ok().map(drop)
}

/// The pure crates have no runtime among their dependencies, and a client of the admin socket needs none.
#[test]
fn walls() -> Result<()> {
    let runtimes = ["tokio", "openraft", "io-uring", "redb", "rustls", "rustix"];
    let dependencies = |package: &str| -> Result<Vec<String>> {
        let tree = cargo(&format!("tree --locked --edges normal --prefix none -p {package}"))?.ok()?.stdout;
        Ok(tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect())
    };
    let of_node = dependencies("blkrepl-node")?;
    ensure!(
        runtimes.iter().all(|name| of_node.iter().any(|found| found == name)),
        "the node has {of_node:?}"
    );
    let is_of_driver = |name: &String| name == "kube" || name == "tonic";
    ensure!(
        dependencies("blkrepl-csi")?.iter().any(is_of_driver)
            && !dependencies("blkrepl")?.iter().any(is_of_driver)
    );
    let is_of_daemon = |name: &String| name == "blkrepl-node" || name == "blkrepl-replicas";
    ensure!(
        !dependencies("blkrepl-ctl")?.iter().any(is_of_daemon),
        "the commands depend on the daemon, so each edit of the daemon would have them compiled again"
    );
    for package in ["blkrepl-core", "blkrepl-cluster", "blkrepl-mirror", "blkrepl-api"] {
        let found = dependencies(package)?.into_iter().find(|name| runtimes.contains(&name.as_str()));
        ensure!(found.is_none(), "{package} depends on {found:?}; see `cargo tree -p {package}`");
    }
    Ok(())
}

/// A plain `cargo build` builds the program and its crates, and nothing else. It also gives them the features of
/// `cargo build -p blkrepl`, so that neither command builds the program again after the other.
#[test]
fn the_default_members_are_the_program() -> Result<()> {
    let built = |selection: &str| -> Result<BTreeSet<String>> {
        let words =
            format!("tree --locked --edges normal,build --prefix none --format {{p}}:{{f}}{selection}");
        let tree = cargo(&words)?.ok()?.stdout;
        Ok(tree
            .lines()
            .filter(|line| !line.is_empty())
            .map(|line| line.trim_end_matches(" (*)").to_owned())
            .collect())
    };
    let program = built(" -p blkrepl")?;
    let differing = Vec::from_iter(built("")?.symmetric_difference(&program).cloned());
    ensure!(!program.is_empty() && differing.is_empty(), "the two builds differ in {differing:?}");
    Ok(())
}

/// Licences, sources and advisories of the dependencies.
#[test]
fn deny() -> Result<()> {
    if cargo("deny --version")?.code() != 0 {
        skipped("deny", "cargo-deny is not installed (cargo install cargo-deny)");
        return Ok(());
    }
    cargo("deny check bans licenses sources")?.ok()?;
    if cargo("deny fetch db")?.code() != 0 {
        skipped_part("deny", "the database of advisories cannot be fetched");
        return Ok(());
    }
    cargo("deny check advisories")?.ok().map(drop)
}

#[test]
fn every_mutation_is_found() -> Result<()> {
    // `cargo run` can select only one package, which would get other features and be built again.
    build("build", "--workspace --example mutants")?;
    let mut mutants = in_workspace(binary::profile_dir()?.join("examples/mutants"))?;
    run(mutants.args(["--first", &depth::seed().to_string()]), LIMIT)?.ok().map(drop)
}

/// The bench `failover` judges a time, so nothing runs beside this.
#[test]
fn the_benches_run() -> Result<()> {
    build("test", "--workspace --bench nbd --bench failover")
}

#[test]
fn no_request_takes_more_instructions_than_in_the_last_release() {
    if let Some(reason) = unavailable(Kind::Qemu) {
        return skipped("instructions", &reason);
    }
    with_released_program(Release::THIRD, "instructions", |released| {
        cargo("build --locked --profile dist -p blkrepl")?.ok()?;
        let mut step = binary::cargo("run")?;
        step.args("-p blkrepl-benches --bin step -- --count --at-most 1.02 --against".split(' '))
            .arg(released);
        step.env("BLKREPL_BIN", binary::target_dir()?.join("dist/blkrepl"));
        run(&mut step, LIMIT)?.ok()?.stdout.lines().for_each(|line| measured("instructions", line));
        Ok(())
    });
}
