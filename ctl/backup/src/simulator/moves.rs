//! One machine whose volume moves among the directories of a plan by label, and goes back in time.
//!
//! The rule: health reports a fork exactly if some backup holds what the volume lacks, and no operator has given that
//! backup up. Each advice ends the fork. A volume also asks if it returns to a directory, and no longer has any record
//! of the branch that it has left there.

use std::collections::BTreeSet;

use blkrepl_api::backups::{AncestryView, Deed};
use blkrepl_api::snapshots::PointId;
use blkrepl_cluster::state::ancestry::Ancestry;
use blkrepl_core::types::LineageId;

use super::world::PLAN;
use crate::history::{Bookmark, Evidence, History};
use crate::manifest::{Format, Image, Manifest, Owner};

const PLACES: usize = 3;
const VOLUME: &str = "db";

#[derive(Clone, Default)]
struct Machine {
    /// The directory to which its plan backs the volume up.
    place: usize,
    /// The backups that the volume goes on from.
    past: BTreeSet<PointId>,
    /// The bookmark of each directory.
    bookmarks: [Option<PointId>; PLACES],
    ancestry: Ancestry,
    lineage: u128,
    last_restore: Option<String>,
}

struct World {
    machine: Machine,
    directories: [Manifest; PLACES],
    /// The `past` of each backup, including itself. The id of a backup is its index, and its time.
    pasts: Vec<BTreeSet<PointId>>,
    /// The backups that an operator has passed over.
    given_up: BTreeSet<PointId>,
    /// The machine has gone back in time, or was promoted by force.
    has_lost_record: bool,
}

impl World {
    fn evidence(&self, place: usize) -> Evidence {
        let Machine { ancestry, lineage, last_restore, bookmarks, .. } = &self.machine;
        let directory = &self.directories[place].id;
        let record = AncestryView {
            id: VOLUME.into(),
            name: VOLUME.into(),
            made: ancestry.made(directory, LineageId(*lineage)).to_vec(),
            restored: ancestry.restored(directory, LineageId(*lineage)).cloned(),
            last_restore: last_restore.clone(),
            may_record: true,
            ..AncestryView::default()
        };
        let bookmark = bookmarks[place].map(|id| Bookmark { id, time: id.0 as u64, is_own: true });
        Evidence { record, bookmarks: bookmark.into_iter().collect() }
    }

    fn change(&mut self, place: usize, change: impl FnOnce(&mut Manifest)) {
        change(&mut self.directories[place]);
        self.directories[place].settle(Format::Third);
    }

    fn note(&mut self, place: usize, deed: Deed) {
        let lineage = LineageId(self.machine.lineage);
        self.machine.ancestry.note(self.directories[place].id.clone(), lineage, deed);
    }

    fn back_up(&mut self) {
        let place = self.machine.place;
        let id = PointId(self.pasts.len() as u128);
        let mut image = Image::new(VOLUME, VOLUME, id, id.0 as u64, 0);
        image.file = format!("{VOLUME}@{}.qcow2", id.0);
        image.owner = Some(Owner::Plan(PLAN.into()));
        image.restore.clone_from(&self.machine.last_restore);
        image.kept = true;
        let evidence = self.evidence(place);
        let closes = History::of(&self.directories[place]).course(&evidence).stamp(&evidence, &mut image);
        self.change(place, |manifest| {
            manifest.add(image.clone());
            manifest.finish(&[image], &closes);
        });
        self.note(place, Deed::Made(id));
        self.machine.bookmarks[place] = Some(id);
        self.machine.past.insert(id);
        self.pasts.push(self.machine.past.clone());
    }

    /// The head that the volume continues.
    fn own(&self) -> Option<Image> {
        let place = self.machine.place;
        History::of(&self.directories[place]).course(&self.evidence(place)).head.cloned()
    }

    /// Looks at all directories, as a job does. Returns a rival or a stray, with its directory.
    fn look(&mut self) -> Option<(usize, Image)> {
        let own = self.own();
        let mut other = None;
        for place in 0..PLACES {
            let history = History::of(&self.directories[place]);
            let evidence = self.evidence(place);
            if place == self.machine.place {
                other = history.course(&evidence).rivals.last().map(|it| (place, (*it).clone())).or(other);
            } else {
                let visit = history.visit(&evidence, own.as_ref());
                other = other.or(visit.strays.last().map(|it| (place, (*it).clone())));
                let left = visit.left;
                self.change(place, |manifest| manifest.leave(&left));
            }
        }
        other
    }

