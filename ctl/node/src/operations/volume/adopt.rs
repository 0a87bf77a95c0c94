//! Adoption: makes an existing file or disk a volume, in place. The volume gets the size and the content of that file
//! or disk.
//!
//! A disk that was DRBD's has a peer, which is made a replica without a copy. The order of the steps keeps DRBD and
//! blkrepl from serving the two disks at once: every node inspects its disk first; sides that differ are reported
//! before one is overwritten; then all nodes take their disks from DRBD; and only then is the volume committed. If the
//! volume is refused, DRBD gets its disks back.

pub(crate) mod disk;
mod hashes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::events::EventKind;
use blkrepl_api::request::{VolumeAdopt, VolumeCreate};
use blkrepl_api::size::bytes;
use blkrepl_api::{Done, NodePath, Refusal, RefusalKind};
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::{BLOCK_SIZE_DEFAULT, NodeId};
use blkrepl_disks::drbd::{Relation, Side};
use blkrepl_disks::files::NewVolume;
use blkrepl_disks::inspect::Inspection;
use blkrepl_membership::cluster::calls::payload::Location;
use blkrepl_membership::cluster::calls::{self, Call};
use blkrepl_membership::cluster::lookup::find_node;
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};
use blkrepl_membership::events::NewEvent;

use super::begin::{Begun, Described, begin};
use super::locations::Named;
use super::{create, reservation, spec};
use crate::operations::Operations;
use crate::operations::outcome::{done, with_service_note};

/// Bytes of two disks that are compared per call. Even a slow disk hashes this much well within the call's timeout.
const SPAN: u64 = 32 << 20;
/// A span is hashed in pieces of this size. Pieces that differ are then compared block by block.
const PIECE: u64 = 1 << 20;
/// Interval between the progress events of a comparison.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The end of the refusal text "... an earlier release, which cannot ...", for a node that lacks the adoption calls.
const ABILITY: &str = "take disks over";

/// The parameters of an adoption, resolved before any disk is changed.
struct AdoptionPlan<'a> {
    ops: &'a Arc<Operations>,
    state: Arc<ClusterState>,
    new: NewVolume,
    first: NodeId,
    places: BTreeMap<NodeId, PathBuf>,
    overwrite: Vec<NodeId>,
    /// The operator said which nodes get a replica.
    is_named: bool,
}

pub(crate) async fn create(ops: &Arc<Operations>, request: &VolumeAdopt) -> Result<Done, Refusal> {
    let VolumeAdopt { adopt, new: wanted } = request;
    if wanted.copies.is_some() || wanted.fill.is_some() {
        return Err(Refusal::invalid(
            "an adopted volume has its content, and its nodes are named with --replicas",
        ));
    }
    if wanted.dry_run {
        return Err(Refusal::invalid("an adoption has no dry run"));
    }
    let disks = wanted.disks.iter().chain([adopt]).cloned().collect();
    let _turn = match begin(ops, &VolumeCreate { disks, ..wanted.clone() }, false).await? {
        Begun::Turn(turn) => turn,
        Begun::Answer(done) if done.again => {
            return Err(RefusalKind::Overtaken.with(done.text + "; repeat the command"));
        }
        Begun::Answer(done) => return Ok(done),
    };
    let state = ops.state();
    let name = &wanted.volume;
    if wanted.blank || wanted.from.is_some() {
        return Err(Refusal::invalid("an adopted disk keeps its content; leave --blank and --from out"));
    }
    spec::check_not_offered(&state, name, &wanted.spec)?;
    let first = find_node(&state, &adopt.node)?;
    let (_, nodes) = create::replicas(&state, &wanted.replicas)?;
    let overwrite = create::overwritten(&state, &wanted.overwrite, first, &nodes)?;
    let places = on_nodes(&state, request, &nodes)?;
    let data = &adopt.path;
    let home = state.new_home(name).unwrap_or_else(|| name.clone());
    let measured = ops
        .cluster
        .call(first, calls::AdoptMeasure { file_stem: home, data: data.clone() }, CALL_TIMEOUT)
        .await;
    let (measured, meta) = measured.map_err(|error| error.naming(&state.node_label(first), ABILITY))?;
    let source = format!("{} on {}", data.display(), state.node_label(first));
    let size = measured.size;
    if ![0, size].contains(&wanted.size) {
        let text = format!("--size {} does not agree with {source}, which has {size} bytes", wanted.size);
        return Err(Refusal::invalid(text));
    }
    let mut new = NewVolume { adopted: true, ..create::new_volume(&state, name, size, nodes.clone())? };
    let named = Named { disk: None, pool: wanted.pool.as_deref() };
    for node in nodes.into_iter().filter(|node| !places.contains_key(node)) {
        new.locations.extend(named.location(&state, node, None)?.map(|location| (node, location)));
    }
    let mut described = Described::of(ops, wanted, &new).await?;
    new.known = reservation::supersede(ops, new.file_stem()).await?;
    let is_named = !wanted.replicas.is_empty();
    let mut plan = AdoptionPlan { ops, state, new, first, places, overwrite, is_named };
    let found = plan.look(named).await?;
    plan.judge(&found).await?;
    let sums = described.fit(&plan.state, name, found.iter().find(|(_, it)| it.is_tight).map(|(id, _)| *id));
    for (node, location) in &plan.new.locations {
        super::room::claim(&ops.cluster, *node, name, Some(location), size, 0).await?;
    }
    let _hold = reservation::reserve(ops, &mut plan.new).await?;
    let id = plan.new.id;
    let is_served = match plan.carry_out(&found, &described).await {
        Ok(is_served) => is_served,
        Err(refusal) => return Err(plan.end(&found, refusal).await),
    };
    let mut text =
        format!("volume {name} is created of {source}: {}, metadata in {}", bytes(size), meta.display());
    if measured.left_out > 0 {
        text += &format!(
            ". The last {} bytes, which its file system does not use, are left out",
            measured.left_out
        );
    }
    if measured.block_size < BLOCK_SIZE_DEFAULT {
        text += &format!(". To use it: `blkrepl map {name} --block-size {}`", measured.block_size);
    }
    Ok(done(&ops.cluster, id, with_service_note(text + &plan.remarks(&found) + &sums, is_served)))
}

