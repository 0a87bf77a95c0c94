//! Recreates a replica of this node at an operator's request. The checks that can refuse the request run before
//! anything is changed. If a later step fails, the old replica is put back as it was.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, ClusterState, VolumeRecord};
use blkrepl_core::types::{Health, ReplicaReport, VolumeId};
use blkrepl_disks::{files, inspect};
use blkrepl_host::task;

use super::{Opening, SlotPhase, Volumes};

/// How long to wait until the committed in-sync set no longer names this incarnation.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the failover or the removal that follows a restart of this node.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the old replica may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often, and at which interval, a renewal looks whether a replica is still being opened.
const OPENING_TRIES_MAX: usize = 300;
const OPENING_INTERVAL: Duration = Duration::from_millis(100);
/// The failure of a replica whose disk hangs, and how often it looks whether that has ended.
const HANGS: &str = "its disk hangs; the replica goes on when the disk answers";
const HANG_INTERVAL: Duration = Duration::from_secs(1);
/// How often a new epoch is proposed while other changes of the volume come first.
const EPOCH_TRIES_MAX: usize = 10;

/// How the existing data of a replica is treated when the replica is recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldCopy {
    /// The old copy is gone. If it still exists, the request is refused.
    Lost,
    /// The old copy is discarded.
    Discarded,
    /// The old copy is compared in full with the primary's, and equal blocks are kept.
    Compared,
}

impl Volumes {
    /// Recreates this node's replica.
    ///
    /// # Errors
    /// The reason, and what to do. The replica is unchanged then, unless creating its new files failed.
    pub async fn recreate(self: &Arc<Self>, id: VolumeId, old_copy: OldCopy) -> Result<(), Refusal> {
        let has_failed = self.lock().get(&id).is_some_and(|slot| matches!(slot.phase, SlotPhase::Failed(_)));
        if !has_failed {
            self.cluster.wait_for(id, RESTART_TIMEOUT, |record| !self.may_take_over(record)).await;
        }
        let state = self.cluster.state();
        let record = state.volumes.get(&id).ok_or_else(|| Refusal::failed("the volume is gone"))?;
        self.check_others(record, old_copy)?;
        self.check_files(record, old_copy).await?;
        let old = {
            let mut volumes = self.lock();
            let slot = volumes
                .get_mut(&id)
                .ok_or_else(|| Refusal::failed("this node has no replica of the volume"))?;
            match &slot.phase {
                SlotPhase::Opening => {
                    return Err(Refusal::failed("its files are being opened; try again in a moment"));
                }
                SlotPhase::Leaving => {
                    return Err(Refusal::failed("its files are being removed; try again in a moment"));
                }
                SlotPhase::Running(_) if self.may_take_over(record) => {
                    return Err(RefusalKind::NotInSync.with(format!(
                        "no other replica has taken over since this node restarted, so the copy here may be the last \
                         good one. Repeat the command when another node serves {}",
                        record.name
                    )));
                }
                SlotPhase::Running(r)
                    if old_copy == OldCopy::Lost
                        && r.handle.status().failure.is_none()
                        && !r.handle.is_stopped() =>
                {
                    return Err(RefusalKind::InUse
                        .with("the replica here works; add --discard-data to throw it away all the same"));
                }
                _ => {}
            }
            std::mem::replace(&mut slot.phase, SlotPhase::Opening)
        };
        if let Err(reason) = self.clear_away(record, &old, old_copy).await {
            self.put_back(id, old).await;
            return Err(reason);
        }
        self.open_anew(id, if old_copy == OldCopy::Compared { Opening::Doubted } else { Opening::Anew }).await
    }

