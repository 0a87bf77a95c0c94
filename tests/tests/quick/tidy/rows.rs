//! tests/changed.txt, which chooses the tests of `tests/run --changed`, knows every file and every system test.

use std::fs;

use blkrepl_tests::binary::workspace;

use super::{files, report};

fn read(file: &str) -> String {
    fs::read_to_string(workspace().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// The modules of a test program.
fn modules(program: &str) -> Vec<String> {
    let main = read(&format!("tests/tests/{program}/main.rs"));
    main.lines().filter_map(|line| Some(line.strip_prefix("mod ")?.strip_suffix(';')?.to_owned())).collect()
}

fn findings(table: &str, files: &[String]) -> Vec<String> {
    let mut paths = Vec::new();
    let mut tests = Vec::new();
    let mut findings = Vec::new();
    for row in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (left, right) = row.split_once(" ->").unwrap_or_else(|| panic!("a row without an arrow: {row}"));
        paths.extend(left.split_whitespace());
        tests.extend(right.split_whitespace());
    }
    let system = modules("system");
    let guests = modules("guest").into_iter().map(|module| format!("guest::{module}"));
    let known = Vec::from_iter(guests.chain(system.clone()).chain(["seeds", "csi"].map(String::from)));
    let has_row = |file: &&String| paths.iter().any(|path| file.starts_with(path));
    let unplaced = files
        .iter()
        .filter(|file| !has_row(file))
        .chain(system.iter().filter(|test| !tests.contains(&test.as_str())));
    findings.extend(unplaced.map(|name| format!("{name} is in no row of tests/changed.txt")));
    let stale_paths = paths.iter().filter(|path| !files.iter().any(|file| file.starts_with(**path)));
    let stale = stale_paths.chain(tests.iter().filter(|test| !known.iter().any(|known| known == *test)));
    findings.extend(stale.map(|name| format!("tests/changed.txt has {name}, which does not exist")));
    findings
}

fn table_and_files() -> (String, Vec<String>) {
    let name = |path: std::path::PathBuf| Some(path.strip_prefix(workspace()).ok()?.display().to_string());
    let table = read("tests/changed.txt");
    // Editors keep their files under such names.
    let files = files()
        .into_iter()
        .filter_map(name)
        .filter(|name| !name.starts_with('.') || table.contains(name.split('/').next().unwrap_or(name)));
    (table.clone(), files.collect())
}

#[test]
fn each_file_and_each_system_test_is_in_a_row() {
    let (table, files) = table_and_files();
    report(&findings(&table, &files));
}

#[test]
fn a_new_command_file_a_forgotten_test_and_a_stale_row_are_noticed() {
    let (table, mut files) = table_and_files();
    files.push("ctl/cli/src/commands/shred.rs".into());
    let found = findings(&table.replace("-> notify", "-> mail"), &files);
    let names = ["ctl/cli/src/commands/shred.rs", "notify", "mail"];
    assert!(
        found.len() == 3 && found.iter().zip(names).all(|(found, name)| found.contains(name)),
        "{found:#?}"
    );
}
