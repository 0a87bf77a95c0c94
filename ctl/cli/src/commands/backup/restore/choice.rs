//! Chooses the backup, its volumes, and the names that they get.

use std::str::FromStr;

use anyhow::{Result, ensure};
use blkrepl_api::time::span;
use blkrepl_api::when::{self, Until};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_backup::{Backup, Directory, History, Image, Subject, are_kin};
use blkrepl_host::console;
use blkrepl_transfer::member_id;

use super::super::evidence;
use super::super::points::impatient;
use super::RestoreArgs;
use crate::run::Invocation;

/// The value of `--at`.
#[derive(Clone, Copy, Debug)]
pub(super) struct At {
    time: u64,
    /// It names the file of a backup, so an earlier backup would be a surprise.
    is_file: bool,
}

impl FromStr for At {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        text.parse().map(|Until(time)| Self { time, is_file: text.trim().ends_with(".qcow2") })
    }
}

impl RestoreArgs {
    /// The backup to restore, and each of its chosen images with the name of the volume that gets it.
    pub(super) fn choose<'m>(
        &self,
        invocation: &Invocation,
        directory: &'m Directory,
        all: &[Backup<'m>],
    ) -> Result<(Backup<'m>, Vec<(&'m Image, String)>)> {
        let asked = self.volumes(all, self.named(invocation, all)?)?;
        let subjects = Subject::all(all, &asked);
        let mut backup = self.backup(&History::of(directory.manifest()), all, &subjects, &asked.join(","))?;
        let images = subjects.iter().filter_map(|subject| subject.image_in(backup));
        let volumes = Vec::from_iter(images.map(|image| image.volume.clone()));
        if volumes != asked && self.volume.is_some() && self.names.is_none() && !self.in_place {
            return Err(Refusal::invalid(format!(
                "the backup of {} has {1} under the name {2}, as the far site of a mirror may; add --as {1}, or \
                 choose --volume {2}",
                when::shown(backup.time()),
                asked.join(","),
                volumes.join(",")
            ))
            .into());
        }
        self.check_unlisted(directory, &volumes, backup)?;
        self.check_not_foreign(invocation, directory, all, backup)?;
        if self.at.is_some_and(|at| at.is_file && at.time != backup.time()) {
            console::err(format_args!(
                "the backup that --at names is gone, so this is the one before it, of {}; --exactly refuses that",
                when::shown(backup.time())
            ));
        }
        let names = self.names.as_ref().unwrap_or(&volumes);
        let begun = self.begun_with(invocation, all, &volumes, &names[0])?;
        if let Some(begun) = begun.filter(|begun| begun.id() != backup.id()) {
            let text = format!(
                "volume {} is of the older backup of {}. To keep to that backup, add --if-missing; for the newest one, \
                 choose another name, or add --in-place",
                names[0],
                when::shown(begun.time())
            );
            ensure!(self.placement.if_missing, RefusalKind::Exists.with(text));
            backup = begun;
        }
        Ok((backup, volumes.iter().filter_map(|volume| backup.image_of(volume)).zip(names.clone()).collect()))
    }

    /// What `--volume` names. In place, the present name of a volume stands for the name that it had in the backup.
    fn named(&self, invocation: &Invocation, all: &[Backup<'_>]) -> Result<Option<Vec<String>>> {
        let Some(names) = self.volume.as_ref() else {
            return Ok(self.volume.clone());
        };
        if !self.in_place || self.names.is_some() {
            return Ok(self.volume.clone());
        }
        let status = invocation.status()?;
        let former = |name: &String| {
            let id = &status.volume(name)?.id;
            let allowed = all.iter().filter(|backup| self.allows(backup));
            let own = all.iter().flat_map(|backup| backup.0).rfind(|image| image.volume_id == *id)?;
            Some(&allowed.flat_map(|backup| backup.0).rfind(|image| image.is_same_volume(own))?.volume)
        };
        Ok(Some(names.iter().map(|name| former(name).unwrap_or(name).clone()).collect()))
    }

    fn allows(&self, backup: &Backup<'_>) -> bool {
        self.allows_time(backup.time())
    }

    pub(super) fn allows_time(&self, time: u64) -> bool {
        self.at.is_none_or(|at| time == at.time || time < at.time && !self.exactly)
    }

    /// Whether the operator has chosen a backup, and not the newest one up to a time.
    pub(super) fn names_one_backup(&self) -> bool {
        self.exactly || self.at.is_some_and(|at| at.is_file)
    }

    /// Tells of an image that the manifest lacks, and that would be a better choice than `backup`. Fails if `--at`
    /// names its file. An older manifest may have been copied over the directory.
    fn check_unlisted(&self, directory: &Directory, volumes: &[String], backup: Backup<'_>) -> Result<()> {
        let time_of = |file: &String| {
            let is_meant =
                file.split_once('@').is_some_and(|(volume, _)| volumes.iter().any(|it| it == volume));
            file.parse().ok().map(|Until(time)| time).filter(|time| is_meant && *time > backup.time())
        };
        let unlisted = directory.strangers().into_iter().filter_map(|file| Some((time_of(&file)?, file)));
        let best = unlisted.filter(|(time, _)| self.at.is_none_or(|at| *time <= at.time)).max();
        let Some((time, file)) = best else { return Ok(()) };
        let text = format!(
            "{file} is newer than the backup of {}, but is not in the manifest. To restore it, copy all files except \
             manifest*.json to an empty directory, and restore from there",
            when::shown(backup.time())
        );
        ensure!(!self.at.is_some_and(|at| at.is_file && at.time == time), RefusalKind::NotFound.with(text));
        console::err(text);
        Ok(())
    }

    /// Fails if the newest `backup` is another cluster's, while a volume of this cluster has backups under its name.
    /// The far site of that volume's mirror is no other cluster.
    fn check_not_foreign(
        &self,
        invocation: &Invocation,
        directory: &Directory,
        all: &[Backup<'_>],
        backup: Backup<'_>,
    ) -> Result<()> {
        for image in backup.0.iter().filter(|image| self.at.is_none() && image.site().is_some()) {
            let is_strange = |other: &&Image| {
                other.volume == image.volume
                    && !other.is_same_volume(image)
                    && other.site().is_some_and(|own| Some(own) != image.site())
            };
            let mut others = all.iter().flat_map(|backup| backup.0).filter(is_strange).peekable();
            if others.peek().is_none() {
                continue;
            }
            let status = invocation.partial_status(&[&image.volume])?;
            let Some(volume) = status.volume(&image.volume) else { continue };
            let Some(own) = others.rfind(|other| other.volume_id == volume.id) else { continue };
            let on_record = evidence::on_record(invocation, &status, &[volume], directory, &impatient())?;
            if !on_record.iter().any(|evidence| evidence.is_of(image)) {
                return Err(Refusal::invalid(format!(
                    "the newest backup of {} is another cluster's. Choose --at {} for this cluster's, or else --at {}",
                    image.volume, own.file, image.file
                ))
                .into());
            }
        }
        Ok(())
    }

    /// The volumes to restore, in the order of the new names.
    fn volumes(&self, all: &[Backup<'_>], named: Option<Vec<String>>) -> Result<Vec<String>, Refusal> {
        let dir = self.from.display();
        let mut known = Vec::new();
        for image in all.iter().rev().flat_map(|backup| backup.0) {
            if !known.contains(&image.volume) {
                known.push(image.volume.clone());
            }
        }
        if known.is_empty() {
            return Err(RefusalKind::NotFound.with(format!("{dir} holds no backup")));
        }
        let listed = known.join(",");
        let has_order = named.is_some();
        let volumes = match (named, &self.names) {
            (Some(volumes), _) => volumes,
            // Under their old names, volumes may be given in any order.
            (None, Some(names)) if names.iter().all(|name| known.contains(name)) => names.clone(),
            // One volume may have had several names, such as at the two sites of a mirror.
            (None, Some(names)) if names.len() < known.len() => self.only_group(all).unwrap_or(known.clone()),
            (None, Some(_)) => known.clone(),
            (None, None) => {
                self.check_whole_group(all)?;
                self.only_group(all).ok_or_else(|| {
                    Refusal::invalid(format!("{dir} has separate backups of {listed}; choose with --volume"))
                })?
            }
        };
        if let Some(unknown) = volumes.iter().find(|volume| !known.contains(volume)) {
            return Err(
                RefusalKind::NotFound.with(format!("{dir} has no backup of {unknown}, only of {listed}"))
            );
        }
        if self.names.as_ref().is_some_and(|names| names.len() != volumes.len()) {
            return Err(Refusal::invalid(format!(
                "--as needs one name for each of {}; choose other volumes with --volume",
                volumes.join(",")
            )));
        }
        if !has_order && let Some(meant) = self.names.as_ref().and_then(|names| meant_order(&volumes, names))
        {
            return Err(Refusal::invalid(format!(
                "--as would take the volumes in the order {}, but its names suggest another one; add --volume {}",
                volumes.join(","),
                meant.join(",")
            )));
        }
        Ok(volumes)
    }

    /// Fails if the newest backup that `--at` allows was made by hand, of only some volumes of the last regular one.
    fn check_whole_group(&self, all: &[Backup<'_>]) -> Result<(), Refusal> {
        let is_regular = |backup: &&Backup<'_>| backup.0[0].every_s.is_some() || backup.0[0].plan().is_some();
        let allowed = || all.iter().filter(|backup| self.allows(backup));
        let Some((newest, regular)) = allowed().next_back().zip(allowed().rfind(is_regular)) else {
            return Ok(());
        };
        let names = |backup: &Backup<'_>| Vec::from_iter(backup.0.iter().map(|image| image.volume.clone()));
        let part = names(newest);
        if self.names_one_backup() || regular.0.len() <= part.len() || !regular.covers(&part) {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "the newest backup in {0} was made by hand, and has only {1}. Choose --volume {1} for it, or --volume {2} \
             for the last backup of all these volumes, of {3}",
            self.from.display(),
            part.join(","),
            names(regular).join(","),
            when::shown(regular.time())
        )))
    }

    /// The volumes of the newest backup that `--at` allows. `None` if another backup has none of them, unless `--at`
    /// names the backup, or one plan of one site has made both: that plan has other volumes now.
    fn only_group(&self, all: &[Backup<'_>]) -> Option<Vec<String>> {
        // A rebuilt manifest also lists what a killed backup has written of its volumes.
        let is_torn = |backup: &Backup<'_>| {
            let names = Vec::from_iter(backup.0.iter().map(|image| image.volume.clone()));
            let has_more = |other: &Backup<'_>| other.0.len() > names.len() && other.covers(&names);
            backup.0.iter().any(|image| image.lacks_hash) && all.iter().any(has_more)
        };
        let allowed = all.iter().rfind(|backup| self.allows(backup) && !is_torn(backup));
        let newest = allowed.or(all.first())?.0;
        let is_named = self.names_one_backup() && self.at.is_some_and(|at| at.time == newest[0].time);
        let is_kin = |image: &Image| {
            newest.iter().any(|own| {
                are_kin(own, image)
                    || own.branch() == image.branch()
                    || own.plan().is_some() && own.plan() == image.plan() && own.site() == image.site()
            })
        };
        let is_clear = is_named || all.iter().all(|backup| backup.0.iter().any(is_kin));
        is_clear.then(|| newest.iter().map(|image| image.volume.clone()).collect())
    }

    /// The backup from which an earlier run without `--at` has filled the volume `name` as the first one, or begun to.
    fn begun_with<'m>(
        &self,
        invocation: &Invocation,
        all: &[Backup<'m>],
        volumes: &[String],
        name: &str,
    ) -> Result<Option<Backup<'m>>> {
        if self.at.is_some() || self.in_place {
            return Ok(None);
        }
        invocation.catch_up();
        let source =
            invocation.partial_status(&[name])?.volume(name).and_then(|it| Some(it.fill.as_ref()?.source));
        let is_it = |backup: &Backup<'_>| {
            backup.covers(volumes) && Some(member_id(backup.id(), &volumes[0])) == source
        };
        Ok(all.iter().copied().find(is_it))
    }

    /// The newest backup of all `volumes`, which have these `names`, that `--at` allows.
    fn backup<'m>(
        &self,
        history: &History<'m>,
        all: &[Backup<'m>],
        volumes: &[Subject<'m>],
        names: &str,
    ) -> Result<Backup<'m>, Refusal> {
        let mut backups = all.to_vec();
        backups.retain(|backup| volumes.iter().all(|volume| volume.image_in(*backup).is_some()));
        let dir = self.from.display();
        let (Some(oldest), Some(newest)) = (backups.first(), backups.last()) else {
            return Err(RefusalKind::NotFound.with(format!(
                "no backup in {dir} has {names} at one instant; restore each by itself with --volume"
            )));
        };
        let until = self.at.map(|at| at.time);
        if until.is_none()
            && let Some(filled) = with_data(&backups, *newest)
        {
            return Ok(filled);
        }
        let allowed = Vec::from_iter(backups.iter().copied().filter(|backup| self.allows(backup)));
        let chosen = history.choose(&allowed, volumes, until).map_err(|candidates| {
            let age = |it: &Backup<'_>| span(when::now().saturating_sub(it.time()));
            let flag = |it: &Backup<'_>| format!("--at {} ({} ago)", it.0[0].file, age(it));
            Refusal::invalid(format!(
                "the backups of {names} in {dir} have forked, as after a restore, a takeover, or a machine that has \
                 gone back in time. The newest is not always the best; choose {}",
                Vec::from_iter(candidates.iter().map(flag)).join(" or ")
            ))
        })?;
        chosen.ok_or_else(|| {
            RefusalKind::NotFound.with(format!(
                "{dir} has no backup of {names} {} {}; the oldest is of {}",
                if self.exactly { "at" } else { "up to" },
                when::shown(until.unwrap_or_default()),
                when::shown(oldest.time())
            ))
        })
    }
}

