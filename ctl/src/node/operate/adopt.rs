//! Creating a volume of a file or disk that has content, in place: its size is the volume's, and nothing in it changes.
//!
//! A disk that was DRBD's has a peer, which is made a replica without a copy. The order keeps two systems from serving
//! the two disks at once: every node looks first; sides that differ are told of before one is overwritten; then all
//! nodes take their disks from DRBD; only then the volume is committed. If it is refused, DRBD gets its disks back.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blkrepl_engine::control::ClusterState;
use blkrepl_engine::types::{BLOCK_SIZE_DEFAULT, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::create::{self, NewVolume};
use super::{CALL_TIMEOUT, NodeAnswer, NodeCall, call, done, find_node};
use crate::admin::events::NewEvent;
use crate::admin::{Adoption, Done, Durability, NodePath, Refusal, RefusalKind};
use crate::node::daemon::Node;
use crate::node::drbd::{self, Relation, Side};
use crate::node::files::{self, Place, given};
use crate::node::measure::{self, Measured};
use crate::node::status::node_name;
use crate::node::target::{self, Findings};
use crate::node::{boot_mounts, file_users, hashes, orphan_files};
use crate::process::size::bytes;
use crate::process::task;

/// So much of two disks is compared at once: a slow one hashes it well within the time of a call.
const SPAN: u64 = 32 << 20;
/// Pieces of it that are looked at more closely if they differ.
const PIECE: u64 = 1 << 20;
/// How often the progress of a comparison is told of.
const TOLD_EVERY: u64 = 16 << 30;

/// What a node is asked whose file or disk is to be a replica as it is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Question {
    /// How large is the volume that a file or disk of yours holds? Nodes will know its files by this name.
    Measure(String, PathBuf),
    /// What is there where your replica would be?
    Look(Box<Spot>),
    /// Hashes of a part of it: first byte, length, length of each piece.
    Hash(Box<Spot>, u64, u64, u64),
    /// Keep the place for the volume, and DRBD off it, whose metadata still has to say this. `true`: the operator gives
    /// up what is there.
    Take(Box<Spot>, Option<Side>, bool),
    /// The volume was not created: all is to be as before.
    Undo(Box<NewVolume>),
}

/// The answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// What there is of a volume, and where its metadata will be.
    Measured(Measured, PathBuf),
    /// What is there.
    Found(Findings),
    /// A hash for each piece.
    Hashes(Vec<String>),
    /// Done.
    Done,
    /// Why not.
    Refused(Refusal),
}

/// Where a replica of a new volume is to be on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Spot {
    /// The volume.
    pub new: NewVolume,
    /// The file or disk that the operator named.
    pub data: Option<PathBuf>,
}

/// All that is known before anything changes.
struct Plan<'a> {
    node: &'a Arc<Node>,
    state: Arc<ClusterState>,
    new: NewVolume,
    first: NodeId,
    places: BTreeMap<NodeId, PathBuf>,
    overwrite: Vec<NodeId>,
    /// The operator said which nodes get a replica.
    is_named: bool,
}

pub(super) async fn create(node: &Arc<Node>, wanted: &Adoption) -> Result<Done, Refusal> {
    let name = &wanted.volume;
    let state = create::free_name(node, name).await?;
    let first = find_node(&state, &wanted.adopt.node)?;
    let (_, nodes) = create::replicas(&state, &wanted.replicas)?;
    let overwrite = create::overwritten(&state, &wanted.overwrite, first, &nodes)?;
    let places = on_nodes(&state, wanted, &nodes)?;
    let data = &wanted.adopt.path;
    let home = state.new_home(name).unwrap_or_else(|| name.clone());
    let question = Question::Measure(home, data.clone());
    let (measured, meta) = match ask(node, &state, first, question).await? {
        Answer::Measured(measured, meta) => (measured, meta),
        other => return Err(odd(&other)),
    };
    let source = format!("{} on {}", data.display(), node_name(&state, first));
    let size = measured.size;
    if ![0, size].contains(&wanted.size) {
        let text = format!("--size {} does not agree with {source}, which has {size} bytes", wanted.size);
        return Err(RefusalKind::Invalid.with(text));
    }
    let new = NewVolume { adopted: true, ..create::new_volume(&state, name, size, nodes)? };
    let is_named = !wanted.replicas.is_empty();
    let mut plan = Plan { node, state, new, first, places, overwrite, is_named };
    let found = plan.look().await?;
    plan.judge(&found).await?;
    let id = plan.new.id;
    if let Err(refusal) = plan.carry_out(&found, wanted.durability).await {
        return Err(plan.end(&found, refusal).await);
    }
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
    Ok(done(node, id, text + &plan.remarks(&found)))
}

