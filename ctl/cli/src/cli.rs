//! The list of commands, and the flags that all of them take.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use blkrepl_host::args::any_path;
use blkrepl_membership::listener::activation::Passed;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};

pub use crate::commands::serve::Daemon;
use crate::help::{self, examples};
use crate::run::{self, Invocation};
use crate::{commands, version};

/// Keeps a block device identical on several machines, served over NBD.
#[derive(Debug, Parser)]
#[command(after_help = examples(&[
    ("Try blkrepl on this machine, without root", "blkrepl demo"),
]))]
#[command(name = "blkrepl", version = version::line(), propagate_version = true)]
struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Args)]
struct GlobalArgs {
    /// Admin socket of the node that gets the command, called the asked node, or the folder of a client with a role
    /// [default: $BLKREPL_ADMIN, else /run/blkrepl/admin.sock].
    #[arg(long, global = true, display_order = 900, value_name = "SOCKET", value_parser = any_path())]
    admin: Option<PathBuf>,
    /// Print JSON (stable, see docs/reference/cli.md) in place of a table.
    #[arg(long, global = true, display_order = 900)]
    json: bool,
}

// The variants have no doc comments, which would replace the help that each command brings along.
#[derive(Debug, Subcommand)]
enum Command {
    Serve(commands::serve::ServeArgs),
    Init(commands::init::InitArgs),
    Join(commands::join::JoinArgs),
    Uninit(commands::uninit::UninitArgs),
    Dev(commands::dev::DevArgs),
    Demo(commands::demo::DemoArgs),
    Bench(commands::bench::BenchArgs),
    Status(commands::status::StatusArgs),
    #[command(subcommand)]
    Volume(commands::volume::VolumeCommand),
    #[command(subcommand)]
    Pool(commands::pool::PoolCommand),
    #[command(subcommand)]
    Snapshot(commands::snapshot::SnapshotCommand),
    Backup(commands::backup::BackupArgs),
    Restore(commands::backup::restore::RestoreArgs),
    #[command(subcommand)]
    Mirror(commands::mirror::MirrorCommand),
    #[command(flatten)]
    Role(commands::volume::RoleCommand),
    Map(commands::map::MapCommand),
    Unmap(commands::unmap::UnmapCommand),
    Mapped(commands::mapped::MappedCommand),
    #[command(subcommand)]
    Node(commands::node::NodeCommand),
    Rebalance(commands::rebalance::RebalanceArgs),
    #[command(subcommand)]
    Job(commands::job::JobCommand),
    Secure(commands::secure::SecureArgs),
    #[command(subcommand)]
    Client(commands::client::ClientCommand),
    #[command(subcommand)]
    Service(commands::service::ServiceCommand),
    #[command(subcommand)]
    Maintenance(commands::maintenance::MaintenanceCommand),
    #[command(subcommand, hide = true)]
    Guest(commands::guest::GuestCommand),
    Sentry(commands::sentry::SentryArgs),
    Supervise(commands::supervise::SuperviseArgs),
    #[command(subcommand)]
    Notify(commands::notify::NotifyCommand),
    Export(commands::export::ExportArgs),
    Apply(commands::apply::ApplyArgs),
    Health(commands::health::HealthArgs),
    Check(commands::check::CheckArgs),
    Events(commands::events::EventsArgs),
    Log(commands::log::LogArgs),
    Why(commands::why::WhyArgs),
    Doctor(commands::doctor::DoctorArgs),
    SupportBundle(commands::support_bundle::SupportBundleArgs),
    #[command(subcommand)]
    Config(commands::config::ConfigCommand),
    #[command(subcommand)]
    Cluster(commands::cluster::ClusterCommand),
    Completions(commands::completions::CompletionsArgs),
    Man(commands::man::ManArgs),
    Complete(commands::complete::CompleteArgs),
}

