//! Mirrors, as the cluster state of one of their two sites holds them. docs/internals/mirrors.md has the terms, and
//! the rules that tags such as [P20] refer to.
//!
//! ```text
//! record      what a site knows of a mirror
//! comparison  the part of the record about `mirror verify`
//! roster      the part of the record about which volumes and services belong to the mirror
//! volumes     the rules by which the volumes change
//! outline     what this site tells the far site of its volumes and services
//! change      the commands that change the record, and the rules of the roles
//! gate        what the role means for clients and services
//! ```

mod change;
mod comparison;
mod gate;
mod outline;
mod record;
mod roster;
mod volumes;

use std::collections::BTreeSet;

use blkrepl_core::types::{NodeId, REPLICAS_MAX, VolumeId};

pub use self::change::{Adjustment, Change, MirrorOp, Step};
pub use self::comparison::{Comparison, ComparisonState, FLAWS_MAX, Flaw};
pub use self::gate::ROLLBACK_CLIENT;
pub use self::record::{
    CommonPoint, Contact, Cursor, Dials, FarNode, FarSite, Mirror, MirrorSettings, Pairing, Pass, Position,
    RecoveryPoint, Role, Start, Voucher,
};
pub use self::roster::{
    Keyed, OFFER_LABEL, Outline, OutlinedGuards, OutlinedService, OutlinedSite, OutlinedVolume, Roster,
    VolumeKey,
};
use super::ClusterState;
use crate::level::Level;
use crate::refused::Refused;

/// The most mirrors of one cluster.
pub const MIRRORS_MAX: usize = 32;

impl ClusterState {
    /// The mirror that has this volume, with its name.
    #[must_use]
    pub fn mirror_of(&self, volume: VolumeId) -> Option<(&str, &Mirror)> {
        let found = self.mirrors.iter().find(|(_, mirror)| mirror.owns(volume));
        found.map(|(name, mirror)| (name.as_str(), mirror))
    }

    /// The mirror with this id, with its name.
    #[must_use]
    pub fn mirror_by_id(&self, id: u128) -> Option<(&str, &Mirror)> {
        self.mirrors.iter().find(|(_, mirror)| mirror.id == id).map(|(name, mirror)| (name.as_str(), mirror))
    }

    /// The names of a mirror's volumes.
    #[must_use]
    pub fn mirrored_names(&self, mirror: &Mirror) -> Vec<String> {
        mirror.volumes.iter().filter_map(|id| Some(self.volumes.get(id)?.name.clone())).collect()
    }

    /// The nodes that may carry a mirror's link: those with a replica of its first volume. While the volumes change,
    /// both the old and the new first volume count, so that the far site learns of the new nodes from the old ones.
    #[must_use]
    pub fn link_carriers(&self, mirror: &Mirror) -> Vec<NodeId> {
        let [former, next] =
            [&mirror.roster.former, &mirror.roster.next].map(|all| all.first().map(|(_, id)| id));
        let firsts =
            [former, mirror.volumes.first(), next].into_iter().filter_map(|id| self.volumes.get(id?));
        let nodes = firsts.flat_map(|first| &first.replicas).map(|at| at.node);
        let mut seen = BTreeSet::new();
        nodes.filter(|node| seen.insert(*node)).take(REPLICAS_MAX).collect()
    }

    /// Those nodes, as the far site knows them.
    #[must_use]
    pub fn link_nodes(&self, mirror: &Mirror) -> Vec<FarNode> {
        let of = |node| {
            let record = self.nodes.get(&node)?;
            let key = *self.security.as_ref()?.nodes.get(&node)?;
            Some(FarNode { name: record.name.clone(), key, address: record.addrs.control.clone() })
        };
        self.link_carriers(mirror).into_iter().filter_map(of).collect()
    }

    /// Takes the volumes that no longer exist out of their mirrors. Only a recovery of the cluster drops such volumes.
    pub fn forget_gone_mirrors(&mut self) {
        let volumes = &self.volumes;
        self.mirrors.retain(|_, mirror| {
            let left =
                |all: Keyed| Vec::from_iter(all.into_iter().filter(|(_, id)| volumes.contains_key(id)));
            if self.level >= Level::MIRROR_CARE && !mirror.owned().all(|id| volumes.contains_key(&id)) {
                let kept = left(mirror.keyed());
                let next = left(mirror.carried());
                mirror.roster.has_lost |= kept.len() < mirror.volumes.len();
                mirror.take_volumes(kept);
                mirror.expect(next);
            }
            mirror.volumes.retain(|id| volumes.contains_key(id));
            !mirror.volumes.is_empty()
        });
    }

    pub(super) fn check_mirrors(&self) -> Result<(), Refused> {
        let mut volumes = BTreeSet::new();
        let mut ids = BTreeSet::new();
        for mirror in self.mirrors.values() {
            mirror.check()?;
            let is_sound = self.level >= Level::MIRRORS
                && ids.insert(mirror.id)
                && mirror.owned().all(|id| self.volumes.contains_key(&id) && volumes.insert(id));
            if !is_sound {
                return Err(Refused::Invalid("a mirror does not fit the level or the volumes".into()));
            }
        }
        Ok(())
    }
}
