//! Creates a volume: every node inspects the file or disk for its replica, then the first member creates its files,
//! then the cluster commits.
//!
//! The first replica starts the volume. If it is on a block device, the device's content becomes the volume's content,
//! and all other replicas are overwritten with a copy. So if the file or disk of any node holds data, the volume is
//! refused unless the operator named that node. Nothing has been written anywhere at that point. Each node checks again
//! when it creates its replica after the commit, because the disk may have been put to another use, or the node did not
//! answer before.
//!
//! Replicas in pools and on named disks are [reserved](reservation) after the inspection. A logical volume in a pool
//! starts as zeroes, whatever it held.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::client::time_to_create;
use blkrepl_api::events::EventKind;
use blkrepl_api::request::VolumeCreate;
use blkrepl_api::size::bytes;
use blkrepl_api::{Done, Refusal, RefusalKind, SharingWord};
use blkrepl_cluster::pools::{Location, PoolOp};
use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeKind};
use blkrepl_core::types::{
    BLOCK_SIZE_DEFAULT, Geometry, LineageId, Member, NodeId, REGION_SIZE_DEFAULT, REPLICAS_MAX, VolumeId,
};
use blkrepl_disks::files::{self, NewVolume};
use blkrepl_disks::inspect::{self, Inspection};
use blkrepl_disks::orphan_files;
use blkrepl_disks::pool::{LocatedReplica, Provided};
use blkrepl_disks::store::StoreLocation;
use blkrepl_host::random::random_id;
use blkrepl_host::task;
use blkrepl_membership::cluster::asker;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::descriptors;
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::volumes::Opening;

use super::begin::{Begun, Described, begin};
use super::locations::{self, Named};
use super::reservation::{self, Plan};
use super::{placement, room};
use crate::operations::Operations;
use crate::operations::outcome::{done, wait_served, with_service_note};
use crate::operations::pools::{self, POOL_CALL_TIMEOUT};

/// How long a new volume may take until it is served.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to keep trying to tell an unreachable node that a creation was given up.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The outcome of asking a node to inspect the file or disk for its replica.
#[expect(clippy::large_enum_variant, reason = "one for each replica of one creation")]
enum Examination {
    Found(Inspection),
    /// The node runs the first release, which cannot inspect a file or disk.
    Unaware,
    /// The node did not answer, for this reason.
    Away(Refusal),
}

impl From<Result<Inspection, CallError>> for Examination {
    fn from(result: Result<Inspection, CallError>) -> Self {
        match result {
            Ok(findings) => Self::Found(findings),
            Err(CallError::Unanswered(reason)) => Self::Away(reason),
            Err(CallError::Refused(_) | CallError::Unknown(_)) => Self::Unaware,
        }
    }
}

/// Each node's inspection of the file or disk for its replica of a new volume.
struct DiskSurvey<'a> {
    state: &'a ClusterState,
    first: NodeId,
    /// The operator named the first member with `--replicas`.
    is_named: bool,
    overwrite: &'a [NodeId],
    asked: BTreeMap<NodeId, Examination>,
}

