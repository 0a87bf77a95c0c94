//! `mirror`: what a mirror sends over a long link, and what it costs PostgreSQL.
//!
//! `cargo run --profile dist -p blkrepl-benches --bin mirror`

use std::process::ExitCode;

use blkrepl_benches::mirror::{Options, run};
use clap::Parser;

fn main() -> ExitCode {
    blkrepl_benches::exit_code("mirror", run(&Options::parse()))
}
