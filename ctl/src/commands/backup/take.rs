//! `blkrepl backup VOLUMES --to DIR`.
//!
//! The previous bookmark goes only when the new backup is whole. So wherever a run ends, the next one finds a base.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::RefusalKind;
use blkrepl_api::health::{is_standby, mirror_of};
use blkrepl_api::size::{bytes, parse_rate};
use blkrepl_api::snapshots::{PointId, parse_volumes};
use blkrepl_api::{Refusal, StatusView, VolumeView, request, time};
use blkrepl_cluster::Retention;
use blkrepl_host::args::path;
use blkrepl_host::console;
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{PointReader, points_of, retold};
use clap::Args;
use serde::Serialize;

use super::points::{Points, patiently};
use super::view::ImageView;
use super::when;
use crate::run::Invocation;
use blkrepl_backup::{Damage, Directory, Image, Obstacle, Options, Plan, Scope, Wish, delete_unneeded};

/// The values of `--every`, in seconds.
const EVERY_S: std::ops::RangeInclusive<u64> = 60..=366 * 86_400;

/// The flags of a backup. The required ones are missing if a command of `backup` follows instead.
#[derive(Debug, Args)]
pub(super) struct TakeArgs {
    /// The volumes, separated by commas. They are backed up at one instant.
    #[arg(required = true, value_parser = parse_volumes)]
    volumes: Option<Names>,
    /// The directory of the backups. It is made if the directory above it exists.
    #[arg(long, required = true, value_name = "DIR", value_parser = path())]
    to: Option<PathBuf>,
    /// Which backups to keep, such as 7x1d,4x1w: the first one of each of the last 7 days and 4 weeks that have one,
    /// and the newest. The other backups of these volumes are removed, unless they are pinned. With --every, the
    /// backups that were made without --every stay, too [default: keep all].
    #[arg(long, value_name = "RULES")]
    keep: Option<Retention>,
    /// Write a full image, which rests on no earlier backup.
    #[arg(long)]
    full: bool,
    /// Write a full image if the last one is this old, such as 7d [default: when a chain has 64 files].
    #[arg(long, value_name = "TIME", value_parser = time::parse_period)]
    full_every: Option<u64>,
    /// Keep this backup whatever --keep says.
    #[arg(long)]
    pin: bool,
    /// Store the blocks as they are, such as for storage that compresses or deduplicates by itself.
    #[arg(long)]
    no_compress: bool,
    /// The most that is read from the volumes in a second, such as 20MB or 100Mbit [default: none].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Freeze the file systems of the volumes' service while the snapshot is taken.
    #[arg(long)]
    freeze: bool,
    /// For timers: the command runs at this interval, such as 1d, perhaps on several nodes. It does nothing if such a
    /// run has made a backup in the directory within half that time. Health warns when a backup is overdue.
    #[arg(long, value_name = "TIME", value_parser = time::seconds(EVERY_S))]
    every: Option<u64>,
}

/// Under this name, clap takes the list for one value.
pub(super) type Names = Vec<String>;

impl TakeArgs {
    pub(super) fn job(&self) -> Option<Job<'_>> {
        Some(Job { volumes: self.volumes.as_ref()?, to: self.to.as_ref()?, args: self })
    }

    pub(super) fn is_empty(&self) -> bool {
        let Self { volumes, to, keep, full, full_every, pin, no_compress, rate, freeze, every } = self;
        let has_value =
            volumes.is_some() || to.is_some() || keep.is_some() || full_every.or(*rate).or(*every).is_some();
        !(has_value || *full || *pin || *no_compress || *freeze)
    }
}

pub(super) struct Job<'a> {
    volumes: &'a [String],
    to: &'a Path,
    args: &'a TakeArgs,
}

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
struct Taken {
    /// No backup was due.
    skipped: bool,
    id: Option<PointId>,
    time: Option<u64>,
    volumes: Vec<Written>,
    /// The times of the backups that were removed.
    pruned: Vec<u64>,
    text: String,
}

#[derive(Serialize)]
struct Written {
    #[serde(flatten)]
    image: ImageView,
    /// The size of the blocks that differ from the base.
    changed_bytes: u64,
    /// Why the image does not rest on the previous backup.
    why: Option<String>,
}

