//! Runs the programs that do a part of a command's work, such as mkfs or qemu-img.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_host::child::{self, OnGivingUp};

/// How many lines of a program's output an error quotes.
const LINES_MAX: usize = 4;

/// A program that Ctrl-C on the terminal does not reach, and that runs to its end even if this process is killed.
pub(crate) fn apart(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", child::path()).env("LC_ALL", "C").stdin(Stdio::null()).process_group(0);
    // In the directory that is being copied, the program would count as its user.
    command.current_dir("/");
    command
}

/// As [`apart`], but the kernel kills the program when this process ends.
pub(crate) fn tied(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = apart("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// Fails unless the program is installed.
pub(crate) fn check_installed(program: &str, package: &str) -> Result<()> {
    let is_there = std::env::split_paths(&child::path()).any(|dir| dir.join(program).is_file());
    ensure!(is_there, "{program} is missing; install {package}. Nothing was changed");
    Ok(())
}

/// Sends all output of a program to a file in memory.
pub(crate) fn capture(command: &mut Command) -> io::Result<File> {
    let output = child::in_memory("")?;
    command.stdout(output.try_clone()?).stderr(output.try_clone()?);
    Ok(output)
}

/// What a program has printed so far. Does not move the position at which it writes.
pub(crate) fn printed(output: &File) -> io::Result<String> {
    use std::os::fd::AsRawFd;
    child::read_output(File::open(format!("/proc/self/fd/{}", output.as_raw_fd()))?)
}

/// The first lines of a program's output, for an error.
pub(crate) fn excerpt(printed: &str) -> String {
    let lines: Vec<_> =
        printed.lines().map(str::trim).filter(|line| !line.is_empty()).take(LINES_MAX).collect();
    lines.join("; ")
}

/// Runs a program to its end, and fails if it does. `watch` is called meanwhile, and can end the program with an error.
pub(crate) fn run(
    name: &str,
    command: &mut Command,
    watch: impl FnMut(Duration) -> io::Result<()>,
) -> Result<()> {
    let output = capture(command)?;
    let status =
        child::run(command, OnGivingUp::Kill, watch).with_context(|| format!("{name} has not finished"))?;
    ensure!(status.success(), "{name} has failed ({status}): {}", excerpt(&printed(&output)?));
    Ok(())
}
