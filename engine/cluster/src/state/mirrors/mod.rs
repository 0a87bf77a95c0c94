//! Mirrors, as the cluster state of one of their two sites holds them. docs/internals/mirrors.md has the terms, and
//! the rules that tags such as [P20] refer to.
//!
//! ```text
//! record      what a site knows of a mirror
//! comparison  the part of the record about `mirror verify`
//! change      the commands that change the record, and the rules of the roles
//! gate        what the role means for clients and services
//! ```

mod change;
mod comparison;
mod gate;
mod record;

use std::collections::BTreeSet;

pub use self::change::{Adjustment, Change, MirrorOp, Step};
pub use self::comparison::{Comparison, ComparisonState, FLAWS_MAX, Flaw};
pub use self::gate::ROLLBACK_CLIENT;
pub use self::record::{
    CommonPoint, Contact, Cursor, Dials, FarNode, FarSite, Mirror, MirrorSettings, Pairing, Pass, Position,
    RecoveryPoint, Role, Start,
};
use super::ClusterState;
use crate::level::Level;
use crate::refused::Refused;

/// The most mirrors of one cluster.
pub const MIRRORS_MAX: usize = 32;

impl ClusterState {
    /// The mirror that has this volume, with its name.
    #[must_use]
    pub fn mirror_of(&self, volume: blkrepl_core::types::VolumeId) -> Option<(&str, &Mirror)> {
        let found = self.mirrors.iter().find(|(_, mirror)| mirror.volumes.contains(&volume));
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

    /// The nodes through which the far site reaches a mirror: those with a replica of its first volume.
    #[must_use]
    pub fn link_nodes(&self, mirror: &Mirror) -> Vec<FarNode> {
        let replicas =
            mirror.volumes.first().and_then(|id| self.volumes.get(id)).map(|first| &first.replicas);
        let of = |node| {
            let (record, key) = (self.nodes.get(&node)?, *self.security.as_ref()?.nodes.get(&node)?);
            Some(FarNode { name: record.name.clone(), key, address: record.addrs.control.clone() })
        };
        replicas.into_iter().flatten().filter_map(|replica| of(replica.node)).collect()
    }

    /// Takes the volumes that no longer exist out of their mirrors. Only a recovery of the cluster drops such volumes.
    pub fn forget_gone_mirrors(&mut self) {
        let volumes = &self.volumes;
        self.mirrors.retain(|_, mirror| {
            mirror.volumes.retain(|id| volumes.contains_key(id));
            !mirror.volumes.is_empty()
        });
    }

    pub(super) fn check_mirrors(&self) -> Result<(), Refused> {
        let (mut volumes, mut ids) = (BTreeSet::new(), BTreeSet::new());
        for mirror in self.mirrors.values() {
            mirror.check()?;
            let is_sound = self.level >= Level::MIRRORS
                && ids.insert(mirror.id)
                && mirror.volumes.iter().all(|id| self.volumes.contains_key(id) && volumes.insert(*id));
            if !is_sound {
                return Err(Refused::Invalid("a mirror does not fit the level or the volumes".into()));
            }
        }
        Ok(())
    }
}
