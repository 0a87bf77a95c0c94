//! `blkrepl restore`.
//!
//! ```text
//! choice     which backup, and which of its volumes
//! newer      whether a newer backup is elsewhere
//! descent    tells the cluster and the directory which branch the volumes go on from
//! new        fills new or empty volumes
//! in_place   overwrites volumes that have data
//! setup      brings back what the backup describes: settings, services and schedules
//! services   begins the job, stops the services of the volumes, and starts them again
//! ```

mod choice;
mod descent;
mod in_place;
mod new;
mod newer;
mod services;
mod setup;

use std::path::PathBuf;

use anyhow::{Result, anyhow, ensure};
use blkrepl_api::snapshots::{PointId, parse_volumes};
use blkrepl_api::time::span;
use blkrepl_api::when;
use blkrepl_api::{Refusal, request};
use blkrepl_backup::{Backup, Damage, Directory, Image, ImageReader, Listing, Loss};
use blkrepl_cluster::fill::Fill;
use blkrepl_host::args::local_path;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{Progress, Run, member_id};
use clap::{Args, ValueHint};
use serde::Serialize;

use super::take::Names;
use super::view::{ImageView, namesakes};
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::{ConfirmArgs, Invocation, OwnJob};

/// Bring volumes back from a backup, in this cluster or in a new one.
///
/// By default the command creates the volumes under their old names and with their old settings, or fills empty ones.
/// It also creates and starts their service, whose commands run as root. With --as alone it makes copies. Only
/// --in-place changes a volume that has data. A volume admits clients only when its content is whole and has the hash
/// of the backup. The command takes the flags of `volume create`, and needs `qemu-img` and `qemu-nbd`.
///
/// An empty volume is filled only if it matches the options and has no snapshot made by hand. Its scheduled snapshots
/// are deleted. Without --at, a repeated restore with --if-missing keeps to the backup that it began with.
///
/// --at also takes the name of a backup's file. That also chooses between the branches of backups that have forked.
/// A renamed volume has backups under both names; choose with --volume.
#[derive(Clone, Debug, Args)]
#[command(after_help = examples(&[
    ("Return a service to the last backup of a day", "blkrepl restore --from /mnt/backup/db --at yesterday --in-place"),
    ("In a new cluster, bring back the volumes and their service", "blkrepl restore --from /mnt/backup/db"),
    ("Restore the newest backup as the volume 'copy'", "blkrepl restore --from /mnt/backup/vol0 --as copy"),
]))]
pub(crate) struct RestoreArgs {
    /// The name of a plan, or the directory of the backups.
    #[arg(long, value_name = "DIR", value_parser = local_path())]
    from: PathBuf,
    /// The volumes to restore, separated by commas, as the backup names them. They come from one backup [default: those
    /// of the backup; with --as, all volumes of the directory, in the order of `backup list`].
    #[arg(long, value_name = "VOLUMES", value_parser = parse_volumes)]
    volume: Option<Names>,
    /// Take the newest backup up to this time, such as yesterday, 2026-03-01, '2026-03-01 02:00' or '2h ago'. A day
    /// counts to its end. Times are in UTC, unless they end with an offset such as +01:00 [default: the newest backup].
    #[arg(long, value_name = "TIME")]
    at: Option<choice::At>,
    /// Fail unless a backup is of the very second that --at names, as when that backup was pruned meanwhile.
    #[arg(long, requires = "at")]
    exactly: bool,
    /// Names of the volumes that get the content, separated by commas: one for each restored volume.
    #[arg(long = "as", value_name = "NAMES", value_parser = parse_volumes, value_hint = ValueHint::Other)]
    names: Option<Names>,
    /// Overwrite the volumes that were backed up. Their present content stays as a pinned snapshot, and their names,
    /// settings, plans and mirror stay as they are. Their service is stopped meanwhile.
    #[arg(long)]
    in_place: bool,
    /// With --in-place, for a volume that no replica can serve: also give up the replicas whose nodes do not answer,
    /// and the failed ones that still have files. Their data is overwritten.
    #[arg(long, requires = "in_place")]
    lost: bool,
    /// Leave the service stopped, such as in a rehearsal in which it must not take its address.
    #[arg(long)]
    stopped: bool,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Restore a damaged backup as far as it is left. Its lost blocks become zeroes, and the command lists them.
    #[arg(long)]
    despite_damage: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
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
    /// After a restore in place: the snapshot with the former content.
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<String>,
}

/// A restore of one backup.
struct Restore<'a> {
    args: &'a RestoreArgs,
    invocation: &'a Invocation,
    job: &'a OwnJob,
    interrupt: &'a Interrupt,
    directory: &'a Directory,
    backup: Backup<'a>,
}

/// One volume of a restore.
struct Part<'a> {
    image: &'a Image,
    reader: ImageReader<'a>,
    /// The volume that gets the content.
    name: String,
    loss: Option<Loss>,
    /// The snapshot with its former content.
    before: Option<String>,
}