    /// Replaces this node's replica by a blank one, although no other replica can fill it. The caller has closed the
    /// volume to clients, and promotes the blank replica by force.
    ///
    /// # Errors
    /// The files may not be discarded, or the new ones cannot be made.
    pub async fn renew(self: &Arc<Self>, id: VolumeId, old_copy: OldCopy) -> Result<(), Refusal> {
        let state = self.cluster.state();
        let record = state.volumes.get(&id).ok_or_else(|| Refusal::failed("the volume is gone"))?;
        let mut tries = 0;
        let old = loop {
            match self.take_slot(id, |phase| !matches!(phase, SlotPhase::Opening | SlotPhase::Leaving)) {
                Some(old) => break old,
                // A replica that was added just now is being opened.
                None if tries < OPENING_TRIES_MAX => tries += 1,
                None => return Err(Refusal::failed("its files are being opened; try again in a moment")),
            }
            tokio::time::sleep(OPENING_INTERVAL).await;
        };
        let cleared = async {
            let is_blank = matches!(&old, SlotPhase::Running(running) if running.handle.status().is_blank);
            let old_copy = if is_blank { OldCopy::Discarded } else { old_copy };
            self.check_files(record, old_copy).await?;
            self.end(id, &old, "it begins anew").await?;
            self.discard(record, old_copy).await
        };
        if let Err(reason) = cleared.await {
            self.put_back(id, old).await;
            return Err(reason);
        }
        self.open_anew(id, Opening::Anew).await
    }

    /// Opens the files of a running replica again, so that it fails if its disk is dead. While the disk `hangs`, the
    /// replica counts as failed. The last replica in sync goes on as it is.
    pub(super) async fn try_files(self: Arc<Self>, id: VolumeId, hangs: impl Fn() -> bool) {
        let state = self.cluster.state();
        let has_another =
            |record: &&VolumeRecord| record.in_sync.iter().any(|it| it.node != self.cluster.config.id);
        let Some(record) = state.volumes.get(&id).filter(has_another) else { return };
        let works = |phase: &SlotPhase| matches!(phase, SlotPhase::Running(it) if it.handle.status().failure.is_none());
        let Some(old) = self.take_slot(id, works) else { return };
        if let Err(why) = self.end_and_leave(id, &record.name, &old, "its disk is dead or hangs").await {
            tracing::warn!("the replica of {} on a disk that is dead or hangs: {why}", record.name);
        }
        // An idle replica opens and gets in sync without a write.
        if hangs() && matches!(&old, SlotPhase::Running(ended) if ended.handle.is_stopped()) {
            self.put_back(id, SlotPhase::Failed(HANGS.into())).await;
            while hangs() {
                tokio::time::sleep(HANG_INTERVAL).await;
            }
            if self.take_slot(id, |phase| matches!(phase, SlotPhase::Failed(why) if why == HANGS)).is_none() {
                return;
            }
        }
        self.put_back(id, old).await;
    }

    /// Marks a replica as being opened, if its phase `allows` that. Returns the phase that it had.
    fn take_slot(&self, id: VolumeId, allows: impl FnOnce(&SlotPhase) -> bool) -> Option<SlotPhase> {
        let mut volumes = self.lock();
        let phase = &mut volumes.get_mut(&id)?.phase;
        allows(phase).then(|| std::mem::replace(phase, SlotPhase::Opening))
    }

    async fn open_anew(self: &Arc<Self>, id: VolumeId, how: Opening) -> Result<(), Refusal> {
        if let Some(slot) = self.lock().get_mut(&id) {
            slot.failed = None;
        }
        Arc::clone(self).open(id, how).await;
        self.failure(id).map_or(Ok(()), |failure| Err(Refusal::failed(failure)))
    }

    /// True while the in-sync set names an earlier incarnation of this node. The leader may then promote this replica
    /// by a report that it has sent already, and drop all other members [R6].
    fn may_take_over(&self, record: &VolumeRecord) -> bool {
        record.member(self.cluster.config.id).is_some_and(|named| named != self.cluster.me())
    }

