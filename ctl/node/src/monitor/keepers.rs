//! Notices the devices of this machine that have no keeper, for the finding `no_keeper`.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_device::device::DeviceIdentity;
use blkrepl_host::task;
use blkrepl_nbd::split_export;

use crate::cluster::Cluster;

/// A device counts when two looks have found it, so that the restart of a keeper is no finding.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) async fn watch(cluster: Arc<Cluster>) {
    let mut before = Vec::new();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let now = task::spawn_blocking(blkrepl_device::keeperless).await.unwrap_or_default();
        let state = cluster.state();
        let is_of_this_cluster = |device: &&DeviceIdentity| {
            let (volume, snapshot) = split_export(&device.volume);
            state
                .volume_by_name(volume)
                .is_some_and(|it| snapshot.is_some() || it.lineage.0 == device.lineage)
        };
        let lasting = now.iter().filter(|device| before.contains(*device)).filter(is_of_this_cluster);
        *crate::lock(&cluster.keeperless) = lasting.map(|device| device.volume.clone()).collect();
        before = now;
    }
}
