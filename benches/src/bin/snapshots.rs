//! `snapshots`: what snapshots and bookmarks cost the clients of a replicated volume.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin snapshots`

use std::process::ExitCode;

use blkrepl_benches::snapshots::{Options, run};
use clap::Parser;

fn main() -> ExitCode {
    blkrepl_benches::exit_code("snapshots", run(&Options::parse()))
}
