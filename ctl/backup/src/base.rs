//! Chooses what a new image rests on.
//!
//! Usually that is the previous backup. But in a frequent schedule, the first backup of a day rests on the first one of
//! the day before, and likewise for hours. So the other backups of a day are a branch that can be removed as a whole,
//! and the chain grows by one file a day.

use std::ops::Range;

use anyhow::{Result, bail, ensure};
use blkrepl_api::plans::CHAIN_MAX;
use blkrepl_api::snapshots::{PointId, dated_name};

use crate::check::adopt;
use crate::directory::Directory;
use crate::layers::Piece;
use crate::listing::Mark;
use crate::manifest::{Image, Manifest};
use crate::ranges::Ranges;
use crate::sums::Sums;
use crate::{Damage, judged};

/// The periods whose first backups rest on each other, in seconds.
const PERIODS: [u64; 3] = [86_400, 3600, 600];
/// A period counts only if it has at least so many backups.
const PERIOD_BACKUPS_MIN: u64 = 4;
/// The most files in a chain while there is no room for a full image. A restore has a file open for each.
const CHAIN_WITHOUT_ROOM_MAX: usize = 8 * CHAIN_MAX;

/// When an image is to be full although an increment is possible.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wish {
    /// This time.
    pub is_full: bool,
    /// Once the last full image is so many seconds old.
    pub full_every_s: Option<u64>,
    /// The bytes that the image may take, if that is known. A full image that is due, but larger, is put off.
    pub room: Option<u64>,
}

/// Why an image does not rest on the previous backup. The times are those of that backup.
#[derive(Clone, Debug)]
pub enum Obstacle {
    /// [`Wish::is_full`].
    Wished,
    /// The directory has no backup of the volume.
    IsFirst,
    /// The backup is of another volume with the same name.
    OtherVolume(u64),
    /// The backup is of the volume's twin at the far site of a mirror.
    FarSite(u64),
    /// The volume no longer knows what has changed since the backup.
    NoBookmark(u64),
    /// The volume was larger, with this size.
    WasLarger(u64, u64),
    /// A file of the backup's chain is damaged.
    Damaged(u64, Damage),
    /// The chain has as many files as it may have.
    LongChain(usize),
    /// [`Wish::full_every_s`] has passed since the full image of this time.
    OldChain(u64),
    /// Room gets short, and only a new chain lets the expired files of this length go.
    Ballast(u64),
    /// It does rest on that backup, because there is no room for the full image of this length that is due.
    NoRoom(u64),
}

/// What is to be written of one volume.
pub struct Plan {
    /// Its hash is still that of the base.
    pub(crate) image: Image,
    /// The files below the image, from the full image on.
    pub(crate) below: Vec<(Image, Sums)>,
    pub(crate) why: Option<Obstacle>,
}

impl Plan {
    /// Plans `image`, whose file, base and hashes are left open. `has_bookmark` tells whether the volume knows what has
    /// changed since a backup.
    pub fn new(
        directory: &mut Directory,
        mut image: Image,
        wish: Wish,
        has_bookmark: impl Fn(PointId) -> bool,
    ) -> Result<Self> {
        let stem = format!("{}@{}", image.volume, dated_name(image.time));
        let manifest = directory.present_manifest();
        image.file = format!("{stem}.qcow2");
        if !directory.is_free(&image.file) {
            image.file = format!("{stem}-{:08x}.qcow2", image.id.0 >> 96);
        }
        let (below, why) =
            choose(&manifest, &image, wish, has_bookmark, |chain| judged(open(directory, chain)))?;
        let below = below.unwrap_or_default();
        let base = below.last().map(|(base, _)| base);
        image.base = base.map(|base| base.file.clone());
        image.hash = base.map(|base| base.hash).unwrap_or_default();
        image.puts_off_full = matches!(why, Some(Obstacle::NoRoom(_)));
        Ok(Self { image, below, why })
    }

    /// If the image is a full one that could be put off: about how long it will be.
    pub fn due_bytes(&self, manifest: &Manifest) -> Option<u64> {
        let is_due =
            matches!(self.why, Some(Obstacle::LongChain(_) | Obstacle::OldChain(_) | Obstacle::Ballast(_)));
        let last =
            manifest.images.iter().rfind(|last| last.kept && last.volume_id == self.image.volume_id)?;
        is_due.then(|| full_bytes(manifest, last))
    }