pub(crate) async fn create(ops: &Arc<Operations>, wanted: &VolumeCreate) -> Result<Done, Refusal> {
    let paused = ops.reservations.resume(wanted, &ops.state());
    let mut turn = match begin(ops, wanted, paused.is_some()).await? {
        Begun::Turn(turn) => turn,
        Begun::Answer(done) => {
            if done.again
                && let Some(plan) = paused
            {
                ops.reservations.pause(plan);
            }
            return Ok(done);
        }
    };
    let plan = match paused {
        Some(plan) => plan,
        None => plan(ops, wanted, &turn.replicas).await?,
    };
    if wanted.dry_run {
        return Ok(Done::of_cluster(format!("volume {} would be created{}", wanted.volume, plan.remarks)));
    }
    if let Some(zeroed) = reservation::zero_first(ops, &plan).await? {
        let name = &wanted.volume;
        let first = ops.state().node_label(plan.first);
        let text = match zeroed {
            0 => format!("volume {name} waits for LVM on {first}"),
            _ => format!("volume {name} is zeroed on {first}: {} of {}", bytes(zeroed), bytes(wanted.size)),
        };
        ops.reservations.pause(plan);
        turn.pauses = true;
        return Ok(Done::of_cluster(text).going());
    }
    let made = make(ops, plan.new.clone(), plan.first, &plan.described).await;
    if let Err(Refusal { kind: RefusalKind::Overtaken, text }) = &made {
        return Ok(Done::of_cluster(format!("volume {} is tried again: {text}", wanted.volume)).going());
    }
    let is_served = made.map_err(|refusal| match refusal.kind {
        RefusalKind::Uncertain => refusal.reworded(|why| {
            format!("{why}. The volume may still appear in `blkrepl volume list`; if it does not, repeat the command")
        }),
        _ => refusal,
    })?;
    let mut text = format!("volume {} is created{}", wanted.volume, plan.remarks);
    if wanted.spec.options.sharing == Some(SharingWord::Shared) {
        text += &format!("; volume {} is shared: any number of client hosts may write to it", wanted.volume);
    }
    Ok(done(&ops.cluster, plan.new.id, with_service_note(text, is_served)))
}

/// Chooses the locations of a new volume on the nodes `named`, has the nodes inspect them, and reserves the locations.
async fn plan(ops: &Arc<Operations>, wanted: &VolumeCreate, named: &[String]) -> Result<Plan, Refusal> {
    let state = ops.state();
    let (mut first, nodes) = replicas(&state, named)?;
    let overwrite = overwritten(&state, &wanted.overwrite, first, &nodes)?;
    let locations = locations::of_new(&state, wanted, &nodes)?;
    let mut new = NewVolume { locations, ..new_volume(&state, &wanted.volume, wanted.size, nodes)? };
    let mut described = Described::of(ops, wanted, &new).await?;
    if !wanted.dry_run {
        new.known = reservation::supersede(ops, new.file_stem()).await?;
    }
    let examine = |id| calls::Examine { new: Box::new(new.clone()), overwrite: overwrite.contains(&id) };
    let asked = new.replicas.iter().map(|&id| (id, id, examine(id))).collect();
    let mut results = ops.cluster.call_all(asked, examine_timeout(&new)).await;
    results.sort_by_key(|(id, _)| *id);
    for (id, result) in &results {
        let place = locations::named_for(wanted, &state, *id);
        match result {
            Ok(found)
                if asker::current().is_some() && is_configured(found, new.locations.contains_key(id)) =>
            {
                let text = format!(
                    "{} keeps a disk for the name {}; choose another name",
                    state.node_label(*id),
                    new.name
                );
                return Err(RefusalKind::Denied.with(text));
            }
            Ok(found) if found.is_unnamed => locations::check_directory(&state, *id)?,
            Ok(findings) => settle_location(&mut new, &state, *id, place, findings)?,
            Err(CallError::Unanswered(why)) if place.disk.is_some() => return Err(why.clone()),
            Err(_) => {}
        }
    }
    // A volume that is filled starts from no disk, so any node that answers may be its first member.
    if wanted.fill.is_some() && named.is_empty() && overwrite.is_empty() {
        let answering = results.iter().filter(|(_, result)| result.is_ok()).map(|(id, _)| *id);
        first = answering.min_by_key(|id| (*id != first, !state.does_full_part(*id))).unwrap_or(first);
    }
    let tight = results.iter().find(|(_, result)| result.as_ref().is_ok_and(|found| found.is_tight));
    let sums = described.fit(&state, &wanted.volume, tight.map(|(id, _)| *id));
    let asked = results.into_iter().map(|(id, result)| (id, Examination::from(result))).collect();
    let is_named = !wanted.replicas.is_empty();
    let survey = DiskSurvey { state: &state, first, is_named, overwrite: &overwrite, asked };
    survey.judge()?;
    let has_content =
        matches!(survey.asked.get(&first), Some(Examination::Found(found)) if found.content.is_some());
    if has_content && wanted.blank {
        return Err(Refusal::invalid(
            "the volume would start from a disk that holds data; leave --blank out",
        ));
    }
    if has_content || wanted.fill.is_some() {
        super::spec::check_not_offered(&state, &wanted.volume, &wanted.spec)?;
    }
    claim_room(ops, wanted, &new, &survey).await?;
    let home = new.home.as_ref().map_or_else(String::new, |home| {
        format!(". Another volume had this name, so the files and the section in node.toml are named {home}")
    });
    let chosen = wanted.copies.map_or_else(String::new, |_| format!(" on {}", named.join(" and ")));
    let short = wanted.copies.filter(|copies| usize::from(*copies) > named.len()).map_or_else(
        String::new,
        |copies| {
            format!(
                ". It has only {} of its {copies} copies, until more data nodes can take one",
                named.len()
            )
        },
    );
    let surprises = placement::surprises(&state, wanted, &new);
    let remarks = format!("{chosen}{short}{surprises}{}{sums}{home}", survey.remarks());
    let _hold = if wanted.dry_run { None } else { reservation::reserve(ops, &mut new).await? };
    Ok(Plan { wanted: wanted.clone(), described, new, first, remarks, _hold })
}

