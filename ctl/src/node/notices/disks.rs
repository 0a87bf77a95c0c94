//! Tells of this node's replicas whose disks fail, hang or have lost blocks, and of copies that differ.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::notice::{Kind, Notice};
use blkrepl_engine::types::Health;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep};

use super::{LOOK, Node, now};

/// A trouble is news again after it was absent for so long.
const QUIET: Duration = Duration::from_secs(600);
/// A replica is also unhealthy for a moment when it starts.
const UNHEALTHY_PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    Damaged,
    Differs,
    Hangs,
    Failed,
}

pub(super) async fn watch(node: Arc<Node>, posts: Sender<Notice>) {
    let mut told = BTreeMap::new();
    let mut unhealthy = BTreeMap::new();
    let mut read = *node.events.watch().borrow();
    while !node.is_stopping() {
        let mut troubles = Vec::new();
        for event in node.events.after(read) {
            read = event.seq;
            let trouble = match event.kind.as_str() {
                "repaired" | "metadata_damaged" => Trouble::Damaged,
                // It may work again before the next look.
                "failed" => Trouble::Failed,
                "copies_differ" => Trouble::Differs,
                _ => continue,
            };
            troubles.extend(event.volume.map(|volume| (volume, trouble, event.text)));
        }
        let (state, before) = (node.state(), std::mem::take(&mut unhealthy));
        for own in node.own_replicas().replicas {
            let Some(volume) = state.volumes.get(&own.volume) else { continue };
            if let Some(why) = own.failure.or_else(|| own.status.as_ref()?.failure.clone()) {
                troubles.push((volume.name.clone(), Trouble::Failed, why));
            } else if let Some(Health::Unhealthy(why)) = own.status.map(|status| status.health) {
                let since = before.get(&volume.id).copied().unwrap_or_else(Instant::now);
                unhealthy.insert(volume.id, since);
                if since.elapsed() >= UNHEALTHY_PATIENCE {
                    troubles.push((volume.name.clone(), Trouble::Hangs, why));
                }
            }
        }
        told.retain(|_, last: &mut Instant| last.elapsed() < QUIET);
        for (volume, trouble, why) in troubles {
            if told.insert((volume.clone(), trouble), Instant::now()).is_none() {
                let text = match trouble {
                    // Nobody knows whose disk it is.
                    Trouble::Differs => why,
                    _ => format!("the disk of volume {volume} on {} is failing: {why}", node.config.name),
                };
                let _off = posts.send(Notice::new(Kind::DiskFailing, &volume, &text, Some(now()))).await;
            }
        }
        sleep(LOOK).await;
    }
}