    /// What `backup choose` does, and a restore in place.
    fn choose(&mut self, place: usize, image: &Image) {
        for at in 0..PLACES {
            let trails = History::of(&self.directories[at]).trails_of(VOLUME);
            let files = Vec::from_iter(trails.iter().map(|trail| trail.file.clone()));
            if at == place {
                self.change(at, |manifest| manifest.choose_branches(std::slice::from_ref(&image.file)));
            } else {
                self.change(at, |manifest| manifest.close(&files));
            }
        }
        let chosen = &self.pasts[image.id.0 as usize];
        self.given_up =
            (0..self.pasts.len() as u128).map(PointId).filter(|id| !chosen.contains(id)).collect();
    }

    fn restore(&mut self, place: usize, image: &Image) {
        let restored = History::of(&self.directories[place]).restore(image, image.id);
        self.note(place, Deed::Restored(restored));
        self.machine.past.clone_from(&self.pasts[image.id.0 as usize]);
        self.machine.last_restore = Some(self.pasts.len().to_string());
        self.choose(place, image);
    }

    /// Whether a backup holds what the volume lacks, and was not given up.
    fn has_forked(&self) -> bool {
        let mut all = (0..self.pasts.len() as u128).map(PointId);
        all.any(|id| !self.machine.past.contains(&id) && !self.given_up.contains(&id))
    }

    /// The rule, for what a look has `found`.
    fn check(&self, found: Option<&(usize, Image)>, seed: u64, log: &[String]) {
        let is_doubt = self.has_lost_record && found.is_some_and(|(_, head)| head.is_left);
        let file = found.map(|(place, head)| (place, &head.file));
        assert!(found.is_some() == self.has_forked() || is_doubt, "seed {seed}: {file:?} after {log:?}");
    }
}

/// Runs a seed. Returns how many forks were across directories.
fn run(seed: u64) -> u64 {
    let mut dice = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut below = |bound: usize| {
        let mut byte = [0];
        dice.fill(&mut byte);
        usize::from(byte[0]) % bound
    };
    let mut world = World {
        machine: Machine::default(),
        directories: [1, 2, 3].map(Manifest::new),
        pasts: Vec::new(),
        given_up: BTreeSet::new(),
        has_lost_record: false,
    };
    let mut images = vec![Machine::default()];
    let mut across = 0;
    let mut log = Vec::new();
    for step in 1..60 {
        let event = ["move", "image", "go back", "force", "backup", "backup", "backup"][below(7)];
        match event {
            "move" => world.machine.place = below(PLACES),
            "image" => images.push(world.machine.clone()),
            "go back" => world.machine = images[below(images.len())].clone(),
            "force" => world.machine.lineage = step,
            _ => world.back_up(),
        }
        world.has_lost_record |= ["go back", "force"].contains(&event);
        let other = world.look();
        log.push(format!("{event}, at {}", world.machine.place));
        world.check(other.as_ref(), seed, &log);
        let Some((place, other)) = other else { continue };
        across += u64::from(place != world.machine.place);
        match (below(3), world.own()) {
            (0, Some(_)) => {
                // The volume's newest backup may still be in the directory that it has left.
                world.back_up();
                let own = world.own().expect("the volume continues its own backup");
                world.choose(world.machine.place, &own);
                log.push(format!("choose {}", own.file));
            }
            (1, _) => {
                world.restore(place, &other);
                world.back_up();
                log.push(format!("restore {} from {place}", other.file));
            }
            _ => continue,
        }
        assert!(!world.has_forked());
        let other = world.look();
        world.check(other.as_ref(), seed, &log);
    }
    across
}

#[test]
fn a_fork_is_reported_exactly_if_a_backup_in_any_directory_is_passed_over() {
    let rounds = std::env::var("BLKREPL_ROUNDS").map_or(1, |text| text.parse().expect("a number"));
    let across: u64 = (0..500 * rounds).map(run).sum();
    assert!(across > 100, "only {across} forks were across directories");
}
