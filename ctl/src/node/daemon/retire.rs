//! Replicas that were taken out of their volume, and volumes that were deleted: their files go.
//!
//! Only if the replica ran here as one of the volume's since this run was registered, so that its state is the
//! cluster's. What a node finds on its disks after it was away stays.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::reactor::VolumeHandle;
use blkrepl_engine::types::VolumeId;

use super::super::files;
use super::{Node, Opening};
use crate::admin::events::NewEvent;
use crate::process::task;

/// How long the replica may take to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(30);

impl Node {
    /// Removes the files of a replica that is ending. Its volume may get a new one here as soon as that is done.
    pub(super) async fn remove_files(
        self: Arc<Self>,
        id: VolumeId,
        name: String,
        home: String,
        replica: VolumeHandle,
    ) {
        let place = files::Place::of(&self.config, &home, id);
        let neighbours = self.neighbours(&home);
        let removing = task::spawn_blocking(move || {
            if !replica.wait_stopped(STOP_PATIENCE) {
                return Err("it does not stop".to_string());
            }
            if files::goes_to_drbd(&place, id) {
                return Ok("`blkrepl volume release` gives its disk to DRBD");
            }
            // Another volume may have got the name, and with it the place.
            if !files::is_of(&place, id) {
                return Err("another volume's are in their place".to_string());
            }
            let removed = files::check_own(&place, id, &neighbours).and_then(|()| files::retire(&place, id));
            removed.map_err(|e| e.to_string())
        });
        let text = match removing.await.unwrap_or_else(|e| Err(e.to_string())) {
            Ok(end) => format!("the replica here is no longer of its volume; {end}"),
            Err(why) => format!("the replica here is no longer of its volume, and its files stay: {why}"),
        };
        self.events.record(Some(&name), NewEvent::new("replica_gone", text));
        self.lock().remove(&id);
        // Whatever found these files in its way.
        self.open_again(&home, Opening::AsFound).await;
        let lease = self.control.leases().borrow().clone();
        self.follow_once(&self.state(), &lease);
    }
}
