//! The rules B1 to B3, judged by what each backup really holds, and not by what the manifest says of it.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use blkrepl_api::backups::{BackupStatus, TargetStatus};
use blkrepl_api::health::{Finding, judge};
use blkrepl_api::plans::{GRACE_S, parse_keep};
use blkrepl_api::{StatusView, fixture};
use blkrepl_cluster::Level;
use blkrepl_cluster::state::backups::Target;

use super::world::{PLACE, PLAN, World};
use super::{Checked, Violation};
use crate::keeping::Terms;
use crate::listing::Listing;
use crate::manifest::{Image, Manifest, Owner};

/// A healthy cluster with one volume.
static HEALTHY: LazyLock<StatusView> =
    LazyLock::new(|| StatusView { feature_level: Level::NEWEST.into(), ..fixture::cluster(1) });

fn demand(holds: bool, rule: &'static str, text: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { rule, text: text() }) }
}

impl World {
    /// Whether the content of the instant `later` goes on from what an image holds.
    fn goes_on(&self, mut later: usize, image: &Image) -> bool {
        while later as u128 > image.id.0 {
            later = self.parents[later];
        }
        later as u128 == image.id.0
    }

    /// Whether one of these instants goes on from an image, or from a restore that has overwritten its content.
    fn has_heir(&self, mut instants: BTreeSet<usize>, image: &Image) -> bool {
        while let Some(last) = instants.pop_last().filter(|last| *last as u128 >= image.id.0) {
            if last as u128 == image.id.0 {
                return true;
            }
            instants.extend([&self.parents[last]].into_iter().chain(self.overwritten.get(&last)));
        }
        false
    }

    /// B1: a rule has removed only its owner's backups, none that is pinned or the last of its history, and none that
    /// the former rule keeps unless the grace is over.
    pub(super) fn check_removals(&mut self, before: &Manifest, at: usize, terms: &Terms) -> Checked {
        let kept = Vec::from_iter(self.target.manifest.images.iter().filter(|image| image.kept).cloned());
        let staying = BTreeSet::from_iter(kept.iter().map(|image| image.id));
        let machine = self.machines[at].clone();
        let now = machine.clock(self.now);
        let is_own = |image: &Image| {
            let is_alike = image.every_s.is_some() == (terms.owner != Owner::Hand);
            image.volume_id == machine.volume_id()
                && self.makers[&image.id].as_ref().map_or(is_alike, |maker| *maker == terms.owner)
        };
        let rule =
            before.rules.iter().find(|it| it.owner == terms.owner && it.volume_ids == [machine.volume_id()]);
        let has_waited = rule
            .and_then(|rule| rule.next.as_ref())
            .is_some_and(|next| Some(&next.keep) == terms.keep.as_ref() && now >= next.since + GRACE_S);
        let former =
            rule.filter(|rule| rule.keep != terms.keep && !terms.has_consent(Some(rule), now) && !has_waited);
        let listed = Listing::of(before, &self.target.faults, self.may_record).backups;
        let own = Vec::from_iter(listed.iter().map(|backup| &backup.0[0]).filter(|image| is_own(image)));
        let times = Vec::from_iter(own.iter().map(|image| image.time));
        let keeps = |keep: &Option<blkrepl_cluster::Retention>, image: &Image| {
            let at = own.iter().position(|other| other.id == image.id);
            keep.as_ref().is_none_or(|keep| at.is_some_and(|at| keep.keeps(&times, now)[at]))
        };
        let removed =
            Vec::from_iter(before.images.iter().filter(|image| image.kept && !staying.contains(&image.id)));
        for image in &removed {
            let file = &image.file;
            demand(is_own(image) && !image.pinned, "B1", || format!("{} has removed {file}", terms.owner))?;
            demand(!machine.owes_check, "B1", || format!("{file} may have lost its pin"))?;
            demand(!keeps(&terms.keep, image), "B1", || format!("the rule keeps {file}"))?;
            demand(former.is_none_or(|rule| !keeps(&rule.keep, image)), "B1", || {
                format!("{file} had no grace")
            })?;
            let is_first_rule = rule.is_none() && image.owner.is_some() && !terms.has_consent(None, now);
            demand(!is_first_rule, "B1", || format!("{file} was made without a rule, and had no grace"))?;
            let has_heir = self.has_heir(kept.iter().map(|heir| heir.id.0 as usize).collect(), image);
            demand(has_heir, "B1", || {
                format!("no backup goes on from {file} of branch {}, which is removed", image.branch())
            })?;
        }
        if !removed.is_empty() {
            self.reach("removed");
        }
        Ok(())
    }

