//! The other directories of a plan by label. A volume has backups there if it has moved, or has gone back in time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::backups::OpenFork;
use blkrepl_api::{StatusView, VolumeView, when};
use blkrepl_backup::{Directory, Format, History, Image, Manifest, Surroundings, Survey};
use blkrepl_disks::backup_target;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, hanging};

use super::evidence;
use super::points::impatient;
use crate::run::Invocation;

/// How long a command waits for one directory. That may be a share that hangs, and must not hold up the others.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// In which directories of a target each volume has a trail.
#[derive(Default)]
pub(super) struct Trails {
    by_volume: BTreeMap<String, Vec<Scanned>>,
    /// A sentence for each directory that could not be read.
    pub(super) unread: Vec<String>,
}

/// One directory of a target.
#[derive(Clone)]
struct Scanned {
    path: PathBuf,
    /// The id and the serial of its manifest.
    id: String,
    serial: u64,
}

impl Scanned {
    /// The directory at `path`, and the ids of the volumes that have a trail there; `None` if it has no backups.
    fn read(path: &Path) -> Result<Option<(Self, Vec<String>)>> {
        if !is_sibling(path) || Directory::is_absent(path) {
            return Ok(None);
        }
        let directory = Directory::for_reading(path, &impatient())?;
        let Manifest { id, serial, .. } = directory.manifest();
        let trails = History::of(directory.manifest()).trails();
        let volumes = trails.iter().map(|trail| trail.volume_id.clone()).collect();
        Ok(Some((Self { path: path.into(), id: id.clone(), serial: *serial }, volumes)))
    }
}

impl Trails {
    /// Reads the manifests of all directories of a target.
    pub(super) fn scan(target: &Path) -> Self {
        Self::scan_within(target, SCAN_TIMEOUT)
    }

    fn scan_within(target: &Path, limit: Duration) -> Self {
        let mut trails = Self::default();
        let mut all = Vec::new();
        for path in paths_in(target) {
            match look(&path, limit, Scanned::read) {
                Ok(scanned) => all.extend(scanned),
                Err(why) => trails.unread.push(unread(&path, &why)),
            }
        }
        let mut serials = BTreeMap::new();
        for (Scanned { id, serial, .. }, _) in &all {
            let highest = serials.entry(id).or_insert(*serial);
            *highest = (*highest).max(*serial);
        }
        // An operator may have put a copy of a directory beside it.
        for (scanned, volumes) in all.iter().filter(|(it, _)| it.serial == serials[&it.id]) {
            for volume in volumes {
                trails.by_volume.entry(volume.clone()).or_default().push(scanned.clone());
            }
        }
        trails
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
    let images = Arc::<[Image]>::from_iter(images.iter().copied().cloned());
    for path in target_of(directory).into_iter().flat_map(paths_in).filter(|path| path != directory.path()) {
        let images = Arc::clone(&images);
        let may_have = move |path: &Path| Ok(is_sibling(path) && Directory::may_have(path, &images)?);
        let open = || Directory::for_reading(&path, &impatient());
        match look(&path, SCAN_TIMEOUT, may_have).and_then(|may| may.then(open).transpose()) {
            Ok(other) => all.extend(other.filter(|other| other.path() != directory.path())),
            Err(why) => console::err(unread(&path, &why)),
        }
    }
    all
}

/// Does `work` on a directory that may hang.
fn look<T: Send + 'static>(
    path: &Path,
    limit: Duration,
    work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let own = path.to_owned();
    hanging::within(limit, move || work(&own))?.context("it does not answer")?
}

fn unread(path: &Path, why: &anyhow::Error) -> String {
    format!("it is not known whether {} has a newer backup: {why:#}", path.display())
}

fn paths_in(target: &Path) -> impl Iterator<Item = PathBuf> {
    target.read_dir().into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Whether a path in a target is a directory, and no target itself.
fn is_sibling(path: &Path) -> bool {
    path.is_dir() && !path.ends_with("lost+found") && !backup_target::is_marked(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_names_each_directory_that_hangs_or_cannot_be_read() {
        let target = tempfile::tempdir().unwrap();
        let manifest = |name: &str| {
            std::fs::create_dir(target.path().join(name)).unwrap();
            target.path().join(name).join("manifest.json")
        };
        for name in ["hangs", "hangs-too"] {
            rustix::fs::mkfifoat(rustix::fs::CWD, manifest(name), rustix::fs::Mode::RWXU).unwrap();
        }
        std::fs::write(manifest("broken"), "{").unwrap();
        manifest("empty");
        let unread = Trails::scan_within(target.path(), Duration::from_millis(100)).unread;
        for name in ["hangs", "hangs-too", "broken"] {
            assert!(unread.iter().any(|line| line.contains(&format!("/{name} has"))), "{unread:?}");
        }
    }
}
