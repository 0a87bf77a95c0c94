//! Writes a backup: for each volume, the blocks in which a snapshot differs from the image's base.
//!
//! The manifest names each new file before it exists. A file gets its name when it has been read back, and the backup
//! counts when the files of all volumes have theirs. So wherever a run ends, the next one finds the remains.

use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blkrepl_host::sync::lock;
use blkrepl_nbd::client::Request;
use blkrepl_transfer::{PointReader, Progress, Run, go_on};

use crate::base::{Obstacle, Plan};
use crate::directory::{Directory, partial};
use crate::hash::{BLOCK, ContentHash};
use crate::layers::Piece;
use crate::listing::Mark;
use crate::manifest::Image;
use crate::qemu::{self, CLUSTERS, PIECE_BYTES_MAX, Served};
use crate::ranges::{Ranges, divided};
use crate::scan::wrong_blocks;
use crate::sums::SumsWriter;
use crate::{judged, room};

/// The longest pause between two looks for a signal.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The content of a volume, or what has changed since [`Plan::since`].
pub trait Source {
    /// Names the ranges that will be read, in ascending order, each with whether it holds only zeroes.
    fn outline(&mut self, each: &mut dyn FnMut(Range<u64>, bool)) -> Result<()>;
    /// The next run. Runs ascend, and begin and end at multiples of `grain`, or at the end of the volume.
    fn next(&mut self, grain: u64) -> Result<Option<Run>>;
}

impl Source for PointReader<'_> {
    fn outline(&mut self, each: &mut dyn FnMut(Range<u64>, bool)) -> Result<()> {
        self.each_change(each)
    }

    fn next(&mut self, grain: u64) -> Result<Option<Run>> {
        self.set_grain(grain);
        self.next_run()
    }
}

/// How a backup is written.
#[derive(Clone, Debug)]
pub struct Options {
    /// With Zstandard.
    compresses: bool,
    /// The most bytes of the volumes that are read in a second; 0 is no limit.
    rate: u64,
    /// When all that was read is paid for. The backups with clones of these options share the rate.
    paid: Arc<Mutex<Instant>>,
}

impl Options {
    /// Whether the blocks are compressed, and the most bytes that are read in a second; 0 is no limit.
    pub fn new(compresses: bool, rate: u64) -> Self {
        Self { compresses, rate, paid: Arc::new(Mutex::new(Instant::now())) }
    }

    /// When the next bytes may be read, after so many whose reading has `begun` then.
    fn pay(&self, bytes: u64, begun: Instant) -> Instant {
        let cost = (u128::from(bytes) * 1_000_000).checked_div(self.rate.into()).unwrap_or(0);
        let mut paid = lock(&self.paid);
        *paid = begun.max(*paid) + Duration::from_micros(cost as u64);
        *paid
    }
}

/// A backup has failed for lack of room.
#[derive(Debug, thiserror::Error)]
#[error("the directory has no room")]
pub struct NoRoom;

/// An image that is part of a backup now.
pub struct Written {
    /// As the manifest has it.
    pub image: Image,
    /// The size of the blocks that differ from the base.
    pub changed_bytes: u64,
    /// Why the image does not rest on the previous backup.
    pub why: Option<Obstacle>,
}

/// Writes the images of one backup. Fails with [`Damage`](crate::Damage) if the sums of a base turn out damaged; a new
/// plan avoids that base. The backup `closes` the branches whose heads are in these files.
pub fn write(
    directory: &mut Directory,
    mut plans: Vec<(Plan, impl Source)>,
    description: &str,
    closes: &[String],
    options: &Options,
) -> Result<Vec<Written>> {
    let key = blake3::hash(description.as_bytes()).to_hex()[..32].to_owned();
    plans.iter_mut().for_each(|(plan, _)| plan.image.description = Some(key.clone()));
    // It exists before the manifest names the files. So a writer that removes them removes it too.
    let ending = directory.draft()?;
    directory.change(|manifest| {
        plans.iter().for_each(|(plan, _)| manifest.add(plan.image.clone()));
        manifest.descriptions.insert(key, description.into());
    })?;
    let written =
        plans.into_iter().map(|(plan, mut source)| write_image(directory, plan, &mut source, options));
    let written = written.collect::<Result<Vec<_>>>().or_else(|error| {
        // A lost lock explains any other error, such as a file that has vanished.
        directory.check_current()?;
        Err(if room::explains(&error, directory.path()) { error.context(NoRoom) } else { error })
    })?;
    let images = Vec::from_iter(written.iter().map(|one| one.image.clone()));
    directory.change_through(&ending, |manifest| manifest.finish(&images, closes))?;
    Ok(written)
}

