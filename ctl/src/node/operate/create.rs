//! Creating a volume: every node looks at its place first, then one makes its files, then the cluster commits.
//!
//! The first replica starts the volume. What a block device holds there becomes the volume's content; all others get
//! a copy, over whatever they hold. So where the place of any node holds something, the volume is refused unless the
//! operator named that node, and then nothing has been written anywhere. Each looks again when it makes its replica
//! after the commit: the disk may have changed hands, or its node did not answer before.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_engine::control::{ClusterOp, ClusterState, NodeKind};
use blkrepl_engine::types::{
    BLOCK_SIZE_DEFAULT, Geometry, LineageId, Member, NodeId, REGION_SIZE_DEFAULT, REPLICAS_MAX, VolumeId,
    VolumeSettings,
};
use serde::{Deserialize, Serialize};

use super::{
    CALL_TIMEOUT, NodeAnswer, NodeCall, call, done, find_node, no_quorum, random_id, submit, wait_served,
};
use crate::admin::client::time_to_create;
use crate::admin::events::NewEvent;
use crate::admin::{Done, Durability, Refusal, RefusalKind};
use crate::config::check_name;
use crate::node::daemon::{Node, Opening};
use crate::node::status::node_name;
use crate::node::target::{self, Findings};
use crate::node::{files, orphan_files};
use crate::process::task;

/// How long a new volume may take until it is served.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a node that does not answer is told that a creation was given up.
const DISCARD_PATIENCE: Duration = Duration::from_secs(24 * 3600);

/// A volume about to be created.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// Id.
    pub id: VolumeId,
    /// Name.
    pub name: String,
    /// Sizes.
    pub geometry: Geometry,
    /// Replicas, ascending.
    pub replicas: Vec<NodeId>,
    /// First lineage.
    pub lineage: LineageId,
    /// Its content is that of a file or disk that the first member has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopted: bool,
    /// The name by which nodes know its files, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
}

impl NewVolume {
    /// The name by which nodes know its files.
    pub fn home(&self) -> &str {
        self.home.as_deref().unwrap_or(&self.name)
    }

    /// Where its replica is on a node.
    pub(super) fn place(&self, node: &Node) -> files::Place {
        files::Place::of(&node.config, self.home(), self.id).called(&node.config, &self.name)
    }
}

/// What an operator wants.
pub(super) struct Wanted<'a> {
    pub(super) name: &'a str,
    pub(super) size: u64,
    /// Names of nodes, the first member before the others; none: all data nodes.
    pub(super) replicas: &'a [String],
    pub(super) durability: Durability,
    /// Names of nodes whose content is given up.
    pub(super) overwrite: &'a [String],
}

/// What became of the question what a node has at its place.
enum Asked {
    Found(Findings),
    /// It runs the first release, which does not look.
    Unaware,
    /// It did not answer; why.
    Away(Refusal),
}

/// What all nodes found.
struct Survey<'a> {
    state: &'a ClusterState,
    first: NodeId,
    /// The operator named the first one.
    is_named: bool,
    overwrite: &'a [NodeId],
    asked: BTreeMap<NodeId, Asked>,
}

pub(super) async fn create(node: &Arc<Node>, wanted: Wanted<'_>) -> Result<Done, Refusal> {
    let state = free_name(node, wanted.name).await?;
    let (first, nodes) = replicas(&state, wanted.replicas)?;
    let overwrite = overwritten(&state, wanted.overwrite, first, &nodes)?;
    let new = new_volume(&state, wanted.name, wanted.size, nodes)?;
    let asked = ask(node, &new, &overwrite).await;
    let is_named = !wanted.replicas.is_empty();
    let survey = Survey { state: &state, first, is_named, overwrite: &overwrite, asked };
    survey.judge()?;
    let id = new.id;
    let home = new.home.as_ref().map_or_else(String::new, |home| {
        format!(". Another volume had this name, so the files and the section in node.toml are named {home}")
    });
    make(node, new, first, wanted.durability).await.map_err(|refusal| match refusal.kind {
        RefusalKind::Uncertain => refusal.reworded(|why| {
            format!("{why}. The volume may still appear in `blkrepl volume list`; if it does not, repeat the command")
        }),
        _ => refusal,
    })?;
    Ok(done(node, id, format!("volume {} is created{}{home}", wanted.name, survey.remarks())))
}

/// The state of a cluster that can have a new volume of this name.
pub(super) async fn free_name(node: &Arc<Node>, name: &str) -> Result<Arc<ClusterState>, Refusal> {
    check_name(name).map_err(|why| RefusalKind::Invalid.with(why))?;
    let state = node.state();
    if state.cluster.is_none() {
        let text = "the cluster is not formed yet: start every founder of node.toml";
        return Err(RefusalKind::NoQuorum.with(text));
    }
    if state.volume_by_name(name).is_some() {
        return Err(RefusalKind::Exists.with(format!("a volume named '{name}' exists; choose another name")));
    }
    // Sooner than a commit would find out, and before there are any files.
    match no_quorum(node).await {
        Some(why) => Err(RefusalKind::NoQuorum.with(why)),
        None => Ok(state),
    }
}