    fn findings(&self, at: usize) -> Vec<Finding> {
        let machine = &self.machines[at];
        let record = Target { interval_s: Some(machine.plan.interval()), ..machine.record.clone() };
        let target =
            TargetStatus::of(PLACE.into(), Some(PLAN.into()), record, false, machine.clock(self.now));
        let mut status = HEALTHY.clone();
        status.volumes[0].backup = Some(BackupStatus::sum(vec![target]));
        judge(&status, None, Vec::new()).findings
    }

    /// B2 and B3, for a machine whose plan has just had its turn. Sometimes the operator then follows the advice.
    pub(super) fn check_health(&mut self, at: usize) -> Checked {
        let findings = self.findings(at);
        let chosen = self.chosen(None);
        if chosen.is_err() {
            self.reach("refused restore");
        }
        if findings.is_empty() {
            self.reach("healthy");
            let machine = &self.machines[at];
            let promise = machine.plan.interval() * 3 / 2;
            // A backup may bear the time of the other site's clock. It is no older than a backup that it goes on from.
            let is_recent = |image: &Image| {
                self.target.manifest.images.iter().any(|dated| {
                    dated.time.abs_diff(machine.clock(self.now)) <= promise
                        && self.goes_on(image.id.0 as usize, dated)
                })
            };
            let is_good = chosen.iter().flatten().any(|image| {
                self.goes_on(machine.content, image) && self.listing().is_whole(image) && is_recent(image)
            });
            let file = || chosen.map(|image| image.map(|image| image.file));
            return demand(is_good, "B2", || {
                format!("machine {at} is healthy, and a restore takes {:?}", file())
            });
        }
        // Each try costs a copy of the world, and most findings stay for many steps.
        if self.below(4) > 0 {
            return Ok(());
        }
        let mut followed = None;
        for finding in &findings {
            for command in finding.advice.split('`').filter_map(|part| part.strip_prefix("blkrepl ")) {
                let mut world = Self { log: Vec::new(), ..self.clone() };
                // That advice begins with "mend the cause".
                if finding.kind == "backup_failed" {
                    world.capacity = u64::MAX;
                }
                let has_succeeded = world.follow(at, finding, command)?;
                demand(has_succeeded, "B3", || {
                    format!("machine {at}: `{command}` does not help: {}", finding.text)
                })?;
                self.reached.clone_from(&world.reached);
                if self.below(2) == 0 {
                    followed = Some((world, command));
                }
            }
        }
        if let Some((world, command)) = followed {
            let log = [std::mem::take(&mut self.log), world.log.clone()].concat();
            *self = Self { log, reached: self.reached.clone(), ..world };
            self.tell(format_args!("machine {at} has followed `{command}`"));
        }
        Ok(())
    }

    /// Runs a command. True if it has succeeded, and has done for the `finding` what the advice promises.
    fn follow(&mut self, at: usize, finding: &Finding, command: &str) -> Result<bool, Violation> {
        let listed = |world: &Self, file: &str| {
            world
                .listing()
                .backups
                .iter()
                .map(|backup| &backup.0[0])
                .find(|image| image.file == file)
                .cloned()
        };
        let mut ends_finding = true;
        match Vec::from_iter(command.split(' '))[..] {
            ["backup", "choose", PLACE, file] if listed(self, file).is_some() => {
                self.reach("advice: choose");
                self.change(|manifest| manifest.choose_branches(&[file.into()]));
                self.look(at, false);
            }
            ["restore", "--from", PLACE, "--at", file, "--exactly", "--in-place"] => {
                self.reach("advice: restore");
                let Some(Ok(Some(image))) = listed(self, file).map(|image| self.chosen(Some(image.time)))
                else {
                    return Ok(false);
                };
                if image.file != file || !self.listing().is_whole(&image) {
                    return Ok(false);
                }
                self.restore(at, &image, false);
                self.look(at, false);
            }
            ["backup", "run", PLAN] => {
                self.reach("advice: run");
                let has_room = self.run(at, Owner::Run(PLAN.into()), None)?;
                // For an overdue backup, the command is to show the cause.
                if !has_room {
                    return Ok(finding.kind == "backup_overdue");
                }
                ends_finding = finding.kind != "backups_forked";
            }
            ["backup", "check", PLACE] => {
                self.reach("advice: check");
                self.look(at, true);
                ends_finding = self.listing().problems.is_empty();
            }
            ["backup", "plan", PLAN, ref flags @ ..] => {
                self.reach("advice: plan");
                let machine = &mut self.machines[at];
                match flags {
                    ["--keep", rule] => machine.plan.keep = parse_keep(rule).unwrap(),
                    ["--yes"] => machine.consent = Some(machine.clock(self.now)),
                    _ => return Ok(false),
                }
                self.turn(at, None)?;
            }
            _ => return Ok(false),
        }
        Ok(!ends_finding
            || self.findings(at).iter().all(|other| other.kind != finding.kind || other.text != finding.text))
    }
}
