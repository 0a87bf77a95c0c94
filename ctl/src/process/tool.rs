//! Programs of the system that a node asks. Each is a process of its own, so that nothing is linked, and
//! one that hangs is left behind.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Longest text that is read.
const SAID_BYTES_MAX: u64 = 64 << 10;

/// What a program said.
pub struct Said {
    /// How it ended.
    pub status: ExitStatus,
    /// Its standard output.
    pub out: String,
    /// Its standard error, if it failed.
    pub err: String,
}

/// Runs a program to its end. Blocks.
///
/// # Errors
/// It is not there ([`io::ErrorKind::NotFound`]), or has not ended in time ([`io::ErrorKind::TimedOut`]).
pub fn ask(tool: &str, args: &[&OsStr], limit: Duration) -> io::Result<Said> {
    let mut command = Command::new(tool);
    command
        .env("PATH", path())
        .env("LC_ALL", "C")
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = super::sandbox::spawn(&mut command)?;
    let ended = wait(&mut child, Instant::now() + limit)?;
    let Some(status) = ended else {
        let _gone = child.kill();
        // A disk that hangs keeps it until it answers.
        std::thread::spawn(move || child.wait());
        let seconds = limit.as_secs();
        let text = format!("{tool} has not ended within {seconds} s");
        return Err(io::Error::new(io::ErrorKind::TimedOut, text));
    };
    let read = |from: Option<&mut dyn Read>| {
        let mut text = String::new();
        from.map_or(Ok(0), |from| from.take(SAID_BYTES_MAX).read_to_string(&mut text)).map(|_| text)
    };
    let out = read(child.stdout.as_mut().map(|out| out as &mut dyn Read))?;
    let err = if status.success() {
        String::new()
    } else {
        read(child.stderr.as_mut().map(|err| err as &mut dyn Read))?
    };
    Ok(Said { status, out, err })
}

/// The PATH of tools.
pub fn path() -> String {
    search_path(std::env::var("PATH").ok().as_deref())
}

/// Where the tool is looked for: users have no sbin in their path, and services may have none at all. An empty part
/// would stand for the working directory.
fn search_path(given: Option<&str>) -> String {
    let given = given.into_iter().flat_map(|path| path.split(':')).filter(|part| !part.is_empty());
    given.chain(["/usr/sbin", "/usr/bin", "/sbin", "/bin"]).collect::<Vec<_>>().join(":")
}

/// How it ended; `None` if it has not by then.
fn wait(child: &mut Child, end: Instant) -> io::Result<Option<ExitStatus>> {
    loop {
        let ended = child.try_wait()?;
        if ended.is_some() || Instant::now() >= end {
            return Ok(ended);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_is_never_taken_from_the_working_directory() {
        let ours = "/usr/sbin:/usr/bin:/sbin:/bin";
        assert_eq!([None, Some(""), Some(":")].map(search_path), [ours; 3]);
        assert_eq!(search_path(Some("/opt/bin:")), format!("/opt/bin:{ours}"));
    }

    #[test]
    fn a_tool_says_something_fails_or_hangs() {
        let second = Duration::from_secs(1);
        let sh = |script: &str, limit| ask("sh", &["-c".as_ref(), script.as_ref()], limit);
        let said = sh("echo out; echo err >&2", 10 * second).unwrap();
        assert_eq!((said.out.as_str(), said.err.as_str()), ("out\n", ""));
        let said = sh("echo err >&2; exit 3", 10 * second).unwrap();
        assert_eq!((said.status.code(), said.err.as_str()), (Some(3), "err\n"));
        let kind = |result: io::Result<Said>| result.map(|_| ()).unwrap_err().kind();
        assert_eq!(kind(sh("sleep 60", second / 10)), io::ErrorKind::TimedOut);
        assert_eq!(kind(ask("blkrepl-no-such-tool", &[], second)), io::ErrorKind::NotFound);
    }
}
