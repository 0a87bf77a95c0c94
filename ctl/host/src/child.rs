//! Runs system tools. Each tool is a separate process, so that no library has to be linked, and a tool that
//! hangs can be abandoned.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::system_text;

/// Most bytes of output that are read.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// Pass this as the timeout to wait for a program without a time limit.
pub const NO_TIMEOUT: Duration = Duration::MAX;
/// The exit code of a shell, or of `nsenter`, that does not find its program.
pub const NOT_FOUND: i32 = 127;

/// A program's exit status and output.
pub struct ChildOutput {
    /// The exit status.
    pub status: ExitStatus,
    /// The standard output.
    pub out: String,
    /// The standard error output if the program failed; otherwise empty.
    pub err: String,
}

/// Runs a program, and blocks until it exits.
///
/// # Errors
/// The program is not found ([`io::ErrorKind::NotFound`]), does not exit within `timeout`
/// ([`io::ErrorKind::TimedOut`]), or prints more than 16 MiB.
pub fn ask(tool: &str, args: &[&OsStr], timeout: Duration) -> io::Result<ChildOutput> {
    // The output goes to files in memory: with a pipe, the program would block once the pipe is full.
    let out = in_memory("")?;
    let err = in_memory("")?;
    let mut command = Command::new(tool);
    command.env("PATH", path()).env("LC_ALL", "C").args(args);
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(err.try_clone()?);
    // Too much output is an error, because truncated output would be mistaken for the whole.
    let check_length = || {
        if out.metadata()?.len() + err.metadata()?.len() > OUTPUT_BYTES_MAX {
            return Err(io::Error::other(format!("{tool} prints more than {} MiB", OUTPUT_BYTES_MAX >> 20)));
        }
        Ok(())
    };
    let watch = |age| check_length().and_then(|()| check_timeout(tool, age, timeout));
    let status = run(&mut command, OnGivingUp::Kill, watch)?;
    check_length()?;
    Ok(ChildOutput {
        status,
        out: read_output(out)?,
        err: if status.success() { String::new() } else { read_output(err)? },
    })
}

/// Creates an anonymous file in memory (memfd) that holds `content`. Unlike a temporary file, it works even if a disk
/// has failed.
///
/// # Errors
/// The process is out of memory or of file descriptors.
pub fn in_memory(content: &str) -> io::Result<File> {
    let file = File::from(memfd_create("blkrepl", MemfdFlags::CLOEXEC)?);
    file.write_all_at(content.as_bytes(), 0)?;
    Ok(file)
}

/// The `PATH` in which system tools are searched: this process's `PATH`, followed by the system directories.
pub fn path() -> String {
    search_path(std::env::var("PATH").ok().as_deref())
}

/// Appends the system directories to `given`: users have no sbin in their PATH, and services may have no PATH at all.
/// Empty parts are dropped, since they would stand for the working directory.
fn search_path(given: Option<&str>) -> String {
    let given = given.into_iter().flat_map(|path| path.split(':')).filter(|part| !part.is_empty());
    given.chain(["/usr/sbin", "/usr/bin", "/sbin", "/bin"]).collect::<Vec<_>>().join(":")
}

/// How long to sleep before polling a child again that has run for `age`. The interval grows with the age, so that
/// polling does not take the processor from a child that is slow because the machine is busy.
fn poll_interval(age: Duration) -> Duration {
    (age / 8).clamp(Duration::from_millis(2), Duration::from_millis(100))
}

/// What [`run`] does with a program when it gives up waiting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnGivingUp {
    /// Kills the program.
    Kill,
    /// Kills the program and its descendants. The program gets a process group of its own for this.
    KillGroup,
    /// Lets the program go on.
    Leave,
}

