//! The program `blkrepl`: the command line of a node's daemon and of every operator command.
//!
//! This library exists so that tests can read the tree of commands; it is no API. Tools may rely on the command line,
//! its JSON and cluster.json (docs/reference/cli.md).
//!
//! A module uses only the modules after it in this line:
//!
//! cli -> commands -> run, help, version, listen_fds
//!
//! | module | job |
//! |---|---|
//! | `cli` | lists the commands, parses the command line and starts the command |
//! | `commands` | one file or folder for each command: flags, help, examples, request and output |
//! | `run` | what commands share while they run: asking the node, printing, confirming, exit codes |
//! | `help` | examples in a command's help, and the groups of the top-level help |
//! | `version` | the line of `--version` |
//! | `listen_fds` | a module of the binary: takes the sockets that a service manager passed |

#![deny(unsafe_code)]
// `println!` panics if the reader has exited: use `Invocation::print` or `blkrepl_host::console`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod cli;
mod commands;
pub mod help;
mod run;
mod version;

pub use commands::service::file::parse as parse_service_file;
