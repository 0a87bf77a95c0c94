//! The steps shared by all commands that remove a copy of a volume. Before: is it safe, and what would be lost? After:
//! have the files gone?

use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::verify::{FlawWord, RunState, date};
use blkrepl_api::{Refusal, RefusalKind, ReplicaState, ReplicaView, VolumeView, size, when};
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::{NodeId, VolumeId};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, STATUS_CALL_TIMEOUT};
use blkrepl_membership::cluster::{Cluster, calls};
use blkrepl_snapshots::PointKind;

use super::{stored, verify};
use crate::operations::Operations;
use crate::operations::poll::Tries;
use crate::operations::status::status_of_members;

/// How long a node may take to stop a replica and remove its files.
const GONE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a node is asked whether the replica is gone.
const GONE_INTERVAL: Duration = Duration::from_millis(20);

/// The operator's options for a command that removes a copy.
#[derive(Clone, Copy)]
pub(crate) struct RemovalOptions {
    /// The operator declares the node permanently lost.
    pub(crate) lost: bool,
    /// A copy may be removed although the copies differ and it may be the correct one.
    pub(crate) discard_differing: bool,
    /// Only report what the command would do.
    pub(crate) dry_run: bool,
}

/// Refuses to remove a replica on the node `on` if a verification has found that the volume's replicas differ, or if
/// each other replica is in doubt: that replica may be the only correct copy.
pub(crate) async fn check_equal(
    ops: &Arc<Operations>,
    volumes: &[&VolumeRecord],
    on: &str,
    terms: RemovalOptions,
) -> Result<(), Refusal> {
    if terms.lost || terms.discard_differing || volumes.is_empty() {
        return Ok(());
    }
    why_needed(ops, views(ops, volumes).await, on).await.map_or(Ok(()), |flaws| {
        Err(RefusalKind::NotInSync.with(format!(
            "{flaws}. The copy on {on} may be the right one; to give it up all the same, add --discard-differing"
        )))
    })
}

/// Why a replica on the node `on` may be the only correct copy of one of these volumes.
pub(crate) async fn why_needed(ops: &Operations, mut views: Vec<VolumeView>, on: &str) -> Option<String> {
    for view in views.iter_mut().filter(|view| view.copies_differ()) {
        if is_only_unreadable(ops, &view.name, on).await {
            view.verify = None;
            view.replicas
                .iter_mut()
                .filter(|replica| replica.node == on)
                .for_each(|replica| replica.checksums = None);
        }
    }
    flaws_of(&views).or_else(|| views.iter().find_map(|view| doubt_of_others(view, on, when::now())))
}

/// True if a whole verification has left no flaw but blocks that the node `on` cannot read, and so cannot supply.
async fn is_only_unreadable(ops: &Operations, volume: &str, on: &str) -> bool {
    verify::show(&ops.cluster, volume).await.ok().and_then(|view| view.run).is_some_and(|run| {
        let mut left = run.ranges.iter().filter(|range| !range.repaired);
        run.state == RunState::Finished
            && !run.more_ranges
            && left.all(|it| it.node == on && it.primary != on && it.flaw == FlawWord::Unreadable)
    })
}

/// Describes the bad blocks of these volumes, or the differences that verifications have found and not repaired, with
/// advice; `None` if there are none.
pub(crate) async fn flaws(ops: &Arc<Operations>, volumes: &[&VolumeRecord]) -> Option<String> {
    flaws_of(&views(ops, volumes).await)
}

async fn views(ops: &Arc<Operations>, volumes: &[&VolumeRecord]) -> Vec<VolumeView> {
    let mut all = status_of_members(ops, volumes).await.volumes;
    all.retain(|view| volumes.iter().any(|volume| volume.name == view.name));
    all
}

/// Why none of the replicas in sync can be relied on, apart from that on the node `on`.
fn doubt_of_others(view: &VolumeView, on: &str, now: u64) -> Option<String> {
    let name = &view.name;
    let last = view.verify.and_then(|verify| verify.last);
    let doubt = |replica: &ReplicaView| {
        let node = &replica.node;
        if replica.place.as_ref().is_some_and(|place| place.deleted) {
            return Some(format!("the file of {name} on {node} was deleted; see `blkrepl health`"));
        }
        replica.checksums.as_ref()?.is_suspect(last, now).then(|| {
            format!("the disk of {name} on {node} returns many wrong blocks; `blkrepl volume verify {name}` heals them")
        })
    };
    let in_sync = || view.replicas.iter().filter(|replica| replica.state == ReplicaState::InSync);
    in_sync().find(|replica| replica.node == on)?;
    in_sync().filter(|replica| replica.node != on).map(doubt).collect::<Option<Vec<_>>>()?.pop()
}

