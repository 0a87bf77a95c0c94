//! What cargo's tools say of the sources, and the programs that only cargo can run.

use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::{in_workspace, workspace};
use blkrepl_tests::depth;
use blkrepl_tests::proc::{Finished, run};
use blkrepl_tests::report::{skipped, skipped_part};

/// They get what other tests leave of the processors.
const LIMIT: Duration = Duration::from_secs(3 * 3600);

fn cargo(words: &str) -> Result<Finished> {
    run(in_workspace("cargo")?.args(words.split(' ')), LIMIT)
}

#[test]
fn fmt() -> Result<()> {
    cargo("fmt --all --check")?.ok().map(drop)
}

#[test]
fn clippy() -> Result<()> {
    // `--all-targets` leaves out the tests that `cargo test` does.
    ["--all-targets", "--test=*"]
        .into_iter()
        .try_for_each(|targets| cargo(&format!("clippy --locked {targets} -- -D warnings"))?.ok().map(drop))
}

/// The replication core uses no clock, socket, file, thread or unordered map.
#[test]
fn core_lints() -> Result<()> {
    let mut clippy = in_workspace("cargo")?;
    clippy.args("clippy --locked -p blkrepl-engine --no-default-features --lib -- -D warnings".split(' '));
    run(clippy.env("CLIPPY_CONF_DIR", workspace().join("engine/core-lints")), LIMIT)?.ok().map(drop)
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
    cargo(&format!("run --locked --example mutants -- --first {}", depth::seed()))?.ok().map(drop)
}

/// The bench `failover` judges a time, so nothing runs beside this.
#[test]
fn the_benches_run() -> Result<()> {
    cargo("test --locked --bench nbd --bench failover")?.ok().map(drop)
}
