//! The command lines that each release accepted, as `tests/corpus` has them, still parse. `system::compatible` records
//! them, and checks the answers.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;

use blkrepl_ctl::cli::{parse, tree};
use blkrepl_tests::commands::words;
use blkrepl_tests::released::Release;

/// Spellings that people use in two senses. An earlier release chose one, which was wrong for the other people.
const AMBIGUOUS: &[&str] = &[
    // Minutes or months. As minutes, `--keep` has removed the backups of half a year.
    "--keep 12x1m",
    "--keep 12x1M",
    "--valid 1M",
    "--valid 30M",
    "--alert-after 1M",
    "--at 1M",
    "--at 30M",
    "--every 1M",
    "--for 1M",
    "--for 30M",
    "--give-up-after 5M",
    "--max-age 1M",
    "--max-age 30M",
    "--since 1M",
    "--since 30M",
    // Bits, or bytes as for `tc`.
    "--rate 100mbps",
];

/// The lines that are wrong usage for the commands in `tree`.
fn refused(mut tree: clap::Command, lines: &BTreeSet<String>) -> Vec<&str> {
    let mut is_refused = |line: &str| {
        let words = ["blkrepl"].into_iter().chain(words(line));
        tree.try_get_matches_from_mut(words).is_err_and(|error| error.exit_code() != 0)
    };
    lines.iter().map(String::as_str).filter(|line| is_refused(line)).collect()
}

fn lines_of(releases: &[Release]) -> BTreeSet<String> {
    let read = |release: &Release| fs::read_to_string(release.corpus("lines")).expect("a recorded release");
    let texts = Vec::from_iter(releases.iter().map(read));
    texts.iter().flat_map(|text| text.lines()).map(String::from).collect()
}

#[test]
fn every_released_command_line_still_parses() {
    let lines = lines_of(&Release::ALL);
    let mut refused = refused(tree(), &lines);
    // The program's own parser knows a few more lines, but builds a new tree for each.
    let as_typed = |line| Vec::from_iter(["blkrepl"].into_iter().chain(words(line)).map(OsString::from));
    refused.retain(|line| parse(&as_typed(line)).is_err());
    for spelling in AMBIGUOUS {
        let before = refused.len();
        refused.retain(|line| !format!("{line} ").contains(&format!(" {spelling} ")));
        assert!(refused.len() < before, "{spelling} is accepted again, so it needs no exception");
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

#[test]
fn a_planted_break_of_the_command_line_is_noticed() {
    let lines = lines_of(&[Release::FIRST]);
    let noticed = |command: &str, change: fn(clap::Command) -> clap::Command| {
        refused(tree().mut_subcommand(command, change), &lines).join(", ")
    };
    assert_eq!(noticed("move", |command| command), "");
    assert!(noticed("demote", |command| command.name("lower")).contains("demote x"));
    assert!(noticed("move", |command| command.mut_arg("to", |to| to.long("onto"))).contains("move x --to x"));
    assert!(
        noticed("promote", |command| command.mut_arg("force", |it| it.required(true))).contains("promote x")
    );
    let narrowed = noticed("dev", |command| command.mut_arg("size", |size| size.value_parser(["4096"])));
    assert!(narrowed.contains("--size 8MiB"), "{narrowed}");
}