fn write_image(
    directory: &Directory,
    plan: Plan,
    source: &mut dyn Source,
    options: &Options,
) -> Result<Written> {
    let image = &plan.image;
    let path = directory.path().join(&plan.image.file);
    let mut progress = Progress::new(format!("backing up {}", image.volume), image.size);
    let cluster = choose_cluster(image, source)?;
    let mut begun = Instant::now();
    let unwritten = || format!("cannot write {}", path.display());
    let mut writer =
        ImageWriter::begin(directory, plan, cluster, options.compresses).with_context(unwritten)?;
    while let Some(run) = source.next(cluster)? {
        progress.count(&run);
        let bytes = if matches!(run, Run::Data { .. }) { run.size() } else { 0 };
        writer.check_room(bytes)?;
        writer.write(run).with_context(unwritten)?;
        let due = options.pay(bytes, begun);
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            go_on(directory.interrupt())?;
            std::thread::sleep(left.min(PAUSE_MAX));
        }
        begun = Instant::now();
    }
    writer.finish().with_context(unwritten)
}

/// The cluster size that gives about the smallest file. Small clusters hold only what has changed. Large clusters need
/// smaller tables, and compress better.
fn choose_cluster(image: &Image, source: &mut dyn Source) -> Result<u64> {
    /// Counts the units that ascending ranges touch.
    #[derive(Clone, Copy, Default)]
    struct Touched {
        count: u64,
        next: u64,
    }
    fn touch(touched: &mut Touched, range: &Range<u64>, unit: u64) {
        let end = range.end.div_ceil(unit).max(touched.next);
        *touched = Touched { count: touched.count + end - (range.start / unit).max(touched.next), next: end };
    }
    let mut counts = CLUSTERS.map(|cluster| (cluster, Touched::default(), Touched::default()));
    source.outline(&mut |range, is_zero| {
        if !is_zero || image.base.is_some() {
            for (cluster, data, tables) in counts.iter_mut() {
                touch(tables, &range, qemu::table_span(*cluster));
                // A cluster that is only partly zeroed is stored.
                let edges =
                    [range.start, range.end].into_iter().filter(|edge| is_zero && edge % *cluster != 0);
                edges
                    .map(|edge| edge..edge + 1)
                    .chain((!is_zero).then(|| range.clone()))
                    .for_each(|part| touch(data, &part, *cluster));
            }
        }
    })?;
    let length = |(cluster, data, tables): &(u64, Touched, Touched)| {
        Some((*cluster, qemu::empty_bytes(image.size, *cluster)? + (data.count + tables.count) * cluster))
    };
    let lengths = Vec::from_iter(counts.iter().filter_map(length));
    let least = lengths.iter().map(|(_, length)| *length).min().unwrap_or(0);
    let largest = lengths.iter().rfind(|(_, length)| *length <= least + least / 20);
    largest.map(|(cluster, _)| *cluster).context("the volume is too large for qcow2")
}

/// Takes runs as a [`Source`] yields them. A cluster that equals the base's is not stored, so blocks that a crash has
/// marked as changed take no room. The base's sums tell that; the base itself is not read.
struct ImageWriter<'d> {
    directory: &'d Directory,
    plan: Plan,
    cluster: u64,
    served: Served,
    sums: SumsWriter,
    /// Where the last run has ended.
    end: u64,
    changed_bytes: u64,
}

impl<'d> ImageWriter<'d> {
    /// Begins the file under a temporary name. qemu compresses only whole clusters, so the size is rounded up at first.
    fn begin(directory: &'d Directory, plan: Plan, cluster: u64, compresses: bool) -> Result<Self> {
        let image = &plan.image;
        let file = partial(&plan.image.file);
        directory.check_current()?;
        directory.create(&file)?;
        qemu::create(
            directory,
            &file,
            image.size.next_multiple_of(cluster),
            cluster,
            image.base.as_deref(),
            compresses,
        )?;
        let served = Served::for_writing(directory, &file, compresses)?;
        let sums = SumsWriter::new(Rc::new(directory.begin_sums(image)?), image)?;
        Ok(Self { directory, plan, cluster, served, sums, end: 0, changed_bytes: 0 })
    }

    /// Fails if `more` bytes would take from the reserve. The free room does not show the writes that are under way.
    fn check_room(&mut self, more: u64) -> Result<()> {
        let under_way = qemu::WRITES_MAX as u64 * PIECE_BYTES_MAX.max(self.cluster);
        if self.directory.check_room(more + under_way).is_err() {
            self.served.settle(0)?;
            self.directory.check_room(more)?;
        }
        Ok(())
    }

    fn write(&mut self, run: Run) -> Result<()> {
        let range = run.offset()..run.end();
        let size = self.plan.image.size;
        let is_whole =
            range.start % self.cluster == 0 && (range.end % self.cluster == 0 || range.end == size);
        ensure!(
            is_whole && self.end <= range.start && range.end <= size,
            "the node has sent a part of a block"
        );
        self.end = range.end;
        match run {
            Run::Data { offset, data } => self.write_data(offset, data),
            Run::Zeroes { .. } => self.write_zeroes(range),
        }
    }

