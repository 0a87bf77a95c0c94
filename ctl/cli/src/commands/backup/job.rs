//! Makes one backup, and prunes: for a command, a timer or a plan.
//!
//! The previous bookmark goes only when the new backup is whole. So wherever a run ends, the next one finds a base.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::backups::{Deed, Guards};
use blkrepl_api::health::listed;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::when;
use blkrepl_api::{Refusal, StatusView, VolumeView};
use blkrepl_backup::{
    Damage, Directory, Evidence, History, Image, NoRoom, Obstacle, Options, Owner, Plan, Pruning, Terms,
    Wish, delete_unneeded,
};
use blkrepl_cluster::Level;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{PointReader, points_of};
use serde::Serialize;

use super::points::{Points, patiently};
use super::view::ImageView;
use super::{description, evidence};
use crate::run::Invocation;

pub(super) struct Job<'a> {
    pub(super) invocation: &'a Invocation,
    pub(super) interrupt: &'a Interrupt,
    pub(super) status: &'a StatusView,
    pub(super) volumes: Vec<&'a VolumeView>,
    /// What each of them goes on from, once [`Self::ask_volumes`] has run.
    pub(super) evidence: Vec<Evidence>,
    pub(super) to: &'a Path,
    pub(super) owner: Owner,
    /// `None` if the job removes no backup, and leaves the owner's rule as it is.
    pub(super) terms: Option<Terms>,
    /// The directory may have lost pins, so the rule waits.
    pub(super) has_gone_back: bool,
    pub(super) wish: Wish,
    pub(super) options: Options,
    /// `None` for a backup by hand.
    pub(super) every_s: Option<u64>,
    pub(super) pins: bool,
    pub(super) freezes: bool,
}

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
pub(super) struct Taken {
    /// No backup was due.
    pub(super) skipped: bool,
    pub(super) id: Option<PointId>,
    pub(super) time: Option<u64>,
    pub(super) volumes: Vec<Written>,
    /// The times of the backups that were removed.
    pub(super) pruned: Vec<u64>,
    /// The times of those that a changed rule removes when its grace ends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) waiting: Vec<u64>,
    pub(super) text: String,
}

#[derive(Serialize)]
pub(super) struct Written {
    #[serde(flatten)]
    image: ImageView,
    /// The size of the blocks that differ from the base.
    changed_bytes: u64,
    /// Why the image does not rest on the previous backup.
    why: Option<String>,
}

pub(super) fn find_volumes<'s>(
    status: &'s StatusView,
    names: &[String],
) -> Result<Vec<&'s VolumeView>, Refusal> {
    let known = || status.volumes.iter().map(|volume| volume.name.as_str());
    names
        .iter()
        .map(|name| status.volume(name).ok_or_else(|| Refusal::unknown_volume(name, known())))
        .collect()
}

/// Says which backups a changed rule removes when its grace ends; `None` if there are none.
fn grace_words(pruning: &Pruning, list: fn(&[String]) -> String) -> Option<String> {
    let times = Vec::from_iter(pruning.waiting.iter().map(|time| when::shown(*time)));
    Some(format!(
        "THE CHANGED RULE REMOVES {} of the backups after {}: those of {}. The former --keep keeps them, and --yes \
         removes them now",
        times.len(),
        when::shown(pruning.grace_end?),
        list(&times)
    ))
}

/// Says what a rule does to the backups of these volumes; `None` if it removes none. Changes nothing.
pub(super) fn preview(
    invocation: &Invocation,
    status: &StatusView,
    names: &[String],
    directory: &mut Directory,
    terms: &Terms,
    removes: &str,
) -> Result<Option<String>> {
    let interrupt = &Interrupt::default();
    let evidence =
        evidence::on_record(invocation, status, &find_volumes(status, names)?, directory, interrupt)?;
    if evidence.iter().all(|it| it.record.may_record) {
        directory.record_history();
    }
    let mut terms = terms.clone();
    directory.manifest().find_script(&mut terms, evidence.iter().map(|it| &it.record.id));
    let pruning = Pruning::of(&directory.listing(), &terms, &evidence, when::now());
    let times = Vec::from_iter(pruning.removed.iter().map(|time| when::shown(*time)));
    let removed = format!("{removes} {} of the backups: those of {}", times.len(), times.join(", "));
    let waiting = grace_words(&pruning, |times| times.join(", "));
    let lines = Vec::from_iter((!times.is_empty()).then_some(removed).into_iter().chain(waiting));
    let freed = match pruning.freed_bytes(directory.manifest()) {
        0 => "That frees NO ROOM yet, because the other backups rest on their files".into(),
        length => format!("That frees {}", bytes(length)),
    };
    Ok((!lines.is_empty()).then(|| format!("{}\n{freed}", lines.join("\n"))))
}

