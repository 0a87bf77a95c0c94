//! Removes the files of replicas that were removed from their volume, or whose volume was deleted.
//!
//! Files are removed only if the replica has run here as part of the volume since this incarnation was registered, so
//! that the node's state is known to be current. Files that a node finds on its disks after an absence stay,
//! unless the cluster state names them as leftovers (`locations`).

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_core::types::VolumeId;
use blkrepl_disks::files::{self, FilesError};
use blkrepl_host::task;
use blkrepl_membership::events::NewEvent;
use blkrepl_reactor::VolumeHandle;

use super::locations::LAST_COPY;
use super::{Opening, Volumes};

/// How long the replica may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

impl Volumes {
    /// Removes a former replica's files from where this node's config or records say. This call blocks.
    pub(super) fn clear_unplaced(&self, id: VolumeId, home: &str) -> Result<String, FilesError> {
        files::clear(&files::Place::of(&self.cluster.config, home, id), id, &self.neighbours(home))
    }

    /// Waits for a retired replica to stop, and removes its files. Only then can its volume get a new replica on this
    /// node.
    pub(super) async fn remove_files(
        self: Arc<Self>,
        id: VolumeId,
        name: String,
        home: String,
        replica: VolumeHandle,
    ) {
        let has_stopped =
            task::spawn_blocking(move || replica.wait_stopped(STOP_TIMEOUT)).await.unwrap_or(false);
        let this = Arc::clone(&self);
        let stem = home.clone();
        let retire = move || this.clear_unplaced(id, &stem).map_err(|error| error.to_string());
        let removed = async {
            if !has_stopped {
                return Err("it does not stop".to_string());
            }
            if self.may_be_last_copy(id).await {
                return Err(format!("{LAST_COPY}; the node tries again"));
            }
            // Not every replica becomes a leftover, and node.toml may have put one elsewhere than at its location.
            let cleared = self.clear(id).await.map_err(|why| format!("{why}; the node tries again"))?;
            let retired = task::spawn_blocking(retire).await.unwrap_or_else(|e| Err(e.to_string()));
            cleared.map_or_else(|| retired, Ok)
        };
        let text = match removed.await {
            Ok(end) => format!("the replica here is no longer of its volume; {end}"),
            Err(why) => format!("the replica here is no longer of its volume, and its files stay: {why}"),
        };
        self.events.record(Some(&name), NewEvent::new(EventKind::ReplicaGone, text));
        self.forget(id);
        self.gauge.wake();
        // Retry any replica that failed because these files were in its way.
        self.open_again(&home, Opening::AsFound).await;
    }
}
