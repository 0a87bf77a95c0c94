//! Makes one backup, and prunes: for a command, a timer or a plan.
//!
//! The previous bookmark goes only when the new backup is whole. So wherever a run ends, the next one finds a base.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::when;
use blkrepl_api::{Refusal, StatusView, VolumeView};
use blkrepl_backup::{
    Backup, Damage, Directory, Image, Obstacle, Options, Plan, Scope, Wish, delete_unneeded,
};
use blkrepl_cluster::Retention;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{PointReader, points_of};
use serde::Serialize;

use super::description;
use super::points::{Points, patiently};
use super::view::ImageView;
use crate::run::Invocation;

pub(super) struct Job<'a> {
    pub(super) invocation: &'a Invocation,
    pub(super) interrupt: &'a Interrupt,
    pub(super) volumes: Vec<&'a VolumeView>,
    pub(super) to: &'a Path,
    pub(super) keep: Option<&'a Retention>,
    pub(super) wish: Wish,
    pub(super) options: Options,
    /// `None` for a backup by hand.
    pub(super) every_s: Option<u64>,
    pub(super) pins: bool,
    pub(super) freezes: bool,
}

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
pub(super) struct Taken {
    /// No backup was due.
    pub(super) skipped: bool,
    pub(super) id: Option<PointId>,
    pub(super) time: Option<u64>,
    pub(super) volumes: Vec<Written>,
    /// The times of the backups that were removed.
    pub(super) pruned: Vec<u64>,
    pub(super) text: String,
}

#[derive(Serialize)]
pub(super) struct Written {
    #[serde(flatten)]
    image: ImageView,
    /// The size of the blocks that differ from the base.
    changed_bytes: u64,
    /// Why the image does not rest on the previous backup.
    why: Option<String>,
}

pub(super) fn find_volumes<'s>(
    status: &'s StatusView,
    names: &[String],
) -> Result<Vec<&'s VolumeView>, Refusal> {
    let known = || status.volumes.iter().map(|volume| volume.name.as_str());
    names
        .iter()
        .map(|name| status.volume(name).ok_or_else(|| Refusal::unknown_volume(name, known())))
        .collect()
}

