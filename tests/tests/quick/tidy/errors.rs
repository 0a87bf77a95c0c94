//! Each crate of the product has one style of errors: types of its own, or `anyhow`. None returns a bare text.

use super::{report, sources};

/// The crates whose callers tell errors apart. The other crates only print or log their errors.
const TYPED: [&str; 5] = ["engine/", "nbd-server/src/", "ctl/api/", "ctl/disks/", "ctl/host/"];
/// Prints the errors of the crates that use `anyhow`.
const PRINTER: &str = "ctl/host/src/errors.rs";
/// Results that are data: released versions store or send them in this form.
const ENCODED: [&str; 2] = ["result: Result<u64, String>", "Result<Box<Facts>, String>"];

/// True if `code` names a `Result` whose error is a string.
fn has_text_as_error(code: &str) -> bool {
    code.match_indices("Result<").any(|(at, _)| {
        let mut depth = 0;
        let end = code[at..].find(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            c == '>' && depth == 0
        });
        end.is_some_and(|end| {
            [", String", ", &str", ", &'static str"].iter().any(|text| code[at..at + end].ends_with(text))
        })
    })
}

#[test]
fn a_text_as_error_is_told_from_a_text_as_value() {
    assert!(has_text_as_error("fn f() -> Result<Vec<u8>, String> {"));
    assert!(has_text_as_error("fn f() -> io::Result<Result<(), &'static str>> {"));
    assert!(!has_text_as_error("fn f() -> Result<BTreeMap<u8, String>, Refusal> {"));
}

#[test]
fn each_crate_has_one_style_of_errors() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.is_rust() && !source.is_test_file()) {
        let name = source.name();
        let is_typed = TYPED.iter().any(|folder| name.starts_with(folder));
        if !is_typed && !name.starts_with("ctl/") {
            continue;
        }
        for (number, line) in source.production() {
            let is_bare = has_text_as_error(line) && !ENCODED.iter().any(|data| line.contains(data));
            if is_bare || is_typed && name != PRINTER && line.contains("anyhow") {
                findings.push(format!("{name}:{number}: see CONTRIBUTING.md#errors: {}", line.trim()));
            }
        }
    }
    report(&findings);
}
