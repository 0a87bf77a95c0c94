//! The fault test knows every command: its operator types it, or is excused, or the command changes nothing.

use blkrepl_ctl::cli::tree;
use blkrepl_ctl::help::listed_commands;
use blkrepl_tests::commands;
use clap::Command;

use super::report;

fn findings(tree: &Command) -> Vec<String> {
    let can_run = |command: &Command| !command.is_subcommand_required_set();
    let listed = listed_commands(tree).into_iter().filter(|(_, command)| can_run(command));
    let real = Vec::from_iter(listed.filter_map(|(path, _)| Some(path.strip_prefix("blkrepl ")?.to_owned())));
    let unknown = real.iter().filter(|command| commands::all().filter(|known| known == command).count() != 1);
    let unknown = unknown.map(|command| {
        format!(
            "`blkrepl {command}` must be in one list of tests/src/commands.rs: let a play of the fault test type it, \
             or give the reason why none does"
        )
    });
    let gone = commands::all().filter(|known| !real.iter().any(|command| command == known));
    unknown
        .chain(gone.map(|known| format!("tests/src/commands.rs has `{known}`, which is no command")))
        .collect()
}

#[test]
fn the_fault_test_types_each_changing_command_or_is_excused() {
    report(&findings(&tree()));
}

#[test]
fn a_new_command_is_noticed() {
    let tree = tree().mut_subcommand("volume", |volume| volume.subcommand(Command::new("shred")));
    assert!(matches!(&findings(&tree)[..], [only] if only.contains("`blkrepl volume shred`")));
}
