//! Makes the outline of this site, which the far site gets in each round.

use std::collections::{BTreeMap, BTreeSet};

use super::record::Mirror;
use super::roster::{OUTLINED_MAX, Outline, OutlinedGuards, OutlinedService, OutlinedSite, OutlinedVolume};
use crate::level::Level;
use crate::state::ClusterState;
use crate::state::plans::BackupPlan;
use crate::state::protection::Guard;
use crate::state::services::every_node::base_name;
use crate::state::services::record::Service;

impl ClusterState {
    /// The services that run only while this site is the source of the mirror.
    pub(super) fn services_bound_to(&self, mirror: &Mirror) -> BTreeMap<&String, &Service> {
        self.services_on(mirror).flat_map(|(name, _)| self.services.downstream(base_name(name))).collect()
    }

    /// The marks of the targets that the far site may share. The standby drops a volume after the source, and then
    /// needs the mark of a plan that has no mirrored volume. A plan for another mirror may have a third site's mark.
    fn marks_for(&self, mirror: &Mirror) -> BTreeSet<String> {
        let covers = |plan: &BackupPlan, mirror: &Mirror| {
            let mut volumes = mirror.volumes.iter().filter_map(|id| self.volumes.get(id));
            volumes.any(|volume| self.planned_place(plan, volume).is_some())
        };
        let marked = self.plans.by_name.values().filter(|plan| !plan.mark.is_empty());
        let (own, others): (Vec<_>, Vec<_>) = marked.partition(|plan| covers(plan, mirror));
        let unmirrored = others.into_iter().filter(|plan| !self.mirrors.values().any(|it| covers(plan, it)));
        own.into_iter().chain(unmirrored).map(|plan| plan.mark.clone()).take(OUTLINED_MAX).collect()
    }

    /// This site's volumes and services, as far as they have to do with the mirror.
    #[must_use]
    pub fn outline(&self, mirror: &Mirror) -> Outline {
        let roster = &mirror.roster;
        let keyed = mirror.all_keyed();
        let bound = self.services_bound_to(mirror);
        let volume = |(key, id)| {
            let volume = self.volumes.get(&id)?;
            let is_unfinished = roster.unfinished.contains(&id);
            let guards = self.guards(volume);
            let plan = self.plans.by_name.values().find(|plan| self.planned_place(plan, volume).is_some());
            let schedule = self.schedule_of(id).map(|schedule| {
                let first = keyed.iter().find(|(_, id)| schedule.volumes.contains(id));
                (schedule.keep.clone(), first.map_or(key, |(key, _)| *key))
            });
            Some(OutlinedVolume {
                key,
                name: volume.name.clone(),
                size: volume.geometry.size(),
                is_unfinished,
                guards: OutlinedGuards {
                    has_backups: guards.contains_key(&Guard::Backups),
                    plan: plan.map(|plan| (plan.settings.every_s, plan.settings.keep.clone())),
                    has_more_backups: guards.contains_key(&Guard::MoreBackups),
                    schedule,
                    has_grants: guards.contains_key(&Guard::Grants),
                    latest: self.ancestry.get(&id).map(|it| it.latest(volume.lineage)).unwrap_or_default(),
                },
            })
        };
        let is_told = |(name, _): &(&String, &Service)| {
            bound.contains_key(name)
                || roster.served.iter().chain(&roster.service).any(|known| known == *name)
                || roster
                    .far
                    .iter()
                    .flat_map(|far| &far.services)
                    .any(|far| far.is_bound && far.name == **name)
        };
        let key_of = |volume| keyed.iter().find(|(_, id)| *id == volume).map(|(key, _)| *key);
        let service = |(name, service): (&String, &Service)| OutlinedService {
            name: name.clone(),
            volumes: self.volumes_of(service).filter_map(|volume| key_of(volume.id)).collect(),
            has_others: self.volumes_of(service).any(|volume| !mirror.owns(volume.id)),
            is_bound: bound.contains_key(name),
            is_enabled: service.enabled,
            is_suspended: self.services.leaves_alone(service),
            has_node: self.services.hosts.iter().any(|node| self.is_meant_for(service, *node)),
            has_served: roster.served.contains(name),
        };
        let outline = Outline {
            site: self.cluster.map(|cluster| OutlinedSite {
                cluster,
                marks: self.marks_for(mirror),
                takeover_era: mirror.takeover_era,
            }),
            volumes: mirror.carried().into_iter().filter_map(volume).collect(),
            is_changing: !roster.next.is_empty(),
            service: roster.service.clone(),
            services: self.services.described().filter(is_told).take(OUTLINED_MAX).map(service).collect(),
        };
        if self.level < Level::BRANCHES { outline.without_protection() } else { outline }
    }
}
