//! What every command does that gives up a copy of a volume. Before: is it safe, and what would be lost? After: have
//! the files gone?

use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_engine::control::VolumeRecord;
use blkrepl_engine::types::{NodeId, VolumeId};

use super::{NodeAnswer, NodeCall, STATUS_CALL_TIMEOUT, call, gather, stored};
use crate::admin::verify::date;
use crate::admin::{Refusal, RefusalKind};
use crate::node::daemon::Node;
use crate::node::status::node_name;
use crate::process::size;

/// How long a node may take to stop a replica and remove its files.
const GONE_PATIENCE: Duration = Duration::from_secs(10);
/// Pause between two questions whether it has.
const GONE_PAUSE: Duration = Duration::from_millis(20);

/// What an operator says with such a command.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    /// The node never comes back.
    pub(super) lost: bool,
    /// A copy may go although it may be the right one.
    pub(super) discard_differing: bool,
    /// Nothing is changed.
    pub(super) dry_run: bool,
}

/// Refuses to give up a copy on `on` of a volume whose copies are known to differ: it may be the only right one.
pub(super) async fn check_equal(
    node: &Arc<Node>,
    volumes: &[&VolumeRecord],
    on: &str,
    terms: Terms,
) -> Result<(), Refusal> {
    if terms.lost || terms.discard_differing || volumes.is_empty() {
        return Ok(());
    }
    flaws(node, volumes).await.map_or(Ok(()), |flaws| {
        Err(RefusalKind::NotInSync.with(format!(
            "{flaws}. The copy on {on} may be the right one; to give it up all the same, add --discard-differing"
        )))
    })
}

/// What verifications have left wrong in these volumes, and the next step.
pub(super) async fn flaws(node: &Arc<Node>, volumes: &[&VolumeRecord]) -> Option<String> {
    let all = gather::status(node).await.volumes;
    let concerned = all.iter().filter(|view| volumes.iter().any(|volume| volume.name == view.name));
    let flawed: Vec<_> = concerned.filter_map(|view| Some((&view.name, view.verify?.flaws()?))).collect();
    let (first, _) = flawed.first()?;
    let named: Vec<_> = flawed.iter().map(|(name, found)| format!("{name} ({})", found.words())).collect();
    Some(format!(
        "the copies of {} were not equal when they were verified. `blkrepl volume verify {first}` looks again, and \
         tells how to repair them",
        named.join(" and ")
    ))
}

/// A volume with its size, and its last write if a node that is in sync tells it.
pub(super) async fn describe(node: &Arc<Node>, volume: &VolumeRecord) -> String {
    let used = match stored::of_members(node, volume).await.iter().map(|(_, stored)| stored.written).max() {
        Some(Some(time)) => format!("last written {}", date(time)),
        Some(None) => "empty".into(),
        None => "last write unknown".into(),
    };
    format!("volume {} ({}, {used})", volume.name, size::bytes(volume.geometry.size()))
}

/// Waits until the nodes that answer have removed their replicas, so that the next command finds the places free.
/// Gives a remark, which begins with a semicolon, on those that take too long.
pub(super) async fn wait_gone(node: &Arc<Node>, volume: VolumeId, nodes: &[NodeId]) -> String {
    let (give_up, mut late) = (Instant::now() + GONE_PATIENCE, Vec::new());
    for &id in nodes {
        while let Ok(NodeAnswer::Replicas(own)) =
            call(node, id, NodeCall::Replicas, 2 * STATUS_CALL_TIMEOUT).await
            && own.replicas.iter().any(|replica| replica.volume == volume)
        {
            if Instant::now() >= give_up {
                late.push(node_name(&node.state(), id));
                break;
            }
            tokio::time::sleep(GONE_PAUSE).await;
        }
    }
    if late.is_empty() {
        String::new()
    } else {
        format!("; its files are still being removed on {}", late.join(", "))
    }
}
