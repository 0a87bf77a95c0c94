//! The `blkrepl` binary: takes the sockets that a service manager passed, and runs the command line.

mod listen_fds;

use std::process::ExitCode;

fn main() -> ExitCode {
    // This must come first: it is sound only while no other thread runs and no descriptor has been opened.
    let passed = listen_fds::take();
    blkrepl_ctl::cli::main(blkrepl_node::run, passed)
}