/// True if the node's config names the place of the replica, which may hold data.
fn is_configured(found: &Inspection, has_location: bool) -> bool {
    found.configured.is_some() || !has_location && !found.is_unnamed && found.refusal.is_none()
}

/// Claims room on all nodes, or on none.
async fn claim_room(
    ops: &Operations,
    wanted: &VolumeCreate,
    new: &NewVolume,
    survey: &DiskSurvey<'_>,
) -> Result<(), Refusal> {
    let mut nodes = Vec::new();
    let mut claimed = Ok(());
    for (&node, asked) in &survey.asked {
        let location = new.locations.get(&node);
        if claimed.is_ok()
            && matches!(asked, Examination::Found(found) if location.is_some() || found.is_unnamed)
        {
            claimed = room::claim(
                &ops.cluster,
                node,
                &new.name,
                location,
                wanted.size,
                wanted.fill_bytes.unwrap_or(0),
            )
            .await;
            nodes.push(node);
        }
    }
    if claimed.is_err() || wanted.dry_run {
        room::release(&ops.cluster, &nodes, &new.name).await;
    }
    claimed
}

/// How long a node may take to inspect the place for its replica.
pub(crate) fn examine_timeout(new: &NewVolume) -> Duration {
    if new.locations.values().any(Location::is_lvm) { POOL_CALL_TIMEOUT } else { CALL_TIMEOUT }
}

/// Drops the location on a node whose node.toml names a place for the replica. Fails if the operator has named that
/// location.
pub(crate) fn settle_location(
    new: &mut NewVolume,
    state: &ClusterState,
    node: NodeId,
    place: Named<'_>,
    findings: &Inspection,
) -> Result<(), Refusal> {
    let Some(configured) = &findings.configured else { return Ok(()) };
    if place.is_named() {
        return Err(Refusal::invalid(format!(
            "{}: node.toml puts {} on {}. Leave --pool and --disk out, or remove `data` from that section",
            state.node_label(node),
            new.file_stem(),
            configured.display()
        )));
    }
    new.locations.remove(&node);
    Ok(())
}

pub(crate) fn new_volume(
    state: &ClusterState,
    name: &str,
    size: u64,
    replicas: Vec<NodeId>,
) -> Result<NewVolume, Refusal> {
    let geometry = Geometry::new(size, BLOCK_SIZE_DEFAULT, REGION_SIZE_DEFAULT);
    let geometry = geometry.map_err(|e| Refusal::invalid(e.to_string()))?;
    let id = VolumeId(random_id().map_err(Refusal::failed)?);
    let lineage = LineageId(random_id().map_err(Refusal::failed)?);
    let home = state.new_home(name);
    let name = name.to_string();
    let locations = BTreeMap::new();
    Ok(NewVolume { id, name, geometry, replicas, lineage, adopted: false, home, locations, known: None })
}

