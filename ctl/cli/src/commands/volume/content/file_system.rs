//! Makes, recognises and mounts the file system of a new volume.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result, bail};
use blkrepl_host::child::{self, NO_TIMEOUT};
use clap::ValueEnum;

use super::device::Device;
use blkrepl_host::tool;

/// The label of a file system until it is filled. XFS allows 12 characters.
pub(super) const UNFINISHED: &str = "blkrepl-fill";

/// Mounts the device `$1` of type `$0`, and keeps it as its working directory until its input ends. The mount is
/// detached at once, so the kernel unmounts the file system however this process ends.
const HOLD: &str = r#"dir=$(mktemp -d) || exit
    mount -t "$0" -o nodev,nosuid "$1" "$dir" && cd "$dir" && umount -l "$dir"; code=$?
    rmdir "$dir"; [ $code = 0 ] || exit $code
    echo; read -r _"#;

/// The file systems that `volume create` makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Below this size, `mkfs.ext4` leaves the journal out, and `mkfs.xfs` refuses.
    pub(super) fn size_min(self) -> u64 {
        match self {
            Self::Ext4 => 8 << 20,
            Self::Xfs => 300 << 20,
        }
    }

    /// The package of its tools, the command that makes it, and the command that clears its label. The volume is new,
    /// so nothing has to be discarded.
    fn tools(self) -> (&'static str, [&'static str; 4], [&'static str; 3]) {
        match self {
            Self::Ext4 => ("e2fsprogs", ["mkfs.ext4", "-q", "-F", "-Enodiscard"], ["tune2fs", "-L", ""]),
            Self::Xfs => ("xfsprogs", ["mkfs.xfs", "-q", "-f", "-K"], ["xfs_admin", "-L", "--"]),
        }
    }

    pub(super) fn check_tools(self) -> Result<()> {
        let (package, [make, ..], [relabel, ..]) = self.tools();
        [make, relabel].iter().try_for_each(|program| Ok(tool::check_installed(program, package)?))
    }

    /// Formats the device, whatever it holds.
    pub(super) fn make(self, device: &Device, label: Option<&str>) -> Result<()> {
        let mut words = self.tools().1.to_vec();
        words.extend(label.into_iter().flat_map(|label| ["-L", label]));
        run_on(device, &words)
    }

    pub(super) fn clear_label(self, device: &Device) -> Result<()> {
        run_on(device, &self.tools().2)
    }
}

fn run_on(device: &Device, words: &[&str]) -> Result<()> {
    device.wait_unused()?;
    Ok(tool::run(words[0], tool::apart(words[0]).args(&words[1..]).arg(device.node()), |_| Ok(()))?)
}

/// The signature on a device.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Probed {
    Nothing,
    /// A file system with the label [`UNFINISHED`].
    Unfinished(FileSystem),
    /// Anything else, in words.
    Other(String),
}

pub(super) fn probe(device: &Path) -> Result<Probed> {
    let args = ["-p".as_ref(), "-o".as_ref(), "export".as_ref(), device.as_os_str()];
    let said = child::ask("blkid", &args, NO_TIMEOUT).context("cannot run blkid")?;
    let value = |key: &str| said.out.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    let kind = value("TYPE").or_else(|| value("PTTYPE"));
    Ok(match (said.status.code(), kind) {
        (Some(2), _) if said.err.is_empty() => Probed::Nothing,
        (Some(0), Some(kind)) => match FileSystem::from_str(kind, false) {
            Ok(kind) if value("LABEL") == Some(UNFINISHED) => Probed::Unfinished(kind),
            _ => Probed::Other(kind.into()),
        },
        _ => Probed::Other(format!("something that blkid cannot tell ({})", tool::excerpt(&said.err))),
    })
}

/// A file system that is mounted for this command alone. Dropping it unmounts the file system.
pub(super) struct Mounted(Child);

impl Mounted {
    pub(super) fn new(device: &Device, kind: FileSystem) -> Result<Self> {
        device.wait_unused()?;
        let device = device.node();
        let mut command = tool::apart("sh");
        let errors = tool::capture(&mut command)?;
        command.args(["-c", HOLD, kind.word()]).arg(device).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = Self(command.spawn().context("cannot run sh")?);
        if holder.0.stdout.as_mut().is_none_or(|said| said.read_exact(&mut [0]).is_err()) {
            bail!("cannot mount {}: {}", device.display(), tool::excerpt(&tool::printed(&errors)?));
        }
        Ok(holder)
    }

    /// A path of the file system's root.
    pub(super) fn root(&self) -> PathBuf {
        format!("/proc/{}/cwd/.", self.0.id()).into()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _has_ended = self.0.wait();
    }
}