/// The last backup with data, if the `newest` one is of empty volumes which have only taken the names of others.
fn with_data<'m>(backups: &[Backup<'m>], newest: Backup<'m>) -> Option<Backup<'m>> {
    let filled = backups.iter().copied().rfind(|backup| !backup.0.iter().all(Image::is_blank));
    let is_other =
        |backup: &Backup<'_>| backup.0.iter().all(|image| image.volume_id != newest.0[0].volume_id);
    let told = |_: &Backup<'_>| {
        console::err("the newer backups are of another volume that was empty; --at chooses those")
    };
    filled.filter(is_other).inspect(told)
}

/// Another order of the `volumes` if each of the new `names` contains the name of just one, as in `wal-2,db-2`.
fn meant_order<'v>(volumes: &'v [String], names: &[String]) -> Option<Vec<&'v str>> {
    let meant = |name: &String| match Vec::from_iter(
        volumes.iter().filter(|volume| name.contains(volume.as_str())),
    )[..]
    {
        [only] => Some(only.as_str()),
        _ => None,
    };
    let meant: Vec<_> = names.iter().map(meant).collect::<Option<_>>()?;
    let has_all = volumes.iter().all(|volume| meant.contains(&volume.as_str()));
    (has_all && meant != volumes).then_some(meant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_are_evidently_crossed_suggest_another_order() {
        let volumes = ["wal", "db"].map(String::from);
        let meant = |names: [&str; 2]| meant_order(&volumes, &names.map(String::from));
        assert_eq!(meant(["db-2", "old-wal"]), Some(vec!["db", "wal"]));
        for names in [["wal-2", "db-2"], ["one", "two"], ["db-wal", "db-2"], ["db-1", "db-2"]] {
            assert_eq!(meant(names), None, "{names:?}");
        }
    }
}