/// Creates the first member's files, commits the volume, and returns whether it is served in time. After
/// [`RefusalKind::Uncertain`] the volume may still be committed. After any other refusal it never will be.
pub(super) async fn make(
    ops: &Arc<Operations>,
    new: NewVolume,
    first: NodeId,
    described: &Described,
) -> Result<bool, Refusal> {
    let state = ops.state();
    let extra = time_to_create(new.geometry.size());
    let limit = examine_timeout(&new) + extra;
    let prepared = ops.cluster.call(first, calls::Prepare { new: Box::new(new.clone()) }, limit).await;
    let first = prepared.map_err(|error| match error {
        CallError::Unanswered(refusal) => {
            discard_later(ops, first, &new);
            refusal
        }
        refused => Refusal::from(refused).reworded(|why| format!("{}: {why}", state.node_label(first))),
    })?;
    ops.cluster.wait_registered(first).await;
    let id = new.id;
    let name = new.name.clone();
    let geometry = new.geometry;
    if let Err(refusal) = commit(ops, id, described.commit(&new, first)).await {
        // If the outcome is uncertain, the files stay, because the volume may still appear.
        if refusal.kind != RefusalKind::Uncertain {
            let undone = ops
                .cluster
                .call(first.node, calls::Discard { new: Box::new(new.clone()) }, CALL_TIMEOUT)
                .await;
            tracing::debug!("files of the refused volume: {undone:?}");
            if undone.is_err_and(|error| error.is_unanswered()) {
                discard_later(ops, first.node, &new);
            }
        }
        return Err(refusal);
    }
    let is_served = wait_served(&ops.cluster, id, CREATE_TIMEOUT + extra).await;
    let text = format!("volume of {} bytes created", geometry.size());
    ops.events.record(Some(&name), NewEvent::new(EventKind::Created, text));
    Ok(is_served)
}

/// Commits a volume. If no leader has answered in time, the next leader decides: giving the creation up has no effect
/// on a volume that exists.
async fn commit(ops: &Operations, volume: VolumeId, parts: Vec<ClusterOp>) -> Result<(), Refusal> {
    let Err(refusal) = ops.cluster.submit_together(parts).await else { return Ok(()) };
    let is_open = refusal.kind == RefusalKind::Uncertain && ops.state().level >= Level::SPECS;
    let decide = async {
        let index = pools::submit(&ops.cluster, PoolOp::Abandon { volume }).await?;
        pools::catch_up(&ops.cluster, Some(index)).await
    };
    if !is_open || decide.await.is_err() {
        return Err(refusal);
    }
    let overtaken = || RefusalKind::Overtaken.with("the leader has changed, and the volume was not created");
    ops.state().volumes.contains_key(&volume).then_some(()).ok_or_else(overtaken)
}

/// Keeps telling an unreachable node, in the background, to remove any files that it has created or is still creating.
fn discard_later(ops: &Arc<Operations>, on: NodeId, new: &NewVolume) {
    let ops = Arc::clone(ops);
    let discard = calls::Discard { new: Box::new(new.clone()) };
    task::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
        while ops
            .cluster
            .call(on, discard.clone(), CALL_TIMEOUT)
            .await
            .is_err_and(|error| error.is_unanswered())
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }));
}