impl<'a> Job<'a> {
    /// Finds out what the volumes go on from. Without `bookmarks`, it asks no primary, and a volume may seem to fork.
    pub(super) fn ask_volumes(&mut self, directory: &mut Directory, bookmarks: bool) -> Result<(), Refusal> {
        let Self { invocation, interrupt, .. } = *self;
        self.evidence = evidence::on_record(invocation, self.status, &self.volumes, directory, interrupt)?;
        if self.evidence.iter().all(|it| it.record.may_record) {
            directory.record_history();
        }
        let history = History::of(directory.manifest());
        for evidence in self.evidence.iter_mut().filter(|it| bookmarks || history.course(it).head.is_none()) {
            evidence::add_bookmarks(invocation, evidence, directory, interrupt)?;
        }
        Ok(())
    }

    /// Makes a backup. After a failure, nothing of it is left.
    pub(super) fn take(&mut self, directory: &mut Directory) -> Result<Taken> {
        // This comes first, because the next step deletes the bookmarks of pruned backups.
        self.ask_volumes(directory, true)?;
        let names = Vec::from_iter(self.volumes.iter().map(|volume| volume.name.clone()));
        let points = Points::of(self.invocation, directory, &names, self.interrupt);
        points.tidy(directory)?;
        // This makes room on a full disk, if --keep has become shorter. If it fails, the backup is still worth trying.
        // A first rule waits for this backup, so that it sees whether there were others before.
        let manifest = directory.manifest();
        let is_first_rule = self.owner == Owner::Hand
            && self.terms.as_ref().is_some_and(|terms| terms.consent.is_none())
            && manifest.has_owner(&Owner::Hand)
            && !self.volumes.iter().any(|volume| manifest.has_rule(&Owner::Hand, &volume.id));
        let pruned =
            if is_first_rule { Vec::new() } else { self.expire(directory).unwrap_or_default().removed };
        let mut room = directory.room();
        let mut has_due_full = false;
        let mut taken = self.write(directory, &points, room, &mut has_due_full);
        // A base that turns out damaged is marked, so that the second try does without it. A full image that turns out
        // too large is put off.
        let lacks_room = has_due_full && taken.as_ref().is_err_and(|error| error.is::<NoRoom>());
        if lacks_room || taken.as_ref().is_err_and(|error| error.is::<Damage>()) {
            room = if lacks_room { Some(0) } else { room };
            taken = delete_unneeded(directory)
                .and_then(|()| self.write(directory, &points, room, &mut has_due_full));
        }
        match &taken {
            Ok(Taken { id: Some(id), time: Some(time), .. }) => self.note(directory, *id, *time),
            _ => delete_unneeded(directory).unwrap_or_else(|error| {
                console::err(format_args!("unfinished files stay until the next backup: {error:#}"));
            }),
        }
        if let Err(refusal) = points.tidy(directory) {
            console::err(format_args!(
                "a snapshot may stay until the next backup to this directory: {refusal}"
            ));
        }
        Ok(Taken { pruned, ..taken? })
    }

    fn note(&mut self, directory: &Directory, id: PointId, time: u64) {
        self.evidence.iter_mut().for_each(|evidence| evidence.note(id, time));
        let ids = self.volumes.iter().map(|volume| volume.id.clone()).collect();
        if self.status.feature_level >= Level::BRANCHES.into()
            && let Err(refusal) = evidence::tell(
                self.invocation,
                directory,
                ids,
                Deed::Made(id),
                Guards::new(),
                None,
                self.interrupt,
            )
        {
            console::err(format_args!(
                "only its bookmark tells that the volume goes on from this backup: {refusal}"
            ));
        }
    }

    /// Removes the backups that are not kept, and tells of them in `taken`.
    pub(super) fn prune(&self, directory: &mut Directory, taken: &mut Taken) -> Result<()> {
        let pruning = self.expire(directory);
        taken.pruned.extend(pruning.iter().flat_map(|pruning| &pruning.removed));
        for time in &taken.pruned {
            taken.text += &format!("\nremoved the backup of {}", when::shown(*time));
        }
        let pruning =
            pruning.context("the backup is complete, but pruning is not; the next backup goes on with it")?;
        taken.text.extend(grace_words(&pruning, listed).map(|words| format!("\n{words}")));
        taken.waiting = pruning.waiting;
        Ok(())
    }

    fn expire(&self, directory: &mut Directory) -> Result<Pruning> {
        // Another site may share the directory, and know nothing of the loss.
        if self.has_gone_back && directory.manifest().prunes() {
            directory.change(|manifest| manifest.restart_rules(when::now()))?;
        }
        match &self.terms {
            Some(terms) if !self.has_gone_back => {
                blkrepl_backup::prune(directory, terms, &self.evidence, when::now())
            }
            _ => delete_unneeded(directory).map(|()| Pruning::default()),
        }
    }

