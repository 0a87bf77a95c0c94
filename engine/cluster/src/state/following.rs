//! Schedules and backup plans that name a service follow its volumes.

use blkrepl_core::types::VolumeId;

use super::ClusterState;

impl ClusterState {
    /// The volumes of the service with this name; `None` if there is no such service, or it has no volume.
    #[must_use]
    pub fn service_volumes(&self, name: &str) -> Option<Vec<VolumeId>> {
        let (_, service) = self.services.named(name)?;
        Some(Vec::from_iter(self.volumes_of(service).map(|volume| volume.id))).filter(|ids| !ids.is_empty())
    }

    /// Gives each schedule and plan the present volumes of its service. If the service is gone, they keep the volumes
    /// that it had, so that no protection ends unasked. They end with their last volume.
    pub fn follow_services(&mut self) {
        let wanted = |state: &Self, service: &Option<String>| state.service_volumes(service.as_ref()?);
        // All let go before any takes, because a volume may pass from one service to another.
        for takes in [false, true] {
            for at in 0..self.schedules.len() {
                let Some(mut ids) = wanted(self, &self.schedules[at].service) else {
                    self.schedules[at].service = None;
                    continue;
                };
                // A volume stays in another schedule: these rules would delete the snapshots that those keep.
                ids.retain(|id| {
                    self.schedules[at].volumes.contains(id) || takes && self.schedule_of(*id).is_none()
                });
                self.schedules[at].volumes = ids;
            }
        }
        self.forget_gone_schedules();
        let mut plans = std::mem::take(&mut self.plans.by_name);
        plans.retain(|_, plan| {
            match wanted(self, &plan.service) {
                Some(ids) => plan.volumes = ids,
                None => plan.service = None,
            }
            plan.volumes.retain(|id| self.volumes.contains_key(id));
            !plan.volumes.is_empty() || !plan.labels.is_empty()
        });
        self.plans.by_name = plans;
    }
}