    /// About how much of a full image the data of the base would take: of each file, the share that neither a later
    /// file nor the `own` blocks of the image replace.
    pub(crate) fn base_bytes(&self, own: &Ranges) -> u64 {
        let mut live = vec![0; self.below.len()];
        for Piece { range, layer } in self.data_below(0..self.image.size) {
            live[layer] += own.gaps(range).map(|gap| u128::from(gap.end - gap.start)).sum::<u128>();
        }
        let share = |((image, sums), live): (&(Image, Sums), u128)| {
            let all = sums.data().map(|range| u128::from(range.end - range.start)).sum::<u128>();
            (u128::from(image.file_bytes) * live).checked_div(all).unwrap_or(0) as u64
        };
        self.below.iter().zip(live).map(share).fold(0, u64::saturating_add)
    }

    /// The data of the base within `bounds`. A file is asked only for the blocks that the files above it lack.
    pub(crate) fn data_below(&self, bounds: Range<u64>) -> Vec<Piece> {
        let mut pieces = Vec::new();
        let mut open = vec![bounds];
        let mut still_open = Vec::new();
        for (layer, (_, Sums { extents, .. })) in self.below.iter().enumerate().rev() {
            for Range { mut start, end } in open.drain(..) {
                let from = &extents[extents.partition_point(|extent| extent.range.end <= start)..];
                for extent in from.iter().take_while(|extent| extent.range.start < end) {
                    let range = extent.range.start.max(start)..extent.range.end.min(end);
                    still_open.push(std::mem::replace(&mut start, range.end)..range.start);
                    pieces.extend(extent.first.map(|_| Piece { range, layer }));
                }
                still_open.push(start..end);
            }
            open.extend(still_open.drain(..).filter(|range| !range.is_empty()));
        }
        pieces.sort_by_key(|piece| piece.range.start);
        pieces
    }

    /// The backup since which the changes are needed; `None` if all content is.
    pub fn since(&self) -> Option<PointId> {
        self.below.last().map(|(base, _)| base.id)
    }
}

/// About how long a full image with the content of `image` is.
pub(crate) fn full_bytes(manifest: &Manifest, image: &Image) -> u64 {
    let first = || manifest.chain(image).first().map_or(0, |full| full.file_bytes);
    if image.full_bytes > 0 { image.full_bytes } else { first() }
}

/// The chain that `image` rests on, as `open` gives it, and why that does not end with the previous backup. Pure, apart
/// from `open`.
pub(crate) fn choose<T>(
    manifest: &Manifest,
    image: &Image,
    wish: Wish,
    has_bookmark: impl Fn(PointId) -> bool,
    mut open: impl FnMut(&[&Image]) -> Result<Result<T, Damage>>,
) -> Result<(Option<T>, Option<Obstacle>)> {
    if wish.is_full {
        return Ok((None, Some(Obstacle::Wished)));
    }
    let mut why = None;
    let is_alike =
        |old: &&Image| old.kept && (old.volume_id == image.volume_id || old.volume == image.volume);
    for previous in manifest.images.iter().rev().filter(is_alike) {
        let obstacle = if previous.volume_id != image.volume_id && previous.is_same_volume(image) {
            Obstacle::FarSite(previous.time)
        } else if previous.volume_id != image.volume_id {
            Obstacle::OtherVolume(previous.time)
        } else if !has_bookmark(previous.id) {
            Obstacle::NoBookmark(previous.time)
        } else if previous.size > image.size {
            Obstacle::WasLarger(previous.time, previous.size)
        } else {
            let chain = manifest.chain(previous);
            let base = &chain[..=place_of_base(&chain, image, &has_bookmark)];
            // A timer that fires a little earlier than last time still counts.
            let age = image.time.abs_diff(chain[0].time) + image.every_s.unwrap_or(0) / 2;
            let is_old = wish.full_every_s.is_some_and(|every| age >= every);
            let long = (base.len() >= CHAIN_MAX).then_some(Obstacle::LongChain(base.len()));
            let needed = full_bytes(manifest, previous);
            let due = long.or(is_old.then_some(Obstacle::OldChain(chain[0].time)));
            let due = due.or_else(|| ballast(manifest, &chain, needed, wish.room?));
            if due.is_some()
                && (wish.room.is_none_or(|room| needed <= room) || base.len() >= CHAIN_WITHOUT_ROOM_MAX)
            {
                return Ok((None, due));
            }
            match open(base)? {
                Ok(below) => return Ok((Some(below), due.map(|_| Obstacle::NoRoom(needed)).or(why))),
                Err(damage) => Obstacle::Damaged(previous.time, damage),
            }
        };
        why.get_or_insert(obstacle);
    }
    Ok((None, why.or(Some(Obstacle::IsFirst))))
}

