//! `blkrepl backup VOLUMES --to DIR`.
//!
//! The manifest names each new file before it exists, and counts it as a backup only when the files of all volumes are
//! stable. The previous bookmark goes after that. So wherever a run ends, the next one finds a base, and the remains.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::RefusalKind;
use blkrepl_api::health::{is_standby, mirror_of};
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{PointId, PointView, VolumeSnapshots, dated_name, parse_volumes};
use blkrepl_api::{Refusal, StatusView, VolumeView, request, time};
use blkrepl_cluster::Retention;
use blkrepl_host::args::path;
use blkrepl_host::console;
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{PointReader, Progress, points_of, retold};
use clap::Args;
use serde::Serialize;

use super::points::{Points, patiently};
use super::view::ImageView;
use super::when;
use crate::run::Invocation;
use blkrepl_backup::{Directory, Image, ImageWriter, delete_unneeded, prune, qemu};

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
    /// and the newest. The others are removed [default: keep all].
    #[arg(long, value_name = "RULES")]
    keep: Option<Retention>,
    /// Write a full image, which rests on no earlier backup.
    #[arg(long)]
    full: bool,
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
        matches!(self, Self { volumes: None, to: None, keep: None, full: false, freeze: false, every: None })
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

/// What is to be written of one volume.
struct Plan<'a> {
    image: Image,
    why: Option<String>,
    reader: PointReader<'a>,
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
        let mut directory = qemu::check_installed()
            .and_then(|()| Directory::for_writing(self.to, interrupt))
            .map_err(failed)?;
        if let Some(time) = self.recent(&directory, begun) {
            return skip(format!("no backup is due: {} has one of {}", self.to.display(), when::shown(time)));
        }
        let points = Points::of(invocation, &directory, self.volumes, interrupt);
        points.tidy(&directory).map_err(|refusal| failed(refusal.into()))?;
        let taken = self.take(invocation, &mut directory, &points, &volumes, interrupt);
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
        let pruned = self.prune(&mut directory, interrupt);
        taken.pruned.extend(pruned.iter().flatten());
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
    fn recent(&self, directory: &Directory, begun: u64) -> Option<u64> {
        let every = self.args.every?;
        let backups = directory.manifest().backups().into_iter();
        let alike =
            backups.filter(|backup| backup.covers(self.volumes) && backup.0[0].every_s == Some(every));
        alike.map(|backup| backup.time()).rfind(|time| time.abs_diff(begun) < every / 2)
    }

    fn prune(&self, directory: &mut Directory, interrupt: &Interrupt) -> Result<Vec<u64>> {
        prune(directory, self.volumes, self.args.keep.as_ref(), when::now(), interrupt)
    }

    fn take(
        &self,
        invocation: &Invocation,
        directory: &mut Directory,
        points: &Points<'_>,
        volumes: &[&VolumeView],
        interrupt: &Interrupt,
    ) -> Result<Taken> {
        // This makes room on a full disk, if --keep has become shorter. If it fails, the backup is still worth trying.
        let pruned = self.prune(directory, interrupt).unwrap_or_default();
        // The time names the backup, so two must not share a second.
        while directory.manifest().images.iter().any(|image| image.time == when::now()) {
            std::thread::sleep(Duration::from_millis(50));
        }
        let name = points.snapshot(self.args.freeze)?;
        // With all connections open, the backup goes on even if the asked node dies.
        let plans = volumes.iter().map(|volume| self.plan(invocation, directory, volume, &name, interrupt));
        let plans = plans.collect::<Result<Vec<_>>>()?;
        let (id, time) = (plans[0].image.id, plans[0].image.time);
        directory.change(|manifest| manifest.images.extend(plans.iter().map(|plan| plan.image.clone())))?;
        let (mut images, mut written) = (Vec::new(), Vec::new());
        let mut text = format!("made the backup of {} in {}", when::shown(time), self.to.display());
        for Plan { image, why, reader } in plans {
            let (image, changed_bytes) = copy(reader, directory, image, interrupt)?;
            let kind = if image.base.is_some() { "increment" } else { "full image" };
            text += &format!("\n{}: {kind} of {}", image.file, bytes(image.file_bytes));
            text.extend(why.iter().map(|why| format!(", because {why}")));
            written.push(Written { image: ImageView::of(&image, None), changed_bytes, why });
            images.push(Image { kept: true, ..image });
        }
        directory.change(|manifest| {
            manifest.images.retain(|image| image.id != id);
            manifest.images.extend(images);
        })?;
        Ok(Taken { skipped: false, id: Some(id), time: Some(time), volumes: written, pruned, text })
    }

    fn plan<'a>(
        &self,
        invocation: &'a Invocation,
        directory: &Directory,
        volume: &VolumeView,
        snapshot: &str,
        interrupt: &'a Interrupt,
    ) -> Result<Plan<'a>> {
        let name = &volume.name;
        let points = patiently(interrupt, || points_of(invocation, name))?;
        let point = points.snapshot(snapshot)?;
        let (base, why) = if self.args.full {
            (None, Some("--full was given".into()))
        } else {
            find_base(directory, volume, &points, point, interrupt)
        };
        let mut file = format!("{name}@{}.qcow2", dated_name(point.time));
        if directory.path().join(&file).exists()
            || directory.manifest().images.iter().any(|old| old.file == file)
        {
            file = format!("{name}@{}-{:08x}.qcow2", dated_name(point.time), point.id.0 >> 96);
        }
        let image = Image {
            file,
            base: base.map(|(image, _)| image.file.clone()),
            kept: false,
            volume: name.clone(),
            volume_id: volume.id.clone(),
            id: point.id,
            time: point.time,
            every_s: self.args.every,
            size: point.size,
            file_bytes: 0,
            hash: base.map(|(image, _)| image.hash).unwrap_or_default(),
        };
        let reader = PointReader::open(invocation, name, point, base.map(|(_, since)| since), interrupt)?;
        Ok(Plan { image, why, reader })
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

