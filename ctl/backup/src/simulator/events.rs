//! What happens to the world in each step: time passes, perhaps something goes wrong or an operator acts, and the plans
//! and timers run.

use blkrepl_cluster::Retention;
use blkrepl_core::types::LineageId;

use super::Checked;
use super::world::{DAY, HOUR, Mishap, PLAN, World};
use crate::keeping::Terms;
use crate::manifest::{Image, Owner};

const RULES: [&str; 5] = ["7x1d,4x1w", "2x1d", "12x1mo", "3x1d,3x1mo", "8x6h,2x1w"];
/// The most backups that an operator puts up with.
const LISTED_MAX: usize = 50;

impl World {
    pub(super) fn step(&mut self) -> Checked {
        let day = self.now / DAY;
        self.now += HOUR + self.below(30 * HOUR);
        if self.below(6) == 0 {
            self.operate()?;
        }
        // An earlier release knows no branches, so nothing goes back in time before the upgrade.
        if self.may_record && self.below(8) == 0 {
            self.strike();
        }
        self.clear_out();
        self.may_record |= self.below(60) == 0;
        for at in 0..self.machines.len() {
            if !self.machines[at].is_source || self.below(10) == 0 {
                continue;
            }
            if let Some(keep) = self.machines[at].timer.clone()
                && self.now / DAY != day
            {
                self.run(at, Owner::Timer(DAY), Some(keep))?;
            }
            let mishap = [Mishap::Hangs, Mishap::Killed].get(self.below(50) as usize).copied();
            self.turn(at, mishap)?;
            if mishap.is_none() {
                self.check_health(at)?;
            }
        }
        if self.below(2) == 0
            && let Some(begun) = self.hanging.take()
        {
            self.end(&begun);
        }
        Ok(())
    }

    /// An operator deletes the older half of a long list, which no rule has shortened.
    fn clear_out(&mut self) {
        if self.target.manifest.images.iter().filter(|image| image.kept).count() > LISTED_MAX {
            self.tell("an operator deletes the older backups");
            let listed = Vec::from_iter(self.listing().backups.iter().map(|backup| backup.id()));
            let all = listed.iter().copied().collect();
            self.change(|manifest| manifest.delete(&all, &listed[..listed.len() / 2]));
            self.delete_unneeded();
        }
    }

    /// A backup of a timer, or by hand.
    pub(super) fn run(
        &mut self,
        at: usize,
        owner: Owner,
        keep: Option<Retention>,
    ) -> Result<bool, super::Violation> {
        let terms = keep.map(|keep| Terms {
            owner: owner.clone(),
            keep: Some(keep),
            consent: None,
            every_s: None,
            has_plan: true,
        });
        let every_s = if let Owner::Timer(every_s) = owner { Some(every_s) } else { None };
        self.look(at, false);
        let has_room = self.back_up(at, owner, terms.as_ref(), every_s, None)?;
        self.look(at, false);
        Ok(has_room)
    }

    fn rule(&mut self) -> Option<Retention> {
        RULES[self.below(RULES.len() as u64) as usize].parse().ok()
    }

    fn any_backup(&mut self) -> Option<Image> {
        let at = self.below(1000) as usize;
        let all = self.listing().backups;
        all.get(at.checked_rem(all.len())?).map(|backup| backup.0[0].clone())
    }

    /// A machine that takes itself for the source.
    fn any_source(&mut self) -> usize {
        let sources = Vec::from_iter((0..self.machines.len()).filter(|at| self.machines[*at].is_source));
        sources.get(self.below(sources.len().max(1) as u64) as usize).copied().unwrap_or(0)
    }

    fn operate(&mut self) -> Checked {
        let at = self.any_source();
        if !self.machines[at].is_source {
            self.take_over(at);
        }
        match self.below(12) {
            0 => drop(self.run(at, Owner::Run(PLAN.into()), None)?),
            1 => {
                let keep = if self.below(2) == 0 { self.rule() } else { None };
                self.run(at, Owner::Hand, keep)?;
            }
            2 | 3 => {
                self.machines[at].plan.keep = self.rule();
                self.machines[at].consent = (self.below(3) == 0).then(|| self.machines[at].clock(self.now));
                self.tell(format_args!("machine {at} gets another rule"));
            }
            4 => self.machines[at].timer = if self.below(2) == 0 { self.rule() } else { None },
            5..=7 => {
                if let Some(image) = self.any_backup().filter(|image| !image.pinned) {
                    self.tell(format_args!("an operator deletes {}", image.file));
                    self.delete(image.id);
                }
            }
            8 => {
                if let Some(pinned) = self.any_backup().filter(|image| image.kept) {
                    let toggle = |image: &mut Image| image.pinned ^= image.id == pinned.id;
                    self.change(|manifest| manifest.images.iter_mut().for_each(toggle));
                }
            }
            9 if self.may_record => {
                if let Some(image) = self.any_backup().filter(|image| self.listing().is_whole(image)) {
                    let is_busy = self.below(3) == 0;
                    let is_elsewhere = self.has_other_directory && is_busy && image.number.is_multiple_of(2);
                    if is_elsewhere {
                        self.restore_elsewhere(at, &image);
                    } else {
                        self.restore(at, &image, is_busy);
                    }
                }
            }
            10 if self.may_record => self.switch(),
            _ => self.capacity = u64::MAX,
        }
        Ok(())
    }

