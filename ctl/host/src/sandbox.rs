//! How a node starts programs when its unit confines it (docs/reference/sandbox.md).
//!
//! Helper tools stay in the sandbox, and cannot use io_uring. A program that needs all of root's rights is started by
//! systemd, as a unit of its own. Without the sandbox every program is a plain child.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{fs, io};

use crate::{child, kernel};

/// The systemd unit sets this environment variable to `systemd`, to tell the node that it runs in the sandbox.
const VARIABLE: &str = "BLKREPL_SANDBOX";
/// Environment variables that describe the node's own unit. A program outside the sandbox does not inherit them.
const UNIT_VARIABLES: [&str; 6] =
    [VARIABLE, "INVOCATION_ID", "JOURNAL_STREAM", "NOTIFY_SOCKET", "SYSTEMD_EXEC_PID", "RUNTIME_DIRECTORY"];
/// Properties of a unit outside the sandbox. Like a plain child process, the unit keeps running during a shutdown, and
/// processes that it leaves behind are not killed.
const PROPERTIES: [&str; 5] = [
    "DefaultDependencies=no",
    "IgnoreOnIsolate=yes",
    "RefuseManualStop=yes",
    "KillMode=process",
    "SyslogIdentifier=blkrepl",
];

/// Whether this process runs in the sandbox of its systemd unit.
pub fn is_on() -> bool {
    std::env::var_os(VARIABLE).is_some_and(|value| value == "systemd")
}

/// Whether a program that needs root's full rights must be started through systemd. That is so in the sandbox, but only
/// if this process is root: systemd refuses other users.
pub fn needs_systemd() -> bool {
    is_on() && rustix::process::geteuid().is_root()
}

/// Starts a program as a child. In the sandbox it cannot use io_uring.
///
/// # Errors
/// The program cannot be started.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    if !is_on() {
        return command.spawn();
    }
    // Start the child from a temporary thread that denies itself io_uring: the child inherits that thread's seccomp
    // filter. Installing the filter in a hook before `exec` would need a fork, which copies the node's buffers.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            // Ignore a failure: on a kernel without seccomp, the systemd unit has no filter for io_uring to bypass.
            let _unfiltered = kernel::deny_io_uring();
            command.spawn()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Quotes a word for `/bin/sh`.
pub fn script_word(word: impl AsRef<OsStr>) -> Vec<u8> {
    let parts: Vec<&[u8]> = word.as_ref().as_bytes().split(|byte| *byte == b'\'').collect();
    [b"'", &parts.join(&br"'\''"[..])[..], b"'"].concat()
}

/// Builds a shell script that exports the environment for `command`, and then runs the line `BEFORE COMMAND AFTER`. The
/// command is quoted; `before` and `after` are inserted as shell syntax.
pub fn script(before: &str, command: &Command, after: &[u8]) -> Vec<u8> {
    let is_name = |name: &OsStr| {
        let name = name.as_bytes();
        name.first().is_some_and(|first| !first.is_ascii_digit())
            && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
    };
    let inherited = std::env::vars_os().filter(|(name, _)| UNIT_VARIABLES.iter().all(|own| name != own));
    let given = command.get_envs().filter_map(|(name, value)| Some((name.into(), value?.into())));
    let mut script = Vec::new();
    for (name, value) in inherited.chain(given).filter(|(name, _)| is_name(name)) {
        script.extend([b"export ", name.as_bytes(), b"=", &script_word(value), b"\n"].concat());
    }
    let words = [command.get_program()].into_iter().chain(command.get_args()).map(script_word);
    let words: Vec<_> = [before.into()].into_iter().chain(words).chain([after.into()]).collect();
    script.extend(words.join(&b' '));
    script
}

/// Builds a `systemd-run` command that runs `script` outside the sandbox, as a transient unit named `unit`.
///
/// Every user can read a unit's command line, so the script goes into `dir`. That directory must be accessible only to
/// its owner.
///
/// # Errors
/// The script cannot be written.
pub fn outside(unit: &str, properties: &[&str], dir: &Path, script: &[u8]) -> io::Result<Command> {
    let file = dir.join("start.sh");
    let new = dir.join("start.sh.new");
    fs::write(&new, script).and_then(|()| fs::rename(&new, &file))?;
    // `--wait` and `--pipe` would need D-Bus, which a server may lack.
    let mut command = Command::new("systemd-run");
    command.env("PATH", child::path()).stdin(Stdio::null()).stdout(Stdio::null());
    command.args(["--quiet", "--collect", "--unit", unit, "--description", unit]);
    command.args(PROPERTIES.iter().chain(properties).flat_map(|property| ["--property", property]));
    command.arg("/bin/sh").arg(file);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_script_passes_on_arguments_and_variables_as_they_are(
            bytes in vec(prop_oneof![1..=255u8, prop::sample::select(&b"'\"\\$`\n ;"[..])], 0..40),
        ) {
            let word = std::ffi::OsString::from_vec(bytes.clone());
            let mut command = Command::new("sh");
            command.args(["-c", r#"printf %s "$0" "$WORD""#]).arg(&word).env("WORD", &word).env("no-name", "x");
            let script = script("exec", &command, b"");
            let said = Command::new("sh").arg("-c").arg(OsStr::from_bytes(&script)).output().unwrap();
            prop_assert_eq!(said.stdout, bytes.repeat(2));
        }
    }
}
