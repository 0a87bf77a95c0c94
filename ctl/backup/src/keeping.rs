//! Decides which backups a rule gives up. Pure.
//!
//! A rule touches only the backups of its owner. It spares the head of each branch, and whatever a rival of the live
//! branch may need. A changed rule removes what the former one kept only after a grace, or with an operator's consent.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::plans::GRACE_S;
use blkrepl_api::snapshots::PointId;
use blkrepl_cluster::Retention;
use blkrepl_core::mutation::{Mutation, mutated};

use crate::history::{Evidence, History};
use crate::listing::Listing;
use crate::manifest::{Backup, Image, Manifest, NextRule, Owner, Rule};

/// Who prunes, and by which rule.
#[derive(Clone, Debug)]
pub struct Terms {
    /// Whose backups these are.
    pub owner: Owner,
    /// `None` keeps all.
    pub keep: Option<Retention>,
    /// When an operator has agreed to what a changed rule removes, in seconds since 1970.
    pub consent: Option<u64>,
    /// The interval of the plan or timer.
    pub every_s: Option<u64>,
    /// A plan backs up to the directory, so the backups that have no owner yet may be the plan's.
    pub has_plan: bool,
}

/// What a rule decides.
#[derive(Debug, Default)]
pub struct Pruning {
    /// The times of the backups that go.
    pub removed: Vec<u64>,
    /// The times of those that go when the grace of a changed rule ends.
    pub waiting: Vec<u64>,
    /// When that is.
    pub grace_end: Option<u64>,
    /// For each backup of the owner, whether it stays.
    stays: BTreeMap<PointId, bool>,
    rule: Option<Rule>,
}

impl Terms {
    /// Earlier releases have recorded only whether a schedule has made a backup.
    pub fn owns(&self, image: &Image) -> bool {
        match (&image.owner, &self.owner) {
            (Some(_), _) if mutated(Mutation::B1) && image.every_s.is_some() => true,
            (Some(owner), _) => *owner == self.owner,
            (None, Owner::Plan(_)) => image.every_s.is_some(),
            (None, Owner::Timer(every_s)) => image.every_s == Some(*every_s) && !self.has_plan,
            (None, Owner::Hand) => image.every_s.is_none() && !self.has_plan,
            (None, Owner::Run(_) | Owner::Script(_)) => false,
        }
    }

    /// Whether an operator has lately agreed to a change of the `recorded` rule. A cluster that has gone back in time
    /// may have a consent to an earlier change.
    pub(crate) fn has_consent(&self, recorded: Option<&Rule>, now: u64) -> bool {
        let is_outdated = |time: u64| recorded.is_some_and(|rule| time < rule.since && rule.since <= now);
        self.consent.is_some_and(|time| time.abs_diff(now) < GRACE_S && !is_outdated(time))
    }
}

/// The backups of one owner and some volumes, oldest first.
struct Pool<'m> {
    all: Vec<Backup<'m>>,
    /// Those that the volumes go on from, and of these the ones that have all volumes and no damage.
    live: Vec<Backup<'m>>,
    whole: Vec<Backup<'m>>,
    /// Those that stay whatever the rule says.
    spared: BTreeSet<PointId>,
    /// Each volume continues a branch, and has no rival. Until then, nothing shows all that a rule will remove.
    is_settled: bool,
}

impl<'m> Pool<'m> {
    fn of(listing: &Listing<'m>, terms: &Terms, volumes: &[Evidence]) -> Self {
        let history = History::of(listing.manifest);
        let courses = BTreeMap::from_iter(volumes.iter().map(|evidence| {
            let course = history.course(evidence);
            (&*evidence.record.id, (history.line(&course), course))
        }));
        let mut all = listing.backups.clone();
        all.retain(|backup| backup.0.iter().all(|it| courses.contains_key(&*it.volume_id) && terms.owns(it)));
        // A plan has a name. A timer or a command is known by its volumes, so one with fewer volumes is another owner.
        let is_named = matches!(terms.owner, Owner::Plan(_));
        all.retain(|backup| is_named || backup.0.len() == volumes.len() || backup.0[0].owner.is_none());
        // Without an owner, a backup of another interval is an earlier one of this plan, or else a timer's beside it.
        let first = all.iter().map(|backup| &backup.0[0]).find(|image| image.every_s == terms.every_s);
        let is_beside = |image: &Image| {
            is_named
                && image.owner.is_none()
                && image.every_s != terms.every_s
                && first.is_some_and(|first| first.number < image.number)
        };
        all.retain(|backup| !is_beside(&backup.0[0]));
        let is_live = |image: &Image| courses[&*image.volume_id].0.has(image);
        let may_go = |image: &Image| {
            let course = &courses[&*image.volume_id].1;
            let is_settled = course.rivals.is_empty() && (is_live(image) || history.is_closed(image));
            !image.pinned && course.head.is_some_and(|head| head.branch() == image.branch() || is_settled)
        };
        let stay = all.iter().filter(|backup| !backup.0.iter().all(may_go));
        let mut spared = BTreeSet::from_iter(stay.map(|backup| backup.id()));
        let mut newest = BTreeMap::new();
        for image in listing.backups.iter().flat_map(|backup| backup.0) {
            newest.insert((image.branch(), listing.is_whole(image)), image.id);
        }
        let is_head = |id: &PointId, branch| newest.get(&(branch, true)) == Some(id);
        for image in all.iter().flat_map(|backup| backup.0) {
            if is_head(&image.id, image.branch())
                || history.head(image).is_some_and(|head| head.id == image.id)
            {
                spared.insert(image.id);
            }
        }
        let live = Vec::from_iter(all.iter().copied().filter(|backup| backup.0.iter().all(is_live)));
        let mut whole = live.clone();
        whole.retain(|backup| {
            backup.0.len() == volumes.len() && backup.0.iter().all(|it| listing.is_whole(it))
        });
        let is_settled =
            courses.values().all(|(_, course)| course.head.is_some() && course.rivals.is_empty());
        Self { all, live, whole, spared, is_settled }
    }

