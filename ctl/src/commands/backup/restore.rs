//! `blkrepl restore`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_api::overview::words::span;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{PointId, parse_volumes};
use blkrepl_api::when::{self, Until};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_host::args::path;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{NewVolume, VolumeWriter, member_id};
use clap::{Args, ValueHint};
use serde::Serialize;

use super::take::Names;
use super::view::{ImageView, namesakes};
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::Invocation;
use blkrepl_backup::{Backup, Damage, Directory, ImageReader, Loss};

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
    /// Restore a damaged backup as far as it is left. Its lost blocks become zeroes, and the command lists them.
    #[arg(long)]
    despite_damage: bool,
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
        blkrepl_backup::check_installed()?;
        let interrupt = &Interrupt::install().context("cannot handle signals")?;
        let directory = Directory::for_reading(&self.from, interrupt)?;
        let all = &directory.backups();
        let volumes = self.volumes(all)?;
        let mut backup = self.backup(all, &volumes)?;
        let begun = self.begun_with(invocation, all, &volumes)?;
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
        let (mut planned, mut lines, mut losses) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (image, name) in images.iter().zip(&self.names) {
            let reader = ImageReader::open(&directory, image)?;
            if !self.despite_damage {
                reader.check_files().map_err(advised)?;
            }
            let wanted = self.placement.request_with_data(name, image.size, || Ok(reader.data_bytes()))?;
            let despite = if self.despite_damage { ", despite damage" } else { "" };
            let what = format!("the backup of {} of {}{despite}", image.volume, when::shown(time));
            let new = NewVolume::plan(invocation, wanted, member_id(id, &image.volume), what, interrupt)?;
            let kept = if new.finished().is_some() { ", which exists already" } else { "" };
            planned.extend(kept.is_empty().then_some((new, name, reader)));
            lines.push(format!("{} as {name}{kept}, {}", image.volume, bytes(image.size)));
        }
        if self.dry_run {
            planned.iter().try_for_each(|(new, ..)| new.try_out())?;
        } else {
            console::err(format_args!("restoring {which}"));
            self.fill(planned, &mut losses)?;
            // Another run of the command may have done a part of the work.
            self.names
                .iter()
                .try_for_each(|name| invocation.volume(name)?.unfinished().map_or(Ok(()), Err))?;
        }
        let (mut volumes, mut others, problems) = (Vec::new(), namesakes(all), directory.problems());
        for (image, name) in images.into_iter().zip(&self.names) {
            volumes
                .push(RestoredVolume { image: ImageView::of(image, losses.get(name)), name: name.clone() });
            lines.extend(
                losses.get(name).map(|loss| format!("{name} IS NOT WHOLE: {loss}; check its file system")),
            );
            let known = problems.get(&*image.file).filter(|_| self.dry_run);
            lines.extend(known.map(|why| format!("{name} would not be whole: {why}")));
            let other = others.remove(&image.volume).filter(|_| self.at.is_none());
            lines.extend(other.map(|note| format!("{note}; --at chooses one of those")));
        }
        let verb = if self.dry_run { "would restore" } else { "restored" };
        let restored = Restored { id, time, volumes, text: format!("{verb} {which}\n{}", lines.join("\n")) };
        invocation.print(&restored, || restored.text.clone())
    }

    /// The volumes to restore, in the order of the new names.
    fn volumes(&self, all: &[Backup<'_>]) -> Result<Vec<String>, Refusal> {
        let (dir, mut known) = (self.from.display(), Vec::new());
        for image in all.iter().rev().flat_map(|backup| backup.0) {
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
        all: &[Backup<'m>],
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
        Ok(all.iter().copied().find(is_it).map(|backup| (name, backup)))
    }

    /// The newest backup of all `volumes` that `--at` allows.
    fn backup<'m>(&self, all: &[Backup<'m>], volumes: &[String]) -> Result<Backup<'m>, Refusal> {
        let mut backups = all.to_vec();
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

    /// Fills each volume while those before it are still unfinished. So none admits clients unless all are filled.
    fn fill<'a>(
        &self,
        mut planned: Vec<(NewVolume<'_>, &'a String, ImageReader<'_>)>,
        losses: &mut BTreeMap<&'a String, Loss>,
    ) -> Result<()> {
        if planned.is_empty() {
            return Ok(());
        }
        let (volume, name, reader) = planned.remove(0);
        let content = |writer: &mut VolumeWriter<'_>| {
            let loss = reader.read(self.despite_damage, |run| writer.write(run)).map_err(advised)?;
            losses.extend(loss.map(|loss| (name, loss)));
            writer.flush()?;
            self.fill(planned, losses)
        };
        volume.fill(content, || Ok(())).map(drop)
    }
}

/// Adds the ways out to an error that is about a damaged backup.
fn advised(error: anyhow::Error) -> anyhow::Error {
    if !error.is::<Damage>() {
        return error;
    }
    anyhow!(
        "{error}. `blkrepl backup check` shows which backups are whole; --despite-damage restores the rest of this one"
    )
}
