//! What a group of volumes may have held at each moment, sector by sector.
//!
//! Time passes in *steps*. In a batch, each sector that the batch changes is old or new. Between two batches, the
//! content is certain. So an image of the group is right if there is one step that explains all its sectors.

use std::ops::RangeInclusive;
use std::sync::Arc;

use anyhow::{Result, bail};
use blkrepl_tests::disk::SECTOR;

/// Stands for a sector of zeroes.
const ZEROES: u64 = 0;

/// Stands for the content of a sector.
pub(crate) fn hash(sector: &[u8]) -> u64 {
    if sector == [0; SECTOR] {
        return ZEROES;
    }
    u64::from_le_bytes(blake3::hash(sector).as_bytes().as_chunks().0[0]) | 1
}

/// The content of a volume, a snapshot or a file, as a hash of each sector. Zeroes follow its end.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image(Arc<[u64]>);

impl Image {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(bytes.chunks(SECTOR).map(hash).collect())
    }

    fn at(&self, sector: usize) -> u64 {
        self.0.get(sector).copied().unwrap_or(ZEROES)
    }

    /// Fails unless the two have the same size and content.
    pub(crate) fn check_equals(&self, wanted: &Self) -> Result<()> {
        let len = self.0.len() * SECTOR;
        let wanted_len = wanted.0.len() * SECTOR;
        match (0..self.0.len()).find(|sector| self.at(*sector) != wanted.at(*sector)) {
            _ if len != wanted_len => bail!("it has {len} bytes in place of {wanted_len}"),
            Some(sector) => bail!("the sector at {} has changed", sector * SECTOR),
            None => Ok(()),
        }
    }
}

/// A new content of a sector.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    pub(crate) volume: usize,
    pub(crate) sector: usize,
    pub(crate) hash: u64,
    /// It is stable as soon as it is acknowledged.
    pub(crate) is_fua: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Rest,
    Batch,
    /// A rollback or a promotion: each volume is wholly old or wholly new.
    Jump,
}

struct Step {
    kind: Kind,
    /// The changes of this step and all earlier ones must be there, unless later ones have replaced them.
    certain: usize,
}

/// All changes of a group of volumes, which were blank at first.
pub(crate) struct Timeline {
    steps: Vec<Step>,
    /// By volume and sector: its changes with their steps, oldest first.
    changes: Vec<Vec<Vec<(usize, Change)>>>,
    /// The last step whose changes were flushed.
    flushed: usize,
    /// Whether a power cut may now take away what was not flushed.
    pub(crate) may_lose_unflushed: bool,
}

impl Timeline {
    pub(crate) fn new(volumes: usize) -> Self {
        let steps = vec![Step { kind: Kind::Rest, certain: 0 }];
        Self { steps, changes: vec![Vec::new(); volumes], flushed: 0, may_lose_unflushed: false }
    }

    /// The present step.
    pub(crate) fn now(&self) -> usize {
        self.steps.len() - 1
    }

    fn push(&mut self, kind: Kind, changes: impl IntoIterator<Item = Change>) {
        let step = self.steps.len();
        let done = if kind == Kind::Rest { step } else { step - 1 };
        self.steps.push(Step { kind, certain: if self.may_lose_unflushed { self.flushed } else { done } });
        for change in changes {
            let sectors = &mut self.changes[change.volume];
            sectors.resize(sectors.len().max(change.sector + 1), Vec::new());
            sectors[change.sector].push((step, change));
        }
    }

    /// Begins a batch. No two of its changes have the same sector.
    pub(crate) fn begin_batch(&mut self, changes: Vec<Change>) {
        self.push(Kind::Batch, changes);
    }

    /// Begins a step in which the volumes become these images.
    pub(crate) fn begin_jump(&mut self, to: &[Image]) {
        let mut changes = Vec::new();
        for (volume, image) in to.iter().enumerate() {
            let all = (0..self.len(volume, image)).map(|sector| Change {
                volume,
                sector,
                hash: image.at(sector),
                is_fua: false,
            });
            changes
                .extend(all.filter(|new| !self.allows(volume, new.sector, new.hash, self.now(), self.now())));
        }
        self.push(Kind::Jump, changes);
    }

    /// Ends a batch or a jump: all of it is acknowledged.
    pub(crate) fn end(&mut self, is_flushed: bool) {
        if is_flushed {
            self.flushed = self.now();
        }
        self.push(Kind::Rest, []);
    }

    fn len(&self, volume: usize, image: &Image) -> usize {
        self.changes[volume].len().max(image.0.len())
    }

    fn history(&self, volume: usize, sector: usize) -> &[(usize, Change)] {
        self.changes[volume].get(sector).map_or(&[], Vec::as_slice)
    }

    /// Whether a sector may have this content at `step`, if the changes up to `certain` are there.
    fn allows(&self, volume: usize, sector: usize, hash: u64, certain: usize, step: usize) -> bool {
        let history = self.history(volume, sector);
        for (at, change) in history[..history.partition_point(|(at, _)| *at <= step)].iter().rev() {
            if change.hash == hash || *at <= certain || change.is_fua && *at < step {
                return change.hash == hash;
            }
        }
        hash == ZEROES
    }

    /// The first sector of an image that `step` does not explain.
    fn misfit(&self, volume: usize, image: &Image, step: usize) -> Option<usize> {
        let first = |certain, step| {
            (0..self.len(volume, image))
                .find(|sector| !self.allows(volume, *sector, image.at(*sector), certain, step))
        };
        match self.steps[step] {
            Step { kind: Kind::Jump, .. } => Some(first(step - 1, step - 1)?.max(first(step, step)?)),
            Step { certain, .. } => first(certain, step),
        }
    }