    /// How long a rule by hand that was first used at `now` waits. It may be that of a second script, so the script
    /// with the `former` rule has to get its next turn, which it may take a little late.
    fn grace_by_hand(&self, former: Option<&Retention>, now: u64) -> u64 {
        let Some(former) = former else { return GRACE_S };
        let times = self.all.iter().rev().map(|backup| backup.time()).filter(|time| *time <= now);
        // Two gaps, because the newest backup may be the second script's.
        let times = Vec::from_iter(times.take(3));
        let interval = times.windows(2).map(|two| two[0].abs_diff(two[1])).fold(former.interval(), u64::max);
        if interval <= GRACE_S + GRACE_S / 4 { GRACE_S } else { interval.saturating_add(interval / 4) }
    }

    /// The rule that waits in `recorded` as the one in force, if it has only kept more, and is now changed to `keep`.
    /// So the way back from a longer rule has a grace like any other change.
    fn longer_rule(&self, recorded: &Rule, keep: Option<&Retention>, now: u64) -> Option<Rule> {
        let next = recorded.next.as_ref().filter(|next| keep != Some(&next.keep))?;
        // A rival branch is spared under both rules, but only until the fork ends.
        let kept = |keep| if self.is_settled { self.kept(keep, now) } else { self.chosen(keep, now) };
        let formerly = kept(recorded.keep.as_ref());
        let kept = kept(Some(&next.keep));
        (kept.len() > formerly.len() && kept.is_superset(&formerly)).then(|| Rule {
            keep: Some(next.keep.clone()),
            since: next.since,
            next: None,
            ..recorded.clone()
        })
    }

    fn kept(&self, keep: Option<&Retention>, now: u64) -> BTreeSet<PointId> {
        let mut kept = self.chosen(keep, now);
        kept.extend(&self.spared);
        kept
    }

    /// What a rule keeps by itself. A backup of a closed branch, or one that lacks a volume or is damaged, takes the
    /// place of no better one.
    fn chosen(&self, keep: Option<&Retention>, now: u64) -> BTreeSet<PointId> {
        let Some(keep) = keep else { return self.all.iter().map(|backup| backup.id()).collect() };
        let mut kept = BTreeSet::new();
        let mut last = None;
        for backups in [&self.all, &self.live, &self.whole] {
            // Each list is a part of the one before.
            if last.replace(backups.len()) != Some(backups.len()) {
                let keeps = keep.keeps(&Vec::from_iter(backups.iter().map(|backup| backup.time())), now);
                let chosen =
                    backups.iter().zip(keeps).filter_map(|(backup, is_kept)| is_kept.then_some(backup));
                // The last one is the base of the next backup, even if the clock was set back.
                kept.extend(chosen.chain(backups.last()).map(|backup| backup.id()));
            }
        }
        kept
    }
}