impl Command {
    fn run(
        &self,
        invocation: &Invocation,
        daemon: Daemon,
        passed: anyhow::Result<Vec<Passed>>,
    ) -> anyhow::Result<()> {
        match self {
            Self::Serve(command) => command.run(daemon, passed),
            Self::Init(command) => command.run(invocation),
            Self::Join(command) => command.run(invocation),
            Self::Uninit(command) => command.run(invocation),
            Self::Dev(command) => command.run(),
            Self::Demo(command) => command.run(invocation),
            Self::Bench(command) => command.run(invocation),
            Self::Status(command) => command.run(invocation),
            Self::Volume(command) => command.run(invocation),
            Self::Pool(command) => command.run(invocation),
            Self::Snapshot(command) => command.run(invocation),
            Self::Backup(command) => command.run(invocation),
            Self::Restore(command) => command.run(invocation),
            Self::Mirror(command) => command.run(invocation),
            Self::Role(command) => command.run(invocation),
            Self::Map(command) => command.run(invocation),
            Self::Unmap(command) => command.run(invocation),
            Self::Mapped(command) => command.run(invocation),
            Self::Node(command) => command.run(invocation),
            Self::Rebalance(command) => command.run(invocation),
            Self::Job(command) => command.run(invocation),
            Self::Secure(command) => command.run(invocation),
            Self::Client(command) => command.run(invocation),
            Self::Service(command) => command.run(invocation),
            Self::Maintenance(command) => command.run(invocation),
            Self::Guest(command) => command.run(invocation),
            Self::Sentry(command) => command.run(),
            Self::Supervise(command) => command.run(),
            Self::Notify(command) => command.run(invocation),
            Self::Export(command) => command.run(invocation),
            Self::Apply(command) => command.run(invocation),
            Self::Health(command) => command.run(invocation),
            Self::Check(command) => command.run(invocation),
            Self::Events(command) => command.run(invocation),
            Self::Log(command) => command.run(invocation),
            Self::Why(command) => command.run(invocation),
            Self::Doctor(command) => command.run(invocation),
            Self::SupportBundle(command) => command.run(invocation),
            Self::Config(command) => command.run(invocation),
            Self::Cluster(command) => command.run(invocation),
            Self::Completions(command) => command.run(),
            Self::Man(command) => command.run(tree()),
            Self::Complete(command) => command.run(tree()),
        }
    }
}

impl Cli {
    fn invocation(&self) -> Invocation {
        Invocation::new(run::admin_socket(self.global.admin.clone()), self.global.json)
    }
}

/// All commands with their flags, help texts and examples.
pub fn tree() -> clap::Command {
    help::with_groups(Cli::command())
}

/// The commands that scripts, drivers and nodes call most. Each gets its flags only when it is called, because building
/// the whole [`tree`] takes longer than most of them run.
fn frequent_commands() -> clap::Command {
    type Flags = fn(clap::Command) -> clap::Command;
    let command = |name: &'static str, flags: Flags| clap::Command::new(name).defer(flags);
    let group = |name: &'static str, commands: Flags| command(name, commands).subcommand_required(true);
    GlobalArgs::augment_args(clap::Command::new("blkrepl")).subcommand_required(true).subcommands([
        command("serve", commands::serve::ServeArgs::augment_args),
        command("sentry", commands::sentry::SentryArgs::augment_args),
        command("supervise", commands::supervise::SuperviseArgs::augment_args),
        command("status", commands::status::StatusArgs::augment_args),
        command("health", commands::health::HealthArgs::augment_args),
        command("check", commands::check::CheckArgs::augment_args),
        command("events", commands::events::EventsArgs::augment_args),
        command("why", commands::why::WhyArgs::augment_args),
        command("backup", commands::backup::BackupArgs::augment_args),
        command("restore", commands::backup::restore::RestoreArgs::augment_args),
        command("map", commands::map::MapCommand::augment_args),
        command("unmap", commands::unmap::UnmapCommand::augment_args),
        command("mapped", commands::mapped::MappedCommand::augment_args),
        group("volume", commands::volume::VolumeCommand::augment_subcommands),
        group("pool", commands::pool::PoolCommand::augment_subcommands),
        group("snapshot", commands::snapshot::SnapshotCommand::augment_subcommands),
        group("mirror", commands::mirror::MirrorCommand::augment_subcommands),
        group("node", commands::node::NodeCommand::augment_subcommands),
        group("job", commands::job::JobCommand::augment_subcommands),
        group("service", commands::service::ServiceCommand::augment_subcommands),
        group("guest", commands::guest::GuestCommand::augment_subcommands),
    ])
}

