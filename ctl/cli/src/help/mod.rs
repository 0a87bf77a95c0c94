//! What the help has beyond clap's own: examples for each command, and groups in the top-level list.
//!
//! `--help`, the man pages, docs/reference/commands.md and the test that runs the examples all use this module.

mod example;
mod groups;
mod listed;

pub(crate) use example::examples;
pub use example::{Example, examples_of};
pub(crate) use groups::with_groups;
pub use groups::{GROUPS, HelpGroup};
pub use listed::listed_commands;
