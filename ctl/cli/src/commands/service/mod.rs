//! `blkrepl service`: the list of its commands.
//!
//! The commands share `action`, which sends a request and waits for its result, and the description of a service: as
//! flags (`spec`), read from TOML (`file`) and written as TOML (`print`).

pub(crate) mod action;
mod create;
mod delete;
pub(crate) mod file;
mod list;
mod move_to;
mod pause;
pub(crate) mod print;
mod reset;
mod restart;
mod resume;
mod set;
mod show;
mod spec;
mod start;
mod stop;
mod update;

use clap::Subcommand;

use crate::help::examples;
use crate::run::Invocation;

/// Run databases, IP addresses and virtual machines with failover.
#[derive(Debug, Subcommand)]
#[command(after_help = examples(&[
    (
        "Run PostgreSQL on the volume db",
        "blkrepl service create db --volume db --mount /srv/db --start postgresql@15-main",
    ),
    ("List the services", "blkrepl service list"),
]))]
pub(crate) enum ServiceCommand {
    Create(create::ServiceCreateArgs),
    Update(update::ServiceUpdateArgs),
    Set(set::ServiceSetArgs),
    Delete(delete::ServiceDeleteArgs),
    List(list::ServiceListArgs),
    Show(show::ServiceShowArgs),
    Start(start::ServiceStartArgs),
    Stop(stop::ServiceStopArgs),
    Restart(restart::ServiceRestartArgs),
    Move(move_to::ServiceMoveArgs),
    Pause(pause::ServicePauseArgs),
    Resume(resume::ServiceResumeArgs),
    Reset(reset::ServiceResetArgs),
}

impl ServiceCommand {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        match self {
            Self::Create(args) => args.run(invocation),
            Self::Update(args) => args.run(invocation),
            Self::Set(args) => args.run(invocation),
            Self::Delete(args) => args.run(invocation),
            Self::List(args) => args.run(invocation),
            Self::Show(args) => args.run(invocation),
            Self::Start(args) => args.run(invocation),
            Self::Stop(args) => args.run(invocation),
            Self::Restart(args) => args.run(invocation),
            Self::Move(args) => args.run(invocation),
            Self::Pause(args) => args.run(invocation),
            Self::Resume(args) => args.run(invocation),
            Self::Reset(args) => args.run(invocation),
        }
    }
}
