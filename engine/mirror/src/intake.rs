//! The blocks of a pass at the standby: writes them in place, and now and then records how far it has come.

use blkrepl_cluster::mirrors::{Cursor, Pass, Position, Start, Step, Voucher};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::wire::Run;

use crate::blocks;
use crate::message::{BLOCK_LEN, Message};
use crate::session::{Session, unexpected};
use crate::site::{Access, Link, Points, Site, Volume};
use crate::trouble::{Result, Trouble, TroubleKind};

/// How often the position is recorded, in seconds. After a crash, so much is sent again.
const RECORD_INTERVAL: u64 = 5;

pub(crate) struct Intake<'s, 'a, S: Site, L> {
    session: &'s mut Session<'a, S, L>,
    position: Position,
    /// The pass, with the block up to which its writes have ended.
    pass: Pass,
    /// The sizes of the source's volumes.
    sizes: &'s [u64],
    may_pause: bool,
    /// The connection to the one volume whose writes may not be stable yet.
    open: Option<(usize, S::Volume)>,
    /// When the position was last recorded, in seconds since 1970.
    recorded: u64,
}

impl<'s, 'a, S: Site, L: Link> Intake<'s, 'a, S, L> {
    pub(crate) fn new(
        session: &'s mut Session<'a, S, L>,
        position: Position,
        pass: Pass,
        sizes: &'s [u64],
        may_pause: bool,
    ) -> Self {
        Self { session, position, pass, sizes, may_pause, open: None, recorded: 0 }
    }

    /// Takes the blocks of the pass in, until all are stable. Returns whether the pass was exact, and its voucher.
    pub(crate) async fn take(mut self, points: &Points) -> Result<(bool, Option<Voucher>)> {
        let trouble = match self.take_all(points).await {
            Ok(is_exact) => return Ok((is_exact, self.position.voucher)),
            Err(trouble) => trouble,
        };
        if self.recorded > 0 {
            let _only_saves_time = self.record().await;
        }
        let Some((volume, _)) = self.open.take() else {
            return Err(trouble);
        };
        if trouble.kind != TroubleKind::NoRoom {
            return Err(trouble);
        }
        match self.session.site.enlarge(volume).await {
            Ok(()) => {
                self.session.site.report(|report| report.trouble = None);
                Err(TroubleKind::Ended.with("the standby has enlarged its snapshot space"))
            }
            Err(why) => Err(TroubleKind::Blocked.with(format!("{trouble}, and {why}"))),
        }
    }

    async fn take_all(&mut self, points: &Points) -> Result<bool> {
        if self.pass.cursor == Cursor::default() && !matches!(self.position.start, Start::Base(_)) {
            self.zero_surplus(points).await?;
        }
        self.record().await?;
        self.session.link.send(Message::Ready).await?;
        loop {
            match self.session.receive().await? {
                Message::Data { volume, runs, bytes } => {
                    let end = self.check(volume, &runs)?;
                    self.volume(volume).await?.write(&runs, &bytes).await?;
                    self.pass.cursor = end;
                }
                Message::Zeroes { volume, start, count } => {
                    let end = self.check(volume, &[Run { start, count }])?;
                    self.volume(volume).await?.zero(Run { start, count }).await?;
                    self.pass.cursor = end;
                }
                Message::Hashes { volume, runs, hashes } => self.compare(volume, &runs, &hashes).await?,
                Message::Voucher { point } => {
                    self.position.voucher = Some(Voucher { point, until: self.pass.cursor });
                    self.record().await?;
                    self.session.site.report(|report| report.trouble = None);
                    self.session.link.send(Message::Ready).await?;
                }
                Message::Progress(progress) => {
                    self.session.note_progress(progress);
                    self.session.note_unsent().await?;
                }
                Message::End { is_exact } => return self.flush().await.map(|()| is_exact),
                _ => return Err(unexpected("blocks")),
            }
            self.session.go_on(self.may_pause)?;
            if self.session.site.now().abs_diff(self.recorded) >= RECORD_INTERVAL {
                self.record().await?;
                self.session.site.report(|report| report.trouble = None);
            }
        }
    }

    /// Zeroes the space that this site's volumes have beyond the source's. It becomes the source's if that grows.
    async fn zero_surplus(&mut self, points: &Points) -> Result<()> {
        for (volume, (own, size)) in points.0.iter().zip(self.sizes).enumerate() {
            if own.size > *size {
                let surplus = Run { start: size / BLOCK_LEN, count: (own.size - size) / BLOCK_LEN };
                self.volume(volume).await?.zero(surplus).await?;
            }
        }
        Ok(())
    }

    /// Checks that ascending runs come next and lie within their volume. Returns the cursor after them.
    fn check(&self, volume: usize, runs: &[Run]) -> Result<Cursor> {
        let is_next = runs.first().is_some_and(|run| Cursor { volume, block: run.start } >= self.pass.cursor);
        let end = runs.last().and_then(|run| run.start.checked_add(run.count));
        let end =
            end.filter(|end| is_next && self.sizes.get(volume).is_some_and(|size| *end <= size / BLOCK_LEN));
        let block =
            end.ok_or_else(|| Trouble::violation("its blocks are out of order, or beyond the volume"))?;
        Ok(Cursor { volume, block })
    }

    async fn compare(&mut self, volume: usize, runs: &[Run], hashes: &[u8]) -> Result<()> {
        self.check(volume, runs)?;
        let key = self.pass.point;
        let [differing, _] = blocks::compare(self.volume(volume).await?, runs, hashes, key).await?;
        self.pass.cursor = Cursor { volume, block: runs[0].start };
        self.session.link.send(Message::Differ(differing)).await
    }

    /// The connection to a volume. The volume before is flushed first.
    async fn volume(&mut self, volume: usize) -> Result<&mut S::Volume> {
        if self.open.as_ref().is_some_and(|(open, _)| *open != volume) {
            self.flush().await?;
            self.open = None;
        }
        let open = match self.open.take() {
            Some(open) => open,
            None => (volume, self.session.site.open(volume, Access::Standby(self.session.number)).await?),
        };
        Ok(&mut self.open.insert(open).1)
    }

    async fn flush(&mut self) -> Result<()> {
        match &mut self.open {
            Some((_, volume)) => volume.flush().await,
            None => Ok(()),
        }
    }

    /// Records the position, once the blocks before it are stable [P17].
    async fn record(&mut self) -> Result<()> {
        if !mutated(Mutation::P17) {
            self.flush().await?;
        }
        self.session
            .commit(Step::Advance(Position { pass: Some(self.pass), ..self.position.clone() }))
            .await?;
        self.recorded = self.session.site.now();
        Ok(())
    }
}