/// Starts a program, and blocks until it exits. While the program runs, `watch` is called repeatedly with the
/// program's age, and returns an error to give up.
///
/// # Errors
/// The program cannot be started, or the error of `watch`.
pub fn run(
    command: &mut Command,
    on_giving_up: OnGivingUp,
    mut watch: impl FnMut(Duration) -> io::Result<()>,
) -> io::Result<ExitStatus> {
    if on_giving_up == OnGivingUp::KillGroup {
        command.process_group(0);
    }
    let mut child = crate::sandbox::spawn(command)?;
    let begun = Instant::now();
    let error = loop {
        match child.try_wait() {
            Ok(Some(status)) => return Ok(status),
            Ok(None) => {}
            Err(error) => break error,
        }
        match watch(begun.elapsed()) {
            Ok(()) => std::thread::sleep(poll_interval(begun.elapsed())),
            Err(error) => break error,
        }
    };
    let _already_gone = match on_giving_up {
        OnGivingUp::Kill => kill_process(Pid::from_child(&child), Signal::KILL),
        OnGivingUp::KillGroup => kill_process_group(Pid::from_child(&child), Signal::KILL),
        OnGivingUp::Leave => Ok(()),
    };
    // Reap the child on another thread: if it is blocked on a hung disk, it exits only when the disk answers.
    let _stays_a_zombie = std::thread::Builder::new().spawn(move || child.wait());
    Err(error)
}

/// Fails once `program` has run for `timeout`. Meant to be called from the `watch` callback of [`run`].
///
/// # Errors
/// [`io::ErrorKind::TimedOut`] once `age` has reached `timeout`.
pub fn check_timeout(program: &str, age: Duration, timeout: Duration) -> io::Result<()> {
    if age < timeout {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        format!("{program} has not ended within {} s", timeout.as_secs()),
    ))
}

/// Reads what a program has written to a file of [`in_memory`], up to 16 MiB.
///
/// # Errors
/// The file cannot be read.
pub fn read_output(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).map(|_| system_text::escape(&bytes))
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
    fn a_slow_child_is_polled_rarely_and_its_exit_is_still_noticed_soon() {
        let ages = std::iter::successors(Some(Duration::ZERO), |age| Some(*age + poll_interval(*age)));
        assert!(ages.take_while(|age| age.as_secs() < 2).count() < 60);
        assert_eq!(poll_interval(Duration::from_millis(10)), Duration::from_millis(2));
        assert_eq!(poll_interval(Duration::from_secs(600)), Duration::from_millis(100));
    }

    #[test]
    fn giving_up_ends_the_program_its_group_or_nothing() {
        let cases = [
            (OnGivingUp::Kill, "child\n"),
            (OnGivingUp::KillGroup, ""),
            (OnGivingUp::Leave, "child\nparent\n"),
        ];
        for (on_giving_up, survivors) in cases {
            let (input, release) = io::pipe().unwrap();
            let (mut output, writer) = io::pipe().unwrap();
            let mut command = Command::new("sh");
            command.args(["-c", "(echo; read x; echo child); echo parent"]).stdin(input).stdout(writer);
            let once_started = |_| output.read_exact(&mut [0]).and(Err(io::ErrorKind::TimedOut.into()));
            assert_eq!(
                run(&mut command, on_giving_up, once_started).unwrap_err().kind(),
                io::ErrorKind::TimedOut
            );
            drop((command, release));
            assert_eq!(io::read_to_string(output).unwrap(), survivors);
        }
    }

    #[test]
    fn a_tool_says_something_fails_or_hangs() {
        let second = Duration::from_secs(1);
        let sh = |script: &str, timeout| ask("sh", &["-c".as_ref(), script.as_ref()], timeout);
        let said = sh("echo out; echo err >&2", 10 * second).unwrap();
        assert_eq!((said.out.as_str(), said.err.as_str()), ("out\n", ""));
        let said = sh("echo err >&2; exit 3", NO_TIMEOUT).unwrap();
        assert_eq!((said.status.code(), said.err.as_str()), (Some(3), "err\n"));
        let said = sh(r"head -c 300000 /dev/zero; printf '\351'; head -c 300000 /dev/zero >&2", 10 * second)
            .unwrap();
        assert_eq!(&said.out[300_000..], r"\351");
        assert!(
            sh("head -c 20000000 /dev/zero", 60 * second).is_err_and(|e| e.to_string().contains("16 MiB"))
        );
        let kind = |result: io::Result<ChildOutput>| result.map(|_| ()).unwrap_err().kind();
        assert_eq!(kind(sh("sleep 60", second / 10)), io::ErrorKind::TimedOut);
        assert_eq!(kind(ask("blkrepl-no-such-tool", &[], second)), io::ErrorKind::NotFound);
    }
}