impl<'a> Job<'a> {
    /// The backups that have all volumes of the job and are not known to be damaged, oldest first.
    pub(super) fn whole_backups<'d>(&self, directory: &'d Directory) -> Vec<Backup<'d>> {
        let (mut backups, problems) = directory.listing();
        let is_of = |image: &Image, id: &str| image.volume_id == id && !problems.contains_key(&*image.file);
        backups.retain(|backup| {
            self.volumes.iter().all(|volume| backup.0.iter().any(|image| is_of(image, &volume.id)))
        });
        backups
    }

    /// Makes a backup. After a failure, nothing of it is left.
    pub(super) fn take(&self, directory: &mut Directory) -> Result<Taken> {
        let names = Vec::from_iter(self.volumes.iter().map(|volume| volume.name.clone()));
        let points = Points::of(self.invocation, directory, &names, self.interrupt);
        points.tidy(directory)?;
        // This makes room on a full disk, if --keep has become shorter. If it fails, the backup is still worth trying.
        let pruned = self.expire(directory).unwrap_or_default();
        let mut write = || self.write(directory, &points);
        // A base that turns out damaged is marked, so that the second try does without it.
        let taken = write().or_else(|error| if error.is::<Damage>() { write() } else { Err(error) });
        if taken.is_err()
            && let Err(error) = delete_unneeded(directory)
        {
            console::err(format_args!("unfinished files stay until the next backup: {error:#}"));
        }
        if let Err(refusal) = points.tidy(directory) {
            console::err(format_args!(
                "a snapshot may stay until the next backup to this directory: {refusal}"
            ));
        }
        Ok(Taken { pruned, ..taken? })
    }

    /// Removes the backups that are not kept, and tells of them in `taken`.
    pub(super) fn prune(&self, directory: &mut Directory, taken: &mut Taken) -> Result<()> {
        let pruned = self.expire(directory).map(|times| taken.pruned.extend(times));
        for time in &taken.pruned {
            taken.text += &format!("\nremoved the backup of {}", when::shown(*time));
        }
        pruned.context("the backup is complete, but pruning is not; the next backup goes on with it")
    }

    fn expire(&self, directory: &mut Directory) -> Result<Vec<u64>> {
        let Some(keep) = self.keep else { return delete_unneeded(directory).map(|()| Vec::new()) };
        let volume_ids = &Vec::from_iter(self.volumes.iter().map(|volume| &*volume.id));
        blkrepl_backup::prune(
            directory,
            Scope { volume_ids, is_scheduled: self.every_s.is_some() },
            keep,
            when::now(),
        )
    }

    fn write(&self, directory: &mut Directory, points: &Points<'_>) -> Result<Taken> {
        // The time names the backup, so two must not share a second.
        while directory.manifest().images.iter().any(|image| image.time == when::now()) {
            std::thread::sleep(Duration::from_millis(50));
        }
        let description = patiently(self.interrupt, || description::of(self.invocation, &self.volumes))?;
        let name = points.snapshot(self.freezes)?;
        // With all connections open, the backup goes on even if the asked node dies.
        let plans = self
            .volumes
            .iter()
            .map(|volume| self.plan(directory, volume, &name))
            .collect::<Result<Vec<_>>>()?;
        let written = blkrepl_backup::write(directory, plans, &description, self.options)?;
        let id = written[0].image.id;
        let time = written[0].image.time;
        let mut text = format!("made the backup of {} in {}", when::shown(time), self.to.display());
        let mut volumes = Vec::new();
        for blkrepl_backup::Written { image, changed_bytes, why } in written {
            let kind = if image.base.is_some() { "increment" } else { "full image" };
            let why = why.map(|why| reason(&why, &image.volume));
            text += &format!("\n{}: {kind} of {}", image.file, bytes(image.file_bytes));
            text.extend(why.iter().map(|why| format!(", because {why}")));
            volumes.push(Written { image: ImageView::of(&image, None), changed_bytes, why });
        }
        Ok(Taken { id: Some(id), time: Some(time), volumes, text, ..Taken::default() })
    }

    fn plan(
        &self,
        directory: &mut Directory,
        volume: &VolumeView,
        snapshot: &str,
    ) -> Result<(Plan, PointReader<'a>)> {
        let Self { invocation, interrupt, .. } = *self;
        let points = patiently(interrupt, || points_of(invocation, &volume.name))?;
        let find = |id| points.points.iter().find(|point| point.id == id);
        let point = points.snapshot(snapshot)?;
        let image = Image::new(&volume.name, &volume.id, point.id, point.time, point.size);
        let restore = description::last_restore(volume).cloned();
        let image = Image { every_s: self.every_s, pinned: self.pins, restore, ..image };
        let plan = Plan::new(directory, image, self.wish, |id| find(id).is_some())?;
        let reader =
            PointReader::open(invocation, &volume.name, point, plan.since().and_then(find), interrupt)?;
        Ok((plan, reader))
    }
}

/// Why the image of a volume does not rest on its previous backup.
fn reason(obstacle: &Obstacle, name: &str) -> String {
    let of = |time: &u64| format!("the backup of {}", when::shown(*time));
    match obstacle {
        Obstacle::Wished => "--full was given".into(),
        Obstacle::IsFirst => format!("the directory has no backup of {name} yet"),
        Obstacle::OtherVolume(time) => {
            format!(
                "{} is of another volume named {name}; --keep leaves the backups of that volume alone",
                of(time)
            )
        }
        Obstacle::NoBookmark(time) => format!("{name} no longer has the bookmark of {}", of(time)),
        Obstacle::WasLarger(time, size) => format!("{name} had {} in {}", bytes(*size), of(time)),
        Obstacle::Damaged(time, damage) => format!("{} cannot be built on: {damage}", of(time)),
        Obstacle::LongChain(files) => format!("the last chain has {files} files"),
        Obstacle::OldChain(time) => format!("the last full image is of {}", when::shown(*time)),
    }
}
