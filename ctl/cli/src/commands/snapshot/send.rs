//! `blkrepl snapshot send`.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{PointId, PointName, PointView, VolumeSnapshots};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_host::args::local_path;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_stream::{Base, Encoder, Header};
use blkrepl_transfer::{PointReader, Progress, points_of, stream_id};
use clap::{Args, ValueHint};
use serde::Serialize;
use tempfile::TempPath;

use crate::help::examples;
use crate::run::Invocation;

/// The stream is written in pieces of at least this many bytes.
const WRITE_LEN_MIN: usize = 256 << 10;

/// Write a snapshot, or its changes since an older one, as a stream.
///
/// `blkrepl snapshot receive` reads the stream, in this cluster or in another. The stream is compressed and has
/// checksums, but is not encrypted. The volume may be in use, and its primary may change meanwhile.
///
/// The command reads the node's config file. It fails when the volume has had no primary for 90 s.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Write a whole snapshot to a file", "blkrepl snapshot send vol0@monday --to monday.stream"),
    ("Write only what has changed since", "blkrepl snapshot send vol0@tuesday --since monday --to tuesday.stream"),
]))]
pub(crate) struct SnapshotSendArgs {
    /// The snapshot, such as db@tuesday.
    #[arg(value_name = "VOLUME@NAME")]
    point: PointName,
    /// Send only the changes since this older snapshot or bookmark of the volume.
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Other)]
    since: Option<String>,
    /// The file to create. It gets its name when it is complete [default: standard output].
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    to: Option<PathBuf>,
}

/// The result, as `--json` prints it.
#[derive(Serialize)]
struct Sent<'a> {
    volume: &'a str,
    name: &'a str,
    id: PointId,
    since: Option<&'a str>,
    data_bytes: u64,
    stream_bytes: u64,
}

impl SnapshotSendArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let volume = self.point.only_volume()?;
        let points = points_of(invocation, volume)?;
        let view = invocation.volume(volume)?;
        let point = points.snapshot(&self.point.name)?;
        let since = self.since.as_deref().map(|since| older(&points, since, point)).transpose()?;
        let mut output = Output::open(self.to.as_deref().filter(|to| *to != Path::new("-")))?;
        // Only a file has to be cleaned up. A signal must end a write to a full pipe at once.
        let interrupt = match output.unnamed {
            Some(_) => Interrupt::install().context("cannot handle signals")?,
            None => Interrupt::default(),
        };
        let reader = PointReader::open(invocation, volume, point, since, &interrupt)?;
        let base = since.map(|since| Base { id: stream_id(&view, since), name: since.name.clone() });
        let header = Header {
            id: stream_id(&view, point),
            name: point.name.clone(),
            time: point.time,
            size: point.size,
            base,
        };
        let mut buffer = Vec::new();
        let mut progress = Progress::new(format!("sending {}", self.point), point.size);
        let mut encoder = Encoder::new(&header, &mut buffer)?;
        // The receiver can judge the header while the first changes are still being searched for.
        output.write(&mut buffer)?;
        reader.copy(&mut progress, |run| {
            encoder.run(&run, &mut buffer)?;
            if buffer.len() >= WRITE_LEN_MIN { output.write(&mut buffer) } else { Ok(()) }
        })?;
        encoder.finish(&mut buffer)?;
        output.write(&mut buffer)?;
        let stream_bytes = output.written;
        let is_file = output.unnamed.is_some();
        output.complete()?;
        let since = since.map(|since| since.name.as_str());
        console::err(format_args!(
            "sent {}{}: {}, as a stream of {}",
            self.point,
            since.map_or_else(String::new, |since| format!(" since {since}")),
            progress.summary(),
            bytes(stream_bytes)
        ));
        if !(invocation.json && is_file) {
            return Ok(());
        }
        let data_bytes = progress.data_bytes();
        invocation.print(
            &Sent { volume, name: &point.name, id: header.id, since, data_bytes, stream_bytes },
            String::new,
        )
    }
}

/// The point that `--since` names, as `mon`, `@mon` or `db@mon`.
fn older<'p>(points: &'p VolumeSnapshots, since: &str, newer: &PointView) -> Result<&'p PointView, Refusal> {
    let volume = &points.volume;
    let name = match since.split_once('@') {
        None => since,
        Some((of, name)) if of.is_empty() || of == volume => name,
        Some(_) => return Err(Refusal::invalid(format!("--since takes a snapshot or bookmark of {volume}"))),
    };
    let older = points.point(name)?;
    if points.points.iter().take_while(|point| point.id != newer.id).any(|point| point.id == older.id) {
        return Ok(older);
    }
    Err(Refusal::invalid(format!(
        "{volume}@{name} is not older than {volume}@{}; `blkrepl snapshot list {volume}` shows the order",
        newer.name
    )))
}

/// Where the stream goes.
struct Output {
    file: File,
    label: String,
    /// For a new file: its path while it is incomplete, and its path afterwards.
    unnamed: Option<(TempPath, PathBuf)>,
    written: u64,
}

fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl Output {
    fn open(to: Option<&Path>) -> Result<Self> {
        let label = to.map_or_else(|| "standard output".into(), |to| to.display().to_string());
        let unwritable = || format!("cannot write to {label}");
        let (file, unnamed) = match to.map(|to| (to, fs::metadata(to))) {
            None => (File::from(io::stdout().as_fd().try_clone_to_owned().with_context(unwritable)?), None),
            Some((to, Ok(found))) if found.file_type().is_fifo() || found.file_type().is_char_device() => {
                (File::options().write(true).open(to).with_context(unwritable)?, None)
            }
            Some((to, _)) if to.is_symlink() || to.exists() => {
                return Err(RefusalKind::Exists.with(format!("{label} exists; name a new file")).into());
            }
            Some((to, _)) => {
                let mut builder = tempfile::Builder::new();
                let made = builder.prefix(".blkrepl-unfinished-").tempfile_in(dir_of(to));
                let (file, path) = made.with_context(unwritable)?.into_parts();
                (file, Some((path, to.to_owned())))
            }
        };
        if file.is_terminal() {
            let text =
                "a stream is not for a terminal; give --to FILE, or pipe it into `blkrepl snapshot receive`";
            return Err(Refusal::invalid(text).into());
        }
        Ok(Self { file, label, unnamed, written: 0 })
    }

    /// Writes the buffer, and empties it.
    fn write(&mut self, buffer: &mut Vec<u8>) -> Result<()> {
        self.file.write_all(buffer).map_err(|error| match error.kind() {
            // As an I/O error, this would end the command with success, as it does after `| head`.
            io::ErrorKind::BrokenPipe => anyhow!("the reader of the stream has ended before the stream did"),
            _ => anyhow::Error::new(error).context(format!("cannot write to {}", self.label)),
        })?;
        self.written += buffer.len() as u64;
        buffer.clear();
        Ok(())
    }

    /// Makes a new file durable, and gives it its name.
    fn complete(self) -> Result<()> {
        let Some((path, to)) = self.unnamed else { return Ok(()) };
        let named = self.file.sync_all().and_then(|()| Ok(path.persist_noclobber(&to)?));
        let synced = named.and_then(|()| File::open(dir_of(&to))?.sync_all());
        synced.with_context(|| format!("cannot write to {}", self.label))
    }
}
