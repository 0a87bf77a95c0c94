//! `volume create --fs` and `--from-dir`: gives a new volume a file system, and fills it.
//!
//! The command does this itself, as a client of the volume: the node's sandbox allows no mount.
//!
//! ```text
//! source        the directory that is copied: its size, its users, and whether it has changed
//! device        the volume as a block device, for the time of the command
//! file_system   makes and mounts the file system
//! copy          copies the directory
//! ```
//!
//! A command that was cut short can be repeated, because the volume itself shows how far it came. It holds only zeroes,
//! or a file system with the label [`UNFINISHED`] and nothing in it but the unfinished copy. Any other existing volume
//! is never formatted.

mod copy;
mod device;
mod file_system;
mod source;

use std::path::PathBuf;

use anyhow::{Context, Result};
use blkrepl_api::request::VolumeCreate;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::{
    Done, NodeKind, Refusal, RefusalKind, SharingWord, StatusView, VolumeView, render, request,
};
use blkrepl_cluster::Level;
use blkrepl_cluster::fill::Fill;
use blkrepl_host::args::path;
use blkrepl_host::config;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{create_volume, done_with, member_id};
use clap::Args;

use self::device::Device;
use self::file_system::{FileSystem, Mounted, Probed, UNFINISHED};
use self::source::Source;
use crate::run::{Invocation, OwnJob};

/// The flags that say what a new volume holds.
#[derive(Debug, Args)]
pub(super) struct ContentArgs {
    /// Make a file system on the volume. This needs root, on a data node.
    #[arg(long, value_enum, value_name = "TYPE", conflicts_with = "adopt")]
    fs: Option<FileSystem>,
    /// Copy this directory into the new file system, which is ext4 unless --fs says otherwise. No program may use the
    /// directory meanwhile. It stays as it is.
    #[arg(long, value_name = "DIR", value_parser = path(), conflicts_with = "adopt")]
    from_dir: Option<PathBuf>,
}

impl ContentArgs {
    /// The file system to make, if any.
    fn kind(&self) -> Option<FileSystem> {
        self.fs.or_else(|| self.from_dir.as_ref().map(|_| FileSystem::Ext4))
    }

    /// Creates the volume, gives it its content, and prints the result.
    pub(super) fn run(&self, invocation: &Invocation, wanted: &VolumeCreate) -> Result<()> {
        let done = match self.kind() {
            Some(kind) => self.with_file_system(invocation, wanted, kind)?,
            None => create_volume(invocation, wanted)?,
        };
        invocation.print(&done, || render::done(&done))
    }

    /// What the cluster records of a finished volume, so that `--if-missing` knows it again.
    fn record(&self, kind: FileSystem) -> Fill {
        let copy = self.from_dir.as_ref().map(|dir| format!(" with a copy of {}", dir.display()));
        let what = format!("a file system of the type {}{}", kind.word(), copy.unwrap_or_default());
        Fill { is_finished: true, ..Fill::new(member_id(PointId(0), &what), what) }
    }

    fn with_file_system(
        &self,
        invocation: &Invocation,
        wanted: &VolumeCreate,
        kind: FileSystem,
    ) -> Result<Done> {
        let name = wanted.volume.as_str();
        let record = self.record(kind);
        check_wish(wanted, kind)?;
        invocation.catch_up();
        let status = invocation.status()?;
        let is_same = |volume: &&VolumeView| {
            volume.name == name && volume.fill.as_ref().is_some_and(|fill| fill.source == record.source)
        };
        if let Some(volume) = status.volumes.iter().find(is_same)
            && wanted.if_missing
        {
            wanted.check_same(volume)?;
            return Ok(done_with(
                volume,
                format!("volume {name} exists already, and began as {}", record.what),
            ));
        }
        let source = self.from_dir.as_deref().map(Source::survey).transpose()?;
        source.iter().try_for_each(|source| source.check_fits(wanted.size))?;
        let existing = existing(&status, wanted)?;
        let config = invocation.ask(&request::ConfigFile {})?;
        // `blkrepl map` reads that file, too.
        config::load(&config)?;
        kind.check_tools()?;
        device::check_machine()?;
        let mut done = match existing {
            None => create_volume(invocation, &VolumeCreate { if_missing: false, ..wanted.clone() })?,
            Some(volume) => done_with(volume, format!("volume {name} existed already, and held no data")),
        };
        // From here on, a signal ends the command only where a repetition can go on.
        let job = OwnJob::new(invocation)?;
        let unfinished = |error: anyhow::Error| {
            let kind = error.downcast_ref::<Refusal>().map_or(RefusalKind::Failed, |refusal| refusal.kind);
            kind.with(format!(
                "volume {name} exists, but is not finished: {error:#}. Repeat the command to finish it, or remove it \
                 with `blkrepl volume delete {name}`"
            ))
        };
        let device = Device::map(name, &config).map_err(|error| match existing {
            None => unfinished(error),
            Some(_) => RefusalKind::Exists.with(format!("a volume named '{name}' exists, and {error:#}")),
        })?;
        check_blank(&device, name, existing.is_none(), job.interrupt())?;
        if let Some(dir) = &self.from_dir {
            let command = format!("volume create {name} --from-dir {}", dir.display());
            job.tell("copies the files");
            job.begin(request::JobBegin { command, fills: vec![name.into()], ..Default::default() });
        }
        job.end(
            fill(&device, kind, source.as_ref(), job.interrupt()).map_err(|error| unfinished(error).into()),
        )?;
        let what = source.as_ref().map_or_else(|| "is empty".into(), Source::summary);
        done.text += &format!("\nits {} file system {what}", kind.word());
        device.unmap().with_context(|| format!("volume {name} is finished, but still mapped"))?;
        if status.feature_level >= Level::SPECS.into() {
            let volume = name.into();
            let id = invocation.volume(name)?.id;
            invocation.ask(&request::VolumeFill {
                volume,
                id,
                unfinished: None,
                fill: Some(record),
                fill_bytes: None,
            })?;
        }
        Ok(done)
    }
}

