//! Looks outside a directory for a backup that is newer than all in it, so that no restore brings stale data unasked.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use blkrepl_api::health::{is_standby, mirror_of, on_node, quoted};
use blkrepl_api::{Refusal, StatusView, when};
use blkrepl_backup::{Directory, Image};
use blkrepl_disks::backup_target;
use blkrepl_host::console;

use super::super::record;
use super::RestoreArgs;
use crate::run::Invocation;

/// A backup of a volume that the directory of a restore lacks.
struct Newer {
    time: u64,
    place: Place,
}

enum Place {
    /// Another directory of the same plan with a label. The volume has joined or left a service, or was renamed.
    Sibling(PathBuf),
    /// The directory itself, before it went back in time.
    Here,
    /// Any other target. The operator may have a reason to pass it over.
    Elsewhere(String),
}

impl RestoreArgs {
    /// Tells of newer backups of the `images` that `--at` would allow. Fails if the operator evidently means those.
    pub(super) fn check_newest(
        &self,
        invocation: &Invocation,
        directory: &Directory,
        images: &[&Image],
    ) -> Result<()> {
        if self.names_one_backup() {
            return Ok(());
        }
        let status = invocation.status().ok();
        let target = directory
            .path()
            .parent()
            .filter(|above| backup_target::is_marked(above) && !backup_target::is_marked(directory.path()));
        let siblings = target.map(|target| siblings(target, directory, images)).unwrap_or_default();
        if let Some(status) = &status
            && self.at.is_none()
        {
            warn_at_standby(status, images);
        }
        for image in images {
            let own = directory.manifest().images.iter().filter(|it| it.kept && it.is_same_volume(image));
            let newest = own.map(|it| it.time).filter(|time| self.allows_time(*time)).max();
            let mut all = Vec::from_iter(siblings.iter().flat_map(|other| in_sibling(other, image)));
            all.extend(status.iter().flat_map(|status| self.on_record(status, directory, target, image)));
            all.retain(|newer| Some(newer.time) > newest && self.allows_time(newer.time));
            let weight = |newer: &&Newer| (!matches!(newer.place, Place::Elsewhere(_)), newer.time);
            if let Some(newer) = all.iter().max_by_key(weight) {
                self.tell_of(newer, image)?;
            }
        }
        Ok(())
    }

    /// What the cluster knows of the backups of an image's volume. `target` is that of the directory's plan by label.
    fn on_record(
        &self,
        status: &StatusView,
        directory: &Directory,
        target: Option<&Path>,
        image: &Image,
    ) -> Vec<Newer> {
        let volume = status.volumes.iter().filter(|volume| volume.id == image.volume_id);
        let here = record::place(&self.from);
        let mut all = Vec::new();
        for known in volume.flat_map(|volume| volume.targets()) {
            let path = Path::new(&known.place);
            let is_beside = |target| [Some(target), Path::new(&here).parent()].contains(&path.parent());
            let is_here = known.place == here || path == directory.path();
            let is_another =
                known.holding.directory.as_ref().is_some_and(|id| *id != directory.manifest().id);
            let place = if is_here && is_another {
                // Each node has its own directory at this path, or disks take turns there.
                let node = on_node(known.only_on());
                Place::Elsewhere(format!("another directory at {}{node}", known.place))
            } else if is_here {
                // A backup may have ended since the directory was read.
                let has_gone_back =
                    directory.manifest().is_behind(&known.holding) && directory.check_current().is_ok();
                if !has_gone_back {
                    continue;
                }
                Place::Here
            } else if known.plan.is_some() && target.is_some_and(is_beside) {
                Place::Sibling(path.into())
            } else {
                Place::Elsewhere(known.place.clone())
            };
            let time = known.holding.times.iter().copied().rfind(|time| self.allows_time(*time));
            all.extend(time.map(|time| Newer { time, place }));
        }
        all
    }

    fn tell_of(&self, newer: &Newer, image: &Image) -> Result<()> {
        let (whereabouts, is_meant) = match &newer.place {
            Place::Sibling(path) => (
                format!(
                    "is in another directory of the plan: use --from {}",
                    quoted(&path.to_string_lossy())
                ),
                true,
            ),
            Place::Here => ("is on record, but the directory has gone back in time".into(), self.in_place),
            Place::Elsewhere(place) => (format!("is on record in {place}"), false),
        };
        let text =
            format!("A NEWER BACKUP of {}, of {}, {whereabouts}", image.volume, when::shown(newer.time));
        ensure!(
            !is_meant,
            Refusal::invalid(format!("{text}. For the older backup, add --at {}", image.file))
        );
        console::err(text);
        Ok(())
    }
}

/// Warns if the newest backup is one that this site has made before it became the standby of the volumes' mirror.
fn warn_at_standby(status: &StatusView, images: &[&Image]) {
    let mirror = images.iter().find_map(|image| {
        let volume = status.volumes.iter().find(|volume| volume.id == image.volume_id)?;
        mirror_of(status, &volume.name).filter(|mirror| is_standby(mirror))
    });
    if let Some(mirror) = mirror {
        console::err(format_args!(
            "THESE BACKUPS HAVE ENDED, because this site is now the standby of mirror {}. The source may have newer \
             backups in its own target",
            mirror.name
        ));
    }
}

/// The other directories of a `target` that have backups of these images' volumes. A new cluster has no record of them.
fn siblings(target: &Path, directory: &Directory, images: &[&Image]) -> Vec<Directory> {
    let mut all = Vec::new();
    for path in target.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_other = path.is_dir() && path != directory.path() && !path.ends_with("lost+found");
        if !is_other || backup_target::is_marked(&path) {
            continue;
        }
        let opened = Directory::may_have(&path, images)
            .and_then(|may| may.then(|| Directory::for_reading(&path, &record::impatient())).transpose());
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

fn in_sibling(other: &Directory, image: &Image) -> impl Iterator<Item = Newer> {
    let images = other.manifest().images.iter().filter(|it| it.kept && it.is_same_volume(image));
    images.map(|it| Newer { time: it.time, place: Place::Sibling(other.path().into()) })
}