    /// Fails unless another replica can supply the content.
    fn check_others(&self, record: &VolumeRecord, old_copy: OldCopy) -> Result<(), Refusal> {
        let name = &record.name;
        if old_copy == OldCopy::Compared && record.primary == Some(self.cluster.me()) {
            return Err(Refusal::failed(format!(
                "{} is primary of {name}: the others are compared with it. Ask them, or hand the role over first \
                 (`blkrepl move {name} --to NODE`)",
                self.cluster.config.name
            )));
        }
        if record.in_sync.iter().all(|m| m.node == self.cluster.config.id) {
            return Err(RefusalKind::NotInSync.with(format!(
                "this node's replica is the only one in sync, and recreating it would discard its content. Promote \
                 another replica first (`blkrepl promote {name} --force` there)"
            )));
        }
        Ok(())
    }

    /// Fails unless the existing files are the replica's own, and suit `old_copy`.
    ///
    /// # Errors
    /// Says what is in the way.
    pub async fn check_files(&self, record: &VolumeRecord, old_copy: OldCopy) -> Result<(), Refusal> {
        let id = record.id;
        let place = self.place(record);
        let neighbours = self.neighbours(record.file_stem());
        let is_made =
            self.located(&self.cluster.state(), id).is_some_and(|replica| replica.location.is_lvm());
        let looking = task::spawn_blocking(move || {
            files::check_own(&place, id, &neighbours)?;
            match old_copy {
                OldCopy::Discarded if is_made || place.paths().data.exists() => Ok(()),
                // If the disk for the new replica is missing, keep the old replica.
                OldCopy::Discarded => Ok(inspect::is_no_device(&place.paths().data)?),
                OldCopy::Compared => Ok(files::check_present(&place)?),
                OldCopy::Lost => {
                    files::check_absent(&place)?;
                    let content = files::foreign_content(&place.paths().data, &place, id)?;
                    content.map_or(Ok(()), |content| {
                        Err(RefusalKind::InUse.with(format!(
                            "{content}; add --discard-data to give it up, or --compare to keep what is equal to the \
                             volume's content"
                        )))
                    })
                }
            }
        });
        looking.await.map_err(|e| Refusal::failed(format!("looking at its files panicked: {e}")))?
    }

    async fn clear_away(
        &self,
        record: &VolumeRecord,
        old: &SlotPhase,
        old_copy: OldCopy,
    ) -> Result<(), Refusal> {
        self.end_and_leave(record.id, &record.name, old, "it is being recreated").await?;
        self.discard(record, old_copy).await
    }

    async fn discard(&self, record: &VolumeRecord, old_copy: OldCopy) -> Result<(), Refusal> {
        if old_copy != OldCopy::Discarded {
            return Ok(());
        }
        let place = self.place(record);
        let removing = task::spawn_blocking(move || files::remove(&place));
        removing
            .await
            .map_err(|e| Refusal::failed(format!("removing its files panicked: {e}")))?
            .map_err(Refusal::failed)
    }

    /// Stops the old replica, and waits until the committed in-sync set no longer names it.
    pub(super) async fn end_and_leave(
        &self,
        id: VolumeId,
        name: &str,
        old: &SlotPhase,
        why: &str,
    ) -> Result<(), Refusal> {
        self.end(id, old, why).await?;
        self.await_removal(id, name).await?;
        if matches!(old, SlotPhase::Running(_)) {
            self.forestall_join(id, name).await?;
        }
        Ok(())
    }

    async fn end(&self, id: VolumeId, old: &SlotPhase, why: &str) -> Result<(), Refusal> {
        if let SlotPhase::Running(running) = old {
            running.end();
            let handle = running.handle.clone();
            let stopped = task::spawn_blocking(move || handle.wait_stopped(STOP_TIMEOUT));
            // Keep forwarding configs: they tell the stopping replica that it has been replaced as primary and removed
            // from the in-sync set.
            let informed = self
                .cluster
                .at_each_change(|state, lease| super::forward(&running.handle, state, id, Some(lease)));
            let stopped = tokio::select! {
                stopped = stopped => stopped.unwrap_or(false),
                () = informed => false,
            };
            // The old replica's last reports must not be mistaken for reports of the new replica.
            running.pump.abort();
            if !stopped {
                return Err(Refusal::failed("the old replica did not stop; restart the node and try again"));
            }
        }
        self.cluster.control.set_volume_report(
            id,
            Health::Unhealthy(why.to_string()),
            ReplicaReport::of_nothing(),
        );
        Ok(())
    }

