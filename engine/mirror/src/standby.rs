//! A pass, as the standby follows it: says what it holds, takes the blocks in, and records the end.

use blkrepl_cluster::mirrors::{CommonPoint, Cursor, Pass, Position, RecoveryPoint, Role, Start, Step};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::VOLUME_SIZE_MAX;
use blkrepl_snapshots::PointId;

use crate::intake::Intake;
use crate::message::{BLOCK_LEN, Holding, Message, Standing};
use crate::session::{Session, unexpected};
use crate::site::{Cut, Keeps, Link, Points, Site};
use crate::trouble::{Result, Trouble, TroubleKind};

/// About the most bytes of changes in one message.
const PAGES_LEN: usize = 64 << 10;

/// Checks what the source has said of a pass, and returns the pass.
fn checked(position: &Position, sizes: &[u64], holding: &Holding, volumes: usize) -> Result<Pass> {
    let is_size = |size: &u64| size.is_multiple_of(BLOCK_LEN) && *size <= VOLUME_SIZE_MAX;
    let fits =
        sizes.len() == volumes && position.source_lineages.len() == volumes && sizes.iter().all(is_size);
    let held = holding.position.as_ref().filter(|held| held.start == position.start);
    let is_offered = match position.start {
        Start::Base(_) => held.is_some(),
        Start::Common { source, standby } => {
            holding.commons.contains(&CommonPoint { own: standby, far: source })
        }
        Start::Blank | Start::Unknown => true,
    };
    let goes_on = |pass: &Pass| {
        let begun = held.and_then(|held| held.pass).filter(|begun| begun.point == pass.point);
        pass.cursor <= begun.map(|begun| begun.cursor).unwrap_or_default()
    };
    let pass = position.pass.filter(|pass| fits && is_offered && goes_on(pass));
    pass.ok_or_else(|| Trouble::violation("its pass does not fit what this site holds"))
}

/// Fails if a pass from `start` may overwrite a recovery point that is newer than the source's data [P26]. A base goes
/// on from that point, because the standby has offered it.
fn check_descent(start: Start, recovery: Option<RecoveryPoint>) -> Result<()> {
    let Some(recovery) = recovery.filter(|recovery| !recovery.is_given_up) else { return Ok(()) };
    match start {
        Start::Base(_) => Ok(()),
        Start::Common { standby, .. } if standby == recovery.point => Ok(()),
        _ if mutated(Mutation::P26) => Ok(()),
        _ => Err(TroubleKind::Diverged.with("the source does not know the standby's recovery point")),
    }
}