/// The places that were named, by node.
fn on_nodes(
    state: &ClusterState,
    wanted: &Adoption,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, PathBuf>, Refusal> {
    let invalid = |text| Err(RefusalKind::Invalid.with(text));
    let mut found = BTreeMap::new();
    for NodePath { node, path } in wanted.disks.iter().chain([&wanted.adopt]) {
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

/// Asks a node that has to know the question.
async fn ask(
    node: &Arc<Node>,
    state: &ClusterState,
    whom: NodeId,
    question: Question,
) -> Result<Answer, Refusal> {
    let name = node_name(state, whom);
    match call(node, whom, NodeCall::Adopt(question), CALL_TIMEOUT).await? {
        NodeAnswer::Adopted(Answer::Refused(refusal)) => {
            Err(refusal.reworded(|why| format!("{name}: {why}")))
        }
        NodeAnswer::Adopted(answer) => Ok(answer),
        _ => Err(unaware(&name)),
    }
}

fn unaware(name: &str) -> Refusal {
    RefusalKind::Unsupported.with(format!(
        "{name} runs an earlier release, which cannot take disks over; install this release on every node, and try \
         again"
    ))
}

fn odd(answer: &Answer) -> Refusal {
    format!("unexpected answer {answer:?}").into()
}

impl Plan<'_> {
    fn name(&self, node: NodeId) -> String {
        node_name(&self.state, node)
    }

    fn spot(&self, node: NodeId) -> Box<Spot> {
        Box::new(Spot { new: self.new.clone(), data: self.places.get(&node).cloned() })
    }

    async fn ask(&self, whom: NodeId, question: Question) -> Result<Answer, Refusal> {
        ask(self.node, &self.state, whom, question).await
    }

    /// What all nodes have where their replicas would be. One that does not answer may be left out if nothing of it is
    /// needed: it looks for itself when it is back.
    async fn look(&self) -> Result<BTreeMap<NodeId, Findings>, Refusal> {
        let mut found = BTreeMap::new();
        let mut away = Vec::new();
        for &id in &self.new.replicas {
            match call(self.node, id, NodeCall::Adopt(Question::Look(self.spot(id))), CALL_TIMEOUT).await {
                Ok(NodeAnswer::Adopted(Answer::Found(findings))) => drop(found.insert(id, findings)),
                Ok(_) => return Err(unaware(&self.name(id))),
                Err(why) => away.push((id, why)),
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

    /// Fails if the volume cannot be created, or would cost something that nobody gave up. Names all reasons.
    async fn judge(&mut self, found: &BTreeMap<NodeId, Findings>) -> Result<(), Refusal> {
        let mut reasons: Vec<Refusal> = Vec::new();
        let mut pairs = Vec::new();
        let mut give_up = Vec::new();
        let source = found.get(&self.first).and_then(|first| first.drbd.as_ref());
        for (&id, findings) in found {
            let name = self.name(id);
            if let Some(refusal) = &findings.refusal {
                reasons.push(format!("{name}: {refusal}").into());
                continue;
            }
            let peer = findings.drbd.as_ref().filter(|_| id != self.first);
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
        // One that is refused may be the other side.
        let are_known = found.values().all(|findings| findings.refusal.is_none());
        let others = found.iter().filter(|(id, _)| **id != self.first).map(|(_, other)| other.drbd.as_ref());
        if let Some(why) =
            source.filter(|_| are_known).and_then(|source| why_alone(source, others, self.is_named))
        {
            reasons.push(RefusalKind::NotInSync.with(format!("{}: {why}", self.name(self.first))));
        }
        if reasons.is_empty() {
            for id in pairs {
                // What is equal is not lost.
                match self.differing(id).await? {
                    0 => self.overwrite.push(id),
                    differing => {
                        let (name, first) = (self.name(id), self.name(self.first));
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

    /// Bytes of another node's disk that are not as on the first one's.
    async fn differing(&self, other: NodeId) -> Result<u64, Refusal> {
        let size = self.new.geometry.size();
        let tell = |at: u64, differing: u64| {
            let (first, other) = (self.name(self.first), self.name(other));
            let text = format!(
                "{first} and {other} are compared before the volume is created: {} of {}, {differing} bytes differ. \
                 --overwrite {other} leaves that to the volume",
                bytes(at),
                bytes(size)
            );
            self.node.events.record(Some(&self.new.name), NewEvent::new("comparing", text));
        };
        let mut differing = 0;
        for from in (0..size).step_by(usize::try_from(SPAN).unwrap_or(usize::MAX)) {
            if from % TOLD_EVERY == 0 {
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

    /// Where the pieces begin that are not equal.
    async fn unequal(&self, other: NodeId, from: u64, len: u64, piece: u64) -> Result<Vec<u64>, Refusal> {
        let hash = |node| self.ask(node, Question::Hash(self.spot(node), from, len, piece));
        let (ours, theirs) = tokio::join!(hash(self.first), hash(other));
        let (Answer::Hashes(ours), Answer::Hashes(theirs)) = (ours?, theirs?) else {
            return Err("unexpected answer to a question for hashes".into());
        };
        if ours.len() != theirs.len() {
            return Err("two nodes hash different pieces; install one release on all of them".into());
        }
        let pieces = (0..).map(|n| from + n * piece).zip(ours.iter().zip(&theirs));
        Ok(pieces.filter(|(_, (ours, theirs))| ours != theirs).map(|(at, _)| at).collect())
    }

    async fn carry_out(
        &self,
        found: &BTreeMap<NodeId, Findings>,
        durability: Durability,
    ) -> Result<(), Refusal> {
        for (&id, findings) in found {
            let given_up = self.overwrite.contains(&id);
            self.ask(id, Question::Take(self.spot(id), findings.drbd.clone(), given_up)).await?;
        }
        create::make(self.node, self.new.clone(), self.first, durability).await
    }

    /// After a refusal all is as it was before, unless the volume may still appear. Says so if DRBD lacks a disk.
    async fn end(&self, found: &BTreeMap<NodeId, Findings>, refusal: Refusal) -> Refusal {
        let mut taken = Vec::new();
        for (&id, findings) in found {
            let is_undone = refusal.kind != RefusalKind::Uncertain
                && match self.ask(id, Question::Undo(Box::new(self.new.clone()))).await {
                    Ok(_) => true,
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
                self.new.home()
            )
        })
    }

    /// What the operator should know. Begins with a full stop, if there is anything.
    fn remarks(&self, found: &BTreeMap<NodeId, Findings>) -> String {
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

/// Why the source must not be the side that counts, as the beginning of a sentence that ends with the other's name.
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

/// Why a side must not be taken over without the one that was its peer. `others`: what the other replicas' disks are.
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

/// Answers another node.
pub(super) async fn answer(node: &Arc<Node>, question: Question) -> Answer {
    let (node, me) = (Arc::clone(node), Arc::clone(node));
    let working = task::spawn_blocking(move || carry_out(&node, question));
    let answer =
        working.await.unwrap_or_else(|_| Err(format!("{} panicked; see its log", me.config.name).into()));
    answer.unwrap_or_else(Answer::Refused)
}

fn carry_out(node: &Node, question: Question) -> Result<Answer, Refusal> {
    let place = |Spot { new, data }: &Spot| {
        Place::at(&node.config, new.home(), data.as_deref()).called(&node.config, &new.name)
    };
    match question {
        Question::Measure(home, data) => {
            let place = Place::at(&node.config, &home, Some(&data));
            check_agrees(node, &home, &data)?;
            clear_remains(node, &place)?;
            target::check_free(&place, &node.neighbours(&home))?;
            let meta = place.paths().meta.clone();
            if meta.symlink_metadata().is_ok() {
                let text =
                    format!("{} exists, and may be a replica's metadata; move it away", meta.display());
                return Err(RefusalKind::InUse.with(text));
            }
            let left = left_on(node, &data).and_then(|left| left.deleted);
            Ok(Answer::Measured(measure::measure(&data, left)?, meta))
        }
        Question::Look(spot) => {
            let refused = |why| Findings { refusal: Some(why), ..Findings::default() };
            Ok(Answer::Found(look(node, &place(&spot), &spot).unwrap_or_else(refused)))
        }
        Question::Hash(spot, from, len, piece) => {
            let place = place(&spot);
            let data = &place.paths().data;
            let hashes = hashes::of(data, from, len, piece);
            Ok(hashes.map(Answer::Hashes).map_err(|e| format!("{} cannot be read: {e}", data.display()))?)
        }
        Question::Take(spot, side, given_up) => {
            let (id, name) = (spot.new.id, &spot.new.name);
            node.creations.begin(id, name)?;
            take(node, &place(&spot), &spot.new, side.as_ref())?;
            if let Err(why) = node.creations.check_wanted(id, name) {
                clear_creation(node, spot.new.home(), id)?;
                return Err(why.into());
            }
            if given_up {
                node.give_up_content(spot.new.id);
            }
            Ok(Answer::Done)
        }
        Question::Undo(new) => {
            if node.state().volumes.contains_key(&new.id) {
                return Err("the volume was created after all".into());
            }
            node.creations.undo(new.id);
            let place = new.place(node);
            if files::is_of(&place, new.id) {
                // They were made, and nobody got to know that in time.
                files::remove_first(&place, &new, node.config.id)?;
            }
            clear_creation(node, new.home(), new.id)?;
            Ok(Answer::Done)
        }
    }
}

fn take(node: &Node, place: &Place, new: &NewVolume, side: Option<&Side>) -> Result<(), Refusal> {
    let (data, name) = (&place.paths().data, &new.name);
    if node.state().volume_by_name(name).is_some() {
        // What is remembered of its place and disk stays.
        return Err(RefusalKind::Exists.with(format!("a volume named '{name}' exists; choose another name")));
    }
    // Held until DRBD cannot have it any more.
    let _held = files::is_block_device(data).then(|| target::hold(data)).transpose()?;
    if let Some(user) = user_of_file(data) {
        return Err(RefusalKind::InUse.with(user));
    }
    // It may have been compared for hours.
    if drbd::of(data)?.map(|found| found.superblock.side()).as_ref() != side {
        let text = format!("{} was used by DRBD meanwhile; repeat the command", data.display());
        return Err(RefusalKind::InUse.with(text));
    }
    let given = place.give_to(new.id);
    given.map_err(|error| format!("cannot write to {}: {error}", node.config.dir.display()))?;
    Ok(drbd::take(place.drbd(), new.id, data, left_on(node, data))?)
}

/// What DRBD had on a disk before a volume that was deleted.
fn left_on(node: &Node, data: &Path) -> Option<drbd::Kept> {
    let state = node.state();
    drbd::left_on(&node.config.dir, data, |volume| state.volumes.contains_key(&volume))
}

/// Fails if node.toml has another place for the volume.
fn check_agrees(node: &Node, home: &str, data: &Path) -> Result<(), String> {
    let configured = node.config.volumes.get(home).and_then(|paths| paths.data.as_deref());
    match configured.filter(|configured| !target::is_same(configured, data)) {
        Some(configured) => Err(format!(
            "{} puts {home} on {}, not on {}; correct it, or leave `data` out, and restart the node",
            node.config.file.display(),
            configured.display(),
            data.display()
        )),
        None => Ok(()),
    }
}

/// Ends what creations that were cut short left at a place.
fn clear_remains(node: &Node, place: &Place) -> Result<(), String> {
    let (state, data) = (node.state(), &place.paths().data);
    let exists = |volume| state.volumes.contains_key(&volume);
    let given = given::all(&node.config.dir).into_iter();
    let given: Vec<_> =
        given.filter(|(_, volume, there)| !exists(*volume) && target::is_same(there, data)).collect();
    let taken = drbd::taken_for(&node.config.dir, data)?;
    for volume in given.iter().map(|(_, volume, _)| *volume).chain(taken).filter(|volume| !exists(*volume)) {
        node.creations.check_idle(volume)?;
    }
    // Also if its place is in node.toml, or the disk had another name.
    drbd::undo_for(&node.config.dir, data, exists)?;
    for (home, volume, _) in given {
        clear_creation(node, &home, volume)?;
    }
    if let Some(cluster) = state.cluster {
        let removed = orphan_files::remove(place, cluster, node.config.id, &state);
        tracing::debug!(data = %data.display(), ?removed, "files of an earlier creation");
    }
    Ok(())
}

/// Ends what is left of the creation of a volume that does not exist: all is as before.
pub(super) fn clear_creation(node: &Node, home: &str, volume: VolumeId) -> Result<(), String> {
    node.creations.undo(volume);
    let place = Place::of(&node.config, home, volume);
    drbd::undo(place.drbd(), volume)?;
    let state = node.state();
    let cluster = state.cluster.ok_or("the cluster is not formed yet")?;
    let removed = orphan_files::remove(&place, cluster, node.config.id, &state);
    removed.map_err(|error| error.to_string())?;
    place.take_from(volume).map_err(|error| error.to_string())
}

fn look(node: &Node, place: &Place, Spot { new, data }: &Spot) -> Result<Findings, String> {
    if let Some(data) = data {
        check_agrees(node, new.home(), data)?;
    }
    let data = &place.paths().data;
    clear_remains(node, place)?;
    let others = new.replicas.len().saturating_sub(1);
    let mut findings = target::examine(place, &new.geometry, others, &node.neighbours(new.home()));
    if findings.refusal.is_none() {
        findings.drbd = drbd::of(data)?.map(|found| found.superblock.side());
        findings.refusal = user_of_file(data).or_else(|| boot_mounts::of(data, &new.name));
    }
    Ok(findings)
}

/// A sentence without its end. Who uses a disk is found out when it is opened.
fn user_of_file(data: &Path) -> Option<String> {
    let user = file_users::user_of(data).filter(|_| data.is_file())?;
    Some(format!("{} is in use: {user}", data.display()))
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
        let (old, new) = (side(0x10, 0), side(0x20, 0x10));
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
        let (source, stranger) = (side(0x10, 0x8), side(0x50, 0x40));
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
        use blkrepl_engine::control::{NodeAddrs, NodeKind, NodeRecord, StoreId};
        let addrs = NodeAddrs::default();
        let node = |id: u64| {
            let (id, name) = (NodeId(id), format!("n{id}"));
            let (kind, addrs) = (NodeKind::Data, addrs.clone());
            (id, NodeRecord { id, name, kind, addrs, store: StoreId(1), incarnation: None, os_boot: 0 })
        };
        let state = ClusterState { nodes: [node(1), node(2), node(3)].into(), ..ClusterState::default() };
        let on = |adopt: &str, others: &[&str]| {
            let wanted = serde_json::json!({"volume": "v", "adopt": adopt, "disks": others});
            on_nodes(&state, &serde_json::from_value(wanted).unwrap(), &[NodeId(1), NodeId(2)])
        };
        let short = serde_json::json!({"volume": "v", "adopt": "n1:a", "disks": []});
        let error = serde_json::from_value::<Adoption>(short).unwrap_err().to_string();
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
