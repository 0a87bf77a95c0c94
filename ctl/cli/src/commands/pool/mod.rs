//! `blkrepl pool`: the list of its commands.

mod add;
mod empty;
mod list;
mod remove;
mod set;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Add, list, limit and remove the pools in which nodes make their replicas.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Keep new replicas of n1 and n2 in their volume groups vg0", "blkrepl pool add fast --on n1,n2 --lvm vg0"),
]))]
pub(crate) enum PoolCommand {
    Add(add::PoolAddArgs),
    List(list::PoolListArgs),
    Set(set::PoolSetArgs),
    Empty(empty::PoolEmptyArgs),
    Remove(remove::PoolRemoveArgs),
}

impl PoolCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Add(args) => args.run(invocation),
            Self::List(args) => args.run(invocation),
            Self::Set(args) => args.run(invocation),
            Self::Empty(args) => args.run(invocation),
            Self::Remove(args) => args.run(invocation),
        }
    }
}
