//! Runs `blkrepl map` and `blkrepl unmap` for another program, and reads their JSON.

use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::Builder;
use std::time::Duration;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_host::child::{self, OnGivingUp};
use blkrepl_host::{console, tool};
use serde::{Deserialize, Serialize};

use crate::map::Announcement;
use crate::older;

/// Runs a keeper, and starts it again if a signal has killed it. The device keeps working meanwhile.
const KEEP: &str = r#""$@"; while [ $? -gt 128 ]; do sleep 0.2; "$@"; done; exit 1"#;

/// One thing that a keeper has said. A watcher keeps the last one in a file, so variants are only added.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Said {
    /// The volume is mapped as this device.
    Device(PathBuf),
    /// A line of its log.
    Log(String),
    /// It cannot map the volume, and has ended. This comes after all lines of its log.
    Failure(Refusal),
}

impl Said {
    /// Passes it on to this process's log. A failure is in the keeper's log already.
    pub fn log(&self, volume: &str) {
        match self {
            Self::Device(device) => console::err(Announcement::of(volume, device.clone())),
            Self::Log(line) => console::err(line),
            Self::Failure(_) => {}
        }
    }
}

/// What a command prints with `--json`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Printed {
    Done { device: PathBuf },
    Refused { error: Refusal },
}

/// A `blkrepl map` process. Dropping this value kills the process, and leaves its device.
#[derive(Debug)]
pub struct KeeperChild(Child);

impl KeeperChild {
    /// Starts a keeper with `blkrepl`, which is the program without arguments. The receiver gets what the keeper says,
    /// until the keeper has ended.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(
        mut blkrepl: Command,
        volume: &str,
        options: &[String],
    ) -> io::Result<(Self, Receiver<Said>)> {
        blkrepl.args(["map", volume]).args(options).arg("--json");
        let mut keeper = Self(blkrepl.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?);
        let results = keeper.0.stdout.take().expect("it is piped");
        let log = keeper.0.stderr.take().expect("it is piped");
        let (tell, said) = mpsc::channel();
        let tell_log = tell.clone();
        let logging =
            Builder::new().spawn(move || lines(log).for_each(|line| _ = tell_log.send(Said::Log(line))))?;
        Builder::new().spawn(move || {
            let failure = read_results(results, &tell);
            if let (Ok(()), Some(failure)) = (logging.join(), failure) {
                let _may_not_listen = tell.send(Said::Failure(failure));
            }
        })?;
        Ok((keeper, said))
    }

    /// True if the process has ended.
    pub fn has_ended(&mut self) -> io::Result<bool> {
        Ok(self.0.try_wait()?.is_some())
    }
}

impl Drop for KeeperChild {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Reads on after a line that is no UTF-8, because a keeper whose pipe is full would stop.
fn lines(output: impl Read) -> impl Iterator<Item = String> {
    BufReader::new(output)
        .split(b'\n')
        .map_while(Result::ok)
        .map(|line| String::from_utf8_lossy(&line).into_owned())
}

/// Tells of the device as soon as the keeper has printed it. Returns the keeper's failure at the end of its output.
fn read_results(output: impl Read, tell: &Sender<Said>) -> Option<Refusal> {
    let mut json = String::new();
    let mut failure = None;
    for line in lines(output) {
        json += &line;
        let older = || Some(Printed::Done { device: older::announced_device(&line)? });
        match serde_json::from_slice(json.as_bytes()).ok().or_else(older) {
            Some(Printed::Done { device }) => _ = tell.send(Said::Device(device)),
            Some(Printed::Refused { error }) => failure = Some(error),
            None => continue,
        }
        json.clear();
    }
    failure
}

/// The command line of a keeper that outlives its parent and a kill. Its parent finds the device in sysfs.
#[must_use]
pub fn lasting_keeper<'a>(program: &'a str, volume: &'a str, options: &[&'a str]) -> Vec<&'a str> {
    [&["sh", "-c", KEEP, "sh", program, "map", volume], options].concat()
}

/// Removes the device of a volume, if it has one. `blkrepl` is the program without arguments. With `force`, the
/// device's users get errors, and unwritten data is lost.
///
/// # Errors
/// The device is in use, or the command has not ended within `timeout`.
pub fn unmap(mut blkrepl: Command, volume: &str, force: bool, timeout: Duration) -> io::Result<()> {
    const NAME: &str = "blkrepl unmap";
    let results = child::in_memory("")?;
    let log = child::in_memory("")?;
    blkrepl.args(["unmap", volume]).args(force.then_some("--force")).arg("--json");
    blkrepl.stdout(results.try_clone()?).stderr(log.try_clone()?);
    let status = child::run(&mut blkrepl, OnGivingUp::Kill, |age| child::check_timeout(NAME, age, timeout))?;
    if status.success() {
        return Ok(());
    }
    match serde_json::from_slice(tool::printed(&results)?.as_bytes()) {
        Ok(Printed::Refused { error })
            if error.kind == RefusalKind::NotFound || older::is_not_mapped(&error) =>
        {
            Ok(())
        }
        Ok(Printed::Refused { error }) => Err(io::Error::other(error)),
        _ => Err(io::Error::other(format!(
            "{NAME} has failed ({status}): {}",
            tool::excerpt(&tool::printed(&log)?)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that runs this script in place of `blkrepl`.
    fn playing(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script, "sh"]);
        command
    }

    fn said_by(script: &str) -> Vec<Said> {
        let (_keeper, said) = KeeperChild::start(playing(script), "db", &["--read-only".into()]).unwrap();
        said.into_iter().collect()
    }

    #[test]
    fn the_device_is_read_from_a_keeper_of_this_release_or_of_an_earlier_one() {
        let json = serde_json::to_string_pretty(&Announcement::of("db", "/dev/nbd3".into())).unwrap();
        for printed in [&json, "volume db is mapped as /dev/nbd3"] {
            let script = format!("[ \"$*\" = 'map db --read-only --json' ] && echo '{printed}'");
            assert_eq!(said_by(&script), [Said::Device("/dev/nbd3".into())]);
        }
    }

    #[test]
    fn a_failure_comes_after_the_log_and_no_line_of_the_log_is_a_device() {
        let line = "volume db is mapped as /dev/nbd2 already";
        let script =
            format!(r#"echo '{{"error": {{"kind": "in_use", "text": "no"}}}}'; exec >&-; echo {line} >&2"#);
        assert_eq!(said_by(&script), [Said::Log(line.into()), Said::Failure(RefusalKind::InUse.with("no"))]);
    }

    #[test]
    fn a_volume_without_a_device_counts_as_unmapped() {
        let after = |kind: &str, text: &str| {
            let script = format!(r#"echo '{{"error": {{"kind": "{kind}", "text": "{text}"}}}}'; exit 1"#);
            unmap(playing(&script), "db", false, child::NO_TIMEOUT).map_err(|error| error.to_string())
        };
        assert_eq!(after("not_found", "other words"), Ok(()));
        assert_eq!(after("failed", "db is not mapped on this machine; nothing is"), Ok(()));
        assert_eq!(after("failed", "it is in use"), Err("it is in use".into()));
        let crashed =
            unmap(playing("echo last words >&2; exit 9"), "db", true, child::NO_TIMEOUT).unwrap_err();
        assert!(crashed.to_string().ends_with("last words"), "{crashed}");
    }
}
