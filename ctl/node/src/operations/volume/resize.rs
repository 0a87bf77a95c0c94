//! Grows a volume: every node checks for space, then all replicas prepare the new space, then the cluster commits
//! [R25].
//!
//! Nothing is changed until all nodes that answer have the space. A replica keeps serving the old size while it
//! prepares. The prepared space stays unused until the commit, so the command may be interrupted and repeated at any
//! point.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::request::VolumeResize;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::PointId;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::pools::Location;
use blkrepl_cluster::{ClusterOp, Level, Prepared, VolumeRecord};
use blkrepl_core::meta::{Area, GrowthWrites as MetaGrowth, SUPERBLOCKS_END, sums_file_len};
use blkrepl_core::types::{Epoch, Geometry, Growth, NodeId, ReplicaSlot, VolumeId};
use blkrepl_disks::drbd;
use blkrepl_disks::files::{self, Place};
use blkrepl_disks::inspect::{self, Neighbours};
use blkrepl_disks::pool::LocatedReplica;
use blkrepl_host::task;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::calls::payload::{Growing, Obstacle, ResizeStep};
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::{check_level, check_open, find_volume};
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::NewEvent;

use super::snapshot_space;
use crate::operations::Operations;
use crate::operations::outcome::{CHANGE_TIMEOUT, done, not_shown};
use crate::operations::poll::Tries;
use crate::operations::pools::{self, POOL_CALL_TIMEOUT};

/// How long one request waits for replicas to get ready. The caller then repeats the request.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the replicas are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Each node's answer to one step of a resize, or the error of the call.
struct Answers<'a> {
    record: &'a VolumeRecord,
    names: BTreeMap<NodeId, String>,
    answers: BTreeMap<NodeId, Result<Growing, Refusal>>,
}

/// `volume resize`.
pub(crate) async fn resize(ops: &Arc<Operations>, request: &VolumeResize) -> Result<Done, Refusal> {
    let VolumeResize { volume: ref name, size, unfinished } = *request;
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let standby = state.mirror_of(record.id).filter(|(_, mirror)| mirror.role.is_standby());
    if let Some((mirror, _)) = standby
        && size != record.geometry.size()
    {
        return Err(RefusalKind::InUse.with(format!(
            "this site is the standby of mirror {mirror}; resize the volume at the source, and this copy follows"
        )));
    }
    if size != record.geometry.size() {
        check_open(&state, record)?;
    }
    advance(ops, name, size, unfinished).await
}

/// Takes the next step toward a volume of `size` bytes. Only the command of an `unfinished` fill enlarges its volume.
pub(crate) async fn advance(
    ops: &Arc<Operations>,
    name: &str,
    size: u64,
    unfinished: Option<PointId>,
) -> Result<Done, Refusal> {
    let state = ops.state();
    let record = find_volume(&state, name)?;
    let id = record.id;
    let old = record.geometry.size();
    check_level(&state, Level::REPLACING, "grow a volume")?;
    record.geometry.of_size(size).map_err(|error| Refusal::invalid(error.to_string()))?;
    if size < old {
        return Err(Refusal::invalid(format!(
            "volume {name} has {old} bytes ({}), and a volume only grows. For a smaller one create another volume, and \
             copy the files",
            bytes(old)
        )));
    }
    if size == old {
        ops.cluster.check_current().await?;
        return Ok(resized(&ops.cluster, id, size, format!("volume {name} has {size} bytes already")));
    }
    if record.unfinished().map(|fill| fill.source) != unfinished {
        record.check_finished()?;
    }
    ops.cluster.check_quorum().await?;
    super::room::claim_for(&ops.cluster, record, size, 0).await?;
    Answers::gather(&ops.cluster, record, size, ResizeStep::Look).await.judge(ResizeStep::Look)?;
    let grown = grow_all(ops, id, name, size, old).await;
    if grown.as_ref().is_err_and(|refusal| refusal.kind != RefusalKind::Uncertain) {
        // Tell the replicas to give up, or they would keep preparing space that is no longer wanted.
        let _as_far_as_they_answer = Answers::gather(&ops.cluster, record, old, ResizeStep::GiveUp).await;
    }
    grown
}

