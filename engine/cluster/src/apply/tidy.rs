//! After each command, drops what belonged to the volumes, replicas and nodes that the command has removed. Looks only
//! at the volumes that the command has changed.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::VolumeId;

use super::{fill_jobs, pools, protection, results, wishes, written};
use crate::command::ClusterOp;
use crate::level::Level;
use crate::service::Service;
use crate::shared::Shared;
use crate::shared_map::SharedMap;
use crate::state::pools::{Placement, Rebuild};
use crate::state::wish::Replacement;
use crate::state::{ClusterState, VolumeRecord};

/// What shows whether a command has removed something, captured before the command is applied.
pub(super) struct Earlier {
    volumes: SharedMap<VolumeId, VolumeRecord>,
    placed: SharedMap<VolumeId, Placement>,
    rebuilds: SharedMap<VolumeId, Rebuild>,
    services: Shared<BTreeMap<String, Service>>,
    /// No command both adds and removes a node or a mirror, so their numbers are enough.
    nodes: usize,
    mirrors: usize,
    /// The command may give a volume a plan, a schedule, a mirror or grants.
    may_protect: bool,
}

impl Earlier {
    pub(super) fn of(state: &ClusterState, op: &ClusterOp) -> Self {
        Self {
            volumes: state.volumes.clone(),
            placed: state.pools.placed.clone(),
            rebuilds: state.pools.rebuilds.clone(),
            services: state.services.by_name.clone(),
            nodes: state.nodes.len(),
            mirrors: state.mirrors.len(),
            may_protect: matches!(
                op,
                ClusterOp::Plan(_)
                    | ClusterOp::Backup(_)
                    | ClusterOp::Schedule(_)
                    | ClusterOp::Mirror(_)
                    | ClusterOp::Grant { .. }
                    | ClusterOp::Pool(_)
            ),
        }
    }

    /// Returns true if something may be gone that a finding can be about.
    pub(super) fn tidy(self, state: &mut ClusterState) -> bool {
        state.index_names();
        let mut touched = BTreeSet::new();
        let mut lost_volume = false;
        let mut lost_replica = false;
        let mut succeeded = Vec::new();
        for (id, old, new) in state.volumes.differences(&self.volumes) {
            touched.insert(*id);
            lost_volume |= new.is_none();
            let is_alike =
                old.zip(new).is_some_and(|(old, new)| old.name == new.name && old.labels == new.labels);
            if !is_alike && state.level >= Level::BRANCHES {
                succeeded.push((old.cloned(), new.cloned()));
            }
            lost_replica |= old.zip(new).is_some_and(|(old, new)| new.replicas.len() < old.replicas.len());
        }
        touched.extend(state.pools.placed.differences(&self.placed).map(|(id, ..)| *id));
        touched.extend(state.pools.rebuilds.differences(&self.rebuilds).map(|(id, ..)| *id));
        let lost_node = state.nodes.len() < self.nodes;
        if lost_node {
            touched.extend(state.pools.placed.keys());
        }
        let has_other_services = !state.services.by_name.is_copy_of(&self.services);
        for (old, new) in &succeeded {
            protection::follow_volume(state, old.as_ref(), new.as_ref());
        }
        let has_other_users = has_other_services
            && state.level >= Level::BRANCHES
            && protection::follow_services(state, &self.services);
        if lost_volume || has_other_services {
            state.follow_services();
        }
        if self.may_protect || has_other_users || !succeeded.is_empty() {
            state.settle_protection();
        }
        pools::follow(state, &touched, lost_node);
        if lost_node {
            wishes::follow_nodes(state);
        }
        for volume in touched {
            if state.level >= Level::JOBS {
                self.follow_wish(state, volume);
                fill_jobs::follow_clone(state, volume);
            }
            if !state.volumes.contains_key(&volume) {
                state.backups.remove(&volume);
                state.ancestry.remove(&volume);
            }
            if state.level >= Level::MANY_VOLUMES {
                results::follow(state, volume);
                written::follow(state, volume);
            }
        }
        let lost_other = state.mirrors.len() < self.mirrors || has_other_services;
        lost_volume || lost_replica || lost_node || lost_other
    }

    fn follow_wish(&self, state: &mut ClusterState, id: VolumeId) {
        let old = self.volumes.get(&id).filter(|old| old.wish.is_some());
        // As with a relocation, the removal of any replica ends a rebuild.
        let has_lost_one =
            old.zip(state.volumes.get(&id)).is_some_and(|(old, new)| new.replicas.len() < old.replicas.len());
        if has_lost_one && let Some(rebuild) = state.pools.rebuilds.get_mut(&id) {
            rebuild.under_way = None;
        }
        wishes::follow(state, id, old.map(|old| (old, Replacement::of(old, self.rebuilds.get(&id)))));
    }
}