/// The newest backup on which an increment up to `snapshot` can rest, with its point. Also why that is not the newest
/// backup of the volume.
fn find_base<'a>(
    directory: &'a Directory,
    volume: &VolumeView,
    points: &'a VolumeSnapshots,
    snapshot: &PointView,
    interrupt: &Interrupt,
) -> (Option<(&'a Image, &'a PointView)>, Option<String>) {
    let (name, mut why) = (&volume.name, None);
    for image in directory.manifest().backups().into_iter().rev().filter_map(|backup| backup.image_of(name)) {
        let previous = format!("the backup of {}", when::shown(image.time));
        let clusters = qemu::increment_cluster_bytes;
        let obstacle = match points.points.iter().find(|point| point.id == image.id) {
            _ if image.volume_id != volume.id => format!("{previous} is of another volume named {name}"),
            None => format!("{name} no longer has the bookmark of {previous}"),
            // Pruning could not merge such files.
            Some(_) if image.size > snapshot.size || clusters(image.size) != clusters(snapshot.size) => {
                format!("{name} had {} in {previous}", bytes(image.size))
            }
            Some(point) => {
                match directory.check_known(image).and_then(|()| directory.check_headers(image, interrupt)) {
                    Ok(()) => return (Some((image, point)), why),
                    Err(flaw) => format!("{previous} is not whole: {flaw:#}"),
                }
            }
        };
        why.get_or_insert(obstacle);
    }
    (None, why.or_else(|| Some(format!("the directory has no backup of {name} yet"))))
}

/// Writes one image. Returns its description, and the size of the changed blocks.
fn copy(
    reader: PointReader<'_>,
    directory: &Directory,
    image: Image,
    interrupt: &Interrupt,
) -> Result<(Image, u64)> {
    let mut progress = Progress::new(format!("backing up {}", image.volume), image.size);
    let path = directory.path().join(&image.file);
    let unwritten = || format!("cannot write {}", path.display());
    let mut writer = ImageWriter::begin(directory, image, interrupt).with_context(unwritten)?;
    reader.copy(&mut progress, |run| writer.write(run).with_context(unwritten))?;
    writer.finish(directory).with_context(unwritten)
}
