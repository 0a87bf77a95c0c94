//! What comes before a creation or an adoption: the answer for a volume that exists, and the wait for a turn.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::request::VolumeCreate;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::jobs::Task;
use blkrepl_cluster::life::LifeOp;
use blkrepl_cluster::placement::PlacementOp;
use blkrepl_cluster::wish::Wish;
use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeKind};
use blkrepl_core::types::{Member, NodeId, VolumeId, VolumeSettings};
use blkrepl_disks::files::NewVolume;
use blkrepl_host::config::check_name;
use blkrepl_membership::cluster::asker;
use blkrepl_membership::cluster::lookup::check_level;

use super::spec;
use super::turns::Turn;
use crate::operations::Operations;
use crate::operations::order::begin_job;
use crate::operations::outcome::{done, wait_served, with_service_note};
use crate::operations::poll::Tries;
use crate::operations::status::partial_status;

/// How long one request waits for its turn. The caller then repeats the request.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(45);
const QUEUE_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a volume that another request has just created.
const SERVED_TIMEOUT: Duration = Duration::from_secs(5);

/// How a request goes on.
pub(super) enum Begun {
    /// It may create the volume.
    Turn(Turn),
    /// It has nothing to do, or has to be repeated.
    Answer(Done),
}

/// `resumes`: the creation has paused on this node.
pub(super) async fn begin(
    ops: &Arc<Operations>,
    wanted: &VolumeCreate,
    resumes: bool,
) -> Result<Begun, Refusal> {
    check_name(&wanted.volume).map_err(Refusal::invalid)?;
    if ops.state().cluster.is_none() {
        return Err(
            RefusalKind::NoQuorum.with("the cluster is not formed yet: start every founder of node.toml")
        );
    }
    if let Some(least) = wanted.min_copies {
        check_level(&ops.state(), Level::JOBS, "begin a volume with fewer copies")?;
        if least == 0 || Some(least) > wanted.copies {
            return Err(Refusal::invalid("--min-copies goes with --copies, and takes 1 up to that number"));
        }
    }
    if let Some(done) = existing(ops, wanted).await? {
        return Ok(Begun::Answer(done));
    }
    // Detect a missing quorum sooner than a commit would, and before any files exist.
    ops.cluster.check_quorum().await?;
    let tries = Tries::within(QUEUE_TIMEOUT, QUEUE_INTERVAL);
    loop {
        if let Some(turn) = Turn::ask(ops, wanted, resumes).await? {
            return Ok(existing(ops, wanted).await?.map_or(Begun::Turn(turn), Begun::Answer));
        }
        if !tries.again().await {
            break;
        }
    }
    Ok(Begun::Answer(Done::of_cluster(format!("volume {} waits for other creations", wanted.volume)).going()))
}

/// The answer for a volume that exists as it is asked for. Fails if another volume has the name.
async fn existing(ops: &Arc<Operations>, wanted: &VolumeCreate) -> Result<Option<Done>, Refusal> {
    let state = ops.state();
    let name = &wanted.volume;
    let Some(record) = state.volume_by_name(name) else { return Ok(None) };
    if asker::sees(record) {
        record.check_finished().map_err(|why| RefusalKind::Exists.with(why.to_string()))?;
    }
    // A caller with a fill looks at the volume itself, because it has to know whether to write.
    if !wanted.if_missing || wanted.fill.is_some() || !asker::sees(record) {
        return Err(RefusalKind::Exists.with(format!("a volume named '{name}' exists; choose another name")));
    }
    ops.cluster.check_current().await?;
    let status = partial_status(ops, &[record.id]).await;
    let Some(view) = status.volumes.iter().find(|view| view.name == *name) else { return Ok(None) };
    wanted.check_same(view)?;
    let is_served = view.serving || wait_served(&ops.cluster, record.id, SERVED_TIMEOUT).await;
    Ok(Some(done(
        &ops.cluster,
        record.id,
        with_service_note(format!("volume {name} exists already"), is_served),
    )))
}

