//! Draws the rounds of a run from its seed. Plays and faults come from shuffled decks, so each has its turn.
//!
//! A round stays within what blkrepl promises to survive: while a disk is at fault, the other copies are left alone.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_tests::bits::Random;

use super::plays::{Changes, PLAYS, Play};
use super::strikes::{FAULTS, Fault, Harm, Reach};
use super::switches::Switches;

/// A fault lasts up to this long: more than a failover, and more than a peer timeout.
const LASTS_MS_MAX: u64 = 4000;

/// A fault, and when and where it strikes.
pub(super) struct Planned {
    pub(super) fault: &'static Fault,
    /// It strikes `delay` after so many commands of the round have begun, or after the last one.
    pub(super) after_commands: u64,
    pub(super) delay: Duration,
    pub(super) lasts: Duration,
    /// Chooses among the nodes.
    pub(super) place: usize,
    pub(super) seed: u64,
}

pub(super) struct Round {
    /// They run at once, each with its seed.
    pub(super) plays: Vec<(&'static Play, u64)>,
    pub(super) faults: Vec<Planned>,
}

fn is_of_copies(play: &Play) -> bool {
    matches!(play.changes, Changes::Copies | Changes::CopiesByForce)
}

/// Whether a fault takes copies of the first site out of use.
fn is_of_disk(fault: &Fault) -> bool {
    matches!(fault.harm, Harm::Disk | Harm::DiskAndPower) && fault.reach != Reach::Far
}

fn is_of_power(fault: &Fault) -> bool {
    matches!(fault.harm, Harm::Power | Harm::DiskAndPower) && fault.reach != Reach::Far
}

fn is_rot_at_standby(fault: &Fault) -> bool {
    fault.name == "rot_at_standby"
}

fn plays_fit(one: &Play, other: &Play) -> bool {
    let is_of_mirror = |play: &Play| matches!(play.changes, Changes::Mirror | Changes::Roles);
    let is_alone = |play: &Play| matches!(play.changes, Changes::Setup | Changes::Nothing);
    let both = |is_so: &dyn Fn(&Play) -> bool| is_so(one) && is_so(other);
    one.name != other.name && both(&|play| !is_alone(play)) && !both(&is_of_copies) && !both(&is_of_mirror)
}

fn fault_fits_play(fault: &Fault, play: &Play) -> bool {
    match play.changes {
        Changes::Nothing => false,
        Changes::CopiesByForce => !is_of_disk(fault) && !is_of_power(fault),
        Changes::Copies => !is_of_disk(fault),
        // These plays read the standby's only copy, which is an I/O error until the block is healed.
        Changes::Mirror | Changes::Roles => !is_rot_at_standby(fault),
        _ => true,
    }
}

fn faults_fit(one: &Fault, other: &Fault) -> bool {
    let leaves_others_alone = |disk: &Fault, fault: &Fault| match (fault.harm, fault.reach) {
        // The only copy adopts rot in what it was writing at a crash.
        (Harm::Process | Harm::Power | Harm::Disk, Reach::Far) if is_rot_at_standby(disk) => false,
        _ if !is_of_disk(disk) => true,
        (Harm::Little, _) | (_, Reach::Far) => true,
        (Harm::Process | Harm::Power, Reach::One) => disk.reach == Reach::One,
        _ => false,
    };
    one.name != other.name && leaves_others_alone(one, other) && leaves_others_alone(other, one)
}

impl Round {
    pub(super) fn has_disk_fault(&self) -> bool {
        self.faults.iter().any(|planned| is_of_disk(planned.fault))
    }

    /// Whether all members of a volume may be down at once, one of them without its cache. Only then may a write be
    /// lost that was acknowledged and not flushed.
    pub(super) fn may_lose_unflushed(&self) -> bool {
        let faults = || self.faults.iter().map(|planned| planned.fault);
        let downs = faults().filter(|fault| fault.takes_turns() && fault.reach != Reach::Far);
        let machines: usize = downs.map(|fault| if fault.reach == Reach::One { 1 } else { 2 }).sum();
        // The faults of a round with a disk fault all strike one machine.
        let are_several = machines > 1 && !self.has_disk_fault();
        faults().any(is_of_power) && (are_several || self.plays.iter().any(|(play, _)| is_of_copies(play)))
    }
}

struct Deck<T: 'static> {
    all: Vec<&'static T>,
    left: Vec<&'static T>,
    /// Whether each card has been drawn once.
    has_been_through: bool,
}

impl<T> Deck<T> {
    fn of(all: Vec<&'static T>) -> Self {
        Self { left: all.clone(), has_been_through: all.is_empty(), all }
    }

