//! *Errands* at the standby: between two passes, it answers what the source asks about its blocks, and writes nothing.

use blkrepl_cluster::mirrors::{Mirror, Start};
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_core::wire::Run;
use blkrepl_snapshots::PointId;

use crate::blocks::{compare, read_readable};
use crate::message::{BLOCK_LEN, Message};
use crate::session::{Session, unexpected};
use crate::site::{Access, Link, Site, Volume};
use crate::trouble::{Result, Trouble};

/// How many of `blocks`, counted from the first, are a hole.
pub(crate) async fn hole_at(volume: &mut impl Volume, blocks: Run) -> Result<u64> {
    let (holes, _) = volume.holes(blocks.start).await?;
    let end =
        holes.iter().fold(blocks.start, |end, hole| if hole.start == end { end + hole.count } else { end });
    Ok(blocks.count.min(end - blocks.start))
}

/// The recovery point, while the live volumes may hold blocks of a pass whose writes the source has lost since.
fn safer_point(record: &Mirror) -> Option<PointId> {
    let Start::Common { standby, .. } = record.position.as_ref()?.start else { return None };
    record.recovery.filter(|recovery| recovery.point == standby && !recovery.is_given_up).map(|_| standby)
}

impl<S: Site, L: Link> Session<'_, S, L> {
    /// Runs errands until the source says whether a pass is due, and returns that.
    pub(crate) async fn run_errands(&mut self) -> Result<bool> {
        let mut open: Option<(usize, S::Volume)> = None;
        let mut kept: Option<((usize, PointId), S::Volume)> = None;
        loop {
            let message = self.receive().await?;
            let (volume, start, count) = match message {
                Message::Rest => return Ok(false),
                Message::Ask => return Ok(true),
                Message::Fetch { volume, start, count } if count <= S::BATCH_BLOCKS => (volume, start, count),
                Message::Zeroes { volume, start, count } => (volume, start, count),
                Message::Hashes { volume, .. } => (volume, 0, 0),
                _ => return Err(unexpected("the beginning of a pass")),
            };
            let record = self.record()?;
            if volume >= record.carried().len() || start.saturating_add(count) > VOLUME_SIZE_MAX / BLOCK_LEN {
                return Err(Trouble::violation("it asks for blocks beyond the volumes"));
            }
            let connection = match open.take().filter(|(of, _)| *of == volume) {
                Some(open) => open,
                None => (volume, self.site.open(volume, Access::Standby(self.number)).await?),
            };
            let reader = &mut open.insert(connection).1;
            let blocks = Run { start, count };
            match message {
                Message::Hashes { runs, hashes, .. } => {
                    for bits in compare(reader, &runs, &hashes, PointId(record.id)).await? {
                        self.link.send(Message::Differ(bits)).await?;
                    }
                }
                Message::Zeroes { .. } => {
                    let count = hole_at(reader, blocks).await?;
                    self.link.send(Message::Zeroes { volume, start, count }).await?;
                }
                _ => {
                    let wanted = safer_point(&record).map(|point| (volume, point));
                    kept.take_if(|(of, _)| Some(*of) != wanted);
                    if let (None, Some((_, point))) = (&kept, wanted) {
                        kept = wanted.zip(self.site.open(volume, Access::Point(point)).await.ok());
                    }
                    let reader = kept.as_mut().map_or(reader, |(_, kept)| kept);
                    let (runs, bytes) = read_readable(reader, &[blocks]).await?;
                    let data =
                        if runs.is_empty() { Message::Rest } else { Message::Data { volume, runs, bytes } };
                    self.link.send(data).await?;
                }
            }
        }
    }
}