/// What a request wishes of the replicas. Without `--copies`, it has named all their nodes, or has meant all nodes.
fn wish(state: &ClusterState, wanted: &VolumeCreate, new: &NewVolume) -> Wish {
    let has_disk = |node: &NodeId| wanted.disks.iter().any(|disk| disk.node == state.node_label(*node));
    // A node's other pools were emptied. No export and no backup could tell that, so the wish has to.
    let has_choice =
        wanted.copies.is_some() && new.replicas.iter().any(|node| state.pools.of(*node).count() > 1);
    let pools = BTreeSet::from_iter(new.replicas.iter().map(|node| new.locations.get(node)?.pool()));
    let chosen = if has_choice && pools.len() == 1 { pools.into_iter().flatten().next() } else { None };
    Wish {
        copies: wanted.copies.map_or(new.replicas.len(), usize::from),
        pool: wanted.pool.as_deref().or(chosen).map(Into::into),
        nodes: new
            .replicas
            .iter()
            .copied()
            .filter(|node| wanted.copies.is_none() || has_disk(node))
            .collect(),
        is_default: wanted.copies.is_none() && wanted.replicas.is_empty() && wanted.disks.is_empty(),
        ..Wish::default()
    }
}

/// The command that begins the job of a clone, if the request is for one, and the cluster records jobs.
pub(crate) fn clone_job(state: &ClusterState, wanted: &VolumeCreate, volume: VolumeId) -> Option<ClusterOp> {
    let command = format!("volume create {} --from {}", wanted.volume, wanted.from.as_ref()?);
    (state.level >= Level::JOBS).then(|| begin_job(Task::Clone(volume), command))
}

/// The description of a new volume, as far as it can be committed before its first member is known.
pub(super) struct Described {
    settings: VolumeSettings,
    parts: Vec<ClusterOp>,
    /// The request leaves checksums to the default.
    has_default_sums: bool,
}

impl Described {
    /// Fails if the cluster would refuse the description, before any files exist.
    pub(super) async fn of(
        ops: &Operations,
        wanted: &VolumeCreate,
        new: &NewVolume,
    ) -> Result<Self, Refusal> {
        let state = ops.state();
        let spec = wanted.whole_spec();
        let has_default_sums = spec.change.checksums.is_none();
        let initial = VolumeSettings {
            durability: wanted.durability,
            checksums: state.level >= Level::HASHES,
            ..state.default_settings()
        };
        let settings = spec.change.of(initial);
        let mut parts = spec::parts(ops, new.id, &spec).await?;
        if state.level >= Level::JOBS {
            parts.push(ClusterOp::Placement(PlacementOp::Wish(new.id, wish(&state, wanted, new))));
        }
        if wanted.blank {
            check_level(&state, Level::FLEET, "record that a volume is blank")?;
            parts.push(ClusterOp::Life(new.id, LifeOp::Blank));
        }
        if wanted.fill.is_some() {
            check_level(&state, Level::SPECS, "record what fills a volume")?;
            parts.push(ClusterOp::SetFill { volume: new.id, unfinished: None, fill: wanted.fill.clone() });
            parts.extend(clone_job(&state, wanted, new.id));
        }
        let described = Self { settings, parts, has_default_sums };
        // Any node that has run stands in for the first member, which may be about to start.
        let mut data = state
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Data && state.check_open(node.id, None).is_ok());
        if let Some(any) =
            data.find_map(|node| Some(Member { node: node.id, incarnation: node.incarnation? }))
        {
            ops.cluster.judge_together(
                described.commit(&NewVolume { replicas: vec![any.node], ..new.clone() }, any),
            )?;
        }
        Ok(described)
    }

    /// Does without the default checksums if a node is `tight` on room for them. Returns a remark, which is
    /// empty or begins with a full stop.
    pub(super) fn fit(&mut self, state: &ClusterState, name: &str, tight: Option<NodeId>) -> String {
        let why = match tight {
            _ if !self.has_default_sums => return String::new(),
            _ if !self.settings.checksums => "not all nodes run this release".to_owned(),
            Some(node) => format!(
                "{} has little room for them, a thousandth of the volume's size",
                state.node_label(node)
            ),
            None => return String::new(),
        };
        self.settings.checksums = false;
        format!(". It has no checksums, because {why}; `blkrepl volume set {name} --checksums on` adds them")
    }

    /// The operations that create the volume.
    pub(super) fn commit(&self, new: &NewVolume, first: Member) -> Vec<ClusterOp> {
        let NewVolume { id, name, geometry, replicas, lineage, home, .. } = new.clone();
        let create = ClusterOp::CreateVolume {
            id,
            name,
            geometry,
            settings: self.settings,
            replicas,
            first,
            lineage,
            home,
        };
        [create].into_iter().chain(self.parts.iter().cloned()).collect()
    }
}
