//! What a directory holds of each volume, as far as lengths and the last check tell. The cluster keeps that on record.
//! Pure.

use std::collections::BTreeMap;

use blkrepl_api::backups::{Holding, OpenFork, Removal, TIMES_MAX};
use blkrepl_api::protection::is_in_future;

use crate::base::full_bytes;
use crate::history::{Evidence, History, Line, compete};
use crate::keeping::Terms;
use crate::labels::SERIAL_LEAP;
use crate::listing::{Listing, Surroundings};
use crate::manifest::{Backup, Image, Manifest, Owner};

impl Manifest {
    /// Whether this is an earlier state of the manifest that the cluster has on record as `known`.
    pub fn is_behind(&self, known: &Holding) -> bool {
        Holding { directory: Some(self.id.clone()), serial: Some(self.serial), ..Holding::default() }
            .is_behind(known)
    }
}

/// Tells of any volume what a directory holds of it.
pub struct Survey<'m> {
    listing: Listing<'m>,
    history: History<'m>,
    /// By the id of their volume, oldest first.
    images: BTreeMap<&'m str, Vec<&'m Image>>,
    around: Surroundings,
    now: u64,
}

impl<'m> Survey<'m> {
    /// Looks at a directory at the time `now`.
    pub fn new(listing: Listing<'m>, mut around: Surroundings, now: u64) -> Self {
        let mut images = BTreeMap::<_, Vec<_>>::new();
        for image in listing.backups.iter().flat_map(|backup| backup.0) {
            images.entry(&*image.volume_id).or_default().push(image);
        }
        around.checked.take_if(|time| is_in_future(*time, now));
        Self { history: History::of(listing.manifest), listing, images, around, now }
    }