    /// Any card that is left and fits.
    fn draw(&mut self, random: &mut Random, fits: impl Fn(&T) -> bool) -> Option<&'static T> {
        let fitting = Vec::from_iter((0..self.left.len()).filter(|at| fits(self.left[*at])));
        let card = self.left.swap_remove(*pick(random, &fitting)?);
        if self.left.is_empty() {
            self.left = self.all.clone();
            self.has_been_through = true;
        }
        Some(card)
    }

    /// The same; if none fits, a card that was drawn already.
    fn draw_any(&mut self, random: &mut Random, fits: impl Fn(&T) -> bool) -> Option<&'static T> {
        let drawn = self.draw(random, &fits);
        drawn.or_else(|| {
            pick(random, &Vec::from_iter(self.all.iter().copied().filter(|card| fits(card)))).copied()
        })
    }
}

fn pick<'a, T>(random: &mut Random, of: &'a [T]) -> Option<&'a T> {
    of.get(random.below(of.len().max(1) as u64) as usize)
}

pub(super) struct Planner {
    random: Random,
    plays: Deck<Play>,
    faults: Deck<Fault>,
}

impl Planner {
    pub(super) fn new(seed: u64, switches: &Switches) -> Self {
        let plays = Deck::of(PLAYS.iter().filter(|play| switches.allow(play.name, play.needs)).collect());
        let faults =
            Deck::of(FAULTS.iter().filter(|fault| switches.allow(fault.name, fault.needs)).collect());
        Self { random: Random::new(seed), plays, faults }
    }

    /// Whether each play and each fault has had its turn.
    pub(super) fn has_been_through(&self) -> bool {
        self.plays.has_been_through && self.faults.has_been_through
    }

    pub(super) fn has_all_plays(&self) -> bool {
        self.plays.all.len() == PLAYS.len()
    }

    pub(super) fn next(&mut self) -> Round {
        let random = &mut self.random;
        let mut plays = Vec::from_iter(self.plays.draw(random, |_| true));
        if let Some(first) = plays.first().copied()
            && random.chance(5, 6)
        {
            plays.extend(self.plays.draw(random, |other| plays_fit(first, other)));
        }
        let fits_plays = |fault: &Fault| plays.iter().all(|play| fault_fits_play(fault, play));
        let count = if plays.len() == 1 && random.chance(1, 3) { 0 } else { 1 + random.below(4) as usize };
        // Few rounds can have a disk fault, so it comes first.
        let disk =
            (count > 0).then(|| self.faults.draw(random, |fault| is_of_disk(fault) && fits_plays(fault)));
        let mut faults = Vec::from_iter(disk.flatten());
        for _ in faults.len()..count {
            let fits =
                |fault: &Fault| fits_plays(fault) && faults.iter().all(|other| faults_fit(fault, other));
            faults.extend(self.faults.draw_any(random, |fault| fits(fault) && !is_of_disk(fault)));
        }
        let shared_place = faults.iter().any(|fault| is_of_disk(fault)).then(|| random.below(1 << 16));
        let faults = Vec::from_iter(faults.into_iter().map(|fault| Planned {
            fault,
            after_commands: 1 + random.below(3),
            delay: Duration::from_millis(random.below(300) >> random.below(4)),
            lasts: Duration::from_millis(random.below(LASTS_MS_MAX)),
            place: shared_place.unwrap_or_else(|| random.below(1 << 16)) as usize,
            seed: random.next(),
        }));
        Round { plays: plays.into_iter().map(|play| (play, random.next())).collect(), faults }
    }
}

#[test]
fn each_play_and_fault_has_its_turn_soon_and_a_disk_fault_meets_no_other_machines_fault() -> Result<()> {
    for seed in 0..200 {
        let mut planner = Planner::new(seed, &super::switches("+faults")?);
        let mut names = BTreeSet::new();
        for number in 1.. {
            ensure!(number < 100, "seed {seed} takes too long");
            let round = planner.next();
            names.extend(round.plays.iter().map(|(play, _)| play.name));
            names.extend(round.faults.iter().map(|planned| planned.fault.name));
            let harmful = round
                .faults
                .iter()
                .filter(|one| one.fault.harm != Harm::Little && one.fault.reach != Reach::Far);
            let places = Vec::from_iter(harmful.map(|one| (one.fault.reach, one.place)));
            let is_one_machine =
                places.len() == 1 || places.iter().all(|place| *place == (Reach::One, places[0].1));
            ensure!(!round.has_disk_fault() || is_one_machine, "seed {seed}, round {number}");
            if planner.has_been_through() {
                break;
            }
        }
        ensure!(names.len() == PLAYS.len() + FAULTS.len(), "seed {seed} has only {names:?}");
    }
    Ok(())
}