impl Job<'_> {
    pub(super) fn run(&self, invocation: &Invocation) -> Result<()> {
        invocation.catch_up();
        let (begun, status) = (when::now(), invocation.status()?);
        let skip = |text| {
            let taken = Taken { skipped: true, text, ..Taken::default() };
            invocation.print(&taken, || taken.text.clone())
        };
        if self.args.every.is_some()
            && status.nodes.iter().any(|node| node.name == status.asked && node.vote_only)
        {
            return skip(format!("{} only votes, and leaves backups to the other nodes", status.asked));
        }
        let mut mirrors = self.volumes.iter().filter_map(|volume| mirror_of(&status, volume));
        if let Some(mirror) = mirrors.find(|mirror| is_standby(mirror)) {
            let why = format!(
                "this site is the standby of mirror {}, and leaves backups to the source",
                mirror.name
            );
            return if self.args.every.is_some() {
                skip(why)
            } else {
                Err(RefusalKind::InUse.with(why).into())
            };
        }
        let interrupt = &Interrupt::install().context("cannot handle signals")?;
        let failed = |error: anyhow::Error| {
            self.record(invocation, when::now(), Some(with_next_step(&error)), interrupt);
            retold(&error, |why| format!("no backup was made: {why}"))
        };
        let volumes = self.find_volumes(&status).map_err(|refusal| failed(refusal.into()))?;
        let mut directory = blkrepl_backup::check_installed()
            .and_then(|()| Directory::for_writing(self.to, interrupt))
            .map_err(failed)?;
        let ids = &Vec::from_iter(volumes.iter().map(|volume| &*volume.id));
        if let Some(time) = self.recent(&directory, ids, begun) {
            return skip(format!("no backup is due: {} has one of {}", self.to.display(), when::shown(time)));
        }
        let points = Points::of(invocation, &directory, self.volumes, interrupt);
        points.tidy(&directory).map_err(|refusal| failed(refusal.into()))?;
        // This makes room on a full disk, if --keep has become shorter. If it fails, the backup is still worth trying.
        let pruned_before = self.prune(&mut directory, ids).unwrap_or_default();
        let mut take = || self.take(invocation, &mut directory, &points, &volumes, interrupt);
        // A base that turns out damaged is marked, so that the second try does without it.
        let taken = take().or_else(|error| if error.is::<Damage>() { take() } else { Err(error) });
        if taken.is_err()
            && let Err(error) = delete_unneeded(&mut directory)
        {
            console::err(format_args!("unfinished files stay until the next backup: {error:#}"));
        }
        if let Err(refusal) = points.tidy(&directory) {
            console::err(format_args!(
                "a snapshot may stay until the next backup to this directory: {refusal}"
            ));
        }
        let mut taken = taken.map_err(failed)?;
        self.record(invocation, taken.time.unwrap_or(begun), None, interrupt);
        let pruned = self.prune(&mut directory, ids);
        taken.pruned.extend(pruned_before.iter().chain(pruned.iter().flatten()));
        for time in &taken.pruned {
            taken.text += &format!("\nremoved the backup of {}", when::shown(*time));
        }
        invocation.print(&taken, || taken.text.clone())?;
        pruned
            .map(drop)
            .context("the backup is complete, but pruning is not; the next backup goes on with it")
    }

    fn find_volumes<'s>(&self, status: &'s StatusView) -> Result<Vec<&'s VolumeView>, Refusal> {
        let find = |name: &String| {
            let known = status.volumes.iter().map(|volume| volume.name.as_str());
            let found = status.volumes.iter().find(|volume| volume.name == *name);
            found.ok_or_else(|| Refusal::unknown_volume(name, known))
        };
        self.volumes.iter().map(find).collect()
    }

    /// The time of a backup that another run of the same timer has made instead of this one.
    fn recent(&self, directory: &Directory, ids: &[&str], begun: u64) -> Option<u64> {
        let (every, problems) = (self.args.every?, directory.problems());
        let has = |images: &[Image], id: &str| {
            images.iter().any(|image| image.volume_id == id && !problems.contains_key(&*image.file))
        };
        let backups = directory.backups().into_iter();
        let alike = backups
            .filter(|backup| ids.iter().all(|id| has(backup.0, id)) && backup.0[0].every_s == Some(every));
        alike.map(|backup| backup.time()).rfind(|time| time.abs_diff(begun) < every / 2)
    }

    fn prune(&self, directory: &mut Directory, volume_ids: &[&str]) -> Result<Vec<u64>> {
        let Some(keep) = &self.args.keep else { return delete_unneeded(directory).map(|()| Vec::new()) };
        let scope = Scope { volume_ids, is_scheduled: self.args.every.is_some() };
        blkrepl_backup::prune(directory, scope, keep, when::now())
    }

    fn take(
        &self,
        invocation: &Invocation,
        directory: &mut Directory,
        points: &Points<'_>,
        volumes: &[&VolumeView],
        interrupt: &Interrupt,
    ) -> Result<Taken> {
        // The time names the backup, so two must not share a second.
        while directory.manifest().images.iter().any(|image| image.time == when::now()) {
            std::thread::sleep(Duration::from_millis(50));
        }
        let name = points.snapshot(self.args.freeze)?;
        // With all connections open, the backup goes on even if the asked node dies.
        let plans = volumes.iter().map(|volume| self.plan(invocation, directory, volume, &name, interrupt));
        let plans = plans.collect::<Result<Vec<_>>>()?;
        let options = Options { compresses: !self.args.no_compress, rate: self.args.rate.unwrap_or(0) };
        let written = blkrepl_backup::write(directory, plans, options)?;
        let (id, time) = (written[0].image.id, written[0].image.time);
        let (mut text, mut volumes) =
            (format!("made the backup of {} in {}", when::shown(time), self.to.display()), Vec::new());
        for blkrepl_backup::Written { image, changed_bytes, why } in written {
            let kind = if image.base.is_some() { "increment" } else { "full image" };
            let why = why.map(|why| reason(&why, &image.volume));
            text += &format!("\n{}: {kind} of {}", image.file, bytes(image.file_bytes));
            text.extend(why.iter().map(|why| format!(", because {why}")));
            volumes.push(Written { image: ImageView::of(&image, None), changed_bytes, why });
        }
        Ok(Taken { id: Some(id), time: Some(time), volumes, text, ..Taken::default() })
    }

    fn plan<'a>(
        &self,
        invocation: &'a Invocation,
        directory: &mut Directory,
        volume: &VolumeView,
        snapshot: &str,
        interrupt: &'a Interrupt,
    ) -> Result<(Plan, PointReader<'a>)> {
        let points = patiently(interrupt, || points_of(invocation, &volume.name))?;
        let (point, find) =
            (points.snapshot(snapshot)?, |id| points.points.iter().find(|point| point.id == id));
        let image = Image::new(&volume.name, &volume.id, point.id, point.time, point.size);
        let image = Image { every_s: self.args.every, pinned: self.args.pin, ..image };
        let wish = Wish { is_full: self.args.full, full_every_s: self.args.full_every };
        let plan = Plan::new(directory, image, wish, |id| find(id).is_some())?;
        let reader =
            PointReader::open(invocation, &volume.name, point, plan.since().and_then(find), interrupt)?;
        Ok((plan, reader))
    }

    /// Tells the cluster how the backup has ended.
    fn record(&self, invocation: &Invocation, time: u64, failure: Option<String>, interrupt: &Interrupt) {
        let place = std::path::absolute(self.to).unwrap_or_else(|_| self.to.into()).display().to_string();
        let due_within = self.args.every.map(Duration::from_secs);
        for volume in self.volumes.iter().cloned() {
            let request = request::BackupRecord {
                volume,
                time,
                place: place.clone(),
                failure: failure.clone(),
                due_within,
            };
            if failure.is_some() {
                // The command is about to print a reason of its own, which may be that the cluster cannot be reached.
                let _told_if_possible = invocation.ask(&request);
            } else if let Err(refusal) = patiently(interrupt, || invocation.ask(&request)) {
                return console::err(format_args!("the status will not show this backup: {refusal}"));
            }
        }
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
