//! The form of an event that quotes a program: what has happened, a mark, and the program's output. The output may hold
//! a password, so only operators see it. Histories and logs of every release have this form, so it must not change.

const MARK: &str = ": ";

/// Joins what has happened, which must be free of secrets, and the `output` of a program.
#[must_use]
pub fn quoting(what: &str, output: &str) -> String {
    format!("{what}{MARK}{output}")
}

/// What has happened, if `text` quotes a program.
#[must_use]
pub fn before_quote(text: &str) -> Option<&str> {
    text.split_once(MARK).map(|(what, _)| what)
}
