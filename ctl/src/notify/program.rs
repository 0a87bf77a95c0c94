//! Runs the program that delivers a message. Nothing is written to a disk, which may be what has failed.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};

/// How much of a program's standard error is kept.
const SAID_BYTES_MAX: usize = 300;

/// A file without a name.
pub(super) fn in_memory(content: &str) -> io::Result<File> {
    let file = File::from(memfd_create("notify", MemfdFlags::CLOEXEC)?);
    file.write_all_at(content.as_bytes(), 0)?;
    Ok(file)
}

/// Runs a program with this standard input. Blocks. After `limit` the program is killed, with its process group.
pub(super) fn run(command: &mut Command, input: &str, limit: Duration) -> io::Result<()> {
    let name = command.get_program().display().to_string();
    let (errors, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&errors, true)?;
    let spawned = command.stdin(in_memory(input)?).stderr(writer).current_dir("/").process_group(0).spawn();
    let mut child =
        spawned.map_err(|e| io::Error::other(format!("cannot run {name}: {e}; is it installed?")))?;
    let (end, mut said) = (Instant::now() + limit, Vec::new());
    while Instant::now() < end {
        let ended = child.try_wait()?;
        let _would_block = (&errors).take(1 << 20).read_to_end(&mut said);
        said.truncate(SAID_BYTES_MAX);
        match ended {
            None => std::thread::sleep(Duration::from_millis(10)),
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                let said = String::from_utf8_lossy(&said).replace(char::is_control, " ");
                return Err(io::Error::other(format!("{name} failed ({status}) {said}").trim_end()));
            }
        }
    }
    let _gone = kill_process_group(Pid::from_child(&child), Signal::KILL);
    // A disk that hangs keeps it until it answers.
    std::thread::spawn(move || child.wait());
    Err(io::Error::other(format!("{name} has not ended within {} s", limit.as_secs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_succeeds_fails_hangs_or_is_missing() {
        let long = Duration::from_secs(30);
        let sh = |script, limit| {
            run(Command::new("sh").args(["-c", script]), "in\n", limit).map_err(|e| e.to_string())
        };
        assert_eq!(sh("head -c 300000 /dev/zero >&2", long), Ok(()));
        assert_eq!(sh("cat >&2; exit 3", long).unwrap_err(), "sh failed (exit status: 3) in");
        assert!(sh("sleep 60", long / 300).unwrap_err().contains("has not ended"));
        let missing = run(&mut Command::new("blkrepl-no-such-tool"), "", long);
        assert!(missing.unwrap_err().to_string().contains("installed"));
    }
}