/// Resolves the nodes `named`, by default all data nodes. Returns the first member, and all nodes in ascending order of
/// id.
pub(crate) fn replicas(state: &ClusterState, named: &[String]) -> Result<(NodeId, Vec<NodeId>), Refusal> {
    let mut nodes = named.iter().map(|name| find_node(state, name)).collect::<Result<Vec<_>, _>>()?;
    if nodes.is_empty() {
        nodes = state.nodes.values().filter(|n| n.kind == NodeKind::Data).map(|n| n.id).collect();
        nodes.retain(|node| state.check_open(*node, None).is_ok() && !state.pools.given_up.contains(node));
        nodes.sort_by_key(|node| !state.does_full_part(*node));
    }
    nodes.iter().try_for_each(|node| state.check_open(*node, None))?;
    let first =
        *nodes.first().ok_or_else(|| Refusal::failed("there is no data node that may get a replica"))?;
    nodes.sort_unstable();
    if let Some(twice) = nodes.windows(2).find(|pair| pair[0] == pair[1]) {
        let name = state.node_label(twice[0]);
        return Err(Refusal::invalid(format!(
            "{name} is named twice, but holds only one replica; name another node"
        )));
    }
    if let Some(witness) =
        nodes.iter().filter_map(|n| state.nodes.get(n)).find(|n| n.kind == NodeKind::Witness)
    {
        let text = format!("{} is a witness and stores no blocks; name data nodes", witness.name);
        return Err(Refusal::invalid(text));
    }
    if nodes.len() > REPLICAS_MAX {
        let count = nodes.len();
        return Err(Refusal::invalid(format!(
            "the volume would have {count} replicas, and at most {REPLICAS_MAX} are possible; name its nodes with \
             --replicas, two or three as a rule"
        )));
    }
    Ok((first, nodes))
}

/// Resolves and checks the nodes `named`, on which the operator allows existing content to be overwritten.
pub(crate) fn overwritten(
    state: &ClusterState,
    named: &[String],
    first: NodeId,
    nodes: &[NodeId],
) -> Result<Vec<NodeId>, Refusal> {
    let overwrite = named.iter().map(|name| find_node(state, name)).collect::<Result<Vec<_>, _>>()?;
    if let Some(stranger) = overwrite.iter().find(|node| !nodes.contains(node)) {
        let name = state.node_label(*stranger);
        let text = format!("{name} gets no replica, so there is nothing to overwrite; see --replicas");
        return Err(Refusal::invalid(text));
    }
    if overwrite.contains(&first) {
        let name = state.node_label(first);
        return Err(Refusal::invalid(format!(
            "{name} is the first replica: its content is copied to the others, and never overwritten. Leave {name} \
             out of --overwrite. If the volume is to start empty, clear its disk with `wipefs --all`"
        )));
    }
    Ok(overwrite)
}

