//! One file or folder for each command, with its flags, its help text and examples, and its output.
//!
//! A command is a struct that derives `clap::Args` and has a method `run`. The doc comment of the struct is its help,
//! whose first paragraph stands in the list of commands. A noun such as `volume` is a folder whose `mod.rs` lists its
//! verbs in an enum; `cli` lists the commands of the top level.
//!
//! To add a command, write its file and name it in the enum; the compiler then asks for its arm in `run`. Tests ask for
//! a place for its examples in tests/tests/quick/examples.rs, a new docs/reference/commands.md, and for a
//! command of the top level a group in `help::GROUPS`. CONTRIBUTING.md describes what a new request needs.

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod check;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod cluster_file;
pub(crate) mod complete;
pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod export;
pub(crate) mod guest;
pub(crate) mod health;
pub(crate) mod init;
pub(crate) mod job;
pub(crate) mod join;
mod key;
pub(crate) mod log;
pub(crate) mod maintenance;
pub(crate) mod man;
pub(crate) mod map;
pub(crate) mod mapped;
pub(crate) mod mirror;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod pool;
pub(crate) mod rebalance;
pub(crate) mod secure;
pub(crate) mod sentry;
pub(crate) mod serve;
pub(crate) mod service;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod supervise;
pub(crate) mod support_bundle;
pub(crate) mod uninit;
pub(crate) mod unmap;
pub(crate) mod volume;
pub(crate) mod why;

/// Parses the words that follow the name of a command.
#[cfg(test)]
fn parsed<T: clap::Args>(words: &[&str]) -> T {
    let command = T::augment_args(clap::Command::new("command").no_binary_name(true));
    T::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap()
}