    /// The hashes of the base's blocks in a piece.
    fn old_hashes(&self, Piece { range, layer }: Piece) -> Result<Vec<ContentHash>> {
        let (image, sums) = &self.plan.below[layer];
        judged(sums.hashes(range).collect())?
            .or_else(|damage| self.directory.mark(image, Some(Mark::Changed)).and(Err(damage.into())))
    }

    fn replace(&mut self, old: &[ContentHash], new: impl Iterator<Item = ContentHash>) {
        for (old, new) in old.iter().zip(new).filter(|(old, new)| *old != new) {
            self.plan.image.hash = self.plan.image.hash ^ *old ^ new;
            self.changed_bytes += BLOCK;
        }
    }

    fn write_data(&mut self, offset: u64, mut data: Vec<u8>) -> Result<()> {
        let new = Vec::from_iter(ContentHash::of_blocks(offset, &data));
        let mut old = vec![ContentHash::default(); new.len()];
        for piece in self.plan.data_below(offset..offset + data.len() as u64) {
            let first = ((piece.range.start - offset) / BLOCK) as usize;
            let hashes = self.old_hashes(piece)?;
            old[first..first + hashes.len()].copy_from_slice(&hashes);
        }
        self.replace(&old, new.iter().copied());
        let cluster = self.cluster as usize;
        let blocks = (self.cluster / BLOCK) as usize;
        data.resize(data.len().next_multiple_of(cluster), 0);
        // For each cluster: whether it has changed, and if so, whether it has data.
        let need = |(old, new): (&[_], &[_])| {
            (old != new).then(|| new.iter().any(|hash| *hash != ContentHash::default()))
        };
        let needs = Vec::from_iter(old.chunks(blocks).zip(new.chunks(blocks)).map(need));
        let mut at = 0;
        for alike in needs.chunk_by(|one, next| one == next) {
            let start = at;
            let end = at + alike.len();
            let offset = offset + (start * cluster) as u64;
            let data = &data[start * cluster..end * cluster];
            match alike[0] {
                Some(true) => {
                    self.served.write(Request::Write { offset, data, fua: false })?;
                    self.sums.add_data(offset, &new[start * blocks..new.len().min(end * blocks)])?;
                }
                Some(false) => self.zero(offset..offset + data.len() as u64)?,
                None => {}
            }
            at = end;
        }
        Ok(())
    }

    fn write_zeroes(&mut self, range: Range<u64>) -> Result<()> {
        let mut zeroed = range.start;
        for Piece { range, layer } in self.plan.data_below(range) {
            for range in divided(range, PIECE_BYTES_MAX) {
                let old = self.old_hashes(Piece { range: range.clone(), layer })?;
                self.replace(&old, std::iter::repeat(ContentHash::default()));
                let start = zeroed.max(range.start - range.start % self.cluster);
                zeroed = range.end.next_multiple_of(self.cluster);
                if start < zeroed {
                    self.zero(start..zeroed)?;
                }
            }
        }
        Ok(())
    }

    /// Zeroes whole clusters.
    fn zero(&mut self, Range { start, end }: Range<u64>) -> Result<()> {
        self.sums.add_zeroes(start..end.min(self.plan.image.size));
        let len = u32::try_from(end - start)?;
        self.served.write(Request::WriteZeroes { offset: start, len, fua: false, no_hole: false })
    }

    /// Reads the complete and stable file back, and gives it its name.
    fn finish(self) -> Result<Written> {
        let Self { directory, plan, cluster, served, sums, changed_bytes, .. } = self;
        let image = &plan.image;
        let file = partial(&image.file);
        served.close()?;
        if !image.size.is_multiple_of(cluster) {
            qemu::shrink(directory, &file, image.size)?;
        }
        // The hash comes first, so that it is of no later content than the one that is proven.
        let proof = || -> Result<_> {
            let hashed = directory.hash_file(&file)?;
            let sums = sums.finish()?;
            Ok(wrong_blocks(directory, (&file, image), &sums)?.is_empty().then_some((hashed, sums)))
        };
        let ((file_bytes, hash), sums) =
            judged(proof())?.ok().flatten().context("it does not read back as it was written")?;
        directory.finish_sums(image)?;
        directory.rename(&file, &image.file)?;
        let own = Ranges::from_iter(sums.extents.iter().map(|extent| extent.range.clone()));
        let full_bytes = plan.base_bytes(&own).saturating_add(file_bytes);
        let Plan { image, why, .. } = plan;
        Ok(Written {
            image: Image { kept: true, file_bytes, full_bytes, file_hash: Some(hash), ..image },
            changed_bytes,
            why,
        })
    }
}