impl Pruning {
    /// Applies `terms` to the backups of these `volumes` at the time `now`. A backup with any other volume stays,
    /// whatever that volume's name.
    pub fn of(listing: &Listing<'_>, terms: &Terms, volumes: &[Evidence], now: u64) -> Self {
        let pool = Pool::of(listing, terms, volumes);
        let mut volume_ids = Vec::from_iter(volumes.iter().map(|evidence| evidence.record.id.clone()));
        volume_ids.sort();
        let mut rule =
            Rule { owner: terms.owner.clone(), volume_ids, keep: terms.keep.clone(), since: now, next: None };
        let mut kept = pool.kept(terms.keep.as_ref(), now);
        let mut pruning = Self::default();
        let recorded = listing.manifest.rules.iter().rfind(|other| other.is_for(&rule));
        let longer = recorded.and_then(|recorded| pool.longer_rule(recorded, terms.keep.as_ref(), now));
        let recorded = longer.as_ref().or(recorded);
        // An older format records no rule. A script that goes on after an upgrade has left only what its rule keeps.
        let is_of_older_format = terms.owner == Owner::Hand
            && pool.all.iter().all(|it| it.0[0].owner.is_none())
            && pool.kept(terms.keep.as_ref(), now).len() == pool.all.len();
        let former = match recorded {
            Some(recorded) => &recorded.keep,
            None if is_of_older_format || !listing.has_owners => &terms.keep,
            None => &None,
        };
        if let Some(keep) = terms.keep.as_ref().filter(|keep| former.as_ref() != Some(keep)) {
            let announced = recorded.and_then(|it| it.next.as_ref()).filter(|next| next.keep == *keep);
            // A clock that is behind does not bring the announced time forward.
            let since = announced.map_or(now, |next| next.since);
            let grace_s = match announced {
                Some(next) => next.grace(),
                None if terms.owner == Owner::Hand => pool.grace_by_hand(former.as_ref(), now),
                None => GRACE_S,
            };
            let formerly = pool.kept(former.as_ref(), now);
            let waiting =
                pool.all.iter().filter(|it| formerly.contains(&it.id()) && !kept.contains(&it.id()));
            let waiting = Vec::from_iter(waiting.map(|backup| backup.time()));
            // A change that removes nothing now may do so after the next backup.
            let has_earlier = recorded.is_some() || terms.owner == Owner::Hand && pool.all.len() > 1;
            let has_grace = (has_earlier || !waiting.is_empty()) && now < since.saturating_add(grace_s);
            if !terms.has_consent(recorded, now) && (has_grace || !pool.is_settled) {
                rule.keep.clone_from(former);
                kept.extend(formerly);
                if pool.is_settled {
                    // Backups that seem to be of the future are all kept, but only until the clock is right.
                    let count = announced.filter(|next| now < next.since).map_or(0, |next| next.count);
                    let count = waiting.len().max(count);
                    rule.next = Some(NextRule { keep: keep.clone(), since, grace_s, count });
                    pruning.grace_end = (!waiting.is_empty()).then(|| since.saturating_add(grace_s));
                    pruning.waiting = waiting;
                }
            }
        }
        if rule.keep == *former {
            rule.since = recorded.map_or(0, |recorded| recorded.since);
        }
        for backup in &pool.all {
            let stays = kept.contains(&backup.id());
            pruning.stays.insert(backup.id(), stays);
            pruning.removed.extend((!stays && backup.0[0].kept).then(|| backup.time()));
        }
        pruning.rule = listing.has_owners.then_some(rule);
        pruning
    }

    /// Whether [`Self::apply`] changes the manifest.
    pub(crate) fn changes(&self, manifest: &Manifest) -> bool {
        let differs = |image: &Image| {
            let lacks_owner = self.rule.is_some() && image.owner.is_none();
            self.stays.get(&image.id).is_some_and(|stays| *stays != image.kept || lacks_owner)
        };
        manifest.images.iter().any(differs)
            || !self.stays.is_empty() && self.rule.iter().any(|rule| !manifest.rules.contains(rule))
    }

    /// The length of the files that go with the removed and the waiting backups.
    pub fn freed_bytes(&self, manifest: &Manifest) -> u64 {
        let mut next = manifest.clone();
        self.apply(&mut next);
        let waiting = BTreeSet::from_iter(&self.waiting);
        for image in next.images.iter_mut().filter(|image| self.stays.contains_key(&image.id)) {
            image.kept &= !waiting.contains(&image.time);
        }
        next.unneeded().iter().map(|image| image.file_bytes).fold(0, u64::saturating_add)
    }

    /// Lets the backups expire that go, and records the rule.
    pub(crate) fn apply(&self, manifest: &mut Manifest) {
        for image in &mut manifest.images {
            let Some(stays) = self.stays.get(&image.id) else { continue };
            image.kept = *stays;
            image.expired = !*stays;
            if let Some(rule) = &self.rule {
                image.owner.get_or_insert_with(|| rule.owner.clone());
            }
        }
        if let Some(rule) = &self.rule {
            manifest.rules.retain(|other| !other.is_for(rule));
            manifest.rules.push(rule.clone());
        }
    }
}

impl Manifest {
    /// Has each rule count as changed, so that it announces what it removes, and waits a day.
    pub fn restart_rules(&mut self, now: u64) {
        for rule in &mut self.rules {
            rule.keep = None;
            rule.since = now;
            rule.next = None;
        }
    }

