//! A pass, as the source leads it: cuts a point, has its blocks sent, and in a switch hands over afterwards.

use std::ops::Range;

use blkrepl_cluster::mirrors::{
    CommonPoint, Cursor, Mirror, Pass, RecoveryPoint, Role, Start, Step, Voucher,
};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::LineageId;
use blkrepl_snapshots::{ChangeSet, PointId};

use crate::care::Errands;
use crate::message::{BAD_RUNS_MAX, BLOCK_LEN, Holding, Message};
use crate::plan::{Plan, needed, plan, since};
use crate::sender::{Manner, Sender};
use crate::session::{Session, unexpected};
use crate::site::{Access, Cut, Keeps, Link, Points, Site};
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
    /// The source's part of a round. Returns whether there was work, so that the next round follows at once.
    pub(crate) async fn lead(
        &mut self,
        record: &Mirror,
        waits: bool,
        is_changing: bool,
        errands: Option<Errands>,
    ) -> Result<bool> {
        let settings = record.settings;
        self.stop_orphaned_comparison(record).await?;
        let repair = match errands {
            Some(errands) => self.tend(record, errands).await?,
            None => None,
        };
        let wanted = repair.as_ref().map_or(&[][..], |repair| &repair.blocks);
        let now = self.site.now();
        let is_old = self.far_time.is_none_or(|time| time.abs_diff(now) >= settings.every_s);
        let is_due = !settings.is_paused && (is_old || is_changing);
        let rests = wanted.is_empty() && (waits || !is_due && record.role != CLOSED);
        let mut arrival = None;
        let mut has_brought = true;
        if rests {
            self.link.send(Message::Rest).await?;
        } else {
            self.counted = None;
            (arrival, has_brought) = self.send_pass(record.role == Role::Source, wanted).await?;
            self.counted = None;
        }
        let has_worked = !rests || repair.is_some();
        if let Some(repair) = repair
            && (has_brought || mutated(Mutation::P35))
        {
            self.commit(Step::Compared(repair.comparison)).await?;
        }
        // Only a point that was cut after the last writer had left has all writes [P24].
        let is_last = |arrival: &Arrival| record.role == CLOSED && (arrival.is_new || mutated(Mutation::P24));
        if let Some(arrival) = arrival.filter(is_last) {
            self.hand_over(arrival).await?;
        }
        Ok(has_worked)
    }

    /// Becomes the standby, with a recovery point that equals the far site's.
    async fn hand_over(&self, Arrival { recovery: far, lineages, .. }: Arrival) -> Result<()> {
        let point = self.site.new_id()?;
        let time = self.site.now();
        self.site.cut(Cut { id: point, time, keeps: Keeps::Content }).await?;
        self.same_points(&lineages).await?;
        let recovery = RecoveryPoint { point, time, is_given_up: false };
        self.commit(Step::Hand { recovery, common: CommonPoint { own: point, far } }).await
    }

    /// Runs a pass. Returns it if it has ended exact, and whether it has brought the `wanted` blocks.
    async fn send_pass(
        &mut self,
        may_pause: bool,
        wanted: &[(usize, Range<u64>)],
    ) -> Result<(Option<Arrival>, bool)> {
        self.link.send(Message::Ask).await?;
        let Message::Holding(holding) = self.receive().await? else {
            return Err(unexpected("what it holds"));
        };
        let before = self.site.points().await?;
        let Plan { mut position, doubted_until } = plan(&holding, &before, self.ended);
        self.note_contact().await?;
        self.tidy(&before, &needed(&holding, &position), position.pass.map(|pass| pass.point)).await?;

        let start = position.start;
        let is_new = position.pass.is_none();
        let pass = match position.pass {
            Some(pass) => pass,
            None => {
                self.mark_bad(&holding, &before, wanted).await?;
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
        // A point that has lost its content never gets it back. So if it has it at the end, all sessions have read it.
        let access = if points.has_content(pass.point) { Access::Point(pass.point) } else { Access::Live };
        if access == Access::Live && holding.keeps_voucher {
            position.voucher.get_or_insert(Voucher { point: pass.point, until: pass.cursor });
        }
        let voucher = position.voucher.map(|voucher| voucher.point);
        self.link.send(Message::Pass { position: Box::new(position), sizes: sizes.clone(), age }).await?;

        let blocks = self.blocks_to_send(start, pass, &sizes, &holding.joining).await?;
        let has_brought =
            wanted.iter().all(|(volume, run)| is_new && blocks[*volume].next_unchanged(run.start) >= run.end);
        let compares_until = match start {
            Start::Common { .. } | Start::Unknown => Cursor { volume: sizes.len(), block: 0 },
            Start::Base(_) | Start::Blank => doubted_until,
        };
        let manner = Manner { access, compares_until, may_pause };
        let voucher = Sender::new(self, pass, manner, voucher).send(&blocks, &sizes).await?;
        let after = self.same_points(&lineages).await?;
        let is_exact = after.has_content(pass.point) || mutated(Mutation::P18);
        if mutated(Mutation::P19) {
            self.tidy(&after, &[pass.point], None).await?;
        }
        self.link.send(Message::End { is_exact }).await?;
        let Message::Done { recovery } = self.receive().await? else {
            return Err(unexpected("the end of the pass"));
        };

        self.ended = Some(pass.point);
        if recovery.is_some() {
            self.far_time = Some(pass.time);
            self.far_point = Some(pass.point);
        }
        self.note_contact().await?;
        self.count_pass();
        let mut kept = vec![pass.point];
        if recovery.is_none() {
            kept.extend(holding.commons.iter().map(|common| common.far).chain(voucher));
        }
        self.tidy(&after, &kept, None).await?;
        let recovery =
            if is_exact { recovery.map(|recovery| Arrival { is_new, recovery, lineages }) } else { None };
        Ok((recovery, has_brought))
    }

    /// Has the next pass bring the `wanted` blocks, and those that the standby cannot read [P32]. A run that is bad
    /// here too is left out, because it would stop all passes.
    async fn mark_bad(&self, holding: &Holding, own: &Points, wanted: &[(usize, Range<u64>)]) -> Result<()> {
        for (volume, points) in own.0.iter().enumerate() {
            let is_readable =
                |run: &Range<u64>| points.bad.iter().all(|bad| bad.end <= run.start || run.end <= bad.start);
            let bad = holding
                .bad
                .iter()
                .take(BAD_RUNS_MAX)
                .filter(|(_, run)| is_readable(run) && !mutated(Mutation::P32));
            let marked =
                Vec::from_iter(bad.chain(wanted).filter(|(of, _)| *of == volume).map(|(_, run)| run.clone()));
            if !marked.is_empty() {
                self.site.mark(volume, marked).await?;
            }
        }
        Ok(())
    }

    /// Cuts the point of a new pass. Only a pass from a base can end exact. Any other may bring the whole volume, and
    /// takes no room for that; the pass after it is short.
    async fn cut(&self, start: Start) -> Result<Pass> {
        let point = self.site.new_id()?;
        let time = self.site.now();
        let keeps = if let Start::Base(base) = start { Keeps::ChangesSince(base) } else { Keeps::Nothing };
        self.site.cut(Cut { id: point, time, keeps }).await?;
        // The record may be old. A volume that has become unfinished has ended the session, so this commit fails [P40].
        if !mutated(Mutation::P40) {
            self.note_contact().await?;
        }
        Ok(Pass { point, time, cursor: Cursor::default() })
    }

    /// For each volume, the blocks that the pass has to bring. Takes the standby's own changes in [P23].
    async fn blocks_to_send(
        &mut self,
        start: Start,
        pass: Pass,
        sizes: &[u64],
        joining: &[usize],
    ) -> Result<Vec<ChangeSet>> {
        let mut sets = Vec::new();
        for (volume, size) in sizes.iter().enumerate() {
            // No common point holds for a volume that is new to the standby [P38].
            let is_new = joining.contains(&volume) && matches!(start, Start::Common { .. });
            let base = if is_new { None } else { since(start) };
            sets.push(match base {
                _ if volume < pass.cursor.volume || is_new && mutated(Mutation::P38) => ChangeSet::default(),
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
