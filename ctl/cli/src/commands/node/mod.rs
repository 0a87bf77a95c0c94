//! `blkrepl node`: the list of its commands.

mod add;
mod drain;
mod empty;
mod list;
mod rejoin;
mod remove;
mod replace;
mod revoke;
mod set;
mod show;
mod tokens;
mod undrain;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// List, add, remove, replace and drain nodes.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("List the nodes", "blkrepl node list"),
    ("Invite the data node n4, and save its token", "blkrepl node add n4 > n4.token"),
]))]
pub(crate) enum NodeCommand {
    List(list::NodeListArgs),
    Show(show::NodeShowArgs),
    Set(set::NodeSetArgs),
    Add(add::NodeAddArgs),
    #[command(after_help = examples(&[("Make the key of n6", "blkrepl node key n6.key > n6.pub")]))]
    Key(super::key::KeyArgs),
    Rejoin(rejoin::NodeRejoinArgs),
    Tokens(tokens::NodeTokensArgs),
    Revoke(revoke::NodeRevokeArgs),
    Empty(empty::NodeEmptyArgs),
    Remove(remove::NodeRemoveArgs),
    Replace(replace::NodeReplaceArgs),
    Drain(drain::NodeDrainArgs),
    Undrain(undrain::NodeUndrainArgs),
}

impl NodeCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::List(args) => args.run(invocation),
            Self::Show(args) => args.run(invocation),
            Self::Set(args) => args.run(invocation),
            Self::Add(args) => args.run(invocation),
            Self::Key(args) => args.run(invocation),
            Self::Rejoin(args) => args.run(invocation),
            Self::Tokens(args) => args.run(invocation),
            Self::Revoke(args) => args.run(invocation),
            Self::Empty(args) => args.run(invocation),
            Self::Remove(args) => args.run(invocation),
            Self::Replace(args) => args.run(invocation),
            Self::Drain(args) => args.run(invocation),
            Self::Undrain(args) => args.run(invocation),
        }
    }
}