/// Parses a command line, whose first word is the program.
///
/// # Errors
/// The usage is wrong, or the line asks for the help or the version.
pub fn parse(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    commands::backup::of_volume_with_command_name(frequent_commands, words)
        .or_else(|| frequent_commands().try_get_matches_from(words).ok())
        .map_or_else(|| tree().try_get_matches_from(words), Ok)
}

/// Parses this process' command line and runs the command. `passed` are the sockets from a service manager, which only
/// `serve` uses. Wrong usage ends the process with exit code 2.
pub fn main(daemon: Daemon, passed: anyhow::Result<Vec<Passed>>) -> ExitCode {
    let parsed = parse(&Vec::from_iter(std::env::args_os()));
    let parsed = parsed.and_then(|mut found| Cli::from_arg_matches_mut(&mut found));
    let cli = parsed.unwrap_or_else(|error| commands::check::exit_for(&error, &tree()));
    let invocation = cli.invocation();
    invocation.exit_code(cli.command.run(&invocation, daemon, passed))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        tree().debug_assert();
    }

    #[test]
    fn each_command_is_in_one_group_of_the_help() {
        let tree = tree();
        let shown = tree.get_subcommands().filter(|command| !command.is_hide_set());
        let mut shown: Vec<&str> = shown.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = help::GROUPS.iter().flat_map(|group| group.commands).copied().collect();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(shown, grouped, "name each command once in GROUPS of help/groups.rs");
    }

    #[test]
    fn a_frequent_command_means_the_same_without_the_whole_tree() {
        let meaning = |mut found: ArgMatches| format!("{:?}", Cli::from_arg_matches_mut(&mut found).unwrap());
        let mut whole = tree();
        let mut frequent = frequent_commands();
        let mut commands = Vec::from_iter(whole.get_subcommands().cloned());
        let mut compared = 0;
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            for help::Example { line, .. } in help::examples_of(&command) {
                // That flag is read by the clock, so it never means the same twice.
                if !line.contains("--since")
                    && let Ok(found) = frequent.try_get_matches_from_mut(line.split(' '))
                {
                    let expected = whole.try_get_matches_from_mut(line.split(' ')).expect(&line);
                    assert_eq!(found.subcommand_name(), expected.subcommand_name(), "{line}");
                    assert_eq!(meaning(found), meaning(expected), "{line}");
                    compared += 1;
                }
            }
        }
        assert!(compared > 50, "only {compared} examples are of frequent commands");
    }

    #[test]
    fn global_flags_stand_before_or_after_the_command() {
        let cli = Cli::try_parse_from(["blkrepl", "--admin", "/a.sock", "status", "--json"]).unwrap();
        assert_eq!(cli.invocation().socket, PathBuf::from("/a.sock"));
        assert!(cli.global.json && matches!(cli.command, Command::Status(_)));
    }

    #[test]
    fn a_volume_may_be_named_like_a_later_command_of_backup() {
        let backup = |line: &str| {
            let mut found = parse(&Vec::from_iter(format!("blkrepl {line}").split(' ').map(OsString::from)))?;
            let backup = found.subcommand_matches("backup").unwrap().clone();
            Cli::from_arg_matches_mut(&mut found).map(|_| backup)
        };
        for name in ["plan", "run", "require", "delete", "pin"] {
            for line in [
                "backup NAME --to d",
                "backup --to d NAME",
                "backup --to d NAME --full",
                "backup --json --keep 7x1d NAME --to=d",
                "backup --to run NAME",
                "--admin backup backup NAME --to d",
            ] {
                let found = backup(&line.replace("NAME", name)).unwrap();
                assert_eq!(found.get_one::<Vec<String>>("volumes").unwrap(), &[name], "{line}");
                assert_eq!(found.subcommand_name(), None, "{line}");
            }
        }
        for line in ["plan", "plan run --to d", "run plan", "require on", "pin d b", "forget run --to d"] {
            assert_eq!(backup(&format!("backup {line}")).unwrap().subcommand_name(), line.split(' ').next());
        }
        assert!(backup("backup forget --to run").is_err() && backup("backup run").is_err());
    }

    #[test]
    fn wrong_usage_is_refused_with_code_2() {
        for args in [
            &["blkrepl"][..],
            &["blkrepl", "promote"],
            &["blkrepl", "promote", "v", "--discard-inconsistent"],
            &["blkrepl", "move", "v"],
            &["blkrepl", "volume", "recreate", "v", "--compare", "--discard-data"],
            &["blkrepl", "serve"],
            &["blkrepl", "secure", "--force"],
            &["blkrepl", "dev", "--dir", "d", "--size", "1 gigs"],
            &["blkrepl", "volume", "create", "v", "--size", "1G", "--replicas", "n1 n2"],
            &["blkrepl", "volume", "create", "v", "--size", "1G", "--replicas", ""],
            &["blkrepl", "volume", "create", "v"],
            &["blkrepl", "volume", "create", "v", "--adopt", "/dev/sdb"],
            &["blkrepl", "volume", "create", "v", "--size", "1G", "--disk", "/dev/sdb"],
            &["blkrepl", "volume", "release", "v"],
            &["blkrepl", "volume", "verify"],
            &["blkrepl", "volume", "verify", "v", "--all"],
            &["blkrepl", "volume", "verify", "v", "--from", "n1"],
            &["blkrepl", "volume", "verify", "v", "--repair", "--status"],
            &["blkrepl", "backup", "v"],
            &["blkrepl", "backup", "--to", "d"],
            &["blkrepl", "restore", "--from", "d", "--as", "v", "--at", "soon"],
            &["blkrepl", "bench"],
            &["blkrepl", "bench", "not-an-address"],
            &["blkrepl", "bench", "nbd://h/v", "--block-size", "1GiB"],
            &["blkrepl", "bench", "nbd://h/v", "--seconds", "-1"],
            &["blkrepl", "bench", "nbd://h/v", "--mix", "101"],
        ] {
            assert_eq!(Cli::try_parse_from(args).unwrap_err().exit_code(), 2, "{args:?}");
        }
    }

    #[test]
    fn a_home_directory_is_that_of_who_types() {
        let cli = Cli::try_parse_from(["blkrepl", "--admin=~/a.sock", "status"]).unwrap();
        let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("~"), PathBuf::from);
        assert_eq!(cli.invocation().socket, home.join("a.sock"));
        let cli = Cli::try_parse_from(["blkrepl", "--admin=/x/~/a.sock", "status"]).unwrap();
        assert_eq!(cli.invocation().socket, PathBuf::from("/x/~/a.sock"));
    }

    #[test]
    fn every_path_may_begin_with_a_tilde() {
        let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("~"), PathBuf::from);
        let is_path =
            |arg: &&clap::Arg| arg.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>();
        let mut commands = vec![tree()];
        while let Some(command) = commands.pop() {
            for arg in command.get_arguments().filter(is_path) {
                let alone = clap::Arg::new("path").value_parser(arg.get_value_parser().clone());
                let parsed = clap::Command::new("test").arg(alone).get_matches_from(["test", "~/a"]);
                assert_eq!(parsed.get_one("path"), Some(&home.join("a")), "{command} {}", arg.get_id());
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    proptest! {
        #[test]
        fn any_words_are_a_command_or_wrong_usage(
            words in proptest::collection::vec("(--)?[a-z]{0,8}(=.{0,4})?|status|volume|create|--size|.{0,6}", 0..6),
        ) {
            if let Err(error) = Cli::try_parse_from(std::iter::once("blkrepl".to_string()).chain(words)) {
                prop_assert!([0, 2].contains(&error.exit_code()), "{}", error);
            }
        }
    }
}
