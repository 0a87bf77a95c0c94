//! The metrics of this node's capacity, from its last measurement.

use blkrepl_api::word;
use blkrepl_cluster::ClusterState;
use blkrepl_disks::pool::capacity::Capacity;

use super::sheet::Sheet;

pub(super) fn fill(sheet: &mut Sheet, state: &ClusterState, capacity: &Capacity) {
    for storage in &capacity.storage {
        let pool = storage.pool.as_deref().unwrap_or_default();
        let kind = word(storage.kind);
        let labels = &[("pool", pool), ("kind", &kind), ("path", &escaped(&storage.path))];
        sheet.flag(
            "storage_usable",
            labels,
            storage.room.is_some(),
            "0 if a pool or file system cannot be used.",
        );
        let Some(room) = storage.room else { continue };
        sheet.gauge("storage_size_bytes", labels, room.size_bytes as f64, "Size of a pool or file system.");
        sheet.gauge(
            "storage_free_bytes",
            labels,
            room.free_bytes as f64,
            "Free bytes of a pool or file system.",
        );
        let help = "Bytes that thin replicas will take in addition, once all their blocks are written.";
        sheet.gauge("storage_promised_bytes", labels, room.promised_bytes as f64, help);
        if let Some(percent) = room.metadata_percent {
            let help = "How full the metadata of a thin pool is, from 0 to 1.";
            sheet.gauge("storage_metadata_ratio", labels, f64::from(percent) / 100.0, help);
        }
    }
    for (volume, place) in &capacity.places {
        if let (Some(volume), Some(taken)) = (state.volumes.get(volume), place.taken_bytes) {
            let pool = place.pool.as_deref().unwrap_or_default();
            let labels = &[("volume", volume.name.as_str()), ("pool", pool), ("path", &escaped(&place.path))];
            sheet.gauge(
                "replica_taken_bytes",
                labels,
                taken as f64,
                "Bytes that this node's replica takes, with its snapshot space.",
            );
        }
    }
}

/// A path as the value of a label. The encoder writes values as they are, and these characters would end them.
fn escaped(path: &str) -> String {
    path.replace(['\\', '"', '\n'], "_")
}