impl DiskSurvey<'_> {
    fn name(&self, node: NodeId) -> String {
        self.state.node_label(node)
    }

    /// Fails if the volume cannot be created, or would destroy content that the operator has not given up. Names all
    /// reasons.
    fn judge(&self) -> Result<(), Refusal> {
        let mut reasons: Vec<Refusal> = Vec::new();
        let mut give_up = Vec::new();
        let mut start_from = false;
        let on_disks =
            self.asked.values().any(|a| matches!(a, Examination::Found(Inspection { device: Some(_), .. })));
        for (&node, asked) in &self.asked {
            let name = self.name(node);
            let named = self.overwrite.contains(&node);
            match asked {
                Examination::Found(Inspection { refusal: Some(refusal), .. }) => {
                    reasons.push(Refusal::failed(format!("{name}: {refusal}")));
                }
                Examination::Found(Inspection { drbd: Some(_), device: Some(disk), .. })
                    if node == self.first =>
                {
                    let disk = disk.display();
                    let text = format!("{name}: {disk} was DRBD's; --adopt {name}:{disk} takes it over");
                    reasons.push(RefusalKind::InUse.with(text));
                }
                Examination::Found(Inspection { content: Some(content), device, .. })
                    if node == self.first =>
                {
                    if device.is_none() {
                        reasons.push(RefusalKind::InUse.with(format!(
                            "{name}: {content}; move it away, or choose another path in node.toml"
                        )));
                    } else if !self.is_named {
                        let text = format!("{name}: {content}, and the volume would start from that");
                        reasons.push(RefusalKind::InUse.with(text));
                        start_from = true;
                    }
                }
                Examination::Found(Inspection { content: Some(content), .. }) if !named => {
                    reasons.push(RefusalKind::InUse.with(format!(
                        "{name}: {content}, and would be overwritten with what {} holds",
                        self.name(self.first)
                    )));
                    give_up.push(name);
                }
                // The first release never overwrites a file, but cannot say whether it has a file or a disk. Assume
                // that it has what the other nodes have.
                Examination::Unaware if !named && node != self.first && on_disks => {
                    reasons.push(RefusalKind::Unsupported.with(format!(
                        "{name} runs an earlier release, which would overwrite a disk without a check of its content; \
                         upgrade it first"
                    )));
                    give_up.push(name);
                }
                Examination::Away(reason) if named || node == self.first => reasons.push(reason.clone()),
                Examination::Found(_) | Examination::Unaware | Examination::Away(_) => {}
            }
        }
        let Some(Refusal { kind, text }) = Refusal::of_all(&reasons) else { return Ok(()) };
        let mut text = format!("{text}. Nothing was changed");
        if !give_up.is_empty() {
            text += &format!(". To give up what is there, add --overwrite {}", give_up.join(","));
        }
        if start_from || !give_up.is_empty() {
            text += ". To start the volume from what a disk holds, name its node first in --replicas";
        }
        if matches!(self.asked.get(&self.first), Some(Examination::Away(_))) && self.asked.len() > 1 {
            text += ". To begin without that node, name another one first in --replicas";
        }
        Err(kind.with(text))
    }

    /// What the operator should know about a new volume: which node's content it has, where space may run out, and
    /// which nodes did not answer. Begins with a full stop, unless it is empty.
    fn remarks(&self) -> String {
        let mut text = String::new();
        if let Some(Examination::Found(Inspection { device: Some(device), content, .. })) =
            self.asked.get(&self.first)
        {
            let others = self.asked.keys().filter(|node| **node != self.first).map(|node| self.name(*node));
            let others = others.collect::<Vec<_>>().join(" and ");
            text += &format!(". Its content is that of {} on {}", device.display(), self.name(self.first));
            if !others.is_empty() {
                text += &format!(", copied to {others}");
            }
            if let Some(content) = content {
                text += &format!(": {content}");
            }
        }
        for (&node, asked) in &self.asked {
            let name = self.name(node);
            match asked {
                Examination::Found(Inspection { warning: Some(warning), .. }) => {
                    text += &format!(". {name}: {warning}")
                }
                Examination::Away(reason) => {
                    text += &format!(
                        ". {reason}. It creates its replica when it is back, unless other data is in the way"
                    );
                }
                Examination::Found(_) | Examination::Unaware => {}
            }
        }
        text
    }
}

