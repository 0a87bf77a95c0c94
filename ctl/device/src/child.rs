//! A keeper as the child of another program, which learns the device from the keeper's output.

use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::process::Child;

use blkrepl_host::{console, tool};

/// One line of a keeper's output.
#[derive(Debug)]
pub enum Said {
    /// The volume is mapped as this device.
    Device(PathBuf),
    /// A line of the log, or an error.
    Other(String),
}

/// What a keeper prints in front of its device.
pub(crate) fn announcement(volume: &str) -> String {
    format!("volume {volume} is mapped as ")
}

/// Starts `program map`, which ends with the calling thread. Its lines are also passed on to this process's log.
///
/// # Errors
/// The program cannot be started.
pub fn start(
    program: &str,
    volume: &str,
    options: &[String],
) -> io::Result<(Child, impl Iterator<Item = Said> + use<>)> {
    let (output, input) = io::pipe()?;
    let announcement = announcement(volume);
    let child = tool::tied(program)
        .args(["map", volume])
        .args(options)
        .stdout(input.try_clone()?)
        .stderr(input)
        .spawn()?;
    let lines = BufReader::new(output).lines().map_while(Result::ok).inspect(|line| console::err(line));
    let said = lines.map(move |line| match line.strip_prefix(&announcement) {
        Some(device) => Said::Device(device.into()),
        None => Said::Other(line),
    });
    Ok((child, said))
}
