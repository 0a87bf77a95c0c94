//! Runs the programs that do a part of a command's work, such as mkfs or qemu-img.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::child::{self, OnGivingUp};

/// How many lines of a program's output an error quotes.
const LINES_MAX: usize = 4;

/// A program that Ctrl-C on the terminal does not reach, and that runs to its end even if this process is killed.
pub fn apart(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", child::path()).env("LC_ALL", "C").stdin(Stdio::null()).process_group(0);
    // In the directory that is being copied, the program would count as its user.
    command.current_dir("/");
    command
}

/// As [`apart`], but the kernel kills the program when this process ends.
pub fn tied(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = apart("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// This program, under the name by which it was started. That name also leads to its successor after an upgrade.
pub fn own_name() -> String {
    let name = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_else(|| "blkrepl".into()));
    let path = if name.components().count() > 1 { std::path::absolute(&name).ok() } else { None };
    path.unwrap_or(name).to_string_lossy().into_owned()
}

/// Fails unless the program is installed.
pub fn check_installed(program: &str, package: &str) -> io::Result<()> {
    let is_there = std::env::split_paths(&child::path()).any(|dir| dir.join(program).is_file());
    let missing =
        || io::Error::other(format!("{program} is missing; install {package}. Nothing was changed"));
    is_there.then_some(()).ok_or_else(missing)
}

/// Sends all output of a program to a file in memory.
pub fn capture(command: &mut Command) -> io::Result<File> {
    let output = child::in_memory("")?;
    command.stdout(output.try_clone()?).stderr(output.try_clone()?);
    Ok(output)
}

/// What a program has printed so far. Does not move the position at which it writes.
pub fn printed(output: &File) -> io::Result<String> {
    use std::os::fd::AsRawFd;
    child::read_output(File::open(format!("/proc/self/fd/{}", output.as_raw_fd()))?)
}

/// The first lines of a program's output, for an error.
pub fn excerpt(printed: &str) -> String {
    let lines: Vec<_> =
        printed.lines().map(str::trim).filter(|line| !line.is_empty()).take(LINES_MAX).collect();
    lines.join("; ")
}

/// Runs a program to its end, and fails if it does. `watch` is called meanwhile, and can end the program with an error.
pub fn run(
    name: &str,
    command: &mut Command,
    watch: impl FnMut(Duration) -> io::Result<()>,
) -> io::Result<()> {
    let output = capture(command)?;
    let status = child::run(command, OnGivingUp::Kill, watch)
        .map_err(|error| io::Error::new(error.kind(), format!("{name} has not finished: {error}")))?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{name} has failed ({status}): {}", excerpt(&printed(&output)?))))
}
