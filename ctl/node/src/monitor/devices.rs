//! Notices the devices of this machine that need an operator, for the cluster's health.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::health::FindingKind;
use blkrepl_device::trouble::{self, Sign, SignAges};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_nbd::split_export;

const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// The same while a device waits or has no keeper, so that the finding ends with its cause.
const TROUBLE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn watch(cluster: Arc<Cluster>) {
    let mut ages = SignAges::default();
    let mut pause = LOOK_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        let mut signs = task::spawn_blocking(trouble::signs).await.unwrap_or_default();
        let state = cluster.state();
        let is_of_this_cluster = |sign: &Sign| {
            let volume = state.volume_by_name(split_export(&sign.trouble.volume).0);
            volume.is_some_and(|it| sign.lineage.is_none_or(|lineage| lineage == it.lineage.0))
        };
        signs.retain(is_of_this_cluster);
        let lasting = ages.lasting(signs, Instant::now());
        // A warning may stand for weeks.
        let is_calm = lasting.iter().all(|it| it.kind == FindingKind::DeviceWarning.word());
        pause = if is_calm { LOOK_INTERVAL } else { TROUBLE_INTERVAL };
        *lock(&cluster.troubled_devices) = lasting;
    }
}