fn check_wish(wanted: &VolumeCreate, kind: FileSystem) -> Result<(), Refusal> {
    let word = kind.word();
    let least = kind.size_min();
    if wanted.spec.options.sharing == Some(SharingWord::Shared) {
        return Err(Refusal::invalid(format!(
            "{word} is destroyed if several hosts share it; leave --sharing out"
        )));
    }
    if wanted.size < least {
        return Err(Refusal::invalid(format!("{word} needs a volume of at least {}", bytes(least))));
    }
    Ok(())
}

/// The volume, if an earlier run of the command may have created it. Fails if it cannot be that volume.
fn existing<'s>(status: &'s StatusView, wanted: &VolumeCreate) -> Result<Option<&'s VolumeView>, Refusal> {
    let name = wanted.volume.as_str();
    let asked = &status.asked;
    if status.nodes.iter().any(|node| node.name == *asked && node.kind == NodeKind::Witness) {
        return Err(Refusal::invalid(format!("{asked} is a witness; --fs and --from-dir need a data node")));
    }
    let Some(volume) = status.volumes.iter().find(|volume| volume.name == name) else { return Ok(None) };
    let service = status.services.iter().find(|service| {
        service.node.is_some()
            && service.spec.iter().flat_map(|spec| &spec.volumes).any(|used| used.name == name)
    });
    let why = match (service, volume.attached.as_ref().filter(|host| *host != asked)) {
        (Some(service), _) => format!("service {} uses it", service.name),
        (_, Some(host)) => format!("{host} uses it"),
        _ if volume.options.sharing == SharingWord::Shared => "it is shared".into(),
        _ if volume.size != wanted.size => format!("it has {}", bytes(volume.size)),
        _ if let Some(why) = volume.unfinished() => return Err(RefusalKind::Exists.with(why.text)),
        _ => return wanted.check_same(volume).map(|()| Some(volume)),
    };
    Err(RefusalKind::Exists.with(format!("a volume named '{name}' exists, and {why}; choose another name")))
}

/// Fails unless the volume may be formatted. A volume that `is_new` may have the remains of whatever was on its disk.
fn check_blank(device: &Device, name: &str, is_new: bool, interrupt: &Interrupt) -> Result<()> {
    let holds = match file_system::probe(device.node())? {
        Probed::Nothing if is_new || device.is_zeroed(interrupt)? => return Ok(()),
        Probed::Nothing => "data".into(),
        Probed::Unfinished(kind) => match Mounted::new(device, kind).and_then(copy::has_other_files) {
            Ok(false) => return Ok(()),
            Ok(true) => format!("files in a file system with the label {UNFINISHED}"),
            Err(error) => format!("a file system that cannot be examined ({error:#})"),
        },
        Probed::Other(what) => what,
    };
    let text = format!(
        "volume {name} exists and holds {holds}, so it was not formatted. Choose another name, or give the content up \
         with `blkrepl volume delete {name}`"
    );
    Err(RefusalKind::Exists.with(text).into())
}

fn fill(device: &Device, kind: FileSystem, source: Option<&Source>, interrupt: &Interrupt) -> Result<()> {
    kind.make(device, source.map(|_| UNFINISHED))?;
    if let Some(source) = source {
        copy::copy(source, Mounted::new(device, kind)?, interrupt)?;
        kind.clear_label(device)?;
    }
    device.flush()
}