/// Inspects the file or disk that a new replica would use on this node.
async fn examine(ops: &Arc<Operations>, new: NewVolume, overwrite: bool) -> Inspection {
    let refused = |why: &str| Inspection { refusal: Some(why.to_string()), ..Inspection::default() };
    if let Err(why) = pools::catch_up(&ops.cluster, new.known).await {
        return refused(&why.text);
    }
    if let Err(why) =
        ops.volumes.descriptors.check_new(descriptors::of_replica(&new.geometry, new.replicas.len(), true))
    {
        return refused(&why.to_string());
    }
    ops.volumes.clear_home(new.file_stem()).await;
    let me = ops.cluster.me();
    let state = ops.state();
    let located = LocatedReplica::of_new(&new, me.node);
    if let Some(why) = located.as_ref().and_then(|located| located.location.check().err()) {
        return refused(&why.to_string());
    }
    let configured = located.as_ref().and_then(|located| located.overruled_by(&ops.config)).map(Into::into);
    let located = if configured.is_none() { located } else { None };
    let Some(cluster) = state.cluster else { return refused("the cluster is not formed yet") };
    if let Some(home) = new.home.as_ref().filter(|home| !overwrite && ops.config.volumes.contains_key(*home))
    {
        return refused(&format!(
            "another volume had the name {}, so this one gets the files and the section of node.toml that are called \
             {home}, and there is such a section. If it is for this volume, add `--overwrite {}`; else choose another \
             name",
            new.name, ops.config.name
        ));
    }
    let place = new.place(&ops.config);
    let neighbours = ops.volumes.neighbours(new.file_stem());
    let id = new.id;
    let section = ops.config.volumes.get(new.file_stem());
    let is_unnamed = located.is_none() && section.is_none_or(|paths| paths.data.is_none());
    let pool = located.as_ref().and_then(|located| located.location.pool());
    let overbooks = pool.and_then(|pool| placement::overbooking(ops, &state, pool, new.geometry.size()));
    let at_location =
        located.map(|located| (located.place(&ops.config).called(&ops.config, &new.name), located));
    let looking = task::spawn_blocking(move || {
        let removed = orphan_files::remove(&place, cluster, me.node, &state);
        tracing::debug!(volume = %new.name, ?removed, "files of an earlier creation");
        let mut findings = match &at_location {
            Some((place, located)) => located.examine(place, &new, &neighbours),
            None => {
                inspect::examine(&place, &new.geometry, new.replicas.len().saturating_sub(1), &neighbours)
            }
        };
        findings.warning = findings.warning.or(overbooks);
        if findings.refusal.is_none()
            && !overwrite
            && let Some((step, earlier)) = orphan_files::next_step(&place, cluster, me, &state)
        {
            findings.refusal = Some(step);
            findings.earlier = earlier;
        }
        if let Some(store) = new.geometry.store()
            && findings.refusal.is_none()
        {
            let (place, located) =
                at_location.map_or((place, None), |(place, located)| (place, Some(located)));
            let at = StoreLocation::new(place, located, neighbours);
            let fits = at.check_free().and_then(|()| at.room(new.geometry.size())?.check(store.size));
            findings.refusal = fits.err().map(|why| why.to_string());
        }
        findings
    });
    let Ok(findings) = looking.await else { return refused("looking at its place panicked; see the log") };
    if overwrite && findings.refusal.is_none() {
        ops.volumes.give_up_content(id);
    }
    Inspection { is_unnamed: is_unnamed && findings.device.is_none(), configured, ..findings }
}

/// Makes the files of the first member.
async fn prepare(ops: &Arc<Operations>, new: NewVolume) -> Result<Member, Refusal> {
    let me = ops.cluster.me();
    let state = ops.state();
    let cluster = state.cluster.ok_or_else(|| Refusal::failed("the cluster is not formed yet"))?;
    let neighbours = ops.volumes.neighbours(new.file_stem());
    let os_boot = ops.volumes.os_boot;
    let here = Arc::clone(ops);
    let asked = new.clone();
    let make = move || {
        let place = new.place(&here.config);
        inspect::check_free(&place, &neighbours)?;
        if orphan_files::remove(&place, cluster, me.node, &state)? {
            tracing::info!(volume = %new.name, "removed the files of a creation that an earlier run did not end");
        }
        files::create_first(&place, &new, cluster, me, os_boot)?;
        // The caller may have timed out and sent its discard before these files existed.
        here.volumes.creations.check_wanted(new.id, &new.name).map_err(|why| {
            let removed = files::remove_first(&place, &new, me.node);
            tracing::info!(volume = %new.name, ?removed, "the files came too late");
            files::FilesError::Unfit(why.text)
        })
    };
    match asked.locations.get(&me.node) {
        None => task::spawn_blocking(make)
            .await
            .map_err(|e| Refusal::failed(format!("making the files panicked: {e}")))??,
        Some(location) => {
            pools::catch_up(&ops.cluster, asked.known).await?;
            if location.is_lvm() && ops.volumes.zero_first(&asked)?.is_some() {
                return Err(Refusal::failed(
                    "it has restarted since it zeroed the logical volume; repeat the command",
                ));
            }
            let step = move |_, provided| match provided {
                Provided::Unwritten => {
                    Err(files::FilesError::Unfit("its logical volume was removed meanwhile".into()))
                }
                _ => make(),
            };
            ops.volumes.with_first(&asked, step).await?;
        }
    }
    Ok(me)
}

