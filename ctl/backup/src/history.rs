//! The history of a directory's backups: which of them go on from each other, which branch a volume continues, and
//! which backup a restore takes. Pure.
//!
//! Each image belongs to a *branch*, and the newest backup of a branch is its *head*. A volume that does not go on from
//! a head begins a branch. Two open branches of one volume are *rivals* until an operator closes one of them.

use std::collections::BTreeMap;

use blkrepl_api::backups::{AncestryView, Fork, MirrorTerm, Restored};
use blkrepl_api::snapshots::PointId;
use blkrepl_core::mutation::{Mutation, mutated};

use crate::base::bookmarks;
use crate::manifest::{Backup, Descent, Image, Manifest};
use crate::subject::Subject;

/// What a volume knows of its past.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// What the cluster has on record.
    pub record: AncestryView,
    /// The volume's points that backups have left, oldest first.
    pub bookmarks: Vec<Bookmark>,
}

/// A point that a backup has left in a volume.
#[derive(Clone, Copy, Debug)]
pub struct Bookmark {
    /// The id of the backup.
    pub id: PointId,
    /// Its time.
    pub time: u64,
    /// It was made for this directory.
    pub is_own: bool,
}

/// Where the next backup of a volume belongs.
#[derive(Clone, Debug)]
pub struct Course<'m> {
    /// The head of the branch that the volume continues; `None` if it begins a branch.
    pub head: Option<&'m Image>,
    /// Where its branch leaves another one.
    fork: Option<Fork>,
    /// The heads whose branches it replaces on purpose.
    closes: Vec<&'m Image>,
    /// The heads of the other open branches of the volume, oldest first.
    pub rivals: Vec<&'m Image>,
}

/// A [`Course`] as far as the volume's own past decides it.
struct Start<'m> {
    head: Option<&'m Image>,
    fork: Option<Fork>,
    closes: Vec<&'m Image>,
}

/// The backups that a branch goes on from: for each branch, the number of the last such image.
#[derive(Debug, Default)]
pub struct Line(BTreeMap<String, u64>);

/// The branches of a directory.
pub struct History<'m> {
    pub(crate) manifest: &'m Manifest,
    heads: BTreeMap<&'m str, &'m Image>,
}

impl Evidence {
    /// Notes that the volume has been backed up.
    pub fn note(&mut self, id: PointId, time: u64) {
        self.record.made.push(id);
        self.record.restored = None;
        self.bookmarks.push(Bookmark { id, time, is_own: true });
    }

    /// Whether an image is of this volume, or of its twin at the far site of a mirror.
    pub fn is_of(&self, image: &Image) -> bool {
        self.image().is_same_volume(image)
    }

    /// Whether the far site has been the source since this image of the volume was made. It may have restored a backup.
    pub(crate) fn was_away_since(&self, image: &Image) -> bool {
        let Some(own) = &self.record.mirror else { return false };
        let era = term(image).filter(|term| term.volume == own.volume).map_or(0, |term| term.era);
        // While the far site has an earlier release, no image records its era.
        self.record.may_record && image.volume_id == self.record.id && era < own.era
    }

    /// Whether the volume was restored in place after it, or the former source, had made this image. Its bookmarks
    /// outlast a restore, so they do not tell.
    fn was_restored_since(&self, image: &Image) -> bool {
        let AncestryView { id, last_restore, has_restored_as_source, .. } = &self.record;
        last_restore.is_some()
            && if image.volume_id == *id { image.restore != *last_restore } else { *has_restored_as_source }
    }

    /// Whether a rollback of the volume has begun since the volume was backed up in this image.
    pub fn was_rolled_back_since(&self, image: &Image) -> bool {
        let recorded = image.descent.as_ref().and_then(|descent| descent.rollback);
        self.record.may_record && image.volume_id == self.record.id && recorded != self.record.last_rollback
    }

    /// The image that the volume would get, as far as that decides on its kin.
    pub(crate) fn image(&self) -> Image {
        let descent = Some(self.descent(String::new(), None, None));
        Image { descent, ..Image::new(&self.record.name, &self.record.id, PointId(0), 0, 0) }
    }