    /// A switch, or else the site of the lower era follows the other one.
    pub(super) fn switch(&mut self) {
        let from = usize::from(
            (self.machines[1].is_source, self.machines[1].era)
                > (self.machines[0].is_source, self.machines[0].era),
        );
        let source = self.machines[from].clone();
        let other = &mut self.machines[1 - from];
        let follows = other.is_source || other.era != source.era;
        if other.era > source.era || !source.is_source {
            return;
        }
        if follows {
            other.ancestry.forget_deeds();
        } else {
            other.ancestry.forget_restores();
        }
        other.is_source = !follows;
        other.content = source.content;
        other.far = source.ancestry.latest(source.lineage);
        other.era = source.era + u64::from(!follows);
        other.takeover_era = other.takeover_era.max(source.takeover_era);
        if !follows {
            self.machines[from].is_source = false;
            self.machines[from].era += 1;
        }
        self.tell(format_args!(
            "site {} {}",
            1 - from,
            if follows { "follows" } else { "becomes the source" }
        ));
    }

    /// The standby returns to its recovery point, and the old source does not learn of that.
    fn take_over(&mut self, at: usize) {
        let far = &self.machines[1 - self.machines[at].site];
        let content = if far.era == self.machines[at].era {
            self.parents[far.content]
        } else {
            self.machines[at].content
        };
        let machine = &mut self.machines[at];
        machine.ancestry.forget_restores();
        machine.is_source = true;
        machine.content = content;
        machine.era += 1;
        machine.takeover_era = Some(machine.era);
        self.tell(format_args!("machine {at} takes over"));
    }

    /// The plans leave the target and come back, as to another path. Only a sighting stays of each record.
    fn renew_plans(&mut self) {
        self.reach("new plan");
        for machine in self.machines.iter_mut().filter(|machine| !machine.record.holding.has_vanished) {
            let serial = std::mem::take(&mut machine.record).holding.serial;
            machine.serial_of_former_plan = serial.or(machine.serial_of_former_plan);
        }
    }

    fn strike(&mut self) {
        let at = self.below(2) as usize;
        let kind = self.below(16);
        let saved = self.saved_machines.len().checked_sub(1 + self.below(3) as usize);
        let saved = saved.map(|at| self.saved_machines[at].clone());
        match (kind, saved) {
            (0 | 1, _) => self.saved_machines.push(self.machines[at].clone()),
            (2, Some(saved)) => {
                self.tell(format_args!("site {} goes back in time", saved.site));
                let site = saved.site;
                self.machines[site] = saved;
            }
            (3, Some(saved)) if self.machines.len() == 2 => {
                self.tell(format_args!("an image of site {} boots beside it", saved.site));
                self.machines.push(saved);
            }
            (4, Some(saved)) => {
                self.tell(format_args!("an outdated replica of site {} is promoted by force", saved.site));
                let machine = &mut self.machines[saved.site];
                if machine.is_source && machine.era == saved.era {
                    machine.content = saved.content;
                    machine.bookmarks = saved.bookmarks;
                    machine.lineage = LineageId(self.now.into());
                }
            }
            (3 | 5 | 6, _) => self.machines.truncate(2),
            (7, _) => self.saved_target = Some(self.target.clone()),
            (8, _) => {
                if let Some(saved) = self.saved_target.take() {
                    self.tell("the target goes back in time");
                    self.target = saved;
                    if at == 0 {
                        self.renew_plans();
                    }
                }
            }
            (9, _) if !self.machines[at].is_source => self.take_over(at),
            (10, _) => {
                self.tell(format_args!("machine {at} loses its bookmarks"));
                self.machines[at].bookmarks.clear();
            }
            (11, _) => self.capacity = self.used() + self.below(50),
            (12, _) => {
                self.machines[at].skew = self.below(80 * DAY) as i64 / (1 + self.below(100) as i64)
                    * [1, -1][self.below(2) as usize];
                self.tell(format_args!("the clock of machine {at} steps"));
            }
            (13, _) => {
                if let Some(image) = self.any_backup() {
                    self.tell(format_args!("{} is damaged", image.file));
                    self.damage(&image.file);
                }
            }
            _ => self.machines[at].skew = 0,
        }
    }
}