/// Removes the files that [`prepare`] created.
async fn discard(ops: &Arc<Operations>, new: NewVolume) -> Result<(), Refusal> {
    if ops.state().volumes.contains_key(&new.id) {
        return Err(Refusal::failed("the volume was created after all; its files stay"));
    }
    ops.volumes.creations.undo(new.id);
    let place = new.place(&ops.config);
    let me = ops.config.id;
    let home = new.file_stem().to_owned();
    let removed = task::spawn_blocking(move || files::remove_first(&place, &new, me));
    let removed = removed.await.map_err(|e| Refusal::failed(format!("removing the files panicked: {e}")))?;
    // Another volume may have been created under this name meanwhile, and have failed to open because of these files.
    ops.volumes.open_again(&home, Opening::AsFound).await;
    Ok(removed?)
}

impl Handler<calls::Examine> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Examine) -> Result<Inspection, Refusal> {
        let mut findings = examine(self, (*call.new).clone(), call.overwrite).await;
        if let Some(volume) = findings.earlier
            && self.state().level >= Level::SPECS
        {
            // The node that led that creation has ended. Once the cluster has given it up, its files are removed.
            let known = Some(pools::submit(&self.cluster, PoolOp::Abandon { volume }).await?);
            findings = examine(self, NewVolume { known, ..(*call.new).clone() }, call.overwrite).await;
        }
        Ok(self.reservations.sums.claim(&call.new, findings))
    }
}

impl Handler<calls::Prepare> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Prepare) -> Result<Member, Refusal> {
        prepare(self, *call.new).await
    }
}

impl Handler<calls::Discard> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::Discard) -> Result<(), Refusal> {
        discard(self, *call.new).await
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::{DatabaseId, NodeAddrs, NodeRecord};

    use super::*;

    #[test]
    fn more_data_nodes_than_a_volume_can_have_are_refused_before_any_is_asked() {
        let of = |count: u64| {
            let node = |id: NodeId| {
                let name = format!("n{}", id.0);
                let kind = NodeKind::Data;
                let addrs = NodeAddrs::default();
                (
                    id,
                    NodeRecord {
                        id,
                        name,
                        kind,
                        addrs,
                        database: DatabaseId(1),
                        incarnation: None,
                        os_boot: 0,
                    },
                )
            };
            let state = ClusterState {
                nodes: (1..=count).map(NodeId).map(node).collect(),
                ..ClusterState::default()
            };
            replicas(&state, &[]).map(|(_, nodes)| nodes.len()).map_err(|refusal| refusal.kind)
        };
        assert_eq!([of(8), of(9)], [Ok(8), Err(RefusalKind::Invalid)]);
    }

    #[test]
    fn a_node_that_does_not_look_has_to_be_named_where_others_have_disks() {
        let state = ClusterState::default();
        let first = NodeId(1);
        let old = NodeId(2);
        let judge = |device: Option<&str>, overwrite: &[NodeId]| {
            let found = Inspection { device: device.map(Into::into), ..Inspection::default() };
            let asked = [(first, Examination::Found(found)), (old, Examination::Unaware)].into();
            DiskSurvey { state: &state, first, is_named: true, overwrite, asked }.judge()
        };
        assert_eq!(judge(None, &[]), Ok(()));
        let Refusal { kind, text } = judge(Some("/dev/sdb"), &[]).unwrap_err();
        assert_eq!(kind, RefusalKind::Unsupported);
        assert!(text.contains("earlier release") && text.contains("--overwrite"), "{text}");
        assert_eq!(judge(Some("/dev/sdb"), &[old]), Ok(()));
    }
}
