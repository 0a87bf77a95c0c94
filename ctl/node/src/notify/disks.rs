//! Posts notices about this node's replicas whose disks fail, hang or have lost blocks, and about copies that differ.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_cluster::health::{FindingKind, HealthOp, OpenFinding};
use blkrepl_cluster::notify::{Notice, NoticeKind};
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_core::types::Health;
use blkrepl_membership::events::wall_seconds;
use blkrepl_replicas::volumes::Volumes;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep};

use super::{Notifier, POLL_INTERVAL, commit};

/// A problem is reported again only after it was absent for this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// How long a replica has to be unhealthy before that is reported. It is also unhealthy for a moment when it starts.
const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    Damaged,
    Differs,
    Hangs,
    Failed,
}

pub(super) async fn watch(notifier: Arc<Notifier>, volumes: Arc<Volumes>, posts: Sender<Notice>) {
    let mut told = BTreeMap::new();
    let mut unhealthy = BTreeMap::new();
    let mut read = *notifier.events.watch().borrow();
    while !notifier.cluster.is_stopping() {
        let mut troubles = Vec::new();
        for event in notifier.events.after(read) {
            read = event.seq;
            let trouble = match event.kind {
                EventKind::Repaired | EventKind::MetadataDamaged | EventKind::DiskErrors => Trouble::Damaged,
                // Detect a failure from its event: polling alone would miss a replica that recovers between two checks.
                EventKind::Failed => Trouble::Failed,
                EventKind::CopiesDiffer => Trouble::Differs,
                _ => continue,
            };
            troubles.extend(event.volume.map(|volume| (volume, trouble, event.text)));
        }
        let state = notifier.cluster.state();
        let before = std::mem::take(&mut unhealthy);
        for own in volumes.reports(|_| true) {
            let Some(volume) = state.volumes.get(&own.volume) else { continue };
            if let Some(why) = own.failure.or_else(|| own.status.as_ref()?.failure.clone()) {
                troubles.push((volume.name.clone(), Trouble::Failed, why));
            } else if let Some(Health::Unhealthy(why)) = own.status.map(|status| status.health) {
                let since = before.get(&volume.id).copied().unwrap_or_else(Instant::now);
                unhealthy.insert(volume.id, since);
                if since.elapsed() >= UNHEALTHY_TIMEOUT {
                    troubles.push((volume.name.clone(), Trouble::Hangs, why));
                }
            }
        }
        told.retain(|_, last: &mut Instant| last.elapsed() < REPEAT_INTERVAL);
        for (volume, trouble, why) in troubles {
            if told.insert((volume.clone(), trouble), Instant::now()).is_none() {
                let node = &notifier.cluster.config.name;
                let text = match trouble {
                    // The text blames no disk: when copies differ, it is unknown which node's disk is at fault.
                    Trouble::Differs => why,
                    Trouble::Failed => format!("the replica of volume {volume} on {node} has failed: {why}"),
                    Trouble::Damaged | Trouble::Hangs => {
                        format!("the disk of volume {volume} on {node} is failing: {why}")
                    }
                };
                if begins_finding(&notifier, &volume, trouble, &text).await {
                    continue;
                }
                let _off = posts
                    .send(Notice::new(NoticeKind::DiskFailing, &volume, &text, Some(wall_seconds())))
                    .await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// If the trouble is a finding, records that it has begun, which sends the notice. The leader alone would miss a short
/// failure. Returns false if the trouble needs a notice of its own.
async fn begins_finding(notifier: &Notifier, volume: &str, trouble: Trouble, text: &str) -> bool {
    let cluster = &notifier.cluster;
    let state = notifier.cluster.state();
    let kind = match trouble {
        Trouble::Failed if state.level >= Level::HEALTH => FindingKind::ReplicaFailed,
        Trouble::Differs if state.level >= Level::HEALTH => FindingKind::CopiesDiffer,
        _ => return false,
    };
    let Some(key) = state.finding_key(kind, volume, Some(&cluster.config.name)) else { return false };
    let begun = vec![OpenFinding::new(key, volume.into(), text, "")];
    commit(notifier, ClusterOp::Health(HealthOp::Record { begun, ended: Vec::new() })).await;
    true
}