    fn descent(&self, branch: String, parent: Option<PointId>, fork: Option<Fork>) -> Box<Descent> {
        let AncestryView { site, mirror, last_rollback, .. } = &self.record;
        Box::new(Descent {
            branch,
            parent,
            fork,
            site: site.clone(),
            mirror: mirror.clone(),
            rollback: *last_rollback,
        })
    }
}

impl Line {
    /// Whether the branch goes on from this image.
    pub fn has(&self, image: &Image) -> bool {
        self.0.get(image.branch()).is_some_and(|last| image.number <= *last)
    }
}

impl Course<'_> {
    /// Gives the volume's next image its descent, and returns the files whose branches that image closes.
    pub fn stamp(&self, evidence: &Evidence, image: &mut Image) -> Vec<String> {
        let begun = || format!("{}/{}", image.id, image.volume);
        let branch = self.head.map_or_else(begun, |head| head.branch().into());
        image.descent = Some(evidence.descent(branch, self.head.map(|head| head.id), self.fork.clone()));
        self.closes.iter().map(|head| head.file.clone()).collect()
    }
}

fn fork_at(image: &Image) -> Fork {
    Fork { branch: image.branch().into(), number: image.number }
}

fn term(image: &Image) -> Option<&MirrorTerm> {
    image.descent.as_ref()?.mirror.as_ref()
}

pub(crate) fn is_of_earlier_era(one: &Image, other: &Image) -> bool {
    term(one).zip(term(other)).is_some_and(|(one, other)| one.volume == other.volume && one.era < other.era)
}

/// Whether a restore could take one image for the other: by the volume's id or name, or as the two sides of a mirror.
pub fn are_kin(one: &Image, other: &Image) -> bool {
    one.is_same_volume(other) || one.volume == other.volume
}

impl Image {
    /// Whether both images are of one volume, or of the two sides of a mirrored one.
    pub fn is_same_volume(&self, other: &Self) -> bool {
        self.volume_id == other.volume_id
            || term(self).zip(term(other)).is_some_and(|(one, other)| one.volume == other.volume)
    }
}

/// Whether two heads are of one volume. An earlier release has not recorded how volumes with other ids are related.
pub(crate) fn compete(one: &Image, other: &Image) -> bool {
    are_kin(one, other)
        && (one.volume_id == other.volume_id || one.descent.is_some() && other.descent.is_some())
}

impl<'m> History<'m> {
    /// The branches that have a backup.
    pub fn of(manifest: &'m Manifest) -> Self {
        let kept = manifest.images.iter().filter(|image| image.kept);
        let mut heads = BTreeMap::new();
        kept.for_each(|image| _ = heads.insert(image.branch(), image));
        Self { manifest, heads }
    }