/// Has all replicas prepare the new space, and then commits the new size.
async fn grow_all(
    ops: &Arc<Operations>,
    id: VolumeId,
    name: &str,
    size: u64,
    old: u64,
) -> Result<Done, Refusal> {
    let gone = || RefusalKind::NotFound.with(format!("volume {name} was deleted meanwhile"));
    let tries = Tries::within(READY_TIMEOUT, POLL_INTERVAL);
    let mut task = ResizeStep::Begin;
    let remarks = loop {
        let state = ops.state();
        // Look the volume up by id: it may be renamed meanwhile, and another volume may get its name.
        let record = state.volumes.get(&id).ok_or_else(gone)?;
        if record.geometry.size() >= size {
            break String::new();
        }
        let asked = Answers::gather(&ops.cluster, record, size, task).await;
        asked.judge(task)?;
        task = ResizeStep::GoOn;
        if let Some(left) = asked.left(size) {
            if !tries.again().await {
                let text = format!("volume {name} is getting ready for {}: {left}", bytes(size));
                return Ok(resized(&ops.cluster, id, record.geometry.size(), text).going());
            }
            continue;
        }
        let op =
            ClusterOp::Resize { volume: id, expected_epoch: record.epoch, size, prepared: asked.prepared() };
        match ops.cluster.submit(op).await {
            Ok(_) => break asked.remarks(),
            // Try again: most likely the in-sync set has changed meanwhile.
            Err(refusal) if refusal.kind != RefusalKind::Uncertain && tries.again().await => {}
            Err(refusal) => return Err(refusal),
        }
    };
    if !ops.cluster.wait_for(id, CHANGE_TIMEOUT, |v| v.geometry.size() >= size).await {
        return Err(not_shown(name, "the new size"));
    }
    wait_new_size(&ops.cluster, id, size).await;
    let state = ops.state();
    let located: Vec<NodeId> =
        state.nodes.keys().copied().filter(|node| state.pools.location(id, *node).is_some()).collect();
    // So that `status` shows the room that is left. The command does not wait for that.
    let measuring = Arc::clone(ops);
    task::spawn(async move { pools::measure(&measuring, &located, state.applied).await });
    // Read the size again: a concurrent resize may have made the volume larger still.
    let geometry = ops.state().volumes.get(&id).ok_or_else(gone)?.geometry;
    let size = geometry.size();
    let remarks = remarks + &snapshot_space::remark_if_small(name, &geometry);
    let text = format!(
        "volume {name} has {} now (before: {}). Devices of `blkrepl map` grow within seconds, but a ublk device on \
         Linux before 6.16 has to be unmapped and mapped again. Other clients see the new size when they connect \
         again{remarks}",
        bytes(size),
        if bytes(old) == bytes(size) { format!("{} less", bytes(size.abs_diff(old))) } else { bytes(old) }
    );
    ops.events.record(Some(name), NewEvent::new(EventKind::Resized, text.clone()));
    Ok(resized(&ops.cluster, id, size, text))
}

fn resized(cluster: &Cluster, id: VolumeId, size: u64, text: String) -> Done {
    Done { size: Some(size), ..done(cluster, id, text) }
}

/// Waits until the primary tells its clients of the new size.
async fn wait_new_size(cluster: &Cluster, id: VolumeId, size: u64) {
    let tries = Tries::within(CALL_TIMEOUT, POLL_INTERVAL);
    loop {
        let Some(primary) = cluster.state().volumes.get(&id).and_then(|v| v.primary) else { return };
        let grow = calls::Grow { volume: id, size, task: ResizeStep::Look };
        let growth =
            cluster.call(primary.node, grow, CALL_TIMEOUT).await.ok().and_then(|answer| answer.growth);
        if growth.is_some_and(|growth| growth.size >= size) || !tries.again().await {
            return;
        }
    }
}

