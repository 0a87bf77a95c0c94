//! Runs a system tool that needs all of root's rights, such as LVM. A node in its sandbox has systemd start the tool.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use crate::child::{self, ChildOutput, OnGivingUp, in_memory, read_output};
use crate::random::random_id;
use crate::sandbox::{self, script_word};

/// The in-memory directory for the output and exit status of a tool that runs outside the sandbox.
const RUN_DIR: &str = "/run/blkrepl";
/// With `oneshot`, `systemd-run` returns only when the tool has exited. The other property keeps systemd from logging
/// each start and end.
const PROPERTIES: [&str; 2] = ["Type=oneshot", "LogLevelMax=warning"];

/// Runs a tool, and blocks until it exits. A tool that takes longer than `timeout` is not killed, because it may be in
/// the middle of a change: LVM would leave devices suspended.
///
/// # Errors
/// The tool is not found ([`io::ErrorKind::NotFound`]), or does not exit in time ([`io::ErrorKind::TimedOut`]).
pub fn ask(tool: &str, args: &[impl AsRef<OsStr>], timeout: Duration) -> io::Result<ChildOutput> {
    run(tool, Command::new(tool).args(args), &[], timeout)
}

/// As [`ask`], for any program. `tool` is a word for it, and its unit gets these further `properties`.
///
/// # Errors
/// As [`ask`].
pub fn run(
    tool: &str,
    command: &mut Command,
    properties: &[&str],
    timeout: Duration,
) -> io::Result<ChildOutput> {
    command.env("PATH", child::path()).env("LC_ALL", "C");
    if !sandbox::needs_systemd() {
        return wait(tool, command, timeout);
    }
    let name = format!("blkrepl-{tool}-{:016x}", random_id()? as u64);
    let dir = Path::new(RUN_DIR).join(&name);
    DirBuilder::new().mode(0o700).create(&dir)?;
    let output = outside(
        tool,
        command,
        &format!("{name}.service"),
        &[&PROPERTIES, properties].concat(),
        &dir,
        timeout,
    );
    let _in_memory_anyway = fs::remove_dir_all(&dir);
    output
}

fn wait(tool: &str, command: &mut Command, timeout: Duration) -> io::Result<ChildOutput> {
    let out = in_memory("")?;
    let err = in_memory("")?;
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(err.try_clone()?);
    let status = child::run(command, OnGivingUp::Leave, |age| child::check_timeout(tool, age, timeout))?;
    output(status, out, err)
}

fn outside(
    tool: &str,
    command: &Command,
    unit: &str,
    properties: &[&str],
    dir: &Path,
    timeout: Duration,
) -> io::Result<ChildOutput> {
    let [out, err, ended] = ["out", "err", "status"].map(|name| dir.join(name));
    let after =
        [b">", &script_word(&out)[..], b" 2>", &script_word(&err), b"\necho $? >", &script_word(&ended)];
    let script = sandbox::script("", command, &after.concat());
    let systemd = wait(tool, &mut sandbox::outside(unit, properties, dir, &script)?, timeout)?;
    match fs::read_to_string(ended).ok().and_then(|code| code.trim().parse::<u8>().ok()).map(i32::from) {
        None => Err(io::Error::other(format!("systemd has not run {tool}: {}", systemd.err.trim()))),
        Some(child::NOT_FOUND) => Err(io::ErrorKind::NotFound.into()),
        Some(code) => output(ExitStatus::from_raw(code << 8), File::open(out)?, File::open(err)?),
    }
}

fn output(status: ExitStatus, out: File, err: File) -> io::Result<ChildOutput> {
    let err = if status.success() { String::new() } else { read_output(err)? };
    Ok(ChildOutput { status, out: read_output(out)?, err })
}
