//! `blkrepl check`: a plugin for Nagios and its heirs. One line on standard output, and an exit code from 0 to 3.
//!
//! To such a monitor 1 and 2 say that the cluster is in trouble. So all that keeps the check from judging ends with 3,
//! wrong usage too.

mod verdict;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, CommandFactory};
use serde_json::json;

use crate::admin::client::{self, AskError};
use crate::admin::{Request, StatusView};
use crate::cli::Cli;
use verdict::{State, Verdict};

/// What a node may need to answer, after it has waited for the others in vain.
const RESERVE: Duration = Duration::from_secs(2);

/// `blkrepl check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Judge only this volume [default: nodes, volumes and services].
    volume: Option<String>,
    /// Give up after so many seconds. Slow nodes are waited for during a part of them.
    #[arg(short, long, value_name = "SECONDS", default_value_t = 10, value_parser = 1..=3600)]
    timeout: i64,
}

/// The check has printed its line, which is not OK; the exit code.
#[derive(Debug, thiserror::Error)]
#[error("the check ends with exit code {0}")]
pub struct NotOk(pub u8);

/// Asks the node and prints the verdict.
///
/// # Errors
/// [`NotOk`].
pub fn run(cli: &Cli, args: &CheckArgs) -> Result<(), NotOk> {
    let verdict = match (ask(cli.admin_socket(), args.timeout.unsigned_abs()), &args.volume) {
        (Err(why), _) => Verdict::unknown(&why),
        (Ok(view), Some(volume)) => Verdict::of_volume(&view, volume),
        (Ok(view), None) => Verdict::of_cluster(&view),
    };
    let code = verdict.state as u8;
    print(&if cli.json {
        json!({"state": verdict.state.word(), "code": code, "text": verdict.text}).to_string()
    } else {
        verdict.line()
    });
    if verdict.state == State::Ok { Ok(()) } else { Err(NotOk(code)) }
}

/// The limit is for all of it: a node that hangs also lets a connection wait, once enough others do.
fn ask(socket: PathBuf, seconds: u64) -> Result<StatusView, String> {
    let limit = Duration::from_secs(seconds);
    let silent = format!(
        "the node at {} did not answer within {seconds} s; see its log, or raise --timeout",
        socket.display()
    );
    let (answer, answered) = std::sync::mpsc::channel();
    // It ends with this process.
    let asking = move || drop(answer.send(status(&socket, limit)));
    std::thread::Builder::new().spawn(asking).map_err(|error| format!("cannot start a thread: {error}"))?;
    answered.recv_timeout(limit).map_err(|_| silent)?.map_err(|error| error.to_string())
}

/// The node waits for the others so long that its verdict on a dead one still comes well within the limit.
fn status(socket: &Path, limit: Duration) -> Result<StatusView, AskError> {
    let wait_ms = u64::try_from(limit.saturating_sub(RESERVE).as_millis() / 2).unwrap_or(u64::MAX);
    match client::ask(socket, &Request::PatientStatus { wait_ms }, limit * 2) {
        // A node of an earlier release.
        Err(AskError::Refused(_)) => client::ask(socket, &Request::Status {}, limit * 2),
        answer => answer,
    }
}

/// Ends the process for a command line that did not parse: as clap does, unless it is wrong usage of `check`.
pub fn exit_for(error: &clap::Error) -> ! {
    if !error.use_stderr() || !is_check(&std::env::args_os().skip(1).collect::<Vec<_>>()) {
        error.exit();
    }
    let text = error.to_string();
    let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    print(&Verdict::unknown(&format!("{reason}; see `blkrepl check --help`")).line());
    std::process::exit(State::Unknown as i32)
}

/// Whether `check` is the first command among these words. It may stand where the socket of `--admin` was left out.
fn is_check(words: &[OsString]) -> bool {
    let all = Cli::command();
    let is_socket = |at: usize| at > 0 && words[at - 1] == "--admin";
    let commands = words.iter().enumerate().filter(|(_, word)| all.find_subcommand(word).is_some());
    commands.min_by_key(|(at, _)| is_socket(*at)).is_some_and(|(_, word)| word == "check")
}

fn print(line: &str) {
    // Without a reader, the exit code still tells.
    let _unread = writeln!(std::io::stdout().lock(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_check_has_an_exit_code_of_its_own_for_wrong_usage() {
        let is = |line: &str| is_check(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        for line in ["check a b", "--jsno check", "--admin status check -x", "--admin check"] {
            assert!(is(line), "{line}");
        }
        for line in ["volume check", "--admin check status -x", "chek", ""] {
            assert!(!is(line), "{line}");
        }
    }
}