/// The files or disks that `--adopt` and `--disk` name, by node.
fn on_nodes(
    state: &ClusterState,
    wanted: &VolumeAdopt,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, PathBuf>, Refusal> {
    let invalid = |text| Err(Refusal::invalid(text));
    let mut found = BTreeMap::new();
    for NodePath { node, path } in wanted.new.disks.iter().chain([&wanted.adopt]) {
        let id = find_node(state, node)?;
        if !nodes.contains(&id) {
            return invalid(format!("{node} gets no replica; name it in --replicas, too"));
        }
        if !path.is_absolute() {
            return invalid(format!("{}: name the whole path on {node}, from /", path.display()));
        }
        if found.insert(id, path.clone()).is_some() {
            return invalid(format!("{node} gets one replica; name one file or disk there"));
        }
    }
    Ok(found)
}

impl AdoptionPlan<'_> {
    fn name(&self, node: NodeId) -> String {
        self.state.node_label(node)
    }

    fn location(&self, node: NodeId) -> Box<Location> {
        Box::new(Location { new: self.new.clone(), data: self.places.get(&node).cloned() })
    }

    async fn call<C: Call>(&self, to: NodeId, call: C) -> Result<C::Answer, Refusal> {
        self.ops
            .cluster
            .call(to, call, CALL_TIMEOUT)
            .await
            .map_err(|error| error.naming(&self.name(to), ABILITY))
    }

    /// Has each node inspect the file or disk for its replica. A node that does not answer is left out, because it does
    /// the inspection itself when it is back. But the node must answer if the adopted disk was DRBD's, or if `--adopt`,
    /// `--disk` or `--overwrite` names the node.
    async fn look(&mut self, named: Named<'_>) -> Result<BTreeMap<NodeId, Inspection>, Refusal> {
        let mut found = BTreeMap::new();
        let mut away = Vec::new();
        for id in self.new.replicas.clone() {
            if self.new.locations.contains_key(&id) {
                let call = calls::Examine { new: Box::new(self.new.clone()), overwrite: false };
                let findings = match self.ops.cluster.call(id, call, create::examine_timeout(&self.new)).await
                {
                    Ok(findings) => findings,
                    Err(error) => {
                        away.push((id, error.into()));
                        continue;
                    }
                };
                create::settle_location(&mut self.new, &self.state, id, named, &findings)?;
                if findings.configured.is_none() {
                    found.insert(id, findings);
                    continue;
                }
            }
            match self
                .ops
                .cluster
                .call(id, calls::AdoptLook { location: self.location(id) }, CALL_TIMEOUT)
                .await
            {
                Ok(findings) => drop(found.insert(id, findings)),
                Err(CallError::Unanswered(why)) => away.push((id, why)),
                Err(error) => return Err(error.naming(&self.name(id), ABILITY)),
            }
        }
        let was_drbds = found.get(&self.first).is_some_and(|first| first.drbd.is_some());
        let is_needed =
            |id: &NodeId| was_drbds || self.places.contains_key(id) || self.overwrite.contains(id);
        match away.into_iter().find(|(id, _)| is_needed(id)) {
            Some((_, why)) => Err(why),
            None => Ok(found),
        }
    }

    /// Fails if the volume cannot be created, or would destroy content that the operator has not given up. Names all
    /// reasons.
    async fn judge(&mut self, found: &BTreeMap<NodeId, Inspection>) -> Result<(), Refusal> {
        let mut reasons: Vec<Refusal> = Vec::new();
        let mut pairs = Vec::new();
        let mut give_up = Vec::new();
        let source = found.get(&self.first).and_then(|first| first.drbd.as_ref());
        for (&id, findings) in found {
            let name = self.name(id);
            if let Some(refusal) = &findings.refusal {
                reasons.push(Refusal::failed(format!("{name}: {refusal}")));
                continue;
            }
            let peer = if id == self.first { None } else { findings.drbd.as_ref() };
            let pair =
                source.zip(peer).filter(|(source, peer)| source.relation_of(peer) != Relation::Unrelated);
            if let Some(stale) = pair.and_then(|(source, peer)| why_stale(source, peer)) {
                let text = format!("{}: {stale} {name}; adopt that one", self.name(self.first));
                reasons.push(RefusalKind::NotInSync.with(text));
                continue;
            }
            if id == self.first || self.overwrite.contains(&id) {
                continue;
            }
            if pair.is_some() {
                pairs.push(id);
            } else if let Some(content) = &findings.content {
                let first = self.name(self.first);
                let text = format!("{name}: {content}, and would be overwritten with what {first} holds");
                reasons.push(RefusalKind::InUse.with(text));
                give_up.push(name);
            }
        }
        if source.is_some_and(|side| side.current.is_some() && !side.consistent) {
            let first = self.name(self.first);
            let text = format!("{first}: DRBD has not finished copying to this side; adopt the other side");
            reasons.push(RefusalKind::NotInSync.with(text));
        }
        // A node whose inspection failed may hold the other DRBD side, so check for a missing peer only if none failed.
        let are_known = found.values().all(|findings| findings.refusal.is_none());
        let others = found.iter().filter(|(id, _)| **id != self.first).map(|(_, other)| other.drbd.as_ref());
        let source = if are_known { source } else { None };
        if let Some(why) = source.and_then(|source| why_alone(source, others, self.is_named)) {
            reasons.push(RefusalKind::NotInSync.with(format!("{}: {why}", self.name(self.first))));
        }
        if reasons.is_empty() {
            for id in pairs {
                // Overwriting a disk with equal content loses nothing.
                match self.differing(id).await? {
                    0 => self.overwrite.push(id),
                    differing => {
                        let name = self.name(id);
                        let first = self.name(self.first);
                        reasons.push(RefusalKind::InUse.with(format!(
                            "{name}: {differing} of {} bytes differ from {first}'s, and would be overwritten",
                            self.new.geometry.size()
                        )));
                        give_up.push(name);
                    }
                }
            }
        }
        let Some(Refusal { kind, text }) = Refusal::of_all(&reasons) else { return Ok(()) };
        let mut text = format!("{text}. Nothing was changed");
        if !give_up.is_empty() {
            text += &format!(". To give up what is there, add --overwrite {}", give_up.join(","));
        }
        Err(kind.with(text))
    }

    /// Counts the bytes in which another node's disk differs from the first member's disk.
    async fn differing(&self, other: NodeId) -> Result<u64, Refusal> {
        let size = self.new.geometry.size();
        let tell = |at: u64, differing: u64| {
            let first = self.name(self.first);
            let other = self.name(other);
            let text = format!(
                "{first} and {other} are compared before the volume is created: {} of {}, {differing} bytes differ. \
                 --overwrite {other} leaves that to the volume",
                bytes(at),
                bytes(size)
            );
            self.ops.events.record(Some(&self.new.name), NewEvent::new(EventKind::Comparing, text));
        };
        let mut differing = 0;
        let mut told = Instant::now();
        for from in (0..size).step_by(usize::try_from(SPAN).unwrap_or(usize::MAX)) {
            if from == 0 || told.elapsed() >= PROGRESS_INTERVAL {
                told = Instant::now();
                tell(from, differing);
            }
            let pieces = self.unequal(other, from, SPAN.min(size - from), PIECE).await?;
            for from in pieces {
                let len = PIECE.min(size - from);
                let blocks = self.unequal(other, from, len, hashes::PIECE_MIN).await?;
                differing += blocks.len() as u64 * hashes::PIECE_MIN;
            }
        }
        Ok(differing)
    }

    /// The offsets of the pieces that differ between the disks of the first member and of `other`, within `len` bytes
    /// at `from`.
    async fn unequal(&self, other: NodeId, from: u64, len: u64, piece: u64) -> Result<Vec<u64>, Refusal> {
        let hash =
            |node| self.call(node, calls::AdoptHash { location: self.location(node), from, len, piece });
        let (ours, theirs) = tokio::join!(hash(self.first), hash(other));
        let ours = ours?;
        let theirs = theirs?;
        if ours.len() != theirs.len() {
            return Err(Refusal::failed(
                "two nodes hash different pieces; install one release on all of them",
            ));
        }
        let pieces = (0..).map(|n| from + n * piece).zip(ours.iter().zip(&theirs));
        Ok(pieces.filter(|(_, (ours, theirs))| ours != theirs).map(|(at, _)| at).collect())
    }

    async fn carry_out(
        &self,
        found: &BTreeMap<NodeId, Inspection>,
        described: &Described,
    ) -> Result<bool, Refusal> {
        for (&id, findings) in found {
            let side = findings.drbd.clone();
            let overwrite = self.overwrite.contains(&id);
            self.call(id, calls::AdoptTake { location: self.location(id), side, overwrite }).await?;
        }
        create::make(self.ops, self.new.clone(), self.first, described).await
    }

    /// Undoes the creation after a refusal, unless the volume may still appear. Adds to the refusal which disks DRBD
    /// has not got back.
    async fn end(&self, found: &BTreeMap<NodeId, Inspection>, refusal: Refusal) -> Refusal {
        let mut taken = Vec::new();
        for (&id, findings) in found {
            let is_undone = refusal.kind != RefusalKind::Uncertain
                && match self.call(id, calls::AdoptUndo { new: Box::new(self.new.clone()) }).await {
                    Ok(()) => true,
                    Err(why) => {
                        tracing::warn!("what was begun for volume {} stays: {why}", self.new.name);
                        false
                    }
                };
            if !is_undone && findings.drbd.is_some() {
                taken.push(self.name(id));
            }
        }
        if taken.is_empty() {
            return refusal;
        }
        refusal.reworded(|why| {
            format!(
                "{why}. DRBD cannot take its disk on {} at the moment: if volume {} does not appear, `blkrepl volume \
                 release {} --to-drbd` gives it back",
                taken.join(" and "),
                self.new.name,
                self.new.file_stem()
            )
        })
    }

    /// Remarks to append to the success message. The text begins with a full stop, unless it is empty.
    fn remarks(&self, found: &BTreeMap<NodeId, Inspection>) -> String {
        let others = found.keys().filter(|id| **id != self.first).map(|id| self.name(*id));
        let others = others.collect::<Vec<_>>().join(" and ");
        let mut text = if others.is_empty() {
            String::new()
        } else {
            format!(". {others} gets what differs: see `blkrepl status`")
        };
        for (&id, findings) in found {
            if let Some(warning) = &findings.warning {
                text += &format!(". {}: {warning}", self.name(id));
            }
        }
        for id in self.new.replicas.iter().filter(|id| !found.contains_key(id)) {
            text += &format!(". {} does not answer, and creates its replica when it is back", self.name(*id));
        }
        let sides = found.values().filter(|findings| findings.drbd.is_some()).count();
        if sides == 1 && found.get(&self.first).is_some_and(|first| first.drbd.is_some()) {
            text += ". The other side of this pair is no replica. Make sure that DRBD no longer serves it";
        }
        text
    }
}

