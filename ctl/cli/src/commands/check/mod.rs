//! `blkrepl check`: a plugin for Nagios and compatible monitors. One line on standard output, and an exit code from 0
//! to 3.
//!
//! To such a monitor, the exit codes 1 and 2 mean that the cluster is in trouble. So any error that prevents a verdict,
//! including wrong usage, gives exit code 3.

mod verdict;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use blkrepl_api::client::{self, ClientError};
use blkrepl_api::time::seconds;
use blkrepl_api::{StatusView, request};
use clap::{Args, Command};
use serde_json::json;

use crate::help::examples;
use crate::run::{ExitWith, Invocation};
use verdict::{PluginState, Verdict};

/// The part of the timeout reserved for the node's reply, after its wait for other nodes has timed out.
const RESERVE: Duration = Duration::from_secs(2);

/// Report the health as one line and an exit code, for Nagios.
///
/// The exit code is 0 for ok, 1 for a warning, 2 for critical and 3 for unknown. Ok
/// means that everything is served, and stays served whichever single node dies now.
///
/// If you name a volume, a demoted volume is a warning, and a volume that does not exist is unknown.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Check nodes, volumes and services", "blkrepl check"),
    ("Check only vol0, and wait at most 30 seconds", "blkrepl check vol0 --timeout 30s"),
]))]
pub(crate) struct CheckArgs {
    /// Check only this volume [default: nodes, volumes and services].
    volume: Option<String>,
    /// Report unknown if the node has not answered after this many seconds. The node spends a part of this time waiting
    /// for slow nodes.
    #[arg(short, long, value_name = "SECONDS", default_value_t = 10, value_parser = seconds(1..=3600))]
    timeout: u64,
}

impl CheckArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let verdict = match (ask(invocation.socket.clone(), self.timeout), &self.volume) {
            (Err(why), _) => Verdict::unknown(&why.to_string()),
            (Ok(view), Some(volume)) => Verdict::of_volume(&view, volume),
            (Ok(view), None) => Verdict::of_cluster(&view),
        };
        let code = verdict.state as u8;
        print(&if invocation.json {
            json!({"state": verdict.state.word(), "code": code, "text": verdict.text}).to_string()
        } else {
            verdict.line()
        });
        if verdict.state == PluginState::Ok { Ok(()) } else { Err(ExitWith(code).into()) }
    }
}

/// Fetches the status on a thread, so that the timeout also covers `connect`, which blocks once the listen queue of a
/// hung node is full.
fn ask(socket: PathBuf, seconds: u64) -> anyhow::Result<StatusView> {
    let limit = Duration::from_secs(seconds);
    let silent = format!(
        "the node at {} did not answer within {seconds} s; see its log, or raise --timeout",
        socket.display()
    );
    let answer = blkrepl_host::hanging::within(limit, move || status(&socket, limit))
        .map_err(|error| anyhow!("cannot start a thread: {error}"))?;
    Ok(answer.ok_or_else(|| anyhow!(silent))??)
}

/// Asks the node for its status. The node's own wait for other nodes is limited, so that its report of a dead node
/// still arrives well within `limit`.
fn status(socket: &Path, limit: Duration) -> Result<StatusView, ClientError> {
    let wait_ms = u64::try_from(limit.saturating_sub(RESERVE).as_millis() / 2).unwrap_or(u64::MAX);
    match client::ask(socket, &request::PatientStatus { wait_ms }, limit * 2) {
        // A node of an earlier release does not know `PatientStatus`.
        Err(ClientError::Refused(_)) => client::ask(socket, &request::Status {}, limit * 2),
        answer => answer,
    }
}

/// Exits after a command line error. Wrong usage of `check` gives the plugin's UNKNOWN line and exit code 3; everything
/// else is left to clap.
pub(crate) fn exit_for(error: &clap::Error, tree: &Command) -> ! {
    if !error.use_stderr() || !is_check(tree, &std::env::args_os().skip(1).collect::<Vec<_>>()) {
        error.exit();
    }
    let text = error.to_string();
    let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    print(&Verdict::unknown(&format!("{reason}; see `blkrepl check --help`")).line());
    std::process::exit(PluginState::Unknown as i32)
}

/// Whether `check` is the first command among these words. It may directly follow `--admin` if the user forgot the
/// socket path.
fn is_check(tree: &Command, words: &[OsString]) -> bool {
    let is_socket = |at: usize| at > 0 && words[at - 1] == "--admin";
    let commands = words.iter().enumerate().filter(|(_, word)| tree.find_subcommand(word).is_some());
    commands.min_by_key(|(at, _)| is_socket(*at)).is_some_and(|(_, word)| word == "check")
}

fn print(line: &str) {
    // If the write fails, the exit code still carries the verdict.
    let _unread = writeln!(std::io::stdout().lock(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_check_has_an_exit_code_of_its_own_for_wrong_usage() {
        let tree = Command::new("blkrepl").subcommands(["check", "status", "volume"].map(Command::new));
        let is = |line: &str| is_check(&tree, &line.split(' ').map(OsString::from).collect::<Vec<_>>());
        for line in ["check a b", "--jsno check", "--admin status check -x", "--admin check"] {
            assert!(is(line), "{line}");
        }
        for line in ["volume check", "--admin check status -x", "chek", ""] {
            assert!(!is(line), "{line}");
        }
    }
}
