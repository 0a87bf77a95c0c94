//! `blkrepl volume`: the list of its commands.

mod activate;
mod add_replica;
pub(crate) mod clone;
mod content;
mod create;
mod delete;
mod demote;
mod detach;
mod formatted;
mod from_snapshot;
mod grant;
mod list;
mod move_to;
mod on;
pub(crate) mod placement;
mod promote;
mod recreate;
mod release;
mod remove_replica;
mod rename;
mod resize;
mod set;
mod show;
mod verify;
mod watch;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Create, show, change and delete volumes.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    ("Create a volume of 10 GiB", "blkrepl volume create data --size 10GiB"),
    ("List the volumes", "blkrepl volume list"),
]))]
pub(crate) enum VolumeCommand {
    Create(create::VolumeCreateArgs),
    List(list::VolumeListArgs),
    Show(show::VolumeShowArgs),
    Watch(watch::VolumeWatchArgs),
    Formatted(formatted::VolumeFormattedArgs),
    Set(set::VolumeSetArgs),
    Grant(grant::VolumeGrantArgs),
    Activate(activate::VolumeActivateArgs),
    Deactivate(activate::VolumeDeactivateArgs),
    Resize(resize::VolumeResizeArgs),
    Verify(verify::VolumeVerifyArgs),
    Rename(rename::VolumeRenameArgs),
    Recreate(recreate::VolumeRecreateArgs),
    Release(release::VolumeReleaseArgs),
    On(on::VolumeOnArgs),
    AddReplica(add_replica::VolumeAddReplicaArgs),
    RemoveReplica(remove_replica::VolumeRemoveReplicaArgs),
    Delete(delete::VolumeDeleteArgs),
    #[command(flatten)]
    Role(RoleCommand),
}

impl VolumeCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Create(args) => args.run(invocation),
            Self::List(args) => args.run(invocation),
            Self::Show(args) => args.run(invocation),
            Self::Watch(args) => args.run(invocation),
            Self::Formatted(args) => args.run(invocation),
            Self::Set(args) => args.run(invocation),
            Self::Grant(args) => args.run(invocation),
            Self::Activate(args) => args.run(invocation),
            Self::Deactivate(args) => args.run(invocation),
            Self::Resize(args) => args.run(invocation),
            Self::Verify(args) => args.run(invocation),
            Self::Rename(args) => args.run(invocation),
            Self::Recreate(args) => args.run(invocation),
            Self::Release(args) => args.run(invocation),
            Self::On(args) => args.run(invocation),
            Self::AddReplica(args) => args.run(invocation),
            Self::RemoveReplica(args) => args.run(invocation),
            Self::Delete(args) => args.run(invocation),
            Self::Role(command) => command.run(invocation),
        }
    }
}

/// The commands that also work without the word `volume`.
#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    Promote(promote::VolumePromoteArgs),
    Demote(demote::VolumeDemoteArgs),
    Move(move_to::VolumeMoveArgs),
    Detach(detach::VolumeDetachArgs),
}

impl RoleCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Promote(args) => args.run(invocation),
            Self::Demote(args) => args.run(invocation),
            Self::Move(args) => args.run(invocation),
            Self::Detach(args) => args.run(invocation),
        }
    }
}
