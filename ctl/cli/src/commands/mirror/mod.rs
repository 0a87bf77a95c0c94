//! `blkrepl mirror`: the list of its commands. `flags` and `wait` are what they share.

mod create;
mod delete;
mod flags;
mod follow;
mod join;
mod list;
mod pause;
mod rehearse;
mod resume;
mod set;
mod show;
mod switch;
mod takeover;
mod token;
mod verify;
mod wait;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Keep a copy of volumes in a second cluster, and take over there.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Mirror two volumes, and print the token for the far site", "blkrepl mirror create shop --volumes db,wal"),
    ("List the mirrors", "blkrepl mirror list"),
]))]
pub(crate) enum MirrorCommand {
    Create(create::MirrorCreateArgs),
    Join(join::MirrorJoinArgs),
    List(list::MirrorListArgs),
    Show(show::MirrorShowArgs),
    Set(set::MirrorSetArgs),
    Pause(pause::MirrorPauseArgs),
    Resume(resume::MirrorResumeArgs),
    Test(rehearse::MirrorTestArgs),
    Verify(verify::MirrorVerifyArgs),
    Switch(switch::MirrorSwitchArgs),
    #[command(alias = "promote")]
    Takeover(takeover::MirrorTakeoverArgs),
    Follow(follow::MirrorFollowArgs),
    Token(token::MirrorTokenArgs),
    Delete(delete::MirrorDeleteArgs),
}

impl MirrorCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Create(args) => args.run(invocation),
            Self::Join(args) => args.run(invocation),
            Self::List(args) => args.run(invocation),
            Self::Show(args) => args.run(invocation),
            Self::Set(args) => args.run(invocation),
            Self::Pause(args) => args.run(invocation),
            Self::Resume(args) => args.run(invocation),
            Self::Test(args) => args.run(invocation),
            Self::Verify(args) => args.run(invocation),
            Self::Switch(args) => args.run(invocation),
            Self::Takeover(args) => args.run(invocation),
            Self::Follow(args) => args.run(invocation),
            Self::Token(args) => args.run(invocation),
            Self::Delete(args) => args.run(invocation),
        }
    }
}