    /// The primary may have proposed the old replica's join just before that replica stopped. A proposal holds for one
    /// epoch, so this commits a new epoch that changes nothing.
    async fn forestall_join(&self, id: VolumeId, name: &str) -> Result<(), Refusal> {
        for _ in 0..EPOCH_TRIES_MAX {
            let state = self.cluster.state();
            let Some(&VolumeRecord { epoch, settings, ref in_sync, .. }) = state.volumes.get(&id) else {
                return Ok(());
            };
            if in_sync.contains(&self.cluster.me()) {
                self.await_removal(id, name).await?;
                continue;
            }
            // No join commits while the set names an earlier incarnation, which a new epoch may leave ineligible [R6].
            if in_sync.iter().any(|member| member.node == self.cluster.config.id) {
                return Ok(());
            }
            match self
                .cluster
                .submit(ClusterOp::ChangeSettings { volume: id, expected_epoch: epoch, settings })
                .await
            {
                Err(refusal) if refusal.kind != RefusalKind::Overtaken => return Err(refusal),
                ended => {
                    self.cluster.wait_for(id, REMOVAL_TIMEOUT, |now| now.epoch != epoch).await;
                    if ended.is_ok() {
                        return Ok(());
                    }
                }
            }
        }
        Err(Refusal::failed(format!("volume {name} keeps changing, so the files here stay; try again")))
    }

    /// Puts the old replica back, with its previous failure if it had one.
    pub(super) async fn put_back(self: &Arc<Self>, id: VolumeId, old: SlotPhase) {
        match old {
            SlotPhase::Running(ended) if !ended.handle.is_stopped() => {
                if let Some(slot) = self.lock().get_mut(&id) {
                    slot.phase = SlotPhase::Failed("it did not stop; restart the node".to_string());
                }
            }
            SlotPhase::Running(ended) => {
                // Keep the failure, so that the reopened replica is not taken for a healthy one.
                if let Some(slot) = self.lock().get_mut(&id) {
                    slot.failed = slot.failed.take().or_else(|| ended.handle.status().failure.clone());
                }
                Arc::clone(self).open(id, Opening::AsFound).await;
            }
            SlotPhase::Failed(reason) => {
                self.cluster.control.set_volume_report(
                    id,
                    Health::Unhealthy(reason.clone()),
                    ReplicaReport::of_nothing(),
                );
                if let Some(slot) = self.lock().get_mut(&id) {
                    slot.phase = SlotPhase::Failed(reason);
                }
            }
            SlotPhase::Opening | SlotPhase::Leaving => {}
        }
    }

    /// Waits until this incarnation has left the committed in-sync set. The new copy has the same incarnation as the
    /// old one, so until then it would be taken for the member [R10]. The core refuses that, too.
    async fn await_removal(&self, id: VolumeId, name: &str) -> Result<(), Refusal> {
        let me = self.cluster.me();
        let gone = |s: &Arc<ClusterState>| s.volumes.get(&id).is_none_or(|v| !v.in_sync.contains(&me));
        let mut states = self.cluster.control.cluster_state();
        let wait = states.wait_for(gone);
        match tokio::time::timeout(REMOVAL_TIMEOUT, wait).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Refusal::failed(format!(
                "the cluster still counts this node's replica of {name} as in sync, so its files stay: see `blkrepl \
                 status`, and ask again when another replica has taken it out"
            ))),
        }
    }
}