pub(super) fn new_volume(
    state: &ClusterState,
    name: &str,
    size: u64,
    replicas: Vec<NodeId>,
) -> Result<NewVolume, Refusal> {
    let geometry = Geometry::new(size, BLOCK_SIZE_DEFAULT, REGION_SIZE_DEFAULT);
    let geometry = geometry.map_err(|e| RefusalKind::Invalid.with(e.to_string()))?;
    let (id, lineage) = (VolumeId(random_id()?), LineageId(random_id()?));
    let home = state.new_home(name);
    Ok(NewVolume { id, name: name.to_string(), geometry, replicas, lineage, adopted: false, home })
}

/// Has the files of the first member made and the volume committed, and waits until it is served.
/// [`RefusalKind::Uncertain`]: it may still be committed. Else it does not come to be.
pub(super) async fn make(
    node: &Arc<Node>,
    new: NewVolume,
    first: NodeId,
    durability: Durability,
) -> Result<(), Refusal> {
    let state = node.state();
    let extra = time_to_create(new.geometry.size());
    let prepared = call(node, first, NodeCall::Prepare(Box::new(new.clone())), CALL_TIMEOUT + extra).await;
    let first = match prepared.inspect_err(|_| discard_later(node, first, &new))? {
        NodeAnswer::Prepared(member) => member,
        NodeAnswer::Refused(refusal) => {
            let name = node_name(&state, first);
            return Err(Refusal::from(refusal).reworded(|reason| format!("{name}: {reason}")));
        }
        other => return Err(format!("unexpected answer {other:?}").into()),
    };
    node.wait_registered(first).await;
    let settings = VolumeSettings { durability, ..state.default_settings() };
    let (id, name, geometry) = (new.id, new.name.clone(), new.geometry);
    let op = ClusterOp::CreateVolume {
        id,
        name: name.clone(),
        geometry,
        settings,
        replicas: new.replicas.clone(),
        first,
        lineage: new.lineage,
        home: new.home.clone(),
    };
    if let Err(refusal) = submit(node, op).await {
        // Else its files stay: the volume may still appear.
        if refusal.kind != RefusalKind::Uncertain {
            let undone = call(node, first.node, NodeCall::Discard(Box::new(new.clone())), CALL_TIMEOUT).await;
            tracing::debug!("files of the refused volume: {undone:?}");
            if undone.is_err() {
                discard_later(node, first.node, &new);
            }
        }
        return Err(refusal);
    }
    wait_served(node, id, CREATE_TIMEOUT + extra).await;
    let text = format!("volume of {} bytes created", geometry.size());
    node.events.record(Some(&name), NewEvent::new("created", text));
    Ok(())
}

/// Has a node that does not answer remove the files that it may have made, or is still making, once it is reached.
fn discard_later(node: &Arc<Node>, on: NodeId, new: &NewVolume) {
    let (node, discard) = (Arc::clone(node), NodeCall::Discard(Box::new(new.clone())));
    task::spawn(tokio::time::timeout(DISCARD_PATIENCE, async move {
        while call(&node, on, discard.clone(), CALL_TIMEOUT).await.is_err() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }));
}

/// The first member, and all nodes with a replica, ascending.
pub(super) fn replicas(state: &ClusterState, named: &[String]) -> Result<(NodeId, Vec<NodeId>), Refusal> {
    let mut nodes = named.iter().map(|name| find_node(state, name)).collect::<Result<Vec<_>, _>>()?;
    if nodes.is_empty() {
        nodes = state.nodes.values().filter(|n| n.kind == NodeKind::Data).map(|n| n.id).collect();
        nodes.sort_by_key(|node| !state.does_full_part(*node));
    }
    let first = *nodes.first().ok_or("there is no data node")?;
    nodes.sort_unstable();
    nodes.dedup();
    if let Some(witness) =
        nodes.iter().filter_map(|n| state.nodes.get(n)).find(|n| n.kind == NodeKind::Witness)
    {
        let text = format!("{} is a witness and stores no blocks; name data nodes", witness.name);
        return Err(RefusalKind::Invalid.with(text));
    }
    if nodes.len() > REPLICAS_MAX {
        let count = nodes.len();
        return Err(RefusalKind::Invalid.with(format!(
            "the volume would have {count} replicas, and at most {REPLICAS_MAX} are possible; name its nodes with \
             --replicas, two or three as a rule"
        )));
    }
    Ok((first, nodes))
}

