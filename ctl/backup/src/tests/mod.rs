//! A directory with the machine's qemu-img and qemu-nbd, a volume in memory, and a clock that the test sets.

mod damage;
mod files;
mod life;
mod limits;
mod lost_lock;
mod old;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use blkrepl_api::backups::AncestryView;
use blkrepl_api::snapshots::PointId;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::Run;
use tempfile::TempDir;

use crate::hash::BLOCK;
use crate::*;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

/// So many rounds, times `BLKREPL_ROUNDS`. Without that variable, a third of them.
fn rounds(usual: u64) -> u64 {
    number("BLKREPL_ROUNDS").map_or(usual.div_ceil(3), |factor| usual * factor)
}

/// For each block that was ever written, the seed of its content; 0 for zeroes.
type Blocks = BTreeMap<u64, u64>;

/// An odd seed gives a block that does not compress.
fn content(seed: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK as usize];
    let random = if seed == 0 {
        0
    } else if seed % 2 == 1 {
        block.len()
    } else {
        100
    };
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut block[..random]);
    block
}

/// What has changed in a [`Rig`]'s volume since a backup.
struct Changes {
    now: Blocks,
    changed: BTreeSet<u64>,
    size: u64,
}

impl Source for Changes {
    fn outline(&mut self, each: &mut dyn FnMut(Range<u64>, bool)) -> Result<()> {
        self.changed.iter().for_each(|block| each(block * BLOCK..(block + 1) * BLOCK, self.now[block] == 0));
        Ok(())
    }

    fn next(&mut self, grain: u64) -> Result<Option<Run>> {
        let Some(offset) = self.changed.first().map(|block| block * BLOCK / grain * grain) else {
            return Ok(None);
        };
        let blocks = offset / BLOCK..self.size.min(offset + grain) / BLOCK;
        self.changed = self.changed.split_off(&blocks.end);
        let data =
            Vec::from_iter(blocks.flat_map(|block| content(self.now.get(&block).copied().unwrap_or(0))));
        let is_zero = blkrepl_core::zeroes::is_zero(&data);
        Ok(Some(if is_zero {
            Run::Zeroes { offset, len: data.len() as u64 }
        } else {
            Run::Data { offset, data }
        }))
    }
}

#[derive(Clone)]
struct Rig {
    path: PathBuf,
    volume_id: &'static str,
    size: u64,
    blocks: Blocks,
    now: u64,
    every_s: Option<u64>,
    wish: Wish,
    keep: Option<&'static str>,
    format: Format,
    /// What each backup has to hold.
    taken: BTreeMap<PointId, Blocks>,
    bookmarks: Vec<PointId>,
    draws: u64,
}

impl Rig {
    /// `None` if qemu is missing. The directory is in memory, because each backup flushes ten times.
    fn new(name: &str, size: u64) -> Option<(TempDir, Self)> {
        check_installed().inspect_err(|why| blkrepl_testkit::report::skipped(name, &why.to_string())).ok()?;
        let top = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let path = top.path().join("nbd:a, b");
        let draws = number("BLKREPL_SEED").unwrap_or(1) << 32;
        Some((
            top,
            Self {
                path,
                volume_id: "1",
                size,
                blocks: Default::default(),
                now: 20_000 * DAY,
                every_s: Default::default(),
                wish: Default::default(),
                keep: Default::default(),
                format: Format::Third,
                taken: Default::default(),
                bookmarks: Default::default(),
                draws,
            },
        ))
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.draws += 1;
        u64::from_le_bytes(blake3::hash(&self.draws.to_le_bytes()).as_bytes().as_chunks().0[0]) % bound
    }

    fn write(&mut self, blocks: Range<u64>) {
        for block in blocks {
            let seed = self.below(u64::MAX);
            self.blocks.insert(block, seed);
        }
    }

    /// Writes `count` blocks anywhere, and trims a few.
    fn work(&mut self, count: u64) {
        for _ in 0..count {
            let block = self.below(self.size / BLOCK);
            self.write(block..block + 1);
        }
        let trimmed = self.below(self.size / BLOCK);
        self.blocks.range_mut(trimmed..trimmed + 5).for_each(|(_, seed)| *seed = 0);
    }

    fn open(&self) -> Directory {
        Directory::for_writing(&self.path, self.format, &Interrupt::default()).unwrap()
    }

    fn read(&self) -> Directory {
        Directory::for_reading(&self.path, &Interrupt::default()).unwrap()
    }

    fn evidence(&self) -> Evidence {
        let record = AncestryView { id: self.volume_id.into(), name: "db".into(), ..AncestryView::default() };
        let bookmark = |id: &PointId| Bookmark { id: *id, time: self.now, is_own: true };
        Evidence { record, bookmarks: self.bookmarks.iter().map(bookmark).collect() }
    }

    fn owner(&self) -> Owner {
        self.every_s.map_or(Owner::Hand, Owner::Timer)
    }

    fn prune(&self, directory: &mut Directory, keep: Option<&str>) {
        let keep = keep.map(|keep| keep.parse().unwrap());
        let terms =
            Terms { owner: self.owner(), keep, consent: Some(self.now), every_s: None, has_plan: false };
        prune(directory, &terms, &[self.evidence()], self.now).unwrap();
    }