    /// The branches.
    pub fn history(&self) -> &History<'m> {
        &self.history
    }

    /// True if a file was neither written nor checked in the last `interval`.
    pub fn is_check_due(&self, interval: u64) -> bool {
        let is_old = |time: u64| time.saturating_add(interval) <= self.now;
        is_old(self.around.checked.unwrap_or(0))
            && self.listing.manifest.needed().iter().any(|image| is_old(image.time))
    }

    /// The newest whole backup that has all `volumes`, that they go on from, and that `counts`. `None` also if one of
    /// them begins a branch, or has only closed ones, so that its backup is due at once.
    pub fn newest(&self, volumes: &[Evidence], counts: impl Fn(&Image) -> bool) -> Option<Backup<'m>> {
        let line_of = |evidence| {
            let course = self.history.course(evidence);
            let head = course.head.filter(|head| !head.is_closed || !course.rivals.is_empty());
            head.map(|_| self.history.line(&course))
        };
        let lines = volumes.iter().map(line_of).collect::<Option<Vec<Line>>>()?;
        let has = |backup: &Backup<'_>, (evidence, line): (&Evidence, &Line)| {
            let image = backup.0.iter().find(|image| image.volume_id == evidence.record.id);
            image.is_some_and(|image| line.has(image) && self.listing.is_whole(image) && counts(image))
        };
        self.listing
            .backups
            .iter()
            .copied()
            .rfind(|backup| volumes.iter().zip(&lines).all(|it| has(backup, it)))
    }

    /// The newest backup by which a plan or timer with these `terms` may skip its own. Another owner's rule could
    /// remove a backup that this one has to keep. After a restore, the volumes have other content than any backup.
    /// That may also be so after a switch, because only the site that has restored knows of it.
    pub fn last_lasting(&self, volumes: &[Evidence], terms: &Terms) -> Option<Backup<'m>> {
        if volumes.iter().any(|evidence| evidence.record.restored.is_some()) {
            return None;
        }
        let is_plan = matches!(terms.owner, Owner::Plan(_));
        let lasts = |image: &Image| is_plan && matches!(image.owner, None | Some(Owner::Run(_)));
        let is_recent = |image: &Image| !volumes.iter().any(|evidence| evidence.was_away_since(image));
        self.newest(volumes, |image| {
            !image.lacks_hash && is_recent(image) && (terms.owns(image) || lasts(image))
        })
    }

    /// What the directory holds of one of the `volumes`, whose full images are written together.
    pub fn holding(&self, evidence: &Evidence, volumes: &[Evidence]) -> Holding {
        let Listing { manifest, problems, marks, .. } = &self.listing;
        let all = self.images_of(evidence);
        let whole = Vec::from_iter(all.iter().filter(|image| self.listing.is_whole(image)));
        let course = self.history.course(evidence);
        let line = self.history.line(&course);
        // A standby's volume is no source of backups, so it goes on from none.
        let is_source = !evidence.record.is_suspended;
        let mut live = whole.clone();
        live.retain(|image| !is_source || course.head.is_some() && line.has(image));
        let chain = live.last().map(|newest| manifest.chain(newest)).unwrap_or_default();
        let lost = all.iter().find_map(|image| problems.get(&*image.file));
        let lost = lost.map(|why| {
            format!("{} of {} cannot be restored whole; {why}", all.len() - whole.len(), all.len())
        });
        // Damage that costs no block counts only until a new chain has begun.
        let changed = || chain.iter().find_map(|image| Some(marks.get(&image.file)?.sentence(image)));
        // An earlier release did not read a file back.
        let written = chain.iter().map(|image| image.file_hash.map(|_| image.time)).min().flatten();
        // Until its next backup has closed them, a restore would refuse to choose between these, too.
        let contested = course.head.filter(|head| !head.is_closed).map(|head| self.history.others(head));
        let other =
            course.rivals.last().copied().or_else(|| contested?.into_iter().rfind(|it| !it.is_closed));
        let fork = |other: &Image| OpenFork {
            // The choice of an earlier release's backup closes no branch of the far site.
            own: course.head.filter(|own| compete(own, other)).map(|it| it.file.clone()),
            other: other.file.clone(),
            other_place: None,
            whole: self.newest_whole(other.branch()).map(|it| it.file.clone()),
            is_foreign: !evidence.is_of(other)
                && other.site().is_some_and(|site| site != evidence.record.site),
            more: course.rivals.len().saturating_sub(1),
        };
        let mount = self.around.mount.as_ref();
        Holding {
            times: live[live.len().saturating_sub(TIMES_MAX)..].iter().map(|image| image.time).collect(),
            count: whole.len(),
            oldest: whole.iter().map(|image| image.time).min(),
            proven: if live.last().is_none_or(|newest| newest.lacks_hash) {
                None
            } else {
                written.max(self.around.checked)
            },
            damage: lost.or_else(changed),
            has_vanished: false,
            directory: Some(manifest.id.clone()),
            mount: mount.map(|mount| mount.at.display().to_string()),
            is_local: mount.is_some_and(|mount| {
                mount.source.starts_with("/dev/")
                    || mount.is_in_memory()
                    || ["zfs", "overlay"].contains(&&*mount.kind)
            }),
            serial: Some(manifest.serial),
            fork: if is_source { other.map(fork).map(Box::new) } else { None },
            removal: self.removal(evidence).map(Box::new),
            lacks_room_for: self.lack_of_room(&chain, volumes),
        }
    }

    /// The fork between a volume's `own` head and a `stray` of this directory, which lies at `place`.
    pub fn fork_with(&self, stray: &Image, place: &str, own: Option<&Image>) -> OpenFork {
        OpenFork {
            own: own.map(|own| own.file.clone()),
            other: stray.file.clone(),
            other_place: Some(place.into()),
            whole: self.newest_whole(stray.branch()).map(|it| it.file.clone()),
            is_foreign: false,
            more: 0,
        }
    }

    fn newest_whole(&self, branch: &str) -> Option<&'m Image> {
        let mut all = self.listing.backups.iter().flat_map(|backup| backup.0);
        all.rfind(|image| image.branch() == branch && self.listing.is_whole(image))
    }

    fn images_of(&self, evidence: &Evidence) -> &[&'m Image] {
        self.images.get(&*evidence.record.id).map_or(&[], Vec::as_slice)
    }

    fn removal(&self, evidence: &Evidence) -> Option<Removal> {
        let rules =
            self.listing.manifest.rules.iter().filter(|rule| rule.volume_ids.contains(&evidence.record.id));
        let changed =
            rules.filter_map(|rule| Some((rule, rule.next.as_ref().filter(|next| next.count > 0)?)));
        let (rule, next) = changed.max_by_key(|(_, it)| it.since)?;
        Some(Removal {
            plan: if let Owner::Plan(name) = &rule.owner { Some(name.clone()) } else { None },
            former: rule.keep.as_ref().map_or_else(|| "all".into(), ToString::to_string),
            keep: next.keep.to_string(),
            count: next.count,
            time: next.since.saturating_add(next.grace()),
        })
    }

    /// The bytes of the next full images, if they do not fit. A quota does not show in the free room, but in a full
    /// image that was put off.
    fn lack_of_room(&self, chain: &[&Image], volumes: &[Evidence]) -> Option<u64> {
        let newest = volumes.iter().filter_map(|evidence| self.images_of(evidence).last());
        let needed =
            newest.map(|image| full_bytes(self.listing.manifest, image)).fold(0, u64::saturating_add);
        (chain.last()?.puts_off_full || self.around.room.is_some_and(|room| room < needed)).then_some(needed)
    }

    /// Notes in a `holding` whether the directory has lost backups that the cluster has on record as `known`. Only a
    /// plan's directory has to be the same each time, because a timer may have several disks at one path in turn.
    ///
    /// A place without a record may have an older copy of a directory that the cluster has seen elsewhere, or for an
    /// earlier plan. The `evidence` tells that.
    pub fn compare(holding: &mut Holding, known: Option<&Holding>, evidence: &Evidence, has_plan: bool) {
        let directory = holding.directory.clone();
        let elsewhere = Holding { directory, serial: evidence.record.serial, ..Holding::default() };
        let known = known.filter(|known| known.directory.is_some()).unwrap_or(&elsewhere);
        let is_other =
            has_plan && known.count > 0 && known.directory.is_some() && known.directory != holding.directory;
        let was_lost = known.has_vanished && (has_plan || known.directory == holding.directory);
        // The serial of a rebuilt manifest does not show that the newest files were lost together with the manifest.
        let leap = holding.serial.zip(known.serial).map_or(0, |(own, its)| own.saturating_sub(its));
        let lacks_newest = known.directory == holding.directory
            && leap >= SERIAL_LEAP / 2
            && known
                .times
                .last()
                .is_some_and(|time| !holding.times.contains(time) && holding.times.last() < Some(time));
        holding.has_vanished = is_other || holding.is_behind(known) || lacks_newest || was_lost;
        if holding.has_vanished {
            let why = "backups or pins have vanished: the directory was emptied or replaced, or has gone back in \
                       time. No rule removes a backup until `backup check` accepts that, and for a day after";
            // The disks of a timer may take turns, and nothing tells a copy of a directory from its older state.
            let copies =
                ". If disks take turns here and one began as a copy, give that one an empty directory";
            holding.damage.get_or_insert_with(|| format!("{why}{}", if has_plan { "" } else { copies }));
        }
    }
}
