//! The exports `VOLUME@NAME`: the snapshots of the volumes that this node serves, and the changes between their points.
//!
//! Whether a client may use a volume is decided before anything here is asked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use blkrepl_api::snapshots::VolumeSnapshots;
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;
use blkrepl_nbd::{ExportInfo, ExportRefusal, SnapshotInfo};
use blkrepl_reactor::VolumeHandle;
use blkrepl_snapshots::{Answer, ChangeSet, Command, Inventory, PointId, PointKind};
use tokio::sync::oneshot;

/// The most dirty bitmaps that the clients of one volume may use at once. Each takes up to 33 MiB for each TiB.
const BITMAPS_IN_USE_MAX: usize = 16;

/// The names of the exports of a volume's snapshots, oldest first.
pub(super) fn names(volume: &str, inventory: &Inventory) -> Vec<String> {
    let points = inventory.points.iter().map(|listed| &listed.point);
    points
        .filter(|point| point.kind == PointKind::Snapshot)
        .map(|point| format!("{volume}@{}", point.name))
        .collect()
}

/// The export of the snapshot `name` of a volume that `handle` serves.
pub(super) fn open(
    volume: &VolumeRecord,
    handle: &VolumeHandle,
    name: &str,
) -> Result<ExportInfo, ExportRefusal> {
    let inventory = match handle.inventory() {
        Some(inventory) => inventory,
        None if volume.geometry.store().is_none() => Arc::default(),
        None => {
            let why =
                format!("the primary has not read the snapshots of volume {} yet; try again", volume.name);
            return Err(ExportRefusal::Policy(why));
        }
    };
    let points = VolumeSnapshots::of(&volume.name, 0, &inventory);
    // A mirror reads the changed blocks of its transient point.
    let is_transient = inventory.points.iter().any(|listed| listed.is_transient && listed.point.name == name);
    let snapshot = if is_transient { points.point(name) } else { points.snapshot(name) };
    let snapshot = snapshot.map_err(|refusal| ExportRefusal::Unknown(refusal.text))?;
    let older = points.points.iter().take_while(|point| point.id != snapshot.id);
    let info =
        SnapshotInfo { id: snapshot.id, older: older.map(|point| (point.name.clone(), point.id)).collect() };
    Ok(ExportInfo::of_snapshot(format!("{}@{name}", volume.name), snapshot.size, info))
}

/// Fails while the live volume serves no client, because it is being rolled back.
pub(super) fn check_no_rollback(volume: &str, inventory: Option<&Inventory>) -> Result<(), ExportRefusal> {
    let Some(rollback) = inventory.and_then(|inventory| inventory.rollback.as_ref()) else { return Ok(()) };
    let advice = if rollback.is_stuck {
        "which cannot end; see `blkrepl status`"
    } else {
        "and serves no client meanwhile; try again when that has ended"
    };
    Err(ExportRefusal::Policy(format!("volume {volume} is being rolled back to {}, {advice}", rollback.name)))
}

/// A volume, an older point, and a newer point.
type Span = (VolumeId, PointId, PointId);

/// The change sets that connections use as dirty bitmaps. Connections that ask for the same changes share one set.
#[derive(Default)]
pub(super) struct Bitmaps {
    in_use: Mutex<BTreeMap<Span, Weak<ChangeSet>>>,
    /// For each volume, held while a set is read. So only one set beyond those in use takes memory.
    reading: Mutex<BTreeMap<VolumeId, Weak<tokio::sync::Mutex<()>>>>,
}

impl Bitmaps {
    /// The blocks of a volume that have changed between the points `since` and `until`.
    pub(super) async fn get(
        &self,
        volume: VolumeId,
        handle: &VolumeHandle,
        since: PointId,
        until: PointId,
    ) -> Result<Arc<ChangeSet>, ExportRefusal> {
        let gate = self.gate(volume);
        let _turn = gate.lock().await;
        if let Some(shared) = self.find((volume, since, until))? {
            return Ok(shared);
        }
        let (tell, told) = oneshot::channel();
        handle
            .snapshots(Command::Changes { since, until: Some(until) }, move |answer| drop(tell.send(answer)));
        // If a point is gone, the client's next attempt learns that.
        let why = match told.await {
            Ok(Ok(Answer::Changes(changes))) => {
                lock(&self.in_use).insert((volume, since, until), Arc::downgrade(&changes));
                return Ok(changes);
            }
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(_)) | Err(_) => "the volume has stopped".to_owned(),
        };
        Err(ExportRefusal::Policy(format!("the dirty bitmap cannot be read now: {why}")))
    }

    fn gate(&self, volume: VolumeId) -> Arc<tokio::sync::Mutex<()>> {
        let mut reading = lock(&self.reading);
        reading.retain(|_, gate| gate.strong_count() > 0);
        let gate = reading.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
        reading.insert(volume, Arc::downgrade(&gate));
        gate
    }

    /// The set of `span`, if a connection uses it. Fails if none does, and there is no room for another set.
    fn find(&self, span: Span) -> Result<Option<Arc<ChangeSet>>, ExportRefusal> {
        let mut in_use = lock(&self.in_use);
        in_use.retain(|_, changes| changes.strong_count() > 0);
        let shared = in_use.get(&span).and_then(Weak::upgrade);
        if shared.is_none()
            && in_use.keys().filter(|(volume, ..)| *volume == span.0).count() >= BITMAPS_IN_USE_MAX
        {
            return Err(ExportRefusal::Policy(format!(
                "clients use {BITMAPS_IN_USE_MAX} different dirty bitmaps of this volume already; end one of them first"
            )));
        }
        Ok(shared)
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::record;
    use blkrepl_snapshots::Rollback;

    use super::*;

    #[test]
    fn the_live_volume_is_refused_during_a_rollback_only() {
        let rollback = Rollback { name: "mon".into(), done_bytes: 0, total_bytes: 9, is_stuck: false };
        let inventory = Inventory { rollback: Some(rollback), ..Inventory::default() };
        let Err(ExportRefusal::Policy(why)) = check_no_rollback("db", Some(&inventory)) else {
            panic!("served")
        };
        assert!(why.starts_with("volume db is being rolled back to mon"), "{why}");
        assert_eq!(check_no_rollback("db", Some(&Inventory::default())), Ok(()));
        assert_eq!(check_no_rollback("db", None), Ok(()));
    }

    #[test]
    fn a_bitmap_is_shared_and_counts_against_the_limit_while_it_is_in_use() {
        let bitmaps = Bitmaps::default();
        let span = |n: usize| (record().id, PointId(n as u128), PointId(99));
        let mut sets: Vec<Arc<ChangeSet>> = Vec::new();
        for n in 0..BITMAPS_IN_USE_MAX {
            assert_eq!(bitmaps.find(span(n)), Ok(None));
            sets.push(Arc::default());
            lock(&bitmaps.in_use).insert(span(n), Arc::downgrade(&sets[n]));
        }
        assert!(Arc::ptr_eq(&bitmaps.find(span(3)).unwrap().unwrap(), &sets[3]));
        assert!(bitmaps.find(span(BITMAPS_IN_USE_MAX)).is_err());
        sets.pop();
        assert_eq!(bitmaps.find(span(BITMAPS_IN_USE_MAX)), Ok(None));
    }
}