impl<S: Site, L: Link> Session<'_, S, L> {
    /// The standby's part of a round.
    pub(crate) async fn follow(&mut self, far: &Standing) -> Result<()> {
        if self.run_errands().await? { self.take_pass(far).await } else { Ok(()) }
    }

    async fn take_pass(&mut self, far: &Standing) -> Result<()> {
        let points = self.renew_recovery().await?;
        let holding = self.holding(&points, far).await?;
        let answered = self.site.now();
        self.link.send(Message::Holding(Box::new(holding.clone()))).await?;
        let Message::Pass { position, sizes, age } = self.receive().await? else {
            return Err(unexpected("its pass"));
        };
        let pass = checked(&position, &sizes, &holding, points.0.len())?;
        check_descent(position.start, self.record()?.recovery)?;
        let position = Position { standby_lineages: points.lineages(), ..*position };
        for (volume, (own, size)) in points.0.iter().zip(&sizes).enumerate() {
            if own.size < *size {
                self.site.grow(volume, *size).await?;
            }
        }
        if let Start::Common { standby, .. } = position.start {
            self.tell_changes(standby, pass.cursor.volume, &sizes, &holding.joining).await?;
        }
        let intake = Intake::new(self, position.clone(), pass, &sizes, far.role == Role::Source);
        let (is_exact, voucher) = intake.take(&points).await?;

        let position = Position { start: Start::Base(pass.point), pass: None, voucher: None, ..position };
        let recovery = if is_exact {
            Some(self.arrive(position, Pass { time: answered.saturating_sub(age), ..pass }).await?)
        } else {
            self.commit(Step::Advance(Position { voucher, ..position })).await?;
            None
        };
        self.count_pass();
        self.link.send(Message::Done { recovery }).await
    }

    /// Replaces a lost recovery point, if no pass has begun since it was cut [P43]. The volumes still have its content,
    /// which may be the only copy of the last writes. Returns the points afterwards.
    async fn renew_recovery(&self) -> Result<Points> {
        let points = self.site.points().await?;
        let record = self.record()?;
        let (Some(position), Some(recovery), Some(common)) =
            (record.position, record.recovery, record.common)
        else {
            return Ok(points);
        };
        let is_whole = position.start == Start::Base(common.far)
            && position.pass.is_none()
            && position.standby_lineages == points.lineages();
        if points.has_content(recovery.point) || !is_whole || mutated(Mutation::P43) {
            return Ok(points);
        }
        self.arrive(position, Pass { point: common.far, time: recovery.time, cursor: Cursor::default() })
            .await?;
        self.site.points().await
    }

    /// What this standby has. Deletes the points that neither site can need.
    async fn holding(&self, points: &Points, far: &Standing) -> Result<Holding> {
        self.note_contact().await?;
        let record = self.record()?;
        let places = record.carried().into_iter().enumerate();
        let joining =
            Vec::from_iter(places.filter(|(_, (_, id))| !record.volumes.contains(id)).map(|(at, _)| at));
        let old = points.without(&joining);
        let recovery = record.recovery.map(|recovery| recovery.point);
        if recovery.is_some_and(|point| !old.has_content(point)) {
            self.commit(Step::LoseRecovery).await?;
        }
        let commons = record.common.into_iter().chain(far.common.map(CommonPoint::flipped));
        let commons: Vec<CommonPoint> = commons.filter(|common| old.has(common.own)).collect();
        let kept: Vec<PointId> = commons.iter().map(|common| common.own).collect();
        // Without its recovery point, a standby can still be promoted to an older state.
        let whole = recovery.filter(|point| old.has_content(*point)).or_else(|| old.oldest_snapshot());
        self.tidy(points, &kept, whole).await?;
        let is_valid = |position: &Position| {
            position.standby_lineages == points.lineages()
                && !matches!(position.start, Start::Common { standby, .. } if !kept.contains(&standby))
        };
        let bad = points.bad();
        Ok(Holding {
            position: record.position.filter(is_valid),
            commons,
            is_blank: record.is_blank,
            bad,
            joining,
            keeps_voucher: self.site.keeps_voucher(),
        })
    }

    /// Tells which blocks this site has changed since its point `since`, in the volumes from `first` on [P23].
    async fn tell_changes(
        &mut self,
        since: PointId,
        first: usize,
        sizes: &[u64],
        joining: &[usize],
    ) -> Result<()> {
        for (volume, size) in sizes.iter().enumerate().skip(first).filter(|(at, _)| !joining.contains(at)) {
            let changes = self.site.changes(volume, since, None).await?;
            let mut from = Some(0);
            while let Some(start) = from {
                let (pages, next) = changes.encode_pages(start..size / BLOCK_LEN, PAGES_LEN);
                self.link.send(Message::Changes { volume, pages }).await?;
                from = next;
            }
        }
        Ok(())
    }

    /// Makes the content of the volumes the new recovery point, and only then lets the old one go [P25].
    ///
    /// The snapshot gets an id of its own. An old session that cuts late thus makes a point which nothing names.
    async fn arrive(&self, position: Position, pass: Pass) -> Result<PointId> {
        if mutated(Mutation::P25) {
            self.tidy(&self.site.points().await?, &[], None).await?;
        }
        let record = self.record()?;
        let partial = self.roll_back_leaving(&record).await?;
        let point = self.site.new_id()?;
        self.site.cut(Cut { id: point, time: pass.time, keeps: Keeps::Content }).await?;
        let points = self.same_points(&position.standby_lineages).await?;
        if !points.has_content(point) {
            return Err(TroubleKind::Site.with("the new recovery point is gone already"));
        }
        let recovery = RecoveryPoint { point, time: pass.time, is_given_up: false };
        let common = CommonPoint { own: point, far: pass.point };
        self.commit(Step::Arrive { position: Box::new(position), recovery, common, partial }).await?;
        // A volume that could not return to a recovery point keeps the snapshots that it has.
        if record.recovery.is_some() {
            self.site.release(record.leaving().collect()).await;
        }
        self.tidy(&points, &[], Some(point)).await?;
        Ok(point)
    }
}
