//! One call of the program: which node it asks, how it prints, and how it ends.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use blkrepl_api::client::ADMIN_SOCKET_DEFAULT;
use blkrepl_api::{Admin, Refusal, Reply};
use blkrepl_host::console;
use blkrepl_host::errors::with_next_step;
use serde::Serialize;

/// Exit code of a command that was refused or failed. The reason and the next step are on standard error.
const EXIT_FAILED: u8 = 1;

/// Whether [`write_out`] has been called.
static HAS_PRINTED: AtomicBool = AtomicBool::new(false);

/// The values of the global flags `--admin` and `--json`.
pub(crate) struct Invocation {
    admin: Admin,
    pub(crate) json: bool,
}

impl std::ops::Deref for Invocation {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}

/// The error of a command that has printed all that it has to say, and has exit codes of its own.
#[derive(Debug, thiserror::Error)]
#[error("the command ends with exit code {0}")]
pub(crate) struct ExitWith(pub(crate) u8);

impl Invocation {
    pub(crate) fn new(socket: PathBuf, json: bool) -> Self {
        Self { admin: Admin::new(socket), json }
    }

    /// [Catches up](Admin::catch_up) for a command that only shows the cluster, which is of use also without a quorum.
    pub(crate) fn catch_up_or_warn(&self) {
        if let Some(why) = self.catch_up() {
            console::err(format_args!("blkrepl: what this node knows may be out of date: {why}"));
        }
    }

    /// Prints the result of a command: `value` with `--json`, and `text` without.
    pub(crate) fn print(&self, value: &impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<()> {
        let mut out = if self.json { serde_json::to_string_pretty(value)? } else { text() };
        if !out.ends_with('\n') {
            out.push('\n');
        }
        write_out(&out)
    }

    /// Prints the command's error, if any, and returns the exit code.
    pub(crate) fn exit_code(&self, result: anyhow::Result<()>) -> ExitCode {
        let Some(error) = result.err().filter(|error| !is_broken_pipe(error)) else {
            return ExitCode::SUCCESS;
        };
        if let Some(ExitWith(code)) = error.downcast_ref() {
            return ExitCode::from(*code);
        }
        let text = with_next_step(&error);
        // A command that fails after it has printed its result must not print a second JSON value.
        let other = || (!HAS_PRINTED.load(Ordering::Relaxed)).then(|| Refusal::failed(&text));
        if let Some(refusal) = error.downcast_ref::<Refusal>().cloned().or_else(other)
            && self.json
        {
            // Ignore a failed write: the reason is also printed to standard error below.
            let _unread = self.print(&Reply::from(self.doubted(refusal)), String::new);
        }
        console::err(format_args!("blkrepl: {text}"));
        ExitCode::from(EXIT_FAILED)
    }
}

/// The admin socket to ask, given the value of `--admin`.
pub(crate) fn admin_socket(flag: Option<PathBuf>) -> PathBuf {
    flag.or_else(|| std::env::var_os("BLKREPL_ADMIN").map(PathBuf::from))
        .unwrap_or_else(|| ADMIN_SOCKET_DEFAULT.into())
}

/// Writes text to standard output as it is, also with `--json`.
pub(crate) fn write_out(text: &str) -> anyhow::Result<()> {
    HAS_PRINTED.store(true, Ordering::Relaxed);
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    Ok(stdout.flush()?)
}

/// Whether the error only means that the reader of the output has exited, as with `| head`.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
}
