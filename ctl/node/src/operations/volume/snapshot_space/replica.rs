//! A node's part in a reservation of snapshot space: it measures its room, has its replica prepare the store, and frees
//! that space again if the command never commits it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_core::types::{Store, VolumeId};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::payload::{Obstacle, SpaceReport, SpaceStep};
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_reactor::VolumeHandle;

use crate::operations::{Operations, pools};

/// A preparation that no command has asked about for this long is abandoned.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval at which a preparation is checked for that.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The stores that commands are having prepared on this node, each with the time of the command's last step.
#[derive(Default)]
pub(crate) struct Preparations(Mutex<BTreeMap<VolumeId, (Store, Instant)>>);

impl Preparations {
    fn get(&self, volume: VolumeId) -> Option<Store> {
        lock(&self.0).get(&volume).map(|(store, _)| *store)
    }

    /// Ends a preparation that is committed or abandoned. Returns true if it is abandoned.
    fn settle(&self, volume: VolumeId, committed: Option<Store>, now: Instant) -> bool {
        let mut all = lock(&self.0);
        let Some(&(store, asked)) = all.get(&volume) else { return false };
        let is_committed = committed == Some(store);
        let is_abandoned = !is_committed && now >= asked + ABANDON_TIMEOUT;
        if is_committed || is_abandoned {
            all.remove(&volume);
        }
        is_abandoned
    }
}

/// Has a replica prepare a store or, for `None`, free what it has prepared. Returns why it refuses.
async fn begin(handle: &VolumeHandle, store: Option<Store>) -> Option<String> {
    let (reply, begun) = tokio::sync::oneshot::channel();
    handle.begin_store(store, move |result| {
        // The receiver is gone if the call timed out.
        let _late = reply.send(result);
    });
    begun
        .await
        .map_or_else(|_| Some("its thread has ended".into()), |begun| begun.err().map(|why| why.to_string()))
}

async fn settle(ops: &Operations, volume: VolumeId) {
    let committed = ops.state().volumes.get(&volume).and_then(|record| record.geometry.store());
    if ops.preparations.settle(volume, committed, Instant::now())
        && let Some(handle) = ops.volumes.handle(volume)
    {
        begin(&handle, None).await;
    }
}

/// Notes that a command wants `store`, and watches over a new preparation until it has ended.
fn note(ops: &Arc<Operations>, volume: VolumeId, store: Store) {
    if lock(&ops.preparations.0).insert(volume, (store, Instant::now())).is_some() {
        return;
    }
    let ops = Arc::clone(ops);
    task::spawn(async move {
        while ops.preparations.get(volume).is_some() {
            tokio::time::sleep(WATCH_INTERVAL).await;
            settle(&ops, volume).await;
        }
    });
}

impl Handler<calls::Reserve> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Reserve) -> Result<Box<SpaceReport>, Refusal> {
        let calls::Reserve { volume, known, step } = call;
        pools::catch_up(&self.cluster, Some(known)).await?;
        settle(self, volume).await;
        let state = self.state();
        let record = state
            .volumes
            .get(&volume)
            .ok_or_else(|| Refusal::failed(format!("{} knows no such volume", self.config.name)))?;
        let committed = record.geometry.store();
        let pending = self.preparations.get(volume);
        let handle = self.volumes.handle(volume).filter(|handle| !handle.is_stopped());
        let mut obstacle = None;
        let mut room = None;
        match (step, &handle) {
            (SpaceStep::Look, _) => {
                let place =
                    self.volumes.store_place(&state, record, self.volumes.neighbours(record.file_stem()));
                let looked = self.blocking(move |_| {
                    if committed.is_none() && pending.is_none() {
                        place.check_free()?;
                    }
                    Ok(place.room(0)?)
                });
                match looked.await {
                    Ok(found) => room = Some(found),
                    Err(why) => obstacle = Some(Obstacle::Room(why.text)),
                }
            }
            (_, None) => {}
            // Another command has committed its store, or has taken the preparation over.
            (SpaceStep::Begin(store) | SpaceStep::GoOn(store), _)
                if committed.is_some_and(|has| has.id != store.id || has.size >= store.size) => {}
            (SpaceStep::GoOn(store), _) if pending.is_some_and(|other| other.size != store.size) => {}
            (SpaceStep::Begin(store) | SpaceStep::GoOn(store), Some(handle)) => {
                note(self, volume, store);
                // Ask again at each step, in case the replica was opened anew, but not after it has failed.
                if step == SpaceStep::Begin(store) || handle.status().store_growth.failure.is_none() {
                    obstacle = begin(handle, Some(store)).await.map(Obstacle::State);
                }
            }
            (SpaceStep::Cancel(size), Some(handle)) => {
                if pending.is_some_and(|store| store.size == size) {
                    lock(&self.preparations.0).remove(&volume);
                    begin(handle, None).await;
                }
            }
        }
        let pending = self.preparations.get(volume).map(|store| store.size);
        let growth = handle.map(|handle| handle.status().store_growth.clone());
        Ok(Box::new(SpaceReport { member: self.cluster.me(), obstacle, room, pending, growth }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preparation_is_freed_only_if_it_is_neither_committed_nor_asked_about() {
        let volume = VolumeId(1);
        let store = Store { id: 7, size: 16 << 20 };
        let asked = Instant::now();
        let settled = |committed, after| {
            let all = Preparations(Mutex::new([(volume, (store, asked))].into()));
            (all.settle(volume, committed, asked + after), all.get(volume))
        };
        assert_eq!(settled(None, ABANDON_TIMEOUT / 2), (false, Some(store)));
        assert_eq!(settled(Some(store), ABANDON_TIMEOUT), (false, None));
        assert_eq!(settled(None, ABANDON_TIMEOUT), (true, None));
        assert_eq!(settled(Some(Store { size: 8 << 20, ..store }), ABANDON_TIMEOUT), (true, None));
    }
}
