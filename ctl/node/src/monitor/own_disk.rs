//! Probes the disk of the node's directory. A quiet cluster writes nothing there, so a node whose disk is dead or hangs
//! would answer as usual, and then fail to vote in the election that needs it.

use std::sync::Arc;
use std::time::Duration;

use blkrepl_disks::pool::probe;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use tokio::time::{sleep, timeout};

/// Interval between two probes of a disk that works, and of one that has failed.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
const FAULT_INTERVAL: Duration = Duration::from_secs(2);
/// The disk hangs if a probe takes so long.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps [`Cluster::dir_fault`] up to date. Runs until the task is dropped.
pub(crate) async fn watch(cluster: Arc<Cluster>) {
    loop {
        let has_fault = lock(&cluster.dir_fault).is_some();
        sleep(if has_fault { FAULT_INTERVAL } else { PROBE_INTERVAL }).await;
        let dir = cluster.config.dir.clone();
        let mut probing = std::pin::pin!(task::spawn_blocking(move || probe::write_unnamed(&dir)));
        let probed = match timeout(HANG_TIMEOUT, &mut probing).await {
            Ok(probed) => probed,
            Err(_) => {
                *lock(&cluster.dir_fault) =
                    Some(format!("the disk of {} hangs", cluster.config.dir.display()));
                probing.await
            }
        };
        *lock(&cluster.dir_fault) = probed.ok().and_then(Result::err).map(|why| why.to_string());
    }
}
