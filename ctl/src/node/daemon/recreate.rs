//! Making a replica of this node anew, on an operator's word. What can refuse it is looked at before anything is
//! touched; what is found out later puts the old replica back as it was.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::{ClusterState, VolumeRecord};
use blkrepl_engine::types::{Health, ReplicaReport, VolumeId};

use super::super::{files, target};
use super::{Node, Opening, Phase};
use crate::admin::{Refusal, RefusalKind};
use crate::process::task;

/// How long a replica that is made anew waits until the committed set does not name this run any more.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(15);
/// How long the old replica may take to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(10);

/// What becomes of the old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldCopy {
    /// There is none; else it is refused.
    Lost,
    /// It is given up.
    Discarded,
    /// It is compared with the primary's in full, and what is equal stays.
    Compared,
}

impl Node {
    /// Makes this node's replica anew.
    ///
    /// # Errors
    /// Why not, and what to do. The replica is as it was then, unless its new files could not be made.
    pub async fn recreate(self: &Arc<Self>, id: VolumeId, old_copy: OldCopy) -> Result<(), Refusal> {
        let state = self.state();
        let record = state.volumes.get(&id).ok_or("the volume is gone")?;
        self.check_others(record, old_copy)?;
        self.check_files(record, old_copy).await?;
        let old = {
            let mut volumes = self.lock();
            let slot = volumes.get_mut(&id).ok_or("this node has no replica of the volume")?;
            match &slot.phase {
                Phase::Opening => return Err("its files are being opened; try again in a moment".into()),
                Phase::Leaving => return Err("its files are being removed; try again in a moment".into()),
                Phase::Running(r)
                    if old_copy == OldCopy::Lost
                        && r.handle.status().failure.is_none()
                        && !r.handle.is_stopped() =>
                {
                    return Err(RefusalKind::InUse
                        .with("the replica here works; add --discard-data to throw it away all the same"));
                }
                _ => {}
            }
            std::mem::replace(&mut slot.phase, Phase::Opening)
        };
        if let Err(reason) = self.clear_away(record, &old, old_copy).await {
            self.put_back(id, old).await;
            return Err(reason.into());
        }
        if let Some(slot) = self.lock().get_mut(&id) {
            slot.failed = None;
        }
        let how = if old_copy == OldCopy::Compared { Opening::Doubted } else { Opening::Anew };
        Arc::clone(self).open(id, how).await;
        self.failure(id).map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// There is somebody to get the content from.
    fn check_others(&self, record: &VolumeRecord, old_copy: OldCopy) -> Result<(), Refusal> {
        let name = &record.name;
        if old_copy == OldCopy::Compared && record.primary == Some(self.me()) {
            return Err(format!(
                "{} is primary of {name}: the others are compared with it. Ask them, or hand the role over first \
                 (`blkrepl move {name} --to NODE`)",
                self.config.name
            )
            .into());
        }
        if record.in_sync.iter().all(|m| m.node == self.config.id) {
            return Err(RefusalKind::NotInSync.with(format!(
                "this node's replica is the only one in sync, and recreating it would discard its content. Promote \
                 another replica first (`blkrepl promote {name} --force` there)"
            )));
        }
        Ok(())
    }

    /// The files that are there are the replica's own, and suit what was asked for.
    async fn check_files(&self, record: &VolumeRecord, old_copy: OldCopy) -> Result<(), Refusal> {
        let (id, place, neighbours) = (record.id, self.place(record), self.neighbours(record.home()));
        let looking = task::spawn_blocking(move || {
            files::check_own(&place, id, &neighbours)?;
            match old_copy {
                OldCopy::Discarded if place.paths().data.exists() => Ok(()),
                // Without a disk to make it on, the old one is better kept.
                OldCopy::Discarded => Ok(target::is_no_device(&place.paths().data)?),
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
        looking.await.map_err(|e| format!("looking at its files panicked: {e}"))?
    }

    async fn clear_away(&self, record: &VolumeRecord, old: &Phase, old_copy: OldCopy) -> Result<(), String> {
        self.end_and_leave(record.id, &record.name, old, "it is being recreated").await?;
        if old_copy != OldCopy::Discarded {
            return Ok(());
        }
        let place = self.place(record);
        let removing = task::spawn_blocking(move || files::remove(&place));
        removing.await.map_err(|e| format!("removing its files panicked: {e}"))?.map_err(|e| e.to_string())
    }

    /// Ends the old replica, and waits until the committed set does not name it.
    pub(super) async fn end_and_leave(
        &self,
        id: VolumeId,
        name: &str,
        old: &Phase,
        why: &str,
    ) -> Result<(), String> {
        if let Phase::Running(running) = old {
            running.end();
            let handle = running.handle.clone();
            let stopped = task::spawn_blocking(move || handle.wait_stopped(STOP_PATIENCE));
            // A config tells it that another one has its role, and that the set does without it.
            let informed =
                self.at_each_change(|state, lease| super::forward(&running.handle, state, id, Some(lease)));
            let stopped = tokio::select! {
                stopped = stopped => stopped.unwrap_or(false),
                () = informed => false,
            };
            // What it said last is not to be taken for the next one's word.
            running.pump.abort();
            if !stopped {
                return Err("the old replica did not stop; restart the node and try again".to_string());
            }
        }
        self.control.set_volume_report(id, Health::Unhealthy(why.to_string()), ReplicaReport::of_nothing());
        self.await_removal(id, name).await
    }

    /// The old replica stays after all, with its own failure if it has one.
    pub(super) async fn put_back(self: &Arc<Self>, id: VolumeId, old: Phase) {
        match old {
            Phase::Running(ended) if !ended.handle.is_stopped() => {
                if let Some(slot) = self.lock().get_mut(&id) {
                    slot.phase = Phase::Failed("it did not stop; restart the node".to_string());
                }
            }
            Phase::Running(ended) => {
                // It is not to be taken for one that works.
                if let Some(slot) = self.lock().get_mut(&id) {
                    slot.failed = slot.failed.take().or_else(|| ended.handle.status().failure.clone());
                }
                Arc::clone(self).open(id, Opening::AsFound).await;
            }
            Phase::Failed(reason) => {
                self.control.set_volume_report(
                    id,
                    Health::Unhealthy(reason.clone()),
                    ReplicaReport::of_nothing(),
                );
                if let Some(slot) = self.lock().get_mut(&id) {
                    slot.phase = Phase::Failed(reason);
                }
            }
            Phase::Opening | Phase::Leaving => {}
        }
    }

    /// The next copy speaks for the same run of this process as the old one: as long as the committed set names
    /// that run, the copy would be taken for the member's [R10]. The core refuses that, too.
    async fn await_removal(&self, id: VolumeId, name: &str) -> Result<(), String> {
        let me = self.me();
        let gone = |s: &Arc<ClusterState>| s.volumes.get(&id).is_none_or(|v| !v.in_sync.contains(&me));
        let mut states = self.control.cluster_state();
        let wait = states.wait_for(gone);
        match tokio::time::timeout(REMOVAL_PATIENCE, wait).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(format!(
                "the cluster still counts this node's replica of {name} as in sync, so its files stay: see `blkrepl \
                 status`, and ask again when another replica has taken it out"
            )),
        }
    }
}