/// The nodes whose content the operator gives up.
pub(super) fn overwritten(
    state: &ClusterState,
    named: &[String],
    first: NodeId,
    nodes: &[NodeId],
) -> Result<Vec<NodeId>, Refusal> {
    let overwrite = named.iter().map(|name| find_node(state, name)).collect::<Result<Vec<_>, _>>()?;
    if let Some(stranger) = overwrite.iter().find(|node| !nodes.contains(node)) {
        let name = node_name(state, *stranger);
        let text = format!("{name} gets no replica, so there is nothing to overwrite; see --replicas");
        return Err(RefusalKind::Invalid.with(text));
    }
    if overwrite.contains(&first) {
        let name = node_name(state, first);
        return Err(RefusalKind::Invalid.with(format!(
            "{name} is the first replica: its content is copied to the others, and never overwritten. Leave {name} \
             out of --overwrite. If the volume is to start empty, clear its disk with `wipefs --all`"
        )));
    }
    Ok(overwrite)
}

/// Asks all nodes of the volume at once what they have at its place.
async fn ask(node: &Arc<Node>, new: &NewVolume, overwrite: &[NodeId]) -> BTreeMap<NodeId, Asked> {
    let mut asking = tokio::task::JoinSet::new();
    for &id in &new.replicas {
        let (node, new, overwrite) = (Arc::clone(node), Box::new(new.clone()), overwrite.contains(&id));
        asking.spawn(async move {
            (id, call(&node, id, NodeCall::Examine { new, overwrite }, CALL_TIMEOUT).await)
        });
    }
    let mut asked = BTreeMap::new();
    while let Some(answered) = asking.join_next().await {
        let Ok((id, answer)) = answered else { continue };
        let answer = match answer {
            Ok(NodeAnswer::Found(findings)) => Asked::Found(findings),
            Ok(_) => Asked::Unaware,
            Err(reason) => Asked::Away(reason),
        };
        asked.insert(id, answer);
    }
    asked
}

impl Survey<'_> {
    fn name(&self, node: NodeId) -> String {
        node_name(self.state, node)
    }

    /// Fails if the volume cannot be created, or would cost something that nobody gave up. Names all reasons.
    fn judge(&self) -> Result<(), Refusal> {
        let mut reasons: Vec<Refusal> = Vec::new();
        let mut give_up = Vec::new();
        let mut start_from = false;
        let on_disks =
            self.asked.values().any(|a| matches!(a, Asked::Found(Findings { device: Some(_), .. })));
        for (&node, asked) in &self.asked {
            let (name, named) = (self.name(node), self.overwrite.contains(&node));
            match asked {
                Asked::Found(Findings { refusal: Some(refusal), .. }) => {
                    reasons.push(format!("{name}: {refusal}").into());
                }
                Asked::Found(Findings { drbd: Some(_), device: Some(disk), .. }) if node == self.first => {
                    let disk = disk.display();
                    let text = format!("{name}: {disk} was DRBD's; --adopt {name}:{disk} takes it over");
                    reasons.push(RefusalKind::InUse.with(text));
                }
                Asked::Found(Findings { content: Some(content), device, .. }) if node == self.first => {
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
                Asked::Found(Findings { content: Some(content), .. }) if !named => {
                    reasons.push(RefusalKind::InUse.with(format!(
                        "{name}: {content}, and would be overwritten with what {} holds",
                        self.name(self.first)
                    )));
                    give_up.push(name);
                }
                // It never overwrites a file. Whether it has one or a disk it cannot say: most likely what others have.
                Asked::Unaware if !named && node != self.first && on_disks => {
                    reasons.push(RefusalKind::Unsupported.with(format!(
                        "{name} runs an earlier release, which would overwrite a disk without a check of its content; \
                         upgrade it first"
                    )));
                    give_up.push(name);
                }
                Asked::Away(reason) if named || node == self.first => reasons.push(reason.clone()),
                Asked::Found(_) | Asked::Unaware | Asked::Away(_) => {}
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
        Err(kind.with(text))
    }

    /// What the operator should know of a volume that was created: whose content counts, where space may run out,
    /// who was not asked. Begins with a full stop, if there is anything.
    fn remarks(&self) -> String {
        let mut text = String::new();
        if let Some(Asked::Found(Findings { device: Some(device), content, .. })) =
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
                Asked::Found(Findings { warning: Some(warning), .. }) => {
                    text += &format!(". {name}: {warning}")
                }
                Asked::Away(reason) => {
                    text += &format!(
                        ". {reason}. It creates its replica when it is back, unless other data is in the way"
                    );
                }
                Asked::Found(_) | Asked::Unaware => {}
            }
        }
        text
    }
}