fn flaws_of(all: &[VolumeView]) -> Option<String> {
    if let Some(name) = all.iter().find(|view| view.has_bad_blocks()).map(|view| &view.name) {
        return Some(format!(
            "{name} has blocks that fail their checksum. With all its replicas in sync, `blkrepl volume verify {name}` \
             heals them if a copy is right; `blkrepl health` tells how to give them up"
        ));
    }
    let flawed = Vec::from_iter(all.iter().filter_map(|view| Some((&view.name, view.verify?.flaws()?))));
    let (first, _) = flawed.first()?;
    let named: Vec<_> = flawed.iter().map(|(name, found)| format!("{name} ({})", found.words())).collect();
    Some(format!(
        "the copies of {} were not equal when they were verified. `blkrepl volume verify {first}` looks again, and \
         tells how to repair them",
        named.join(" and ")
    ))
}

/// Describes a volume: its size, and the time of its last write if an in-sync node reports it.
pub(crate) async fn describe(cluster: &Cluster, volume: &VolumeRecord) -> String {
    let used = match stored::of_members(cluster, volume).await.iter().map(|(_, stored)| stored.written).max()
    {
        Some(Some(time)) => format!("last written {}", date(time)),
        Some(None) => "empty".into(),
        None => "last write unknown".into(),
    };
    format!("volume {} ({}, {used})", volume.name, size::bytes(volume.geometry.size()))
}

/// A remark, which begins with a comma, about the snapshots that go with a volume; empty if it has none.
pub(crate) async fn with_points(cluster: &Cluster, volume: &VolumeRecord) -> String {
    if volume.geometry.store().is_none() {
        return String::new();
    }
    let asked = calls::SnapshotInventory { volume: volume.id };
    let inventory = match volume.primary {
        Some(primary) => cluster.call(primary.node, asked, CALL_TIMEOUT).await.ok(),
        None => None,
    };
    let Some(inventory) = inventory else {
        return ", with any snapshots that it has".into();
    };
    match inventory.points.iter().filter(|listed| listed.point.kind == PointKind::Snapshot).count() {
        0 => String::new(),
        1 => ", with its snapshot".into(),
        count => format!(", with its {count} snapshots"),
    }
}

/// A remark, which begins with a semicolon, about the hosts that are connected to a volume; empty if there is none.
pub(crate) async fn readers(cluster: &Cluster, volume: &VolumeRecord) -> String {
    let Some(primary) = volume.primary else { return String::new() };
    match cluster.call(primary.node, calls::Clients { volume: volume.id }, CALL_TIMEOUT).await {
        Ok(hosts) if !hosts.is_empty() => {
            format!("; this would cut off its readers on {}, such as a backup or a clone", hosts.join(", "))
        }
        _ => String::new(),
    }
}

/// A remark, which begins with a semicolon, about the replicas that their nodes cannot open. Such a node keeps
/// the files unless it can tell whose they are, or a command has placed them. Empty if there is no such replica.
pub(crate) async fn unopened(cluster: &Cluster, volume: &VolumeRecord, nodes: &[NodeId]) -> String {
    let mut keep = Vec::new();
    for &id in nodes.iter().filter(|id| cluster.state().pools.location(volume.id, **id).is_none()) {
        let report = cluster.report_on(id, volume.id, STATUS_CALL_TIMEOUT).await.ok();
        let replica = report.as_ref().and_then(|report| report.of(volume.id));
        if replica.is_some_and(|replica| replica.status.is_none() && replica.failure.is_some()) {
            keep.push(cluster.state().node_label(id));
        }
    }
    if keep.is_empty() {
        return String::new();
    }
    format!(
        "; its files may stay on {}, which could not open them: if so, remove them by hand",
        keep.join(", ")
    )
}

/// Waits until the nodes that answer have removed their replicas, so that the next command finds their paths and disks
/// unused. Returns a remark, which begins with a semicolon, about the nodes that take too long.
pub(crate) async fn wait_gone(cluster: &Cluster, volume: VolumeId, nodes: &[NodeId]) -> String {
    let tries = Tries::within(GONE_TIMEOUT, GONE_INTERVAL);
    let mut late = Vec::new();
    for &id in nodes {
        while let Ok(Some(_)) = cluster.serves(id, volume, 2 * STATUS_CALL_TIMEOUT).await {
            if !tries.again().await {
                late.push(cluster.state().node_label(id));
                break;
            }
        }
    }
    if late.is_empty() {
        String::new()
    } else {
        format!("; its files are still being removed on {}", late.join(", "))
    }
}