    /// The newest backup of the image's branch.
    pub fn head(&self, image: &Image) -> Option<&'m Image> {
        self.heads.get(image.branch()).copied()
    }

    /// Whether the image's branch was given up.
    pub fn is_closed(&self, image: &Image) -> bool {
        self.head(image).is_none_or(|head| head.is_closed)
    }

    /// The heads of the other branches of the image's volume, open or closed, oldest first.
    pub fn others(&self, image: &Image) -> Vec<&'m Image> {
        let own = self.head(image).unwrap_or(image);
        self.heads_where(|head| head.branch() != own.branch() && compete(own, head))
    }

    pub(crate) fn heads_where(&self, is_meant: impl Fn(&Image) -> bool) -> Vec<&'m Image> {
        let mut heads = Vec::from_iter(self.heads.values().copied().filter(|head| is_meant(head)));
        heads.sort_by_key(|head| head.number);
        heads
    }

    /// The open heads that have a rival, oldest first.
    pub fn contested(&self) -> Vec<&'m Image> {
        self.heads_where(|head| !head.is_closed && self.others(head).iter().any(|other| !other.is_closed))
    }

    /// The record of a restore of this image, whose fill has this `source`. Unless the image is a head, the volume
    /// begins a branch, so that the newest backup stays: the operator may have gone back too far.
    pub fn restore(&self, image: &Image, source: PointId) -> Restored {
        let head = self.head(image).unwrap_or(image);
        let heads = self.others(image).into_iter().chain([head]).map(|head| head.id).collect();
        Restored { source, image: Some(fork_at(image)), heads }
    }

    /// The backups that a volume on this course goes on from.
    pub fn line(&self, course: &Course<'_>) -> Line {
        self.line_from(course.head, course.fork.as_ref())
    }

    fn line_from(&self, head: Option<&Image>, fork: Option<&Fork>) -> Line {
        let mut line = BTreeMap::from_iter(head.map(|head| (head.branch().to_owned(), u64::MAX)));
        let mut next = fork;
        while let Some(fork) = next.filter(|fork| !line.contains_key(&fork.branch)) {
            line.insert(fork.branch.clone(), fork.number);
            next = self.heads.get(&*fork.branch).and_then(|head| head.fork());
        }
        Line(line)
    }

    /// Where the next backup of a volume belongs.
    pub fn course(&self, evidence: &Evidence) -> Course<'m> {
        let next = evidence.image();
        let kin = self.heads_where(|head| are_kin(&next, head));
        let known = self.last_known(evidence);
        let continued = known.and_then(|known| {
            self.head(known).filter(|head| head.number <= known.number || mutated(Mutation::B2))
        });
        let Start { head, fork, mut closes } =
            if let Some(restored) = self.pending_restore(evidence, continued) {
                // The volume itself may have made one more backup, between the operator's choice and the restore.
                let is_known = |id| restored.heads.contains(id) || evidence.record.made.last() == Some(id);
                let mut closes = Vec::from_iter(kin.iter().copied().filter(|head| is_known(&head.id)));
                if restored.image.is_none() {
                    // The directory may have lost the backup that the restore knows.
                    closes.extend(continued);
                }
                self.after_restore(restored.image.as_ref(), closes)
            } else if let Some(former) = self.of_former_sources(evidence, &kin) {
                self.after_switch(evidence, known, continued, former)
            } else {
                // Another machine has this era's backups, and the mirror may have overwritten what this one had before.
                self.going_on(
                    evidence,
                    known,
                    continued.filter(|head| !is_of_earlier_era(head, &next)),
                    Vec::new(),
                )
            };
        let last = self.manifest.images.iter().rfind(|image| image.kept && image.volume_id == next.volume_id);
        // The volume's branch is closed if it has left this directory for a while, under another name.
        if last.is_none_or(|last| last.volume != next.volume || self.is_closed(last)) {
            // An operator has freed the name. A cluster that has gone back in time does not know the other volume.
            let is_predecessor = |head: &Image| {
                head.descent.is_some() && evidence.record.predecessors.contains(&head.volume_id)
            };
            closes.extend(kin.iter().filter(|head| head.volume_id != next.volume_id && is_predecessor(head)));
        }
        let is_other = |other: &Image| !other.is_closed && head.is_none_or(|head| head.file != other.file);
        closes.retain(|other| is_other(other));
        let is_rival = |other: &&Image| {
            is_other(other) && compete(&next, other) && closes.iter().all(|closed| closed.file != other.file)
        };
        let rivals = kin.iter().copied().filter(is_rival).collect();
        Course { head, fork, closes, rivals }
    }

    /// The start of a volume that continues `head`, or else leaves the others after the image that is `known`.
    fn going_on(
        &self,
        evidence: &Evidence,
        known: Option<&Image>,
        head: Option<&'m Image>,
        mut closes: Vec<&'m Image>,
    ) -> Start<'m> {
        let fork = match head {
            // The directory has lost the backups since that restore, or the cluster has no record for the directory.
            Some(head) if evidence.was_restored_since(head) => {
                closes.push(head);
                return self.after_restore(None, closes);
            }
            Some(head) => head.fork().cloned(),
            None if known.is_some_and(|known| is_of_earlier_era(known, &evidence.image())) => None,
            None => self.fork(evidence, known),
        };
        Start { head, fork, closes }
    }

    /// The start after a restore of this image, or of one in another directory. If its branch has later backups, those
    /// are older than the restore, or another machine's.
    fn after_restore(&self, image: Option<&Fork>, closes: Vec<&'m Image>) -> Start<'m> {
        let head_up_to =
            |image: &Fork| self.heads.get(&*image.branch).filter(|head| head.number <= image.number);
        let head = image.and_then(head_up_to).copied();
        Start { head, fork: head.map_or(image, Image::fork).cloned(), closes }
    }

    /// The start of the first backup of an era, beside the heads of the `former` sources.
    fn after_switch(
        &self,
        evidence: &Evidence,
        known: Option<&Image>,
        continued: Option<&'m Image>,
        former: Vec<&'m Image>,
    ) -> Start<'m> {
        let AncestryView { takeover_era, made, far, .. } = &evidence.record;
        // The mirror has overwritten what this site had. A takeover may have lost what the far site had.
        let is_lost =
            |head: &Image| takeover_era.is_some() && term(head).map(|term| term.era) < *takeover_era;
        let mut closes = Vec::from_iter(continued);
        closes.extend(former.iter().copied().filter(|head| is_lost(head)));
        // The mirror has not carried what a source had before it went back in time, nor what its image has added. This
        // site's head counts only as the last one on record: `mirror follow` clears the record, and later backups that
        // the directory has lost may have followed an overwrite.
        let is_own =
            |head: &Image| continued.is_some_and(|own| own.id == head.id) && made.last() == Some(&head.id);
        let is_carried = |head: &&Image| !is_lost(head) && (far.backups.contains(&head.id) || is_own(head));
        let carried =
            former.into_iter().filter(is_carried).max_by_key(|head| term(head).map(|term| term.era));
        match far.restores.iter().find(|(id, _)| carried.is_some_and(|head| head.id == *id)) {
            Some((_, image)) => {
                closes.extend(carried);
                self.after_restore(image.as_ref(), closes)
            }
            None => self.going_on(evidence, known, carried, closes),
        }
    }

    /// The restore of one of its own backups that a volume goes on from. It may have `continued` a branch with a backup
    /// whose writer was killed before the cluster learned of it.
    fn pending_restore<'e>(&self, evidence: &'e Evidence, continued: Option<&Image>) -> Option<&'e Restored> {
        let record = &evidence.record;
        let restored = record.restored.as_ref()?;
        let is_later = |head: &Image| {
            !restored.heads.contains(&head.id)
                && !record.made.contains(&head.id)
                && !evidence.was_restored_since(head)
        };
        let is_own = restored.image.as_ref().is_none_or(|image| match self.heads.get(&*image.branch) {
            Some(head) => are_kin(&evidence.image(), head),
            None => continued.is_none_or(|head| restored.heads.contains(&head.id)),
        });
        (is_own && !continued.is_some_and(is_later)).then_some(restored)
    }

    /// The newest image that the volume is known to go on from.
    fn last_known(&self, evidence: &Evidence) -> Option<&'m Image> {
        let record = &evidence.record;
        let own = || self.manifest.images.iter().rev().filter(|image| image.volume_id == record.id);
        let marked = own().find(|image| evidence.bookmarks.iter().any(|mark| mark.id == image.id));
        // An earlier release has recorded nothing, so only a bookmark can speak against its newest backup.
        let is_recorded = |image: &&Image| {
            record.made.contains(&image.id)
                || image.descent.is_none() && self.head(image).is_some_and(|head| head.id == image.id)
        };
        let recorded = own().find(is_recorded);
        let Some(recorded) = recorded.filter(|it| marked.is_none_or(|marked| marked.number < it.number))
        else {
            return marked;
        };
        // That backup has deleted these bookmarks, so the disks have gone back without the cluster state.
        let spared = bookmarks(self.manifest, recorded.id);
        let is_revived =
            |mark: &Bookmark| mark.is_own && mark.time < recorded.time && !spared.contains(&mark.id);
        if evidence.bookmarks.iter().any(is_revived) { marked } else { Some(recorded) }
    }

    /// After a switch or a takeover, the open heads that the sources of earlier eras have left. Only the first backup
    /// of an era replaces them, so a source that goes on beside this one gets a branch of its own.
    fn of_former_sources(&self, evidence: &Evidence, kin: &[&'m Image]) -> Option<Vec<&'m Image>> {
        let record = &evidence.record;
        let own = record.mirror.as_ref().filter(|own| own.era > 0)?;
        let era_of =
            |image: &Image| term(image).filter(|term| term.volume == own.volume).map(|term| term.era);
        // A site that has left the mirror may have used this era, too.
        let is_abandoned = |image: &Image| {
            let site = image.site().unwrap_or_default();
            self.is_closed(image)
                && site != record.site
                && record.far_site.as_ref().is_some_and(|far| far != site)
        };
        if self
            .manifest
            .images
            .iter()
            .any(|image| image.kept && era_of(image) >= Some(own.era) && !is_abandoned(image))
        {
            return None;
        }
        let is_far =
            |head: &Image| head.descent.as_ref().is_some_and(|it| Some(&it.site) == record.far_site.as_ref());
        let former =
            kin.iter().copied().filter(|head| !head.is_closed && (era_of(head).is_some() || is_far(head)));
        Some(Vec::from_iter(former)).filter(|former| !former.is_empty())
    }

    /// Where a new branch leaves the others. If the backup of the volume's bookmark is pruned, its time tells.
    fn fork(&self, evidence: &Evidence, known: Option<&Image>) -> Option<Fork> {
        let before = || {
            let time = evidence.bookmarks.iter().rfind(|mark| mark.is_own)?.time;
            let own = self.manifest.images.iter().filter(|image| image.volume_id == evidence.record.id);
            own.take_while(|image| image.time <= time).last()
        };
        known.or_else(before).map(fork_at)
    }

    /// The backup that a restore takes among `backups`, which have all the `volumes`: the newest one, or the newest one
    /// up to a time. The error has the candidates of several branches.
    pub fn choose(
        &self,
        backups: &[Backup<'m>],
        volumes: &[Subject<'m>],
        until: Option<u64>,
    ) -> Result<Option<Backup<'m>>, Vec<Backup<'m>>> {
        let mut allowed = backups.to_vec();
        if let Some(until) = until {
            allowed.retain(|backup| backup.time() <= until);
            allowed.sort_by_key(|backup| backup.time());
            if let Some(named) = allowed.last().filter(|backup| backup.time() == until) {
                return Ok(Some(*named));
            }
        }
        let mut found = Vec::from_iter(
            volumes.iter().flat_map(|volume| self.candidates(&allowed, volume, until.is_some())),
        );
        found.sort_unstable();
        found.dedup();
        match found[..] {
            [] => Ok(allowed.last().copied()),
            [only] => Ok(Some(allowed[only])),
            _ => Err(found.into_iter().map(|at| allowed[at]).collect()),
        }
    }

    /// The places in `allowed` of the newest backup of a volume, and of those that its rivals offer instead. Closed
    /// branches count only if no open one has a backup, or if they are nearer to the time that `is_asked` for: after a
    /// takeover, they have all that the lost site has backed up.
    fn candidates(&self, allowed: &[Backup<'m>], volume: &Subject<'m>, is_asked: bool) -> Vec<usize> {
        let newest_of = |head: &'m Image| {
            let line = self.line_from(Some(head), head.fork());
            let is_in_line =
                |backup: &Backup<'m>| volume.image_in(*backup).is_some_and(|image| line.has(image));
            Some((allowed.iter().rposition(is_in_line)?, head))
        };
        for is_closed in [false, true] {
            let heads = self.heads.values().copied().filter(|head| head.is_closed == is_closed);
            let offers = Vec::from_iter(heads.filter_map(newest_of));
            let Some(best) = offers.iter().map(|(at, _)| *at).max() else { continue };
            let is_rival = |head: &Image| {
                let mut owners = offers.iter().filter(|(at, _)| *at == best);
                owners.any(|(_, own)| compete(own, head) && (!is_closed || own.is_same_volume(head)))
            };
            let closed =
                self.heads.values().copied().filter(|head| is_asked && head.is_closed && is_rival(head));
            let nearer = closed.filter_map(newest_of).map(|(at, _)| at).filter(|at| *at > best).max();
            return offers
                .iter()
                .filter(|(_, head)| is_rival(head))
                .map(|(at, _)| *at)
                .chain(nearer)
                .collect();
        }
        Vec::new()
    }
}

impl Manifest {
    /// Makes the branches of these files the ones that count, and closes the other branches of their volumes.
    pub fn choose_branches(&mut self, files: &[String]) {
        let history = History::of(self);
        let mut closed = BTreeMap::new();
        for image in self.images.iter().filter(|image| files.contains(&image.file)) {
            closed.extend(history.others(image).into_iter().map(|head| (head.file.clone(), true)));
            closed.extend(history.head(image).map(|head| (head.file.clone(), false)));
        }
        for image in &mut self.images {
            if let Some(is_closed) = closed.get(&image.file) {
                image.is_closed = *is_closed;
                image.is_left = false;
            }
        }
    }
}
