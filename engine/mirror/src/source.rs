//! A pass, as the source leads it: cuts a point, has its blocks sent, and in a switch hands over afterwards.

use blkrepl_cluster::mirrors::{CommonPoint, Cursor, Mirror, Pass, RecoveryPoint, Role, Start, Step};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::LineageId;
use blkrepl_snapshots::{ChangeSet, PointId};

use crate::message::{BAD_RUNS_MAX, BLOCK_LEN, Holding, Message};
use crate::plan::{needed, plan, since};
use crate::sender::Sender;
use crate::session::{Session, unexpected};
use crate::site::{Access, Cut, Keeps, Link, Site};
use crate::trouble::{Result, Trouble, TroubleKind};

const CLOSED: Role = Role::Leaving { is_closed: true };

/// A pass that has ended exact.
struct Arrival {
    /// This session has cut its point, in this round.
    is_new: bool,
    /// The standby's new recovery point.
    recovery: PointId,
    /// The lineages of the volumes throughout the pass.
    lineages: Vec<LineageId>,
}

impl<S: Site, L: Link> Session<'_, S, L> {
    /// The source's part of a round. Returns whether there was a pass.
    pub(crate) async fn lead(&mut self, record: &Mirror, is_blocked: bool) -> Result<bool> {
        let (settings, now) = (record.settings, self.site.now());
        let is_due =
            !settings.is_paused && self.far_time.is_none_or(|time| time.abs_diff(now) >= settings.every_s);
        if is_blocked || !is_due && record.role != CLOSED {
            self.link.send(Message::Rest).await?;
            return Ok(false);
        }
        self.counted = None;
        let arrival = self.send_pass(record.role == Role::Source).await?;
        self.counted = None;
        // Only a point that was cut after the last writer had left has all writes [P24].
        let is_last = |arrival: &Arrival| record.role == CLOSED && (arrival.is_new || mutated(Mutation::P24));
        if let Some(arrival) = arrival.filter(is_last) {
            self.hand_over(arrival).await?;
        }
        Ok(true)
    }

    /// Becomes the standby, with a recovery point that equals the far site's.
    async fn hand_over(&self, Arrival { recovery: far, lineages, .. }: Arrival) -> Result<()> {
        let (point, time) = (self.site.new_id()?, self.site.now());
        self.site.cut(Cut { id: point, time, keeps: Keeps::Content }).await?;
        self.same_points(&lineages).await?;
        let recovery = RecoveryPoint { point, time, is_given_up: false };
        self.commit(Step::Hand { recovery, common: CommonPoint { own: point, far } }).await
    }

    async fn send_pass(&mut self, may_pause: bool) -> Result<Option<Arrival>> {
        self.link.send(Message::Ask).await?;
        let Message::Holding(holding) = self.receive().await? else {
            return Err(unexpected("what it holds"));
        };
        let before = self.site.points().await?;
        let mut position = plan(&holding, &before);
        self.note_contact().await?;
        self.tidy(&before, &needed(&holding, &position), position.pass.map(|pass| pass.point)).await?;

        let (start, is_new) = (position.start, position.pass.is_none());
        let pass = match position.pass {
            Some(pass) => pass,
            None => {
                self.mark_bad(&holding, before.0.len()).await?;
                *position.pass.insert(self.cut(start).await?)
            }
        };
        let lineages = before.lineages();
        let points = self.same_points(&lineages).await?;
        let held =
            points.find(pass.point).ok_or_else(|| TroubleKind::Site.with("the point of the pass is gone"))?;
        let sizes: Vec<u64> = held.iter().map(|point| point.size).collect();
        // One more second, because times are rounded down.
        let age = if is_new { 0 } else { self.site.now().saturating_sub(pass.time) + 1 };
        self.link.send(Message::Pass { position: Box::new(position), sizes: sizes.clone(), age }).await?;

        let blocks = self.blocks_to_send(start, pass, &sizes).await?;
        // A point that has lost its content never gets it back. So if it has it at the end, all sessions have read it.
        let access = if points.has_content(pass.point) { Access::Point(pass.point) } else { Access::Live };
        let compares = matches!(start, Start::Common { .. } | Start::Unknown);
        Sender::new(self, pass, access, compares, may_pause).send(&blocks, &sizes).await?;
        let after = self.same_points(&lineages).await?;
        let is_exact = after.has_content(pass.point) || mutated(Mutation::P18);
        if mutated(Mutation::P19) {
            self.tidy(&after, &[pass.point], None).await?;
        }
        self.link.send(Message::End { is_exact }).await?;
        let Message::Done { recovery } = self.receive().await? else {
            return Err(unexpected("the end of the pass"));
        };

        self.far_time = recovery.map(|_| pass.time).or(self.far_time);
        self.note_contact().await?;
        self.count_pass();
        self.tidy(&after, &still_needed(&holding, pass.point, recovery.is_some()), None).await?;
        Ok(recovery.filter(|_| is_exact).map(|recovery| Arrival { is_new, recovery, lineages }))
    }

    /// Has the next pass bring the blocks that the standby cannot read [P32].
    async fn mark_bad(&self, holding: &Holding, volumes: usize) -> Result<()> {
        for volume in (0..volumes).filter(|_| !mutated(Mutation::P32)) {
            let bad = holding.bad.iter().take(BAD_RUNS_MAX).filter(|(of, _)| *of == volume);
            let bad = Vec::from_iter(bad.map(|(_, run)| run.clone()));
            if !bad.is_empty() {
                self.site.mark(volume, bad).await?;
            }
        }
        Ok(())
    }

    /// Cuts the point of a new pass. Only a pass from a base can end exact. Any other may bring the whole volume, and
    /// takes no room for that; the pass after it is short.
    async fn cut(&self, start: Start) -> Result<Pass> {
        let (point, time) = (self.site.new_id()?, self.site.now());
        let keeps = if let Start::Base(base) = start { Keeps::ChangesSince(base) } else { Keeps::Nothing };
        self.site.cut(Cut { id: point, time, keeps }).await?;
        Ok(Pass { point, time, cursor: Cursor::default() })
    }

    /// For each volume, the blocks that the pass has to bring. Takes the standby's own changes in [P23].
    async fn blocks_to_send(&mut self, start: Start, pass: Pass, sizes: &[u64]) -> Result<Vec<ChangeSet>> {
        let mut sets = Vec::new();
        for (volume, size) in sizes.iter().enumerate() {
            sets.push(match since(start) {
                _ if volume < pass.cursor.volume => ChangeSet::default(),
                Some(since) => self.site.changes(volume, since, Some(pass.point)).await?,
                None => ChangeSet::everything(size / BLOCK_LEN),
            });
        }
        loop {
            match self.receive().await? {
                Message::Ready => return Ok(sets),
                Message::Changes { .. } if mutated(Mutation::P23) => {}
                Message::Changes { volume, pages } if matches!(start, Start::Common { .. }) => {
                    let added = sets
                        .get_mut(volume)
                        .and_then(|set| set.decode_pages(&pages, sizes[volume] / BLOCK_LEN));
                    added.ok_or_else(|| Trouble::violation("its changes do not fit the volumes"))?;
                }
                _ => return Err(unexpected("its changes")),
            }
        }
    }
}

/// The points that the source keeps after a pass to `point`.
fn still_needed(holding: &Holding, point: PointId, has_arrived: bool) -> Vec<PointId> {
    let commons = holding.commons.iter().map(|common| common.far).filter(|_| !has_arrived);
    commons.chain([point]).collect()
}
