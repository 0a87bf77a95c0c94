//! The `blkrepl` binary: parses the command line, runs the command, turns its end into an exit code.

mod listen_fds;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    // Before anything else: no other thread runs, and nothing was opened.
    let passed = listen_fds::take();
    let cli = blkrepl_ctl::cli::Cli::try_parse().unwrap_or_else(|error| blkrepl_ctl::check::exit_for(&error));
    blkrepl_ctl::run::main(cli, passed)
}
