//! Every command that `--help` lists has a page, which `man` shows without a warning and with the words of that help.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::commands::in_row_of_help;
use blkrepl_tests::proc::{missing, refused, run};
use blkrepl_tests::report::skipped;

use super::LIMIT;

/// Checks the page of a command, and of those below it; how many they are.
fn check(words: &[&str], dir: &Path) -> Result<usize> {
    let help = run(Command::new(blkrepl()?).args(words).arg("--help"), LIMIT)?.ok()?.stdout;
    let name = [&["blkrepl"], words].concat().join("-");
    let mut man = Command::new("man");
    man.args(["--warnings", "--no-hyphenation", "--local-file"]).arg(dir.join(format!("{name}.8")));
    let page = run(man.env("MANWIDTH", "1000").env("LC_ALL", "C.UTF-8"), LIMIT)?.ok()?;
    ensure!(page.stderr.is_empty(), "{name}: {}", page.stderr);
    // Headings and the layout of values are the page's own.
    let told = help.split(|c: char| c.is_whitespace() || "<>[].,".contains(c));
    let lacking: Vec<&str> =
        told.filter(|word| !word.ends_with(':') && !page.stdout.contains(word)).collect();
    let lacking: Vec<&str> = lacking.into_iter().filter(|word| !is_of_the_help_itself(word)).collect();
    ensure!(lacking.is_empty(), "the page {name} lacks {lacking:?}:\n{}", page.stdout);
    ensure!(page.stdout.contains("EXAMPLES"), "the page {name} has no examples");
    // The headings of groups stand between the commands, and are indented less.
    let listed = help
        .lines()
        .skip_while(|line| *line != "Commands:")
        .take_while(|line| !["Arguments:", "Options:"].contains(line));
    let below = listed.flat_map(in_row_of_help);
    Ok(1 + below.map(|word| check(&[words, &[word]].concat(), dir)).sum::<Result<usize>>()?)
}

/// The command `help` has no page, and the test's program may have any name.
fn is_of_the_help_itself(word: &str) -> bool {
    let line = "Print this message or the help of the given subcommand(s) possible";
    line.split(' ').any(|known| known == word) || word.starts_with("blkrepl")
}

#[test]
fn every_command_has_a_page_with_its_help() -> Result<()> {
    if let Some(reason) = missing(&["man"]) {
        skipped("package_pages", &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let dir = scratch.path().join("man8");
    run(Command::new(blkrepl()?).args(["man", "--dir"]).arg(&dir), LIMIT)?.ok()?;
    let commands = check(&[], &dir)?;
    let pages = fs::read_dir(&dir)?.count();
    ensure!(commands == pages && pages > 50, "{commands} commands, {pages} pages");
    let into_a_file = run(Command::new(blkrepl()?).args(["man", "--dir"]).arg(dir.join("blkrepl.8")), LIMIT)?;
    refused(&into_a_file, &["cannot write man pages", "--dir"])
}
