//! The commands that the help lists, at every depth.

use clap::Command;

/// `tree` and the commands below it that are not hidden, each after the command that lists it, and with the words that
/// call it, such as `blkrepl volume create`.
pub fn listed_commands(tree: &Command) -> Vec<(String, &Command)> {
    let name = tree.get_name();
    let below = tree.get_subcommands().filter(|below| !below.is_hide_set()).flat_map(listed_commands);
    let below = below.map(|(path, command)| (format!("{name} {path}"), command));
    std::iter::once((name.to_owned(), tree)).chain(below).collect()
}
