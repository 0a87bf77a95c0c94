//! What an operator wants of a volume's replicas, apart from where they happen to lie.

use std::borrow::Cow;
use std::collections::BTreeSet;

use blkrepl_core::types::{NodeId, REPLICAS_MAX};
use serde::{Deserialize, Serialize};

use super::jobs::Removal;
use super::pools::{Backing, Location, Rebuild};
use super::{ClusterState, NodeKind, VolumeRecord};
use crate::refused::Refused;

/// The wish of a volume. Commands of operators change it, and the cluster's own repairs do not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// The number of replicas.
    pub copies: usize,
    /// The only pool in which the cluster may put a replica; `None`: any, but first those of the other replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The nodes that an operator has named. The cluster chooses the others.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<NodeId>,
    /// How many of the copies have come by `volume add-replica`. Scripts add a replica in order to remove a node, so
    /// the removal of a node gives such a copy up.
    #[serde(default)]
    pub added: usize,
    /// The node of the replica that an operator has removed, until the replicas change again. The cluster adds no
    /// missing copy there. If the operator adds a replica next, the wish is as it was before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn: Option<NodeId>,
    /// As `withdrawn`, but the number of copies has stayed: the replica was lost and would have been rebuilt, or the
    /// new replica of a replacement stands in for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded: Option<NodeId>,
    /// Nobody has stated this wish. It follows from the replicas of a volume that an earlier release has made, so the
    /// cluster may have chosen its `nodes`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inferred: bool,
    /// Nobody has named its `nodes`. They were all data nodes when the volume was created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
}

impl Wish {
    /// The node that gets no missing copy, because an operator has removed its replica.
    #[must_use]
    pub fn shunned(&self) -> Option<NodeId> {
        self.withdrawn.or(self.discarded)
    }

    /// Checks the number of copies.
    pub(crate) fn check(&self) -> Result<(), Refused> {
        let wrong = || Refused::Invalid(format!("a volume has 1 to {REPLICAS_MAX} copies"));
        (1..=REPLICAS_MAX).contains(&self.copies).then_some(()).ok_or_else(wrong)
    }
}

/// A new replica that is to take the place of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The node whose replica is to go.
    pub from: NodeId,
    /// The node of the new replica.
    pub to: NodeId,
    /// The old replica was lost. If it comes back first, the new one goes instead.
    pub is_rebuild: bool,
}

impl Replacement {
    pub(crate) fn of(volume: &VolumeRecord, rebuild: Option<&Rebuild>) -> Option<Self> {
        if let Some(relocation) = volume.relocation {
            return Some(Self { from: relocation.from, to: relocation.to, is_rebuild: false });
        }
        let (from, to) = rebuild?.under_way?;
        Some(Self { from, to, is_rebuild: true })
    }
}

