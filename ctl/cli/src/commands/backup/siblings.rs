//! The other directories of a plan by label. A volume has backups there if it has moved, or has gone back in time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Result;
use blkrepl_api::backups::OpenFork;
use blkrepl_api::{StatusView, VolumeView, when};
use blkrepl_backup::{Directory, Format, History, Image, Manifest, Surroundings, Survey};
use blkrepl_disks::backup_target;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;

use super::evidence;
use super::points::impatient;
use crate::run::Invocation;

/// How long a job waits for one directory. That may be a share that hangs, and must not hold up the other backups.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// In which directories of a target each volume has a trail.
#[derive(Default)]
pub(super) struct Trails {
    by_volume: BTreeMap<String, Vec<Scanned>>,
}

/// One directory of a target.
#[derive(Clone)]
struct Scanned {
    path: PathBuf,
    /// The id and the serial of its manifest.
    id: String,
    serial: u64,
}

impl Trails {
    /// Reads the manifests of all directories of a target.
    pub(super) fn scan(target: &Path) -> Result<Self> {
        let (report, reports) = mpsc::channel();
        let target = target.to_owned();
        std::thread::Builder::new().spawn(move || {
            for path in paths_in(&target) {
                let Ok(directory) = Directory::for_reading(&path, &impatient()) else { continue };
                let Manifest { id, serial, .. } = directory.manifest();
                let trails = History::of(directory.manifest()).trails();
                let volumes = Vec::from_iter(trails.iter().map(|trail| trail.volume_id.clone()));
                let _job_has_gone_on =
                    report.send((Scanned { path, id: id.clone(), serial: *serial }, volumes));
            }
        })?;
        let all = Vec::from_iter(std::iter::from_fn(|| reports.recv_timeout(SCAN_TIMEOUT).ok()));
        let mut serials = BTreeMap::new();
        for (Scanned { id, serial, .. }, _) in &all {
            let highest = serials.entry(id).or_insert(*serial);
            *highest = (*highest).max(*serial);
        }
        let mut trails = Self::default();
        // An operator may have put a copy of a directory beside it.
        for (scanned, volumes) in all.iter().filter(|(it, _)| it.serial == serials[&it.id]) {
            for volume in volumes {
                trails.by_volume.entry(volume.clone()).or_default().push(scanned.clone());
            }
        }
        Ok(trails)
    }

    /// The directories in which a volume has a trail, other than its `own`.
    pub(super) fn of(&self, volume: &VolumeView, own: &Directory) -> impl Iterator<Item = &Path> {
        let all = self.by_volume.get(&volume.id).into_iter().flatten();
        all.filter(|other| other.id != own.manifest().id).map(|other| &*other.path)
    }
}

/// Looks at a volume's trails in the directory at `place`, and marks those that it has left for its `own` head. Returns
/// the fork, if it does not go on from one of them.
pub(super) fn visit(
    invocation: &Invocation,
    status: &StatusView,
    volume: &VolumeView,
    own: Option<&Image>,
    place: &str,
    interrupt: &Interrupt,
) -> Result<Option<OpenFork>> {
    let path = Path::new(place);
    if Directory::is_absent(path) {
        return Ok(None);
    }
    let directory = Directory::for_reading(path, interrupt)?;
    let history = History::of(directory.manifest());
    let mut evidence = evidence::on_record(invocation, status, &[volume], &directory, interrupt)?.remove(0);
    if history.course(&evidence).head.is_none() {
        let _not_served = evidence::add_bookmarks(invocation, &mut evidence, &directory, &impatient());
    }
    let visit = history.visit(&evidence, own);
    let fork = visit.strays.last().map(|stray| {
        Survey::new(directory.listing(), Surroundings::default(), when::now()).fork_with(stray, place, own)
    });
    if !visit.left.is_empty() {
        let _the_next_job_tries_again = Directory::for_writing(path, Format::First, &impatient())
            .and_then(|mut directory| directory.change(|manifest| manifest.leave(&visit.left)));
    }
    Ok(fork)
}

/// Closes the trails that the volumes of the `chosen` images have in the other directories. Returns those trails, each
/// with its directory.
pub(super) fn close_trails(
    directory: &Directory,
    chosen: &[&Image],
    interrupt: &Interrupt,
) -> Result<Vec<(PathBuf, Image)>> {
    let mut closed = Vec::new();
    for other in of(directory, chosen) {
        let history = History::of(other.manifest());
        let trails = Vec::from_iter(chosen.iter().flat_map(|image| history.trails_of(&image.volume_id)));
        if !trails.is_empty() {
            let files = Vec::from_iter(trails.iter().map(|trail| trail.file.clone()));
            Directory::for_writing(other.path(), Format::First, interrupt)?
                .change(|manifest| manifest.close(&files))?;
            closed.extend(trails.into_iter().map(|trail| (other.path().to_owned(), trail.clone())));
        }
    }
    Ok(closed)
}

/// The target of the plan by label that has this directory, if there is one.
pub(super) fn target_of(directory: &Directory) -> Option<&Path> {
    let above = directory.path().parent()?;
    (backup_target::is_marked(above) && !backup_target::is_marked(directory.path())).then_some(above)
}

/// The other directories of its target that have backups of these images' volumes. A new cluster has no record of them.
pub(super) fn of(directory: &Directory, images: &[&Image]) -> Vec<Directory> {
    let mut all = Vec::new();
    for path in target_of(directory).into_iter().flat_map(paths_in).filter(|path| path != directory.path()) {
        let opened = Directory::may_have(&path, images)
            .and_then(|may| may.then(|| Directory::for_reading(&path, &impatient())).transpose());
        match opened {
            Ok(other) => all.extend(other.filter(|other| other.path() != directory.path())),
            Err(why) => {
                console::err(format_args!(
                    "it is not known whether {} has a newer backup: {why:#}",
                    path.display()
                ));
            }
        }
    }
    all
}

/// The directories of a target, except those that are targets themselves.
fn paths_in(target: &Path) -> impl Iterator<Item = PathBuf> {
    let all = target.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|path| path.is_dir() && !path.ends_with("lost+found") && !backup_target::is_marked(path))
}