/// Why the source must not be adopted in preference to its peer. The text is the beginning of a sentence that ends with
/// the peer's name.
fn why_stale(source: &Side, peer: &Side) -> Option<&'static str> {
    match source.relation_of(peer) {
        Relation::Newer => Some("by DRBD's metadata this side is out of date, and lacks what was written on"),
        _ if !source.up_to_date && peer.up_to_date => Some("DRBD marked this side as out of date, and not"),
        Relation::Equal if !source.crashed && peer.crashed => {
            Some("this side may lack what was written last, before a crash, on")
        }
        _ => None,
    }
}

/// Why a side must not be adopted without its DRBD peer. `others`: the DRBD state of the other replicas' disks.
fn why_alone<'a>(
    source: &Side,
    others: impl Iterator<Item = Option<&'a Side>>,
    is_named: bool,
) -> Option<&'static str> {
    let mut is_alone = true;
    let mut others = others.peekable();
    let has_others = others.peek().is_some();
    others.flatten().for_each(|other| is_alone &= source.relation_of(other) == Relation::Unrelated);
    // Metadata that was never in use has no peer.
    if source.current.is_none() || !is_alone {
        None
    } else if !source.up_to_date {
        Some(
            "DRBD marked this side as out of date; name the other side's disk with --disk, or adopt that one. If it is \
             lost, `drbdadm up RESOURCE` and `drbdadm primary --force RESOURCE` make this one count",
        )
    } else if has_others && !is_named {
        Some(
            "the other side of this pair may be newer; name its disk with --disk. To do without it, name the nodes \
             with --replicas",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(current: u64, left_behind: u64) -> Side {
        Side {
            version: 8,
            current: Some(current),
            left_behind: vec![left_behind],
            history: Vec::new(),
            consistent: true,
            up_to_date: true,
            crashed: false,
        }
    }

    #[test]
    fn the_side_that_lacks_something_is_no_source() {
        let old = side(0x10, 0);
        let new = side(0x20, 0x10);
        assert!(why_stale(&old, &new).is_some_and(|why| why.contains("out of date")));
        assert_eq!(why_stale(&new, &old), None);
        assert_eq!(why_stale(&old, &old), None);
        let crashed = Side { crashed: true, ..side(0x10, 0) };
        assert!(why_stale(&old, &crashed).is_some_and(|why| why.contains("crash")));
        assert_eq!(why_stale(&crashed, &old), None);
        let outdated = Side { up_to_date: false, ..side(0x10, 0) };
        assert!(why_stale(&outdated, &old).is_some_and(|why| why.contains("marked")));
        assert_eq!(why_stale(&outdated, &outdated), None, "one of them has to be");
        assert_eq!(why_stale(&side(0x30, 0x10), &new), None, "both wrote: the operator decides");
    }

    #[test]
    fn a_side_is_not_taken_over_without_its_peer_unasked() {
        let source = side(0x10, 0x8);
        let stranger = side(0x50, 0x40);
        let why = |source: &Side, others: &[Option<&Side>], is_named| {
            why_alone(source, others.iter().copied(), is_named).unwrap_or_default()
        };
        assert_eq!(why(&source, &[Some(&source)], false), "");
        for others in [&[None][..], &[Some(&stranger)]] {
            assert!(why(&source, others, false).contains("--replicas"));
            assert_eq!(why(&source, others, true), "");
        }
        assert_eq!(why(&source, &[], false), "", "there is one node");
        let outdated = Side { up_to_date: false, ..source };
        assert!(why(&outdated, &[], true).contains("out of date"));
        assert_eq!(why(&outdated, &[Some(&outdated)], false), "");
        let never_used = Side { current: None, ..outdated };
        assert_eq!(why(&never_used, &[None], false), "");
    }

    #[test]
    fn each_node_is_named_once_and_by_a_whole_path() {
        use blkrepl_cluster::{DatabaseId, NodeAddrs, NodeKind, NodeRecord};
        let addrs = NodeAddrs::default();
        let node = |id: u64| {
            let name = format!("n{id}");
            let id = NodeId(id);
            let kind = NodeKind::Data;
            let addrs = addrs.clone();
            (id, NodeRecord { id, name, kind, addrs, database: DatabaseId(1), incarnation: None, os_boot: 0 })
        };
        let state = ClusterState { nodes: [node(1), node(2), node(3)].into(), ..ClusterState::default() };
        let on = |adopt: &str, others: &[&str]| {
            let wanted = serde_json::json!({"volume": "v", "adopt": adopt, "disks": others});
            on_nodes(&state, &serde_json::from_value(wanted).unwrap(), &[NodeId(1), NodeId(2)])
        };
        let short = serde_json::json!({"volume": "v", "adopt": "n1:a", "disks": []});
        let error = serde_json::from_value::<VolumeAdopt>(short).unwrap_err().to_string();
        assert!(error.contains("whole path"), "{error}");
        let both = on("n1:/dev/a", &["n2:/dev/b:c"]).unwrap();
        assert_eq!(both, [(NodeId(1), "/dev/a".into()), (NodeId(2), "/dev/b:c".into())].into());
        for (adopt, others, why) in [
            ("n3:/a", &[][..], "--replicas"),
            ("n9:/a", &[], "no node is named"),
            ("n1:/a", &["n1:/b"], "one file or disk"),
        ] {
            assert!(on(adopt, others).unwrap_err().text.contains(why), "{why}");
        }
    }
}