impl ClusterState {
    /// The wish of a volume. Below [`Level::JOBS`](crate::Level::JOBS), it follows from the present replicas.
    #[must_use]
    pub fn wish<'a>(&self, volume: &'a VolumeRecord) -> Cow<'a, Wish> {
        volume.wish.as_ref().map_or_else(|| Cow::Owned(self.wish_of_layout(volume)), Cow::Borrowed)
    }

    /// The wish that the present replicas meet. On a node with several pools, an operator must have named the pool.
    pub(crate) fn wish_of_layout(&self, volume: &VolumeRecord) -> Wish {
        let new = self.replacement(volume).map(|replacement| replacement.to);
        let nodes = BTreeSet::from_iter(volume.nodes().filter(|node| Some(*node) != new));
        let was_named = nodes.iter().any(|node| self.pools.of(*node).count() > 1);
        let pool = if was_named { self.shared_pool(volume).map(Into::into) } else { None };
        Wish { copies: nodes.len(), pool, nodes, is_inferred: true, ..Wish::default() }
    }

    /// True if a volume is to keep its number of copies, although a job removes one of its nodes. Otherwise the
    /// operator gives its copy up: the wish names that node, or has [a replica that was added](Wish::added) for it.
    #[must_use]
    pub fn keeps_copies_without(&self, volume: &VolumeRecord, removal: &Removal) -> bool {
        // The `node replace` of an earlier release may have added the heir's replica, and has left no record of that.
        let has_heir = |wish: &Wish| {
            wish.is_inferred
                && wish.copies > 2
                && removal.heir.as_ref().is_some_and(|heir| wish.nodes.contains(&heir.node))
        };
        volume.wish.as_ref().filter(|wish| wish.added == 0 && !has_heir(wish)).is_some_and(|wish| {
            removal.heir.is_some()
                || !wish.nodes.contains(&removal.node)
                || self.pools.rebuilds.contains_key(&volume.id)
                || wish.is_default && self.staying_data_nodes(removal.node) >= wish.copies
        })
    }

    /// True if the replica on `node` is out of sync, and the cluster would rebuild it. Its removal then calls no copy
    /// off.
    #[must_use]
    pub fn would_rebuild(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        volume.wish.as_ref().is_some_and(|wish| wish.added == 0 && wish.copies >= volume.replicas.len())
            && self.pools.rebuilds.contains_key(&volume.id)
            && volume.member(node).is_none()
            && volume.replica(node).is_some_and(|replica| replica.last_member.is_some())
    }

    /// The number of data nodes that may have replicas when this one is gone.
    fn staying_data_nodes(&self, leaving: NodeId) -> usize {
        let data = self.nodes.values().filter(|node| node.kind == NodeKind::Data && node.id != leaving);
        data.filter(|node| self.check_open(node.id, None).is_ok()).count()
    }

    /// The pool that takes a new replica on a node: the one that is `named`, else the first of those `used` by the
    /// volume, else the only one, or the only one that was not emptied. `None` if the node has no pool.
    ///
    /// # Errors
    /// The node, which is called `label`, lacks the named pool, or has several that fit equally.
    pub fn choose_pool(
        &self,
        (node, label): (NodeId, &str),
        named: Option<&str>,
        used: &[&str],
    ) -> Result<Option<(&String, &Backing)>, Refused> {
        let own = || self.pools.of(node);
        let find = |name: &str| own().find(|(pool, _)| *pool == name);
        if let Some(pool) = named {
            return find(pool).map(Some).ok_or_else(|| {
                Refused::NotFound(format!(
                    "{label} has no pool {pool}; see `blkrepl pool list`, and `blkrepl pool add --help`"
                ))
            });
        }
        let open = || own().filter(|(pool, _)| !self.jobs.has_emptied(node, pool));
        match used.iter().find_map(|name| find(name)) {
            None if own().count() > 1 && open().count() != 1 => {
                let names = Vec::from_iter(own().map(|(name, _)| name.as_str())).join(", ");
                Err(Refused::Invalid(format!("{label} has the pools {names}; choose one with --pool")))
            }
            found => Ok(found.or_else(|| open().next()).or_else(|| own().next())),
        }
    }

    /// The pool in which a replica lies.
    #[must_use]
    pub fn pool_of(&self, volume: &VolumeRecord, node: NodeId) -> Option<&str> {
        self.pools.location(volume.id, node).and_then(Location::pool)
    }

    /// The name of the pools, if all replicas lie in pools of one name.
    #[must_use]
    pub fn shared_pool(&self, volume: &VolumeRecord) -> Option<&str> {
        let mut pools = volume.nodes().map(|node| self.pool_of(volume, node));
        let first = pools.next()??;
        pools.all(|pool| pool == Some(first)).then_some(first)
    }

    /// The relocation or the rebuild that is under way.
    #[must_use]
    pub fn replacement(&self, volume: &VolumeRecord) -> Option<Replacement> {
        Replacement::of(volume, self.pools.rebuilds.get(&volume.id))
    }
}