/// Tells if the next full image, of `needed` bytes, fits now and soon would not, while replaced blocks pile up in a
/// `chain`. It frees them only if the rule has given up the chain's full image, and keeps no older chain.
fn ballast(manifest: &Manifest, chain: &[&Image], needed: u64, room: u64) -> Option<Obstacle> {
    let (full, increments) = chain.split_first()?;
    let bytes = |is_kept: bool| {
        increments.iter().filter(|it| it.kept == is_kept).map(|it| it.file_bytes).fold(0, u64::saturating_add)
    };
    let is_short = (needed..needed.saturating_mul(2).saturating_add(bytes(true))).contains(&room);
    let is_older =
        |image: &Image| image.kept && image.volume_id == full.volume_id && image.number <= full.number;
    let replaced =
        full.file_bytes.saturating_add(bytes(false)).saturating_add(bytes(true)).saturating_sub(needed);
    (is_short && replaced > needed / 4 && !manifest.images.iter().any(is_older))
        .then(|| Obstacle::Ballast(bytes(false).saturating_add(full.file_bytes)))
}

/// The sums of a chain that is not known to be damaged.
fn open(directory: &mut Directory, chain: &[&Image]) -> Result<Vec<(Image, Sums)>> {
    for image in chain {
        ensure!(!image.lacks_hash, Damage(format!("the hash of {} is lost", image.file)));
        directory.check_length(image)?;
        if let Some(mark) = directory.mark_of(image) {
            bail!(Damage(mark.sentence(image)));
        }
    }
    if let Some(top) = chain.last()
        && chain.iter().any(|image| image.file_hash.is_none())
    {
        adopt(directory, top)?;
    }
    let open = |image: &&Image| match judged(directory.sums(image))? {
        Ok(sums) => Ok(((*image).clone(), sums)),
        Err(damage) => directory.mark(image, Some(Mark::Changed)).and(Err(damage.into())),
    };
    chain.iter().map(open).collect()
}

/// For each period that a schedule uses, from the longest on: its length, and the place in `chain` of the first backup
/// of the period in which the chain ends.
fn firsts<'c>(chain: &'c [&Image], every_s: Option<u64>) -> impl Iterator<Item = (u64, usize)> + 'c {
    let is_used =
        move |period: &u64| every_s.is_some_and(|every| *period >= every.saturating_mul(PERIOD_BACKUPS_MIN));
    PERIODS.into_iter().filter(is_used).map(|period| {
        let last = chain.last().map(|image| image.time / period);
        (
            period,
            chain.iter().rposition(|image| Some(image.time / period) != last).map_or(0, |before| before + 1),
        )
    })
}

/// The place in the chain of the previous backup on which `image` rests.
fn place_of_base(chain: &[&Image], image: &Image, has_bookmark: impl Fn(PointId) -> bool) -> usize {
    // A file that is neither kept nor expired may be one that an earlier release has changed.
    let is_usable = |first: &Image| (first.kept || first.expired) && has_bookmark(first.id);
    let mut firsts = firsts(chain, image.every_s);
    let found =
        firsts.find(|(period, at)| chain[*at].time / period != image.time / period && is_usable(chain[*at]));
    found.map_or(chain.len() - 1, |(_, at)| at)
}

/// The backups whose bookmarks later backups need, if `newest` is the newest one.
pub fn bookmarks(manifest: &Manifest, newest: PointId) -> Vec<PointId> {
    let mut needed = vec![newest];
    for image in manifest.images.iter().filter(|image| image.id == newest) {
        let chain = manifest.chain(image);
        let every_s = chain.iter().rev().find_map(|image| image.every_s);
        needed.extend(firsts(&chain, every_s).map(|(_, at)| chain[at].id));
    }
    needed
}
