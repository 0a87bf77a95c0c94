//! Each command that a message or a page advises exists, with all its flags.

use blkrepl_ctl::cli::tree;
use clap::Command;

use super::{report, sources};

/// The long flags of a command and of the commands below it.
fn flags(command: &Command) -> Vec<String> {
    let own = command.get_arguments().flat_map(|arg| arg.get_long_and_visible_aliases()).flatten();
    own.map(|flag| format!("--{flag}")).chain(command.get_subcommands().flat_map(flags)).collect()
}

/// The word of an advised command line that `tree` does not know. `line` follows the program's name.
pub(super) fn unknown_word<'a>(tree: &Command, line: &'a str) -> Option<&'a str> {
    let is_plain = |word: &str| word.bytes().all(|c| c.is_ascii_lowercase() || c == b'-');
    let mut command = tree;
    let mut words = line.split_whitespace().peekable();
    while let Some(word) = words.next_if(|word| is_plain(word) && !word.starts_with('-')) {
        match command.find_subcommand(word) {
            Some(verb) => command = verb,
            None if command.get_positionals().next().is_none() => return Some(word),
            None => break,
        }
    }
    let known = flags(command);
    let named = words.map(|word| word.split(['=', '{']).next().unwrap_or(word));
    named
        .filter(|word| word.len() > 2 && word.starts_with("--") && is_plain(word))
        .find(|flag| !known.iter().any(|k| k == flag))
}

fn built() -> Command {
    let mut tree = tree();
    tree.build();
    tree
}

#[test]
fn an_unknown_verb_or_flag_is_noticed() {
    let lines =
        ["volume delete {name} --lost", "volume shred db", "volume delete db --force", "{verb} --json"];
    assert_eq!(lines.map(|line| unknown_word(&built(), line)), [None, Some("shred"), Some("--force"), None]);
}

#[test]
fn each_advised_command_exists_with_its_flags() {
    let tree = built();
    let mut findings = Vec::new();
    let mut count = 0;
    for source in sources().iter().filter(|source| !source.is_test_file() && source.name() != "CHANGELOG.md")
    {
        // A long text goes on in the next line.
        let lines = source
            .production()
            .map(|(_, line)| line.trim().trim_start_matches(['/', '!']).trim_end_matches('\\'));
        let text = Vec::from_iter(lines).join(" ");
        for line in text.split("`blkrepl ").skip(1).filter_map(|rest| Some(rest.split_once('`')?.0)) {
            let line = line.split(" | ").next().unwrap_or(line);
            count += 1;
            let unknown = unknown_word(&tree, line);
            findings.extend(unknown.map(|word| format!("{}: `blkrepl {line}` has no {word}", source.name())));
        }
    }
    assert!(count > 500, "only {count} commands are advised");
    report(&findings);
}
