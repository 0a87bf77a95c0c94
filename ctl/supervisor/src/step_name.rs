//! The name of a step in the reason for a failure. The reason ends up in logs and notifications, so the name has
//! nothing of a command but its program: arguments and variables may hold passwords.

use blkrepl_cluster::service::Step;

/// Words that may precede the program.
const PREFIXES: [&str; 2] = ["!", "exec"];
/// Words that begin a script, in which no single program can be named.
const SCRIPT_WORDS: [&str; 11] =
    ["if", "for", "while", "until", "case", "cd", "set", "trap", "export", "umask", "."];

/// A unit's or a resource agent's name, or else the step's position in `start`, counted from 1, with its program if
/// that is plain to see.
pub(super) fn of(number: usize, step: &Step) -> String {
    let command = match step {
        Step::Unit(unit) => return unit.clone(),
        Step::Ocf(agent) => return agent.name(),
        Step::Exec(command) | Step::Daemon(command) => command,
    };
    let is_plain = |word: &&str| word.chars().all(|c| c.is_ascii_alphanumeric() || "/._+-".contains(c));
    let first = command.split_whitespace().find(|word| !PREFIXES.contains(word));
    match first.filter(is_plain).filter(|word| !SCRIPT_WORDS.contains(word)) {
        Some(program) => format!("step {number} ({program})"),
        None => format!("step {number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_named_by_its_position_and_its_program_and_by_no_secret() {
        for (step, name) in [
            ("postgresql", "postgresql.service"),
            ("exec:/usr/bin/db --password s3cret", "step 2 (/usr/bin/db)"),
            ("exec:! pgrep db", "step 2 (pgrep)"),
            ("daemon:\nexec\tdb s3cret", "step 2 (db)"),
            ("exec:PASSWORD='my s3cret' db", "step 2"),
            ("exec:until [ -e /run/db ]; do sleep 1; done", "step 2"),
            ("exec:[ -e /run/db ]", "step 2"),
            ("ocf:heartbeat:pgsql password=s3cret", "ocf:heartbeat:pgsql"),
            ("exec:!", "step 2"),
        ] {
            assert_eq!(of(2, &step.parse().unwrap()), name, "{step}");
        }
    }
}
