//! The user's pages are short, and the program takes their command lines. No text for users has a hidden spelling.

use blkrepl_ctl::cli::tree;
use blkrepl_tests::commands::{HIDDEN, HIDDEN_FLAGS};
use clap::Command;

use super::advice::unknown_word;
use super::{Source, report, shell, sources};

const WORDS_MAX: usize = 44_000;
const COMMAND_REFERENCE: &str = "docs/reference/commands.md";
const CONFIG_REFERENCE: &str = "docs/reference/config.md";
/// This page lists the hidden spellings, in a section with "spelling" in its heading.
const CLI_REFERENCE: &str = "docs/reference/cli.md";

/// `examples::` parses the lines of the reference of commands.
fn is_users_page(name: &str) -> bool {
    name.starts_with("docs/")
        && name.ends_with(".md")
        && !name.starts_with("docs/internals/")
        && name != COMMAND_REFERENCE
}

fn source(name: &str, text: &str) -> Source {
    Source { path: name.into(), text: text.into() }
}

/// The program's command line, except that `join` takes any token, because a page cannot show a real one.
fn parser() -> Command {
    let any_token =
        |join: Command| join.mut_arg("token", |arg| arg.value_parser(clap::value_parser!(String)));
    let mut tree = tree().mut_subcommand("join", any_token);
    tree.build();
    tree
}

/// Why a page must not call the program with these arguments.
fn fault(tree: &mut Command, args: &[String]) -> Option<String> {
    let args = args.iter().map(String::as_str);
    match tree.try_get_matches_from_mut(std::iter::once("blkrepl").chain(args.clone())) {
        Err(error) if error.use_stderr() => error.to_string().split("\n\n").next().map(str::to_owned),
        _ => {
            let plain = Vec::from_iter(args.filter(|arg| !arg.contains(' '))).join(" ");
            unknown_word(tree, &plain).map(|word| format!("the help has no {word}"))
        }
    }
}

#[test]
fn the_program_takes_each_command_line_of_the_users_pages() {
    let mut tree = parser();
    let mut findings = Vec::new();
    let mut count = 0;
    for page in sources().iter().filter(|page| page.name() == "README.md" || is_users_page(&page.name())) {
        for args in shell::calls(&page.text) {
            count += 1;
            let place = format!("{}: blkrepl {}", page.name(), args.join(" "));
            findings.extend(fault(&mut tree, &args).map(|why| format!("{place}: {why}")));
        }
    }
    assert!(count > 100, "only {count} command lines were found");
    report(&findings);
}

#[test]
fn a_wrong_command_line_is_noticed() {
    let page = "```\nblkrepl volume create db --size 1GiB\nblkrepl --help\nblkrepl volume create db\n\
                blkrepl volume create db --size SIZE\nblkrepl shred\nblkrepl volume list --selector a=b\n```";
    let faults = Vec::from_iter(shell::calls(page).iter().map(|args| fault(&mut parser(), args).is_some()));
    assert_eq!(faults, [false, false, true, true, true, true]);
}

/// What users may read of a source, in one line.
fn text_for_users(source: &Source) -> String {
    let has_list = source.name() == CLI_REFERENCE;
    let mut is_in_list = false;
    let mut words = Vec::new();
    for (_, line) in source.production().filter(|(_, line)| !line.starts_with("//!")) {
        if has_list && line.starts_with("##") {
            is_in_list = line.to_lowercase().contains("spelling");
        }
        if !is_in_list {
            words.extend(line.split_whitespace().filter(|word| !["///", "\\"].contains(word)));
        }
    }
    words.join(" ")
}

fn hidden_spellings(source: &Source) -> Vec<String> {
    let has = |text: &str, words: &str| {
        text.split(words).skip(1).any(|rest| !rest.starts_with(char::is_alphabetic))
    };
    let text = text_for_users(source);
    // Only `--node` is still a flag of another command.
    let has_flag = |command: &str, flag: &str| {
        let calls = text.split(command).skip(1).filter_map(|rest| rest.split("blkrepl ").next());
        let mut calls = calls.filter_map(|call| call.split(['`', '"']).next());
        if flag == "--node" { calls.any(|call| has(call, flag)) } else { has(&text, flag) }
    };
    let flags = HIDDEN_FLAGS.iter().filter(|(command, flag)| has_flag(command, flag)).map(|(_, flag)| flag);
    let mut found = Vec::from_iter(HIDDEN.iter().filter(|command| has(&text, command)).chain(flags));
    found.dedup();
    found.iter().map(|words| format!("{}: `{words}` is a hidden spelling", source.name())).collect()
}

#[test]
fn no_page_help_or_message_uses_a_hidden_spelling() {
    let read = sources().into_iter().filter(|one| !one.is_test_file() && one.name() != "CHANGELOG.md");
    report(&Vec::from_iter(read.flat_map(|source| hidden_spellings(&source))));
}

#[test]
fn a_hidden_spelling_is_noticed() {
    for (name, text, count) in [
        ("a.md", "Type `mirror\npromote`, or give `--nodes`.", 2),
        ("a.rs", "\"`blkrepl pool add {name} \\\n --node n1`\"\n/// See `service\n/// pause`.", 2),
        ("a.md", "blkrepl pool add a --on n1\nblkrepl map db --node n1:1\nThe service resumes.", 0),
        (CLI_REFERENCE, "## Older spellings\n`service pause`\n## Events\n`service update`", 1),
        ("a.md", "## Older spellings\n`service pause`", 1),
    ] {
        assert_eq!(hidden_spellings(&source(name, text)).len(), count, "{text}");
    }
}

/// Counts as `wc -w` does.
fn too_many_words(sources: &[Source]) -> Option<String> {
    let pages = sources.iter().filter(|page| is_users_page(&page.name()) && page.name() != CONFIG_REFERENCE);
    let words: usize = pages.map(|page| page.text.split_whitespace().count()).sum();
    (words > WORDS_MAX).then(|| format!("the user's pages have {words} words, and may have {WORDS_MAX}"))
}

#[test]
fn the_users_pages_keep_to_their_number_of_words() {
    report(too_many_words(&sources()).as_slice());
}

#[test]
fn one_word_too_many_is_noticed() {
    let full = "word  |\n".repeat(WORDS_MAX / 2);
    let counts = |name| too_many_words(&[source(CLI_REFERENCE, &full), source(name, "more")]).is_some();
    assert!(counts("docs/how-to/health.md"));
    assert_eq!(["docs/internals/rules.md", COMMAND_REFERENCE, CONFIG_REFERENCE].map(counts), [false; 3]);
}