    /// Lets an hour pass, and does what `blkrepl backup` does.
    fn back_up(&mut self) -> Written {
        let written = self.back_up_only();
        let mut directory = self.open();
        self.prune(&mut directory, self.keep);
        self.taken.retain(|id, _| directory.manifest().images.iter().any(|image| image.id == *id));
        written
    }

    /// The same without pruning.
    fn back_up_only(&mut self) -> Written {
        self.now += HOUR;
        let mut directory = self.open();
        let mut take = || {
            let id = PointId(self.below(u64::MAX).into());
            let mut image = Image::new("db", self.volume_id, id, self.now, self.size);
            image.every_s = self.every_s;
            image.owner = Some(self.owner());
            let evidence = self.evidence();
            let closes = History::of(directory.manifest()).course(&evidence).stamp(&evidence, &mut image);
            let plan = Plan::new(&mut directory, image, self.wish, |id| self.bookmarks.contains(&id))?;
            let old = plan.since().map(|since| &self.taken[&since]);
            let changed =
                self.blocks.iter().filter(|(block, seed)| old.and_then(|old| old.get(block)) != Some(seed));
            let changes = Changes {
                now: self.blocks.clone(),
                changed: changed.map(|(block, _)| *block).collect(),
                size: self.size,
            };
            Ok(write(&mut directory, vec![(plan, changes)], "[volume.db]", &closes, &Options::new(true, 0))?
                .remove(0))
        };
        let written = judged(take()).unwrap().or_else(|_| take()).unwrap();
        self.taken.insert(written.image.id, self.blocks.clone());
        self.bookmarks.push(written.image.id);
        let needed = bookmarks(directory.manifest(), written.image.id);
        self.bookmarks.retain(|id| needed.contains(id));
        written
    }

    fn listed(&self) -> Vec<Image> {
        self.read().listing().backups.iter().map(|backup| backup.0[0].clone()).collect()
    }

    /// Restores an image. Fails if a block is wrong that the reader does not report, or if it reports a right one.
    fn restore(&self, image: &Image, despite_damage: bool) -> Result<Option<Loss>> {
        let directory = Directory::for_reading(&self.path, &Interrupt::default())?;
        let wanted = &self.taken[&image.id];
        let mut passed = Vec::new();
        let mut wrong = Vec::new();
        let loss = ImageReader::open(&directory, image)?.read(despite_damage, |run| {
            let blocks = run.offset() / BLOCK..run.end() / BLOCK;
            passed.push(run.offset()..run.end());
            match run {
                Run::Zeroes { .. } => wrong
                    .extend(wanted.range(blocks).filter(|(_, seed)| **seed != 0).map(|(block, _)| *block)),
                Run::Data { data, .. } => {
                    let is_wrong = |(block, data): &(u64, &[u8])| {
                        *data != content(wanted.get(block).copied().unwrap_or(0))
                    };
                    wrong.extend(
                        blocks.zip(data.chunks(BLOCK as usize)).filter(is_wrong).map(|(block, _)| block),
                    );
                }
            }
            Ok(())
        })?;
        assert_eq!(passed.iter().map(|range| range.end - range.start).sum::<u64>(), image.size);
        assert_eq!(Ranges::from_iter(passed).bytes(), image.size);
        let lost = loss.clone().map(|loss| loss.blocks).unwrap_or_default();
        let is_reported = |block: &u64| lost.gaps(block * BLOCK..(block + 1) * BLOCK).next().is_none();
        assert!(
            wrong.iter().all(is_reported) || loss.as_ref().is_some_and(|loss| loss.is_unlocated),
            "{wrong:?}"
        );
        Ok(loss)
    }

    /// Fails unless blkrepl restores every backup, qemu-img alone up to five of them, and a check finds nothing.
    fn check_all(&self) {
        let raw = self.path.with_extension("raw");
        let listed = self.listed();
        listed.iter().for_each(|image| assert_eq!(self.restore(image, false).unwrap(), None));
        for image in listed.iter().rev().step_by(listed.len().div_ceil(5)) {
            let mut convert = Command::new("qemu-img");
            assert!(
                convert
                    .args(["convert", "-O", "raw"])
                    .arg(self.path.join(&image.file))
                    .arg(&raw)
                    .status()
                    .unwrap()
                    .success()
            );
            let wanted = (0..image.size / BLOCK)
                .map(|block| content(self.taken[&image.id].get(&block).copied().unwrap_or(0)));
            assert!(
                fs::read(&raw).unwrap() == Vec::from_iter(wanted).concat(),
                "qemu-img reads {} wrong",
                image.file
            );
        }
        let findings = check(&self.open()).unwrap();
        assert!(findings.losses.is_empty() && findings.files.is_empty(), "{findings:?}");
    }

    /// The names and the content of all files.
    fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let entries = fs::read_dir(&self.path).unwrap().map(Result::unwrap);
        entries
            .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
            .collect()
    }

    fn flip(&self, file: &str, bit: u64) {
        let mut bytes = fs::read(self.path.join(file)).unwrap();
        bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
        fs::write(self.path.join(file), bytes).unwrap();
    }

    /// Flips a bit of the stored content of a block, which has to be one that does not compress.
    fn spoil(&self, image: &Image, block: u64) {
        let stored = &self.files()[&image.file];
        let wanted = content(self.taken[&image.id][&block]);
        let at =
            stored.windows(32).position(|bytes| bytes == &wanted[..32]).expect("the file lacks the block");
        self.flip(&image.file, at as u64 * 8);
    }
}