impl RestoreArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let from = super::named::one(invocation, &self.from, self.volume.as_deref().unwrap_or_default())?;
        Self { from, ..self.clone() }.restore(invocation)
    }

    fn restore(&self, invocation: &Invocation) -> Result<()> {
        let places = self.placement.request("", 0) != request::VolumeCreate::default();
        let refusal =
            "--in-place leaves the volumes' settings as they are; leave out the flags of `volume create`";
        ensure!(!(self.in_place && places), Refusal::invalid(refusal));
        blkrepl_backup::check_installed()?;
        let job = &OwnJob::new(invocation)?;
        let interrupt = job.interrupt();
        let tell = |directory: Option<&Directory>| {
            super::record::update(invocation, &self.from, directory, None);
        };
        let directory = &Directory::for_reading(&self.from, interrupt).inspect_err(|_| {
            if Directory::is_absent(&self.from) {
                tell(None);
            }
        })?;
        let Listing { backups: all, problems, .. } = directory.listing();
        if !problems.is_empty() {
            tell(Some(directory));
        }
        let (backup, chosen) = self.choose(invocation, directory, &all)?;
        let images = Vec::from_iter(chosen.iter().map(|(image, _)| *image));
        self.check_newest(invocation, directory, &images)?;
        let _hold = directory.hold(&images)?;
        let refusal = "--disk is for one volume; restore each by itself, with the same --at";
        ensure!(chosen.len() == 1 || self.placement.disk.is_empty(), Refusal::invalid(refusal));
        let restore = Restore { args: self, invocation, job, interrupt, directory, backup };
        let mut parts = Vec::new();
        for (image, name) in chosen {
            let reader = ImageReader::open(directory, image)?;
            if !self.despite_damage {
                reader.check_files().map_err(advised)?;
            }
            parts.push(Part { image, reader, name, loss: None, before: None });
        }
        let filled = if self.in_place { restore.in_place(&mut parts) } else { restore.fill_new(&mut parts) };
        let filled = job.end(filled);
        if filled.is_ok() && !self.confirm.is_dry_run() {
            restore.close_rivals(&parts);
        }
        if directory.listing().problems != problems {
            tell(directory.reloaded().ok().as_ref().or(Some(directory)));
        }
        let (mut lines, services) = filled?;
        let mut volumes = Vec::new();
        let mut others = namesakes(&all);
        for Part { image, name, loss, before, .. } in parts {
            lines.extend(
                loss.as_ref().map(|loss| format!("{name} IS NOT WHOLE: {loss}; check its file system")),
            );
            lines.extend(
                image
                    .lacks_hash
                    .then(|| format!("{name} is not proven, because its backup has lost its hash")),
            );
            let known = if self.confirm.is_dry_run() { problems.get(&*image.file) } else { None };
            lines.extend(known.map(|why| format!("{name} would not be whole: {why}")));
            let is_newest = all
                .iter()
                .rfind(|it| it.image_of(&image.volume).is_some())
                .is_some_and(|it| it.id() == image.id);
            let other = others.remove(&image.volume);
            let other = if self.at.is_none() && is_newest { other } else { None };
            lines.extend(other.map(|note| format!("{note}; --at chooses one of those")));
            volumes.push(RestoredVolume { image: ImageView::of(image, loss.as_ref()), name, before });
        }
        let started =
            services.iter().try_for_each(|name| restore.await_start(name).map(|line| lines.push(line)));
        let verb = if self.confirm.is_dry_run() { "would restore" } else { "restored" };
        let text = format!("{verb} {}\n{}", restore.which(), lines.join("\n"));
        let restored = Restored { id: backup.id(), time: backup.time(), volumes, text };
        invocation.print(&restored, || restored.text.clone())?;
        started.map_err(|why| anyhow!("the volumes are restored, but {why}"))
    }
}

impl Restore<'_> {
    /// The backup in words.
    fn which(&self) -> String {
        let time = self.backup.time();
        format!("the backup of {} ({} ago)", when::shown(time), span(when::now().saturating_sub(time)))
    }

    /// The record of a volume that is being filled from this image.
    fn new_fill(&self, image: &Image) -> Fill {
        let despite = if self.args.despite_damage { ", despite damage" } else { "" };
        let what = format!("the backup of {} of {}{despite}", image.volume, when::shown(image.time));
        Fill::new(member_id(image.id, &image.volume), what)
    }
}

/// Tells how far the runs of `reader` have come. They come in no order.
fn counter<'a>(job: &'a OwnJob, what: String, reader: &ImageReader<'_>) -> impl FnMut(&Run) + use<'a> {
    let mut progress = Progress::new(what, reader.data_bytes());
    job.follow(&progress);
    move |run| {
        progress.count_data(run);
        job.follow(&progress);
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
