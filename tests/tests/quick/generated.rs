//! Keeps a generated page of the manual up to date.

use std::fs;

use blkrepl_tests::binary::workspace;

pub(crate) const BLESS: &str = "BLKREPL_BLESS=1 cargo test --test quick _reference::";

/// Fails unless `page` has the text `wanted`. With `BLKREPL_BLESS=1`, writes the page first.
pub(crate) fn check(page: &str, wanted: &str) {
    let file = workspace().join(page);
    if std::env::var_os("BLKREPL_BLESS").is_some_and(|value| value == "1") {
        fs::write(&file, wanted).expect("the page is writable");
    }
    let found = fs::read_to_string(&file).unwrap_or_default();
    let differing = wanted.lines().zip(found.lines()).find(|(wanted, found)| wanted != found);
    assert!(found == wanted, "{page} is out of date; run `{BLESS}`. Wanted and found: {differing:#?}");
}