    /// `room` is what the images may take. `has_due_full` learns whether one of them could have been an increment.
    fn write(
        &self,
        directory: &mut Directory,
        points: &Points<'_>,
        mut room: Option<u64>,
        has_due_full: &mut bool,
    ) -> Result<Taken> {
        // The time names the backup, so two must not share a second.
        let is_taken = |now| directory.manifest().images.iter().any(|image| image.time == now);
        while is_taken(when::now()) {
            std::thread::sleep(Duration::from_millis(50));
        }
        let description = patiently(self.interrupt, || description::of(self.invocation, &self.volumes))?;
        let name = points.snapshot(self.freezes)?;
        let manifest = directory.present_manifest();
        let history = History::of(&manifest);
        let mut plans = Vec::new();
        let mut closes = Vec::new();
        let mut forks = String::new();
        // With all connections open, the backup goes on even if the asked node dies.
        for (volume, evidence) in self.volumes.iter().zip(&self.evidence) {
            let course = history.course(evidence);
            let stamp = |image: &mut Image| closes.extend(course.stamp(evidence, image));
            let (plan, reader) = self.plan(directory, volume, &name, room, stamp)?;
            if let Some(bytes) = plan.due_bytes(&manifest) {
                *has_due_full = true;
                room = room.map(|room| room.saturating_sub(bytes));
            }
            plans.push((plan, reader));
            if let Some(rival) = course.rivals.last()
                && evidence.record.may_record
            {
                forks += &format!(
                    "\n{} DOES NOT GO ON FROM {}, so the backups have two branches; `blkrepl health` tells how to \
                     choose",
                    volume.name, rival.file
                );
            }
        }
        let written = blkrepl_backup::write(directory, plans, &description, &closes, &self.options)?;
        let id = written[0].image.id;
        let time = written[0].image.time;
        let mut text = format!("made the backup of {} in {}", when::shown(time), self.to.display());
        let mut volumes = Vec::new();
        for blkrepl_backup::Written { image, changed_bytes, why } in written {
            let kind = if image.base.is_some() { "increment" } else { "full image" };
            let why = why.map(|why| reason(&why, &image.volume));
            text += &format!("\n{}: {kind} of {}", image.file, bytes(image.file_bytes));
            text.extend(why.iter().map(|why| format!(", because {why}")));
            volumes.push(Written { image: ImageView::of(&image, None), changed_bytes, why });
        }
        Ok(Taken { id: Some(id), time: Some(time), volumes, text: text + &forks, ..Taken::default() })
    }

    fn plan(
        &self,
        directory: &mut Directory,
        volume: &VolumeView,
        snapshot: &str,
        room: Option<u64>,
        stamp: impl FnOnce(&mut Image),
    ) -> Result<(Plan, PointReader<'a>)> {
        let Self { invocation, interrupt, .. } = *self;
        let points = patiently(interrupt, || points_of(invocation, &volume.name))?;
        let find = |id| points.points.iter().find(|point| point.id == id);
        let point = points.snapshot(snapshot)?;
        let mut image = Image::new(&volume.name, &volume.id, point.id, point.time, point.size);
        image.restore = description::last_restore(volume).cloned();
        image.every_s = self.every_s;
        image.pinned = self.pins;
        image.owner = Some(self.owner.clone());
        stamp(&mut image);
        let plan = Plan::new(directory, image, Wish { room, ..self.wish }, |id| find(id).is_some())?;
        let reader =
            PointReader::open(invocation, &volume.name, point, plan.since().and_then(find), interrupt)?;
        Ok((plan, reader))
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
        Obstacle::FarSite(time) => {
            format!("{} is of the far site, which alone removes its backups", of(time))
        }
        Obstacle::Ballast(length) => {
            format!("room gets short, and only a new chain lets {} of expired files go", bytes(*length))
        }
        Obstacle::NoBookmark(time) => format!("{name} no longer has the bookmark of {}", of(time)),
        Obstacle::WasLarger(time, size) => format!("{name} had {} in {}", bytes(*size), of(time)),
        Obstacle::Damaged(time, damage) => format!("{} cannot be built on: {damage}", of(time)),
        Obstacle::LongChain(files) => format!("the last chain has {files} files"),
        Obstacle::NoRoom(needed) => {
            format!("there is no room for the full image of {} that is due", bytes(*needed))
        }
        Obstacle::OldChain(time) => format!("the last full image is of {}", when::shown(*time)),
    }
}
