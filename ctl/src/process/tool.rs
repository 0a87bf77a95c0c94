//! Programs of the system that a node asks. Each is a process of its own, so that nothing is linked, and
//! one that hangs is left behind.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};

use super::system_text;

/// Longest text that is read.
const SAID_BYTES_MAX: u64 = 16 << 20;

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
/// It is not there ([`io::ErrorKind::NotFound`]), has not ended in time ([`io::ErrorKind::TimedOut`]), or prints
/// without end.
pub fn ask(tool: &str, args: &[&OsStr], limit: Duration) -> io::Result<Said> {
    // A pipe would stop the program once it is full.
    let (out, err) = (in_memory("")?, in_memory("")?);
    let mut command = Command::new(tool);
    command.env("PATH", path()).env("LC_ALL", "C").args(args);
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(err.try_clone()?);
    let mut child = super::sandbox::spawn(&mut command)?;
    let status = wait(tool, &mut child, [&out, &err], limit).inspect_err(|_| {
        let _gone = child.kill();
        // A disk that hangs keeps it until it answers.
        std::thread::spawn(move || child.wait());
    })?;
    let read = |mut file: File| {
        let mut bytes = Vec::new();
        file.rewind()?;
        file.take(SAID_BYTES_MAX).read_to_end(&mut bytes).map(|_| system_text::escape(&bytes))
    };
    Ok(Said { status, out: read(out)?, err: if status.success() { String::new() } else { read(err)? } })
}

/// A file without a name, and on no disk: a disk may be what has failed.
///
/// # Errors
/// There is no memory, or no descriptor.
pub fn in_memory(content: &str) -> io::Result<File> {
    let file = File::from(memfd_create("blkrepl", MemfdFlags::CLOEXEC)?);
    file.write_all_at(content.as_bytes(), 0)?;
    Ok(file)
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

/// How it ended. A part of what it said would pass for all, so too much of that is an error.
fn wait(tool: &str, child: &mut Child, said: [&File; 2], limit: Duration) -> io::Result<ExitStatus> {
    let end = Instant::now() + limit;
    loop {
        let ended = child.try_wait()?;
        if said[0].metadata()?.len() + said[1].metadata()?.len() > SAID_BYTES_MAX {
            return Err(io::Error::other(format!("{tool} prints more than {} MiB", SAID_BYTES_MAX >> 20)));
        }
        match ended {
            Some(status) => return Ok(status),
            None if Instant::now() < end => std::thread::sleep(Duration::from_millis(2)),
            None => {
                let text = format!("{tool} has not ended within {} s", limit.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
        }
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
        let said = sh(r"head -c 300000 /dev/zero; printf '\351'; head -c 300000 /dev/zero >&2", 10 * second)
            .unwrap();
        assert_eq!(&said.out[300_000..], r"\351");
        assert!(
            sh("head -c 20000000 /dev/zero", 60 * second).is_err_and(|e| e.to_string().contains("16 MiB"))
        );
        let kind = |result: io::Result<Said>| result.map(|_| ()).unwrap_err().kind();
        assert_eq!(kind(sh("sleep 60", second / 10)), io::ErrorKind::TimedOut);
        assert_eq!(kind(ask("blkrepl-no-such-tool", &[], second)), io::ErrorKind::NotFound);
    }
}
