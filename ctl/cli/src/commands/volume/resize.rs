//! `blkrepl volume resize`.

use blkrepl_api::request;
use blkrepl_api::size::parse_volume_size;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Enlarge a volume, also while it is in use.
///
/// No data is copied. A volume cannot shrink.
///
/// A size with a plus sign is added at each run. After an interruption, check the size before you repeat the command.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Enlarge the volume 'data' to 20 GiB", "blkrepl volume resize data --size 20GiB"),
    ("Add 10 GiB to it", "blkrepl volume resize data --size +10GiB"),
]))]
pub(crate) struct VolumeResizeArgs {
    /// Name of the volume.
    volume: String,
    /// The new size, such as 20GiB, or with a plus sign the size to add, such as +10GiB. If the replicas are on disks,
    /// enlarge the disk on every node first.
    #[arg(long, value_parser = parse_new_size)]
    size: NewSize,
}

impl VolumeResizeArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let size = match self.size {
            NewSize::To(size) => size,
            NewSize::By(more) => {
                invocation.catch_up_or_fail()?;
                invocation.volume_by_name_or_id(&self.volume)?.size.saturating_add(more)
            }
        };
        invocation.change_volume(
            &self.volume,
            &request::VolumeResize { volume: self.volume.clone(), size, unfinished: None },
        )
    }
}

/// The size that a volume grows to, or by, in bytes.
#[derive(Clone, Copy, Debug)]
enum NewSize {
    To(u64),
    By(u64),
}

fn parse_new_size(text: &str) -> anyhow::Result<NewSize> {
    match text.trim().strip_prefix('+') {
        Some(more) => Ok(NewSize::By(parse_volume_size(more)?)),
        None => Ok(NewSize::To(parse_volume_size(text)?)),
    }
}
