//! A restore is an operator's choice of a branch, so the backups that follow it are no surprise.

use anyhow::Result;
use blkrepl_api::backups::{Deed, Former, FormerPlan, Guard, Guards, Had};
use blkrepl_api::request;
use blkrepl_backup::{Directory, Format, History, Image};
use blkrepl_cluster::Level;
use blkrepl_cluster::state::protection::more_backups;
use blkrepl_host::console;

use super::super::points::{impatient, patiently};
use super::super::{description, evidence, record, siblings};
use super::{Part, Restore};
use crate::commands::cluster_file::Setup;

impl Restore<'_> {
    /// Records what the unfinished volume of a part will go on from. A volume that comes back in place of a lost one
    /// is also expected to get that one's backups and mirror.
    pub(super) fn note_descent(&self, part: &Part<'_>) -> Result<()> {
        let status = patiently(self.interrupt, || self.invocation.partial_status(&[&part.name]))?;
        let Some(volume) = status.volume(&part.name) else { return Ok(()) };
        if status.feature_level < Level::BRANCHES.into() {
            return Ok(());
        }
        let history = History::of(self.directory.manifest());
        let deed = Deed::Restored(history.restore(part.image, self.new_fill(part.image).source));
        let mut had = Guards::new();
        let original = &part.image.volume;
        if volume.id != part.image.volume_id {
            let setup = self.with_last_plans(part, description::read(self.directory, self.backup));
            let planned = setup.plans.first_key_value().map(|(name, plan)| Had {
                words: format!("the backup plan {name}"),
                former: Some(Former::of_plan(name, &plan.labels, &plan.settings)),
            });
            let timed =
                part.image.every_s.map(|_| format!("regular backups to {}", self.args.from.display()));
            had.extend(planned.or(timed.map(Had::from)).map(|backups| (Guard::Backups, backups)));
            let plans =
                setup.plans.iter().map(|(name, plan)| FormerPlan::new(name, &plan.labels, &plan.settings));
            had.extend(more_backups(plans.collect()).map(|more| (Guard::MoreBackups, more)));
            had.extend(
                setup.mirrors.keys().next().map(|name| (Guard::Mirror, format!("the mirror {name}").into())),
            );
            // Without --as, the command itself brings the schedule back.
            let schedule =
                setup.schedules.iter().find(|(first, it)| **first == *original || it.with.contains(original));
            if let (Some((first, schedule)), Some(_)) = (schedule, &self.args.names)
                && let Some(keep) = schedule.keep.as_ref().map(ToString::to_string)
            {
                let with =
                    schedule.with.iter().chain([first]).filter(|name| **name != *original).cloned().collect();
                let words = format!("a snapshot schedule that keeps {keep}");
                had.insert(Guard::Schedule, Had { words, former: Some(Former::Schedule { keep, with }) });
            }
            // The other volumes of its plan may still have that plan.
            let present = self.invocation.ask(&request::BackupPlans { name: None }).unwrap_or_default();
            let group = present.into_iter().find(|plan| {
                let former = setup.plans.get(&plan.name).filter(|former| former.volumes.contains(original));
                former.is_some_and(|former| {
                    plan.spec.volumes.iter().any(|it| *it != *original && former.volumes.contains(it))
                })
            });
            had.extend(group.map(|plan| (Guard::Group, plan.name.into())));
        }
        let copy_of = (part.name != *original && !had.is_empty()).then(|| original.clone());
        Ok(evidence::tell(
            self.invocation,
            self.directory,
            vec![volume.id.clone()],
            deed,
            had,
            copy_of,
            self.interrupt,
        )?)
    }

    /// Gives the description of the chosen backup the plans and mirrors that the volume of a `part` had last.
    pub(super) fn with_last_plans(&self, part: &Part<'_>, setup: Setup) -> Setup {
        let id = &part.image.volume_id;
        let all = self.directory.listing().backups;
        let last = all.iter().rfind(|backup| backup.0.iter().any(|image| image.volume_id == *id));
        match last.map(|backup| description::read(self.directory, *backup)) {
            Some(Setup { plans, mirrors, .. }) if !plans.is_empty() => Setup { plans, mirrors, ..setup },
            _ => setup,
        }
    }

    /// After a restore in place, closes the other branches of the volumes. If a backup runs, or the directory is
    /// read-only, the next backup does that. Any other restore may be a rehearsal, and leaves the directory alone.
    pub(super) fn close_rivals(&self, parts: &[Part<'_>]) {
        let history = History::of(self.directory.manifest());
        if !self.args.in_place || self.args.names.is_some() {
            return;
        }
        // A branch that the volume has left is no rival of the one on which it has gone on.
        let is_rival = |image: &&Image| history.head(image).is_some_and(|head| !head.is_left);
        let rivals = Vec::from_iter(parts.iter().map(|part| part.image).filter(is_rival));
        match siblings::close_trails(self.directory, &rivals, &impatient()) {
            Ok(closed)
                if closed.is_empty() && parts.iter().all(|part| history.others(part.image).is_empty()) =>
            {
                return;
            }
            Ok(_) => {}
            Err(why) => {
                console::err(format_args!("a branch in another directory of the plan stays open: {why:#}"))
            }
        }
        let files = Vec::from_iter(parts.iter().map(|part| part.image.file.clone()));
        let close = || {
            let mut directory = Directory::for_writing(&self.args.from, Format::First, &impatient())?;
            // A branch that has grown meanwhile is not the one that the operator has passed over.
            if directory.manifest().images == self.directory.manifest().images {
                directory.change(|manifest| manifest.choose_branches(&files))?;
            }
            record::update(self.invocation, &self.args.from, Some(&directory), None);
            anyhow::Ok(())
        };
        close().unwrap_or_else(|_| console::err("the next backup closes the other branch"));
    }
}
