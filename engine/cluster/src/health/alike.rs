//! Makes a scene small before it is simulated. A volume fails over by itself, whatever the other volumes do, so a
//! forecast needs only the volumes in question, and only one of those that are alike.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::{Health, Member, VolumeId};

use crate::failover::{NodeReport, eligible_restarted};
use crate::forecast::Scene;
use crate::state::security::Security;
use crate::state::{ClusterState, VolumeRecord};

impl ClusterState {
    /// The volumes on which the fate of services depends: their own, and those of mirrors.
    #[must_use]
    pub fn volumes_behind_services(&self) -> BTreeSet<VolumeId> {
        let services = self.services.by_name.values().chain(self.services.every_node.values());
        let used = services.flat_map(|service| self.volumes_of(service)).map(|volume| volume.id);
        used.chain(self.mirrors.values().flat_map(|mirror| mirror.owned())).collect()
    }
}

impl Scene {
    /// This scene with only these volumes and those behind services, and without what no decision reads.
    #[must_use]
    pub fn only(&self, volumes: impl IntoIterator<Item = VolumeId>) -> Self {
        let mut ids = self.state.volumes_behind_services();
        let all = &self.state;
        ids.extend(volumes);
        let mut state = ClusterState {
            level: all.level,
            cluster: all.cluster,
            lease: all.lease,
            lease_longest: all.lease_longest,
            nodes: all.nodes.clone(),
            duties: all.duties.clone(),
            zones: all.zones.clone(),
            volumes: ids.iter().filter_map(|id| Some((*id, all.volumes.get(id)?.clone()))).collect(),
            services: all.services.clone(),
            mirrors: all.mirrors.clone(),
            security: all.security.clone().map(|keys| Security { clients: Default::default(), ..keys }),
            applied: all.applied,
            ..ClusterState::default()
        };
        state.index_names();
        let part = |report: &NodeReport| NodeReport {
            member: report.member,
            volumes: ids.iter().filter_map(|id| Some((*id, report.volumes.get(id)?.clone()))).collect(),
        };
        let reports = self.reports.iter().map(|(node, report)| (*node, part(report))).collect();
        Self { state, voters: self.voters.clone(), present: self.present.clone(), reports }
    }

    /// The volumes in groups that are served or not served together, whichever node dies. The key of a group is its
    /// first volume.
    pub(super) fn alike(&self) -> BTreeMap<VolumeId, Vec<&VolumeRecord>> {
        let special = self.state.volumes_behind_services();
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for volume in self.state.volumes.values() {
            let standing = |member: &Member| {
                let said = self.reports.get(&member.node).and_then(|report| report.volumes.get(&volume.id));
                let is_eligible = |said| eligible_restarted(volume, *member, said).is_ok();
                (*member, said.map(|said| (said.health == Health::Healthy, is_eligible(said))))
            };
            let members: Vec<_> = volume.in_sync.iter().map(standing).collect();
            groups.entry((special.get(&volume.id), volume.primary, members)).or_default().push(volume);
        }
        groups.into_values().filter_map(|group| Some((group.first()?.id, group))).collect()
    }
}