/// Looks at the place of a volume that is about to be created, on this node.
pub(super) async fn examine(node: &Arc<Node>, new: NewVolume, overwrite: bool) -> Findings {
    let refused = |why: &str| Findings { refusal: Some(why.to_string()), ..Findings::default() };
    let (me, state) = (node.me(), node.state());
    let Some(cluster) = state.cluster else { return refused("the cluster is not formed yet") };
    if let Some(home) = new.home.as_ref().filter(|home| !overwrite && node.config.volumes.contains_key(*home))
    {
        return refused(&format!(
            "another volume had the name {}, so this one gets the files and the section of node.toml that are called \
             {home}, and there is such a section. If it is for this volume, add `--overwrite {}`; else choose another \
             name",
            new.name, node.config.name
        ));
    }
    let (place, neighbours) = (new.place(node), node.neighbours(new.home()));
    let (id, is_unnamed) =
        (new.id, node.config.volumes.get(new.home()).is_none_or(|paths| paths.data.is_none()));
    let looking = task::spawn_blocking(move || {
        let removed = orphan_files::remove(&place, cluster, me.node, &state);
        tracing::debug!(volume = %new.name, ?removed, "files of an earlier creation");
        let mut findings =
            target::examine(&place, &new.geometry, new.replicas.len().saturating_sub(1), &neighbours);
        if findings.refusal.is_none() && !overwrite {
            findings.refusal = orphan_files::next_step(&place, cluster, me, &state);
        }
        findings
    });
    let Ok(findings) = looking.await else { return refused("looking at its place panicked; see the log") };
    if overwrite && findings.refusal.is_none() {
        node.give_up_content(id);
    }
    Findings { is_unnamed: is_unnamed && findings.device.is_none(), ..findings }
}

/// Makes the files of the first member.
pub(super) async fn prepare(node: &Arc<Node>, new: NewVolume) -> Result<Member, Refusal> {
    let me = node.me();
    let state = node.state();
    let cluster = state.cluster.ok_or("the cluster is not formed yet")?;
    let (place, neighbours) = (new.place(node), node.neighbours(new.home()));
    let os_boot = node.os_boot;
    let here = Arc::clone(node);
    let made = task::spawn_blocking(move || {
        target::check_free(&place, &neighbours).map_err(files::FilesError::Unfit)?;
        if orphan_files::remove(&place, cluster, me.node, &state)? {
            tracing::info!(volume = %new.name, "removed the files of a creation that an earlier run did not end");
        }
        files::create_first(&place, &new, cluster, me, os_boot)?;
        // Whoever asked may have given up waiting, and found no files to remove.
        here.creations.check_wanted(new.id, &new.name).map_err(|why| {
            let removed = files::remove_first(&place, &new, me.node);
            tracing::info!(volume = %new.name, ?removed, "the files came too late");
            files::FilesError::Unfit(why)
        })
    });
    made.await.map_err(|e| format!("making the files panicked: {e}"))??;
    Ok(me)
}

/// Removes them again.
pub(super) async fn discard(node: &Arc<Node>, new: NewVolume) -> Result<(), Refusal> {
    if node.state().volumes.contains_key(&new.id) {
        return Err("the volume was created after all; its files stay".into());
    }
    node.creations.undo(new.id);
    let place = new.place(node);
    let (me, home) = (node.config.id, new.home().to_owned());
    let removed = task::spawn_blocking(move || files::remove_first(&place, &new, me));
    let removed = removed.await.map_err(|e| format!("removing the files panicked: {e}"))?;
    // The volume that got the name may have found these files in its way.
    node.open_again(&home, Opening::AsFound).await;
    Ok(removed?)
}

#[cfg(test)]
mod tests {
    use blkrepl_engine::control::{NodeAddrs, NodeRecord, StoreId};

    use super::*;

    #[test]
    fn more_data_nodes_than_a_volume_can_have_are_refused_before_any_is_asked() {
        let of = |count: u64| {
            let node = |id: NodeId| {
                let (name, kind, addrs) = (format!("n{}", id.0), NodeKind::Data, NodeAddrs::default());
                (id, NodeRecord { id, name, kind, addrs, store: StoreId(1), incarnation: None, os_boot: 0 })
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
        let (first, old) = (NodeId(1), NodeId(2));
        let judge = |device: Option<&str>, overwrite: &[NodeId]| {
            let found = Findings { device: device.map(Into::into), ..Findings::default() };
            let asked = [(first, Asked::Found(found)), (old, Asked::Unaware)].into();
            Survey { state: &state, first, is_named: true, overwrite, asked }.judge()
        };
        assert_eq!(judge(None, &[]), Ok(()));
        let Refusal { kind, text } = judge(Some("/dev/sdb"), &[]).unwrap_err();
        assert_eq!(kind, RefusalKind::Unsupported);
        assert!(text.contains("earlier release") && text.contains("--overwrite"), "{text}");
        assert_eq!(judge(Some("/dev/sdb"), &[old]), Ok(()));
    }
}
