//! Looks outside a directory for a backup that is newer than all in it, so that no restore brings stale data unasked.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use blkrepl_api::health::{is_standby, mirror_of, on_node, quoted};
use blkrepl_api::{Refusal, StatusView, when};
use blkrepl_backup::{Directory, History, Image, Manifest};
use blkrepl_host::console;

use super::super::{record, siblings};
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
        let target = siblings::target_of(directory);
        let siblings = siblings::of(directory, images);
        if let Some(status) = &status
            && self.at.is_none()
        {
            warn_at_standby(status, images);
        }
        let history = History::of(directory.manifest());
        for image in images {
            let has_left = history.head(image).is_none_or(|head| head.is_left || head.is_closed);
            if !history.trails_of(&image.volume_id).is_empty() {
                self.check_one_trail(directory, image, &siblings)?;
            }
            if let Some(status) = &status {
                self.check_not_renamed(status, directory, image)?;
            }
            let own = directory.manifest().images.iter().filter(|it| it.kept && it.is_same_volume(image));
            let newest = own.map(|it| it.time).filter(|time| self.allows_time(*time)).max();
            let mut all =
                Vec::from_iter(siblings.iter().flat_map(|other| in_sibling(other, image, has_left)));
            all.extend(status.iter().flat_map(|status| self.on_record(status, directory, target, image)));
            all.retain(|newer| Some(newer.time) > newest && self.allows_time(newer.time));
            let weight = |newer: &&Newer| (!matches!(newer.place, Place::Elsewhere(_)), newer.time);
            if let Some(newer) = all.iter().max_by_key(weight) {
                self.tell_of(newer, image)?;
            }
        }
        Ok(())
    }

    /// Fails if another volume has the name of an `image` now, and has a backup in another directory of the plan.
    /// After a swap of names, the operator may mean either volume.
    fn check_not_renamed(&self, status: &StatusView, directory: &Directory, image: &Image) -> Result<()> {
        let Some(present) = status.volume(&image.volume).filter(|volume| volume.id != image.volume_id) else {
            return Ok(());
        };
        let sought = Image::new("", &present.id, image.id, 0, 0);
        for other in siblings::of(directory, &[&sought]) {
            let mut own = other.manifest().images.iter().filter(|it| it.kept && it.volume_id == present.id);
            if let Some(own) = own.rfind(|it| self.allows_time(it.time)) {
                bail!(Refusal::invalid(format!(
                    "{0} is of a former volume {1}; for that backup, add --at {0}. The present {1} was named {2}, and \
                     has its backup in another directory of the plan: use --from {3} --at {4}",
                    image.file,
                    image.volume,
                    own.volume,
                    quoted(&other.path().to_string_lossy()),
                    own.file
                )));
            }
        }
        Ok(())
    }

    /// Fails if the volume of an `image` also has a trail in one of the `siblings` of its directory.
    fn check_one_trail(&self, directory: &Directory, image: &Image, siblings: &[Directory]) -> Result<()> {
        let is_copy = |other: &Directory| {
            let Manifest { id, serial, .. } = other.manifest();
            *id == directory.manifest().id
                || siblings.iter().any(|it| it.manifest().id == *id && it.manifest().serial > *serial)
        };
        for other in siblings.iter().filter(|other| !is_copy(other)) {
            for trail in History::of(other.manifest()).trails_of(&image.volume_id) {
                let mut branch =
                    other.manifest().images.iter().filter(|it| it.kept && it.branch() == trail.branch());
                if let Some(rival) = branch.rfind(|it| self.allows_time(it.time)) {
                    bail!(Refusal::invalid(format!(
                        "the backups of {} have forked, and another directory of the plan has the other branch. For \
                         this branch, add --at {}. For the other, use --from {} --at {}",
                        image.volume,
                        image.file,
                        quoted(&other.path().to_string_lossy()),
                        rival.file
                    )));
                }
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

/// The backups of an image's volume in an `other` directory. Those of a closed branch count only if the volume
/// `has_left` the image's branch.
fn in_sibling(other: &Directory, image: &Image, has_left: bool) -> Vec<Newer> {
    let history = History::of(other.manifest());
    let images = other.manifest().images.iter().filter(|it| it.kept && it.is_same_volume(image));
    let counting = images.filter(|it| has_left || !history.is_closed(it));
    counting.map(|it| Newer { time: it.time, place: Place::Sibling(other.path().into()) }).collect()
}
