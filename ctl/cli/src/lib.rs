//! The command line of the program `blkrepl`: every operator command, and the command that starts the daemon.
//!
//! This library is no API. Tools may rely on the command line, its JSON and cluster.json (docs/reference/cli.md).
//!
//! A module uses only the modules after it in this line:
//!
//! cli -> commands -> run, help, version
//!
//! | module | job |
//! |---|---|
//! | `cli` | lists the commands, parses the command line and starts the command |
//! | `commands` | one file or folder for each command: flags, help, examples, request and output |
//! | `run` | what commands share while they run: asking the node, printing, confirming, exit codes |
//! | `help` | examples in a command's help, and the groups of the top-level help |
//! | `version` | the line of `--version` |

#![forbid(unsafe_code)]
// `println!` panics if the reader has exited: use `Invocation::print` or `blkrepl_host::console`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod cli;
mod commands;
pub mod help;
mod run;
mod version;

pub use commands::service::file::parse as parse_service_file;