    /// Fails unless one of these steps explains all images. Each image comes with its volume's place in the group.
    pub(crate) fn check(&self, images: &[(usize, Image)], steps: RangeInclusive<usize>) -> Result<()> {
        let fits = |(volume, image): &(usize, Image), step| self.misfit(*volume, image, step).is_none();
        if steps.clone().rev().any(|step| images.iter().all(|image| fits(image, step))) {
            return Ok(());
        }
        let mut instants = Vec::new();
        for (volume, image) in images {
            // The step that explains most is the likely one.
            let reach = |step| (self.misfit(*volume, image, step).unwrap_or(usize::MAX), step);
            let (sector, step) = steps.clone().map(reach).max().unwrap_or_default();
            instants.push(step);
            if sector == usize::MAX {
                continue;
            }
            let history = self.history(*volume, sector);
            let holds = match history.iter().rfind(|(_, change)| change.hash == image.at(sector)) {
                _ if image.at(sector) == ZEROES => "zeroes".to_owned(),
                Some((written, _)) => format!("what step {written} wrote"),
                None => "what no client wrote there".to_owned(),
            };
            let changed = Vec::from_iter(history.iter().rev().take(6).map(|(at, _)| at));
            let at = sector * SECTOR;
            bail!(
                "no step in {steps:?} explains volume {volume} of the group; at step {step}, the sector at {at} holds \
                 {holds}; it was last changed in the steps {changed:?}"
            );
        }
        bail!("the volumes are of different instants: the steps {instants:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An image in which each sector is filled with one byte.
    fn image(sectors: &[u8]) -> Image {
        Image::of(&sectors.iter().flat_map(|byte| [*byte; SECTOR]).collect::<Vec<_>>())
    }

    fn change(volume: usize, sector: usize, byte: u8) -> Change {
        Change { volume, sector, hash: hash(&[byte; SECTOR]), is_fua: false }
    }

    fn write(timeline: &mut Timeline, changes: &[Change], is_flushed: bool) {
        timeline.begin_batch(changes.to_vec());
        timeline.end(is_flushed);
    }

    fn may_be_now(timeline: &Timeline, sectors: &[u8]) -> bool {
        timeline.check(&[(0, image(sectors))], timeline.now()..=timeline.now()).is_ok()
    }

    #[test]
    fn a_batch_may_be_torn_until_it_is_acknowledged() {
        let mut timeline = Timeline::new(1);
        timeline.begin_batch(vec![change(0, 0, 1), change(0, 1, 2)]);
        assert!([[0, 0], [1, 0], [0, 2], [1, 2]].iter().all(|sectors| may_be_now(&timeline, sectors)));
        assert!(!may_be_now(&timeline, &[2, 1]) && !may_be_now(&timeline, &[1, 2, 3]));
        timeline.end(false);
        assert!(may_be_now(&timeline, &[1, 2, 0]));
        assert!(!may_be_now(&timeline, &[1, 0]) && !may_be_now(&timeline, &[1]));
    }

    #[test]
    fn an_image_has_one_instant_within_its_steps_for_all_sectors_and_volumes() {
        let mut timeline = Timeline::new(2);
        for change in [change(0, 0, 1), change(1, 0, 2), change(0, 1, 3)] {
            write(&mut timeline, &[change], false);
        }
        let check = |first: &[u8], second: &[u8], from| {
            timeline.check(&[(0, image(first)), (1, image(second))], from..=timeline.now())
        };
        check(&[1, 0], &[0], 0).unwrap();
        check(&[1, 0], &[2], 4).unwrap();
        assert!(check(&[1, 0], &[0], 4).is_err(), "it is older than its command");
        assert!(check(&[0, 3], &[2], 0).is_err(), "a later write without an earlier one");
        assert!(check(&[1, 3], &[0], 0).unwrap_err().to_string().contains("different instants"));
    }

    #[test]
    fn a_power_cut_may_take_only_what_was_neither_flushed_nor_fua() {
        let mut timeline = Timeline::new(1);
        write(&mut timeline, &[change(0, 0, 1)], true);
        write(&mut timeline, &[change(0, 0, 2), Change { is_fua: true, ..change(0, 1, 4) }], false);
        assert!(!may_be_now(&timeline, &[1, 4]));
        timeline.may_lose_unflushed = true;
        write(&mut timeline, &[change(0, 0, 3)], false);
        assert!([[1, 4], [2, 4], [3, 4]].iter().all(|sectors| may_be_now(&timeline, sectors)));
        assert!(!may_be_now(&timeline, &[0, 4]) && !may_be_now(&timeline, &[3, 0]));
        write(&mut timeline, &[], true);
        assert!(may_be_now(&timeline, &[3, 4]) && !may_be_now(&timeline, &[2, 4]));
    }

    #[test]
    fn a_rollback_is_whole_or_has_not_begun() {
        let mut timeline = Timeline::new(1);
        write(&mut timeline, &[change(0, 0, 1), change(0, 1, 2)], true);
        timeline.begin_jump(&[image(&[7])]);
        assert!(may_be_now(&timeline, &[1, 2]) && may_be_now(&timeline, &[7, 0]));
        assert!(!may_be_now(&timeline, &[7, 2]));
        timeline.end(true);
        assert!(may_be_now(&timeline, &[7, 0]) && !may_be_now(&timeline, &[1, 2]));
    }
}
