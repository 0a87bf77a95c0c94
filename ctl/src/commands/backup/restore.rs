//! `blkrepl restore`.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use blkrepl_api::overview::words::span;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{PointId, parse_volumes};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_host::args::path;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{NewVolume, Progress, VolumeWriter, member_id};
use clap::{Args, ValueHint};
use serde::Serialize;

use super::take::Names;
use super::view::ImageView;
use super::when::{self, Until};
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::Invocation;
use blkrepl_backup::read::{data_bytes, read_whole};
use blkrepl_backup::{Backup, Directory, Image, Manifest, qemu};

/// Create volumes from a backup, in this cluster or in a new one.
///
/// No volume with data is changed. A new volume admits clients only when its content is whole and has the hash of the
/// backup. The command takes the flags of `volume create`, and needs `qemu-img` and `qemu-nbd`.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Restore the newest backup as the volume 'copy'", "blkrepl restore --from /mnt/backup/vol0 --as copy"),
    (
        "Restore two volumes from the last backup of a day",
        "blkrepl restore --from /mnt/backup/shop --volume vol0,data --at yesterday --as vol0-old,data-old",
    ),
]))]
pub(crate) struct RestoreArgs {
    /// The directory of the backups.
    #[arg(long, value_name = "DIR", value_parser = path())]
    from: PathBuf,
    /// The volumes to restore, separated by commas, as the backup names them. They come from one backup [default: all
    /// volumes of the directory, in the order of `backup list`].
    #[arg(long, value_name = "VOLUMES", value_parser = parse_volumes)]
    volume: Option<Names>,
    /// Take the newest backup up to this time, such as yesterday, 2026-03-01, '2026-03-01 02:00' or '2h ago'. A day
    /// counts to its end. Times are in UTC, unless they end with an offset such as +01:00 [default: the newest backup].
    #[arg(long, value_name = "TIME")]
    at: Option<Until>,
    /// Names of the new volumes, separated by commas: one for each restored volume.
    #[arg(long = "as", value_name = "NAMES", value_parser = parse_volumes, value_hint = ValueHint::Other)]
    names: Names,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Print which backup would be restored, check each new volume, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// The result, as `--json` prints it.
#[derive(Serialize)]
struct Restored {
    id: PointId,
    time: u64,
    volumes: Vec<RestoredVolume>,
    text: String,
}

#[derive(Serialize)]
struct RestoredVolume {
    #[serde(flatten)]
    image: ImageView,
    #[serde(rename = "as")]
    name: String,
}

impl RestoreArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        if self.names.len() > 1 && !self.placement.disk.is_empty() {
            return Err(Refusal::invalid(
                "--disk is for one volume; restore each by itself, with the same --at",
            )
            .into());
        }
        qemu::check_installed()?;
        let interrupt = &Interrupt::install().context("cannot handle signals")?;
        let directory = Directory::for_reading(&self.from, interrupt)?;
        let volumes = self.volumes(directory.manifest())?;
        let mut backup = self.backup(directory.manifest(), &volumes)?;
        let begun = self.begun_with(invocation, directory.manifest(), &volumes)?;
        if let Some((name, begun)) = begun.filter(|(_, begun)| begun.id() != backup.id()) {
            let text = format!(
                "volume {name} is of the older backup of {}. To keep to that backup, add --if-missing; for the newest \
                 one, choose another name",
                when::shown(begun.time())
            );
            ensure!(self.placement.if_missing, RefusalKind::Exists.with(text));
            backup = begun;
        }
        let images = Vec::from_iter(volumes.iter().filter_map(|volume| backup.image_of(volume)));
        let (id, time) = (backup.id(), backup.time());
        let which =
            format!("the backup of {} ({} ago)", when::shown(time), span(when::now().saturating_sub(time)));
        let (mut planned, mut volumes, mut lines) = (Vec::new(), Vec::new(), String::new());
        for (image, name) in images.into_iter().zip(&self.names) {
            directory.check_headers(image, interrupt).with_context(|| {
                format!("{which} cannot be restored; `blkrepl backup check` shows which backups can")
            })?;
            let wanted = self
                .placement
                .request_with_data(name, image.size, || data_bytes(&directory, image, interrupt))?;
            let what = format!("the backup of {} of {}", image.volume, when::shown(time));
            let new = NewVolume::plan(invocation, wanted, member_id(id, &image.volume), what, interrupt)?;
            let kept = if new.finished().is_some() { ", which exists already" } else { "" };
            planned.extend(kept.is_empty().then_some((new, image)));
            lines += &format!("\n{} as {name}{kept}, {}", image.volume, bytes(image.size));
            volumes.push(RestoredVolume { image: ImageView::of(image, None), name: name.clone() });
        }
        if self.dry_run {
            planned.iter().try_for_each(|(new, _)| new.try_out())?;
        } else {
            console::err(format_args!("restoring {which}"));
            fill(planned, &directory, interrupt)?;
            // Another run of the command may have done a part of the work.
            self.names
                .iter()
                .try_for_each(|name| invocation.volume(name)?.unfinished().map_or(Ok(()), Err))?;
        }
        let verb = if self.dry_run { "would restore" } else { "restored" };
        let restored = Restored { id, time, volumes, text: format!("{verb} {which}{lines}") };
        invocation.print(&restored, || restored.text.clone())
    }

    /// The volumes to restore, in the order of the new names.
    fn volumes(&self, manifest: &Manifest) -> Result<Vec<String>, Refusal> {
        let (dir, mut known) = (self.from.display(), Vec::new());
        for image in manifest.backups().iter().rev().flat_map(|backup| backup.0) {
            if !known.contains(&image.volume) {
                known.push(image.volume.clone());
            }
        }
        if known.is_empty() {
            return Err(RefusalKind::NotFound.with(format!("{dir} holds no backup")));
        }
        let listed = known.join(",");
        // Under their old names, volumes may be given in any order.
        let has_old_names = self.names.iter().all(|name| known.contains(name));
        let volumes = self.volume.as_ref().unwrap_or(if has_old_names { &self.names } else { &known });
        if let Some(unknown) = volumes.iter().find(|volume| !known.contains(volume)) {
            return Err(
                RefusalKind::NotFound.with(format!("{dir} has no backup of {unknown}, only of {listed}"))
            );
        }
        if volumes.len() != self.names.len() {
            return Err(Refusal::invalid(format!(
                "--as needs one name for each of {}; choose other volumes with --volume",
                volumes.join(",")
            )));
        }
        Ok(volumes.clone())
    }

    /// The backup from which an earlier run without `--at` has filled the first volume, or begun to, and that volume.
    fn begun_with<'m>(
        &self,
        invocation: &Invocation,
        manifest: &'m Manifest,
        volumes: &[String],
    ) -> Result<Option<(&String, Backup<'m>)>> {
        let (Some(name), Some(old), None) = (self.names.first(), volumes.first(), self.at) else {
            return Ok(None);
        };
        invocation.catch_up();
        let found =
            invocation.partial_status(&[name])?.volumes.into_iter().find(|volume| volume.name == *name);
        let source = found.and_then(|volume| volume.fill).map(|fill| fill.source);
        let is_it =
            |backup: &Backup<'_>| backup.covers(volumes) && Some(member_id(backup.id(), old)) == source;
        Ok(manifest.backups().into_iter().find(is_it).map(|backup| (name, backup)))
    }

    /// The newest backup of all `volumes` that `--at` allows.
    fn backup<'m>(&self, manifest: &'m Manifest, volumes: &[String]) -> Result<Backup<'m>, Refusal> {
        let mut backups = manifest.backups();
        backups.retain(|backup| backup.covers(volumes));
        let (dir, volumes) = (self.from.display(), volumes.join(","));
        let (Some(oldest), Some(newest)) = (backups.first(), backups.last()) else {
            return Err(RefusalKind::NotFound.with(format!(
                "no backup in {dir} has {volumes} at one instant; restore each by itself with --volume"
            )));
        };
        let Some(Until(until)) = self.at else { return Ok(*newest) };
        let allowed = backups.iter().copied().filter(|backup| backup.time() <= until);
        allowed.max_by_key(|backup| backup.time()).ok_or_else(|| {
            RefusalKind::NotFound.with(format!(
                "{dir} has no backup of {volumes} up to {}; the oldest is of {}",
                when::shown(until),
                when::shown(oldest.time())
            ))
        })
    }
}

/// Fills each volume while those before it are still unfinished. So none admits clients unless all are whole.
fn fill(
    mut planned: Vec<(NewVolume<'_>, &Image)>,
    directory: &Directory,
    interrupt: &Interrupt,
) -> Result<()> {
    if planned.is_empty() {
        return Ok(());
    }
    let (volume, image) = planned.remove(0);
    let content = |writer: &mut VolumeWriter<'_>| {
        let mut progress = Progress::new(format!("restoring {}", image.volume), image.size);
        read_whole(directory, image, interrupt, |run| {
            progress.count(&run);
            writer.write(run)
        })?;
        writer.flush()?;
        fill(planned, directory, interrupt)
    };
    volume.fill(content, || Ok(())).map(drop)
}
