//! Which replicas a volume can do without, and who takes the primary's role.

use std::collections::BTreeSet;

use blkrepl_core::types::{Member, NodeId, VolumeId};

use crate::listing::listed;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::{ClusterState, VolumeRecord};

impl ClusterState {
    /// True if a volume has a primary, all its replicas are in sync, and none is being replaced.
    #[must_use]
    pub fn is_settled(&self, volume: &VolumeRecord) -> bool {
        volume.primary.is_some()
            && self.replacement(volume).is_none()
            && volume.in_sync.len() == volume.replicas.len()
            && volume.in_sync.iter().all(|member| self.is_newest(*member))
    }

    /// The volumes of all services. Their primaries follow the services.
    #[must_use]
    pub fn volumes_of_services(&self) -> BTreeSet<VolumeId> {
        let services = self.services.by_name.values();
        services.flat_map(|service| self.volumes_of(service)).map(|volume| volume.id).collect()
    }

    /// The members on nodes other than `than` that have not restarted, best first. Drained and leaving nodes come last.
    #[must_use]
    pub fn successors(&self, volume: &VolumeRecord, than: NodeId) -> Vec<Member> {
        let mut others = volume.in_sync.clone();
        others.retain(|member| member.node != than && self.is_newest(*member));
        others.sort_by_key(|m| {
            (!self.does_full_part(m.node), volume.primary != Some(*m), self.successor_rank(volume, m.node))
        });
        others
    }

    /// The primary, and a member that stays if the replica on `on` goes.
    ///
    /// # Errors
    /// The volume cannot do without that replica, or is demoted.
    pub fn check_removable(&self, volume: &VolumeRecord, on: NodeId) -> Result<(Member, Member), Refusal> {
        let name = &volume.name;
        let Some(&successor) = self.successors(volume, on).first() else {
            return Err(RefusalKind::NotInSync.with(format!(
                "{} has the last good copy of volume {name}. Wait until another replica is in sync, or add one: \
                 `blkrepl volume add-replica {name} --on NODE`. {}",
                self.node_label(on),
                self.advice_after_loss(volume, on)
            )));
        };
        let Some(primary) = volume.primary else {
            let text = format!(
                "volume {name} is demoted, and only a primary can remove a replica; promote it first"
            );
            return Err(Refusal::failed(text));
        };
        Ok((primary, successor))
    }

    /// Fails unless each volume can do without its replica on a node.
    ///
    /// # Errors
    /// As [`Self::check_removable`].
    pub fn check_all_removable(&self, node: NodeId) -> Result<(), Refusal> {
        let here = self.volumes.values().filter(|volume| volume.replica(node).is_some());
        let held = here.filter_map(|volume| Some((volume, self.check_removable(volume, node).err()?)));
        first_of(held.collect()).map_or(Ok(()), Err)
    }

    /// What to do with a volume whose last good copy was on a node that is lost.
    #[must_use]
    pub fn advice_after_loss(&self, volume: &VolumeRecord, lost: NodeId) -> String {
        // No write is acknowledged without a member, so one that has restarted has the newest of the other copies.
        let restarted = volume.in_sync.iter().find(|member| member.node != lost);
        let other = restarted.map_or_else(|| "another node".into(), |member| self.node_label(member.node));
        let name = &volume.name;
        let lost = self.node_label(lost);
        if volume.replicas.len() == 1 {
            return format!(
                "If {lost} is gone for good, so is the volume: `blkrepl volume delete {name} --lost`"
            );
        }
        format!(
            "If {lost} is gone for good, `blkrepl promote {name} --force` on {other} continues with that node's copy"
        )
    }
}

/// The refusal of the first of the volumes that are held up, with the names of the others.
pub(super) fn first_of(mut held: Vec<(&VolumeRecord, Refusal)>) -> Option<Refusal> {
    held.sort_by_key(|(volume, _)| volume.name.as_str());
    let others = Vec::from_iter(held.iter().skip(1).map(|(volume, _)| volume.name.as_str()));
    let (_, first) = held.into_iter().next()?;
    if others.is_empty() {
        return Some(first);
    }
    Some(first.reworded(|why| format!("{why}. Also held up: {}", listed(&others))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Cluster;

    #[test]
    fn the_advice_after_a_loss_names_a_member_that_has_restarted() {
        let advice = |c: Cluster| c.state.advice_after_loss(c.vol(), NodeId(1));
        assert!(advice(Cluster::pair()).contains("`blkrepl promote vol0 --force` on n2 continues"));
        assert!(
            advice(Cluster::new(&[1, 2]))
                .contains("`blkrepl promote vol0 --force` on another node continues")
        );
    }
}