    /// Whether a rule is in force that removes backups.
    pub fn prunes(&self) -> bool {
        self.rules.iter().any(|rule| rule.keep.is_some() || rule.next.is_some())
    }

    /// Whether this owner prunes the backups of a volume.
    pub fn has_rule(&self, owner: &Owner, volume_id: &String) -> bool {
        self.rules.iter().any(|rule| rule.owner == *owner && rule.volume_ids.contains(volume_id))
    }

    /// Whether a rule of this owner waits for the end of its grace.
    pub fn has_changed_rule(&self, owner: &Owner) -> bool {
        self.rules.iter().any(|rule| rule.owner == *owner && rule.next.is_some())
    }

    /// Makes a second script the owner, if `terms` are by hand and have that script's rule for these volumes.
    pub fn find_script<'v>(&self, terms: &mut Terms, volume_ids: impl Iterator<Item = &'v String>) {
        let (Owner::Hand, Some(keep)) = (&terms.owner, &terms.keep) else { return };
        let script = Owner::Script(keep.clone());
        let ids = BTreeSet::from_iter(volume_ids);
        if self
            .rules
            .iter()
            .any(|rule| rule.owner == script && rule.volume_ids.iter().eq(ids.iter().copied()))
        {
            terms.owner = script;
        }
    }

    /// Whether the rule `keep` is in force by hand, and another one has been used since.
    pub fn has_second_script(&self, keep: &Retention, volume_ids: &[String]) -> bool {
        self.rules.iter().any(|rule| {
            (&rule.owner, rule.keep.as_ref()) == (&Owner::Hand, Some(keep))
                && rule.volume_ids == volume_ids
                && rule.next.is_some()
        })
    }

    /// The former rule is back, so the changed one is another script's, such as a weekly one beside a daily one. That
    /// script becomes an owner, and gets the backups that were made since its rule was announced.
    pub fn part_scripts(&mut self, volume_ids: &[String]) {
        let own =
            self.rules.iter_mut().find(|rule| rule.owner == Owner::Hand && rule.volume_ids == volume_ids);
        let Some(NextRule { keep, since, .. }) = own.and_then(|rule| rule.next.take()) else { return };
        let owner = Owner::Script(keep.clone());
        let is_of = |image: &Image| {
            image.kept && image.owner == Some(Owner::Hand) && volume_ids.contains(&image.volume_id)
        };
        // The primary's clock dates a backup, and may be behind.
        let newest = self.images.iter().rfind(|image| is_of(image)).map(|image| image.id);
        for image in &mut self.images {
            if is_of(image) && (image.time >= since || Some(image.id) == newest) {
                image.owner = Some(owner.clone());
            }
        }
        self.rules.push(Rule { owner, volume_ids: volume_ids.into(), keep: Some(keep), since, next: None });
    }

    /// Whether this owner has a backup.
    pub fn has_owner(&self, owner: &Owner) -> bool {
        self.images.iter().any(|image| image.owner.as_ref() == Some(owner))
    }

    /// Gives the backups and the rules of the owner `from` to its successor.
    pub fn hand_over(&mut self, from: &Owner, to: &Owner) {
        let of_images = self.images.iter_mut().filter_map(|image| image.owner.as_mut());
        let all = of_images.chain(self.rules.iter_mut().map(|rule| &mut rule.owner));
        all.filter(|owner| *owner == from).for_each(|owner| owner.clone_from(to));
    }

    /// Gives up the backups with these ids. Those of the `listed` ones that have expired, and stand in for damaged
    /// ones, are kept again. A branch that is closed or left stays so.
    pub(crate) fn delete(&mut self, listed: &BTreeSet<PointId>, ids: &[PointId]) {
        let history = History::of(self);
        let closed = self.images.iter().filter(|image| image.kept && history.is_closed(image));
        let mut closed = BTreeSet::from_iter(closed.map(|image| image.branch().to_owned()));
        let left = self.images.iter().filter(|image| history.head(image).is_some_and(|head| head.is_left));
        let mut left = BTreeSet::from_iter(left.map(|image| image.branch().to_owned()));
        for image in self.images.iter_mut().rev().filter(|image| listed.contains(&image.id)) {
            image.kept = !ids.contains(&image.id);
            image.expired = false;
            image.is_closed = image.kept && closed.remove(image.branch());
            image.is_left = image.kept && left.remove(image.branch());
        }
    }

    /// Forgets the images whose files are gone.
    pub(crate) fn forget(&mut self, gone: &[Image]) {
        let files = BTreeSet::from_iter(gone.iter().map(|image| &image.file));
        let broken = BTreeSet::from_iter(gone.iter().map(|image| image.id));
        self.images.retain(|image| !files.contains(&image.file));
        // Without one of its volumes, an expired backup can stand in for no other.
        self.images.iter_mut().for_each(|image| image.expired &= !broken.contains(&image.id));
    }
}
