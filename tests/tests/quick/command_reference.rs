//! docs/reference/commands.md is generated from the definitions of the commands. With `BLKREPL_BLESS=1` the test
//! writes the page; otherwise it compares.

use blkrepl_ctl::cli::tree;
use blkrepl_ctl::help::{GROUPS, examples_of, listed_commands};
use clap::builder::StyledStr;
use clap::{Arg, Command};

use crate::generated::{self, BLESS};

const PAGE: &str = "docs/reference/commands.md";

fn page() -> String {
    let mut tree = tree().disable_help_subcommand(true);
    tree.build();
    let mut page = format!(
        "# Commands\n\n<!-- Generated from ctl/cli/src/commands by: {BLESS} -->\n\n\
         This page has every command of `blkrepl` with its options and examples, as `blkrepl COMMAND --help` and the \
         man pages\nshow them. [cli.md](cli.md) has the exit codes, the JSON output, and how to write sizes and \
         times.\n\n\
         A command sends its request to one node, the *asked node*. Every command takes these options:\n\n"
    );
    page += &arguments(tree.get_arguments().filter(|arg| arg.is_global_set()));
    page += "| task | commands |\n|---|---|\n";
    for group in GROUPS {
        let links: Vec<String> = group.commands.iter().map(|name| link(&format!("blkrepl {name}"))).collect();
        page += &format!("| {} | {} |\n", group.heading, links.join(", "));
    }
    page += "\n";
    let listed = listed_commands(&tree);
    for group in GROUPS {
        page += &format!("## {}\n\n", group.heading);
        for name in group.commands {
            let below = listed.iter().filter(|(path, _)| path.split(' ').nth(1) == Some(name));
            page.extend(below.map(|(path, command)| section(&tree, path, command)));
        }
    }
    format!("{}\n", page.trim_end())
}

/// `path` is the command with the words before it, such as `blkrepl volume create`.
fn section(tree: &Command, path: &str, command: &Command) -> String {
    let words: Vec<&str> = path.split(' ').collect();
    let mut text = format!("{} {path}\n\n", "#".repeat(words.len() + 1));
    let name = command.get_name();
    if words.len() == 2 && is_short_for_a_verb_of_volume(tree, command) {
        return text + &format!("Short for {}.\n\n", link(&format!("blkrepl volume {name}")));
    }
    text += &format!("{}\n\n", sentences(command.get_long_about().or(command.get_about())));
    if command.has_subcommands() {
        text += "| command | what it does |\n|---|---|\n";
        for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
            let link = link(&format!("{path} {}", verb.get_name()));
            text += &format!("| {link} | {} |\n", cell(&sentences(verb.get_about())));
        }
        text += "\n";
        // Only a command such as `backup` has more to show than its verbs.
        if command.get_positionals().next().is_none() {
            return text;
        }
    }
    let usage = command.clone().render_usage().to_string();
    text += &format!("```text\n{}\n```\n\n", usage.trim_start_matches("Usage:").trim());
    let is_own = |arg: &&Arg| !arg.is_global_set() && !["help", "version"].contains(&arg.get_id().as_str());
    text += &arguments(command.get_arguments().filter(is_own));
    let examples = examples_of(command).into_iter().map(|one| format!("# {}\n{}\n", one.purpose, one.line));
    text + &format!("```sh\n{}```\n\n", examples.collect::<Vec<_>>().join("\n"))
}

fn is_short_for_a_verb_of_volume(tree: &Command, command: &Command) -> bool {
    let verb = tree.find_subcommand("volume").and_then(|volume| volume.find_subcommand(command.get_name()));
    verb.is_some_and(|verb| verb.get_about() == command.get_about())
}

fn link(path: &str) -> String {
    format!("[`{}`](#{})", path.trim_start_matches("blkrepl "), path.replace(' ', "-"))
}

/// A table of arguments; nothing if there are none.
fn arguments<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
        format!("| `{short}{}` | {} |\n", cell(&arg.to_string()), cell(&meaning(arg)))
    };
    let rows: String = arguments.filter(|arg| !arg.is_hide_set()).map(row).collect();
    if rows.is_empty() { rows } else { format!("| argument | meaning |\n|---|---|\n{rows}\n") }
}

fn meaning(arg: &Arg) -> String {
    let mut parts = vec![sentences(arg.get_long_help().or(arg.get_help()))];
    if arg.get_action().takes_values() {
        for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
            parts.push(format!("<br>`{}`: {}", value.get_name(), sentences(value.get_help())));
        }
        let defaults = arg.get_default_values().iter();
        parts.extend(defaults.map(|default| format!("<br>Default: `{}`.", default.to_string_lossy())));
    }
    parts.concat()
}

/// Clap drops the full stop of a help text that has one paragraph.
fn sentences(help: Option<&StyledStr>) -> String {
    let text = help.map(ToString::to_string).unwrap_or_default();
    format!("{}.", text.trim().trim_end_matches('.'))
}

fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace("\n\n", " ")
}

#[test]
fn the_reference_of_commands_matches_their_definitions() {
    generated::check(PAGE, &page());
}