impl<'a> Answers<'a> {
    /// Has all nodes with a replica take a step.
    async fn gather(cluster: &Arc<Cluster>, record: &'a VolumeRecord, size: u64, task: ResizeStep) -> Self {
        let state = cluster.state();
        let volume = record.id;
        let names = record.replicas.iter().map(|r| (r.node, state.node_label(r.node))).collect();
        let asked =
            record.replicas.iter().map(|r| (r.node, r.node, calls::Grow { volume, size, task })).collect();
        let mut answers = BTreeMap::new();
        let limit = if state.pools.locations(volume).any(Location::is_lvm) {
            POOL_CALL_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        for (id, result) in cluster.call_all(asked, limit).await {
            answers.insert(id, result.map(|growing| *growing).map_err(Refusal::from));
        }
        Self { record, names, answers }
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.record.member(node).is_some()
    }

    /// Fails, with all reasons, if a replica lacks disk space, or if a member cannot grow or does not answer. A
    /// replica's recorded failure counts only at the step `GoOn`: at other steps it stems from an earlier attempt.
    fn judge(&self, task: ResizeStep) -> Result<(), Refusal> {
        let mut reasons = Vec::new();
        for (node, answer) in &self.answers {
            let name = &self.names[node];
            match answer {
                Ok(Growing { obstacle: Some(Obstacle::Room(why)), .. }) => reasons.push(format!("{name}: {why}")),
                Ok(Growing { obstacle: Some(Obstacle::State(why)), .. }) if self.is_member(*node) => {
                    reasons.push(format!("{name}: {why}"));
                }
                Ok(Growing { growth: Some(Growth { failure: Some(why), .. }), .. }) if task == ResizeStep::GoOn => {
                    reasons.push(format!("{name}: {why}; its log says more"));
                }
                Ok(Growing { growth: None, .. }) if self.is_member(*node) => reasons.push(format!(
                    "{name}: its replica is in sync by the committed state and does not run; see `blkrepl status`"
                )),
                Err(why) if self.is_member(*node) => reasons.push(format!(
                    "{why}, and it is in sync: wait until it answers, or is taken out of the in-sync set"
                )),
                _ => {}
            }
        }
        if reasons.is_empty() {
            return Ok(());
        }
        Err(Refusal::failed(format!("{}. Volume {} keeps its size", reasons.join("; "), self.record.name)))
    }

    fn growths(&self) -> impl Iterator<Item = (NodeId, &Growing, &Growth)> {
        let running = |(node, answer): (&NodeId, _)| {
            let growing: &Growing = Result::as_ref(answer).ok()?;
            Some((*node, growing, growing.growth.as_ref()?))
        };
        self.answers.iter().filter_map(running)
    }

    /// Names the nodes that are still preparing, with their progress; `None` if there are none.
    fn left(&self, size: u64) -> Option<String> {
        let comes = |growing: &Growing| growing.obstacle.is_none();
        let left = self.growths().filter(|(_, growing, growth)| growth.ready < size && comes(growing));
        let left: Vec<String> = left
            .map(|(node, _, g)| format!("{} has {} of {}", self.names[&node], bytes(g.done), bytes(g.total)))
            .collect();
        (!left.is_empty()).then(|| left.join(", "))
    }

    fn prepared(&self) -> Vec<Prepared> {
        self.growths().map(|(_, growing, g)| Prepared { member: growing.member, size: g.ready }).collect()
    }

    /// Remarks to append to the success message. The text begins with a full stop, unless it is empty.
    fn remarks(&self) -> String {
        let mut text = String::new();
        for (node, answer) in &self.answers {
            let name = &self.names[node];
            match answer {
                Ok(Growing { obstacle: Some(Obstacle::State(why)), .. }) => {
                    text += &format!(". {name}: {why}; its replica grows once that is mended");
                }
                Ok(Growing { growth: None, .. }) => {
                    text += &format!(". The replica on {name} does not run; it grows when it does");
                }
                Ok(Growing { warning: Some(warning), .. }) => text += &format!(". {name}: {warning}"),
                Err(why) => text += &format!(". {why}; it grows when it is back, if its disk has the room"),
                Ok(_) => {}
            }
        }
        text
    }
}

/// Checks whether this node's replica can grow to `size`, and starts, continues or abandons the preparation as `task`
/// says.
async fn grow(
    ops: &Arc<Operations>,
    volume: VolumeId,
    size: u64,
    task: ResizeStep,
) -> Result<Growing, Refusal> {
    let state = ops.state();
    let record = state
        .volumes
        .get(&volume)
        .ok_or_else(|| Refusal::failed(format!("{} knows no such volume", ops.config.name)))?;
    let to = record.geometry.of_size(size).map_err(Refusal::failed)?;
    let me = ops.config.id;
    let others = record.replicas.iter().filter(|replica| replica.node != me);
    let others: Vec<_> = others.map(|replica| (replica.slot, Epoch(0))).collect();
    let place = ops.volumes.place(record);
    let neighbours = ops.volumes.neighbours(record.file_stem());
    let pooled = ops.volumes.located(&state, volume).filter(|replica| replica.location.is_lvm());
    let looking =
        task::spawn_blocking(move || look(&place, pooled.as_ref(), &to, &others, &neighbours, task));
    let looked =
        looking.await.map_err(|error| Refusal::failed(format!("looking at its disk panicked: {error}")))?;
    let handle = ops.volumes.handle(volume).filter(|handle| !handle.is_stopped());
    let mut growing = Growing { member: ops.cluster.me(), obstacle: None, warning: None, growth: None };
    match looked {
        Ok(warning) => growing.warning = warning,
        Err(obstacle) => growing.obstacle = Some(obstacle),
    }
    let Some(handle) = handle else { return Ok(growing) };
    let begins = match task {
        ResizeStep::Look => false,
        ResizeStep::Begin | ResizeStep::GiveUp => true,
        // Request the growth again, in case a restart of this node has interrupted it, but not if it has failed.
        ResizeStep::GoOn => handle.status().growth.failure.is_none(),
    };
    let needed = task == ResizeStep::GiveUp || handle.status().growth.ready < size;
    if begins && growing.obstacle.is_none() && needed {
        let (reply, begun) = tokio::sync::oneshot::channel();
        handle.begin_grow(size, move |result| {
            // The receiver is gone if the call timed out.
            let _late = reply.send(result);
        });
        let refusal = begun.await.map_or_else(
            |_| Some("its thread has ended".into()),
            |begun| begun.err().map(|why| why.to_string()),
        );
        growing.obstacle = refusal.map(Obstacle::State);
    }
    growing.growth = Some(handle.status().growth.clone());
    Ok(growing)
}

/// Checks the disk on which a replica is to grow, and returns a warning for the operator, if any. A logical volume in a
/// pool is extended, except at the step `Look`.
///
/// # Errors
/// What keeps the replica from growing.
fn look(
    place: &Place,
    pooled: Option<&LocatedReplica>,
    to: &Geometry,
    others: &[(ReplicaSlot, Epoch)],
    neighbours: &Neighbours,
    task: ResizeStep,
) -> Result<Option<String>, Obstacle> {
    let state = |error: &dyn std::error::Error| Obstacle::State(error.to_string());
    let paths = place.paths();
    let superblock = blkrepl_storage::superblock_of(paths).map_err(|error| state(&error))?;
    if superblock.geometry.size() >= to.size() {
        return Ok(None);
    }
    let from = superblock.layout();
    let layout = superblock.layout().grown(to);
    let metadata = MetaGrowth::new(superblock.volume, from, layout, others).byte_len();
    // Skip this check once growing has begun, since its own writes use up the space. Space that an earlier try has
    // allocated counts as available.
    if task != ResizeStep::GoOn {
        let has = std::fs::metadata(&paths.meta).map_or(0, |found| found.blocks() * 512);
        let areas = others.iter().map(|(slot, _)| Area::Dirty(*slot)).chain([Area::Intent]);
        let used: u64 = areas.map(|area| from.area(area).byte_len()).sum();
        let left = metadata.saturating_sub(has.saturating_sub(used + SUPERBLOCKS_END));
        let sums = sums_file_len(to.blocks()) - sums_file_len(superblock.geometry.blocks());
        let left = left + if superblock.sums.is_used() { sums } else { 0 };
        check_free(&paths.meta, left + inspect::ROOM_MIN).map_err(|why| Obstacle::Room(why.text))?;
    }
    let data = blkrepl_storage::data_path_now(&paths.data, &superblock, &inspect::places(neighbours))
        .map_err(|error| state(&error))?;
    if let Some(pooled) =
        pooled.filter(|pooled| inspect::is_same(&pooled.path(), &data) && !pooled.has(to.size()))
    {
        let extended = pooled.extend(to.size(), task == ResizeStep::Look);
        return extended.map(|()| None).map_err(|why| Obstacle::Room(why.to_string()));
    }
    if files::is_block_device(&data) {
        check_device(&data, to.size()).map_err(|why| Obstacle::Room(why.text))?;
        let size = superblock.geometry.size();
        return Ok(drbd::is_outgrown(place.drbd(), superblock.volume, size, to.size()).then(|| {
            format!(
                "the volume takes the place of DRBD's metadata on {}; a way back to DRBD needs a `meta-disk` \
                 elsewhere, or a copy",
                data.display()
            )
        }));
    }
    check_free(&data, inspect::ROOM_MIN).map_err(|why| Obstacle::Room(why.text))?;
    let (dir, free) = inspect::room(&data).map_err(|why| Obstacle::State(why.to_string()))?;
    let taken = std::fs::metadata(&data).map_or(0, |found| found.blocks() * 512);
    let may_need = to.size().saturating_sub(taken);
    Ok((free < may_need).then(|| {
        format!(
            "{} has {} free, and the volume may come to need {} more. Make sure that there is space in time",
            dir.display(),
            bytes(free),
            bytes(may_need)
        )
    }))
}

fn check_free(file: &Path, needed: u64) -> Result<(), Refusal> {
    let (dir, free) = inspect::room(file)?;
    if free >= needed {
        return Ok(());
    }
    let file = file.display();
    let dir = dir.display();
    Err(Refusal::failed(format!(
        "{file} has to grow, and {dir} has {} free, not {}; free some space",
        bytes(free),
        bytes(needed)
    )))
}

fn check_device(device: &Path, needed: u64) -> Result<(), Refusal> {
    let shown = device.display();
    let found = File::open(device).and_then(|mut file| file.seek(SeekFrom::End(0)));
    let found = found.map_err(|error| Refusal::failed(format!("{shown} cannot be measured: {error}")))?;
    if found >= needed {
        return Ok(());
    }
    Err(Refusal::failed(format!(
        "{shown} has {found} bytes, and the volume needs {needed}; enlarge it first (a logical volume with `lvextend`)"
    )))
}

impl Handler<calls::Grow> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Grow) -> Result<Box<Growing>, Refusal> {
        Ok(Box::new(grow(self, call.volume, call.size, call.task).await?))
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::Incarnation;
    use blkrepl_core::types::Member;
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    /// The answers of the nodes n1 and n2 to one step of a resize.
    fn answers(
        record: &VolumeRecord,
        one: Result<Growing, Refusal>,
        two: Result<Growing, Refusal>,
    ) -> Answers<'_> {
        let names = [(NodeId(1), "n1".into()), (NodeId(2), "n2".into())].into();
        Answers { record, names, answers: [(NodeId(1), one), (NodeId(2), two)].into() }
    }

    fn growing(ready: u64) -> Growing {
        let member = Member { node: NodeId(1), incarnation: Incarnation { boot: 1, nonce: 1 } };
        let growth = Growth { size: 5, ready, done: 2048, total: 4096, failure: None };
        Growing { member, obstacle: None, warning: None, growth: Some(growth) }
    }

    #[test]
    fn every_member_has_to_have_the_room_and_all_reasons_are_named() {
        let record = record();
        let refused =
            Growing { obstacle: Some(Obstacle::Room("/dev/sdb is too small".into())), ..growing(5) };
        let why = answers(&record, Ok(refused), Err(Refusal::failed("n2 cannot be reached")))
            .judge(ResizeStep::Look)
            .unwrap_err();
        assert!(
            why.to_string().contains("n1: /dev/sdb is too small; n2 cannot be reached, and it is in sync"),
            "{why}"
        );
        assert!(why.to_string().ends_with("Volume vol0 keeps its size"), "{why}");
        let stands_still = Growing { growth: None, ..growing(5) };
        assert!(answers(&record, Ok(growing(5)), Ok(stands_still)).judge(ResizeStep::Look).is_err());
    }

    #[test]
    fn a_failure_counts_against_the_try_that_it_ended() {
        let record = record();
        let failed = || {
            let mut growing = growing(5);
            growing.growth.as_mut().unwrap().failure = Some("no space left".into());
            growing
        };
        let judged = |task| answers(&record, Ok(growing(9)), Ok(failed())).judge(task);
        assert_eq!([judged(ResizeStep::Look), judged(ResizeStep::Begin)], [Ok(()), Ok(())]);
        assert!(judged(ResizeStep::GoOn).unwrap_err().to_string().contains("n2: no space left"));
    }

    #[test]
    fn one_that_is_away_grows_later() {
        let mut record = record();
        record.in_sync.retain(|member| member.node == NodeId(1));
        let asked = answers(&record, Ok(growing(9)), Err(Refusal::failed("n2 did not answer")));
        assert_eq!((asked.judge(ResizeStep::GoOn), asked.left(9)), (Ok(()), None));
        assert_eq!(asked.prepared().iter().map(|p| p.size).collect::<Vec<_>>(), [9]);
        let broken = |obstacle| Growing { obstacle: Some(obstacle), ..growing(5) };
        let failed = broken(Obstacle::State("its disk is gone".into()));
        let asked_failed = answers(&record, Ok(growing(9)), Ok(failed));
        assert_eq!((asked_failed.judge(ResizeStep::Begin), asked_failed.left(9)), (Ok(()), None));
        assert!(asked_failed.remarks().contains("n2: its disk is gone; its replica grows once"));
        let small = broken(Obstacle::Room("/dev/sdb is too small".into()));
        assert!(answers(&record, Ok(growing(9)), Ok(small)).judge(ResizeStep::Look).is_err());
        assert_eq!(
            asked.remarks(),
            ". n2 did not answer; it grows when it is back, if its disk has the room"
        );
    }

    #[test]
    fn who_is_not_ready_is_named_with_what_is_done() {
        let record = record();
        let asked = answers(&record, Ok(growing(9)), Ok(growing(8)));
        assert_eq!(asked.left(9).as_deref(), Some("n2 has 2 KiB of 4 KiB"));
    }

    #[test]
    fn a_disk_that_is_too_small_is_told_with_both_sizes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4096).unwrap();
        assert_eq!(check_device(file.path(), 4096), Ok(()));
        let why = check_device(file.path(), 8192).unwrap_err();
        assert!(
            why.to_string().contains("has 4096 bytes") && why.to_string().contains("needs 8192"),
            "{why}"
        );
        assert!(check_free(file.path(), u64::MAX).unwrap_err().to_string().contains("free some space"));
    }
}
