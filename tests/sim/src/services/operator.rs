//! The operator of three services: `db`, `web` after and with it, and `vm`, which migrates live if it has the volume.
//!
//! Once faults have ended the operator only undoes a stop, a pause or maintenance mode, and resets what no node is
//! left for.

use blkrepl_cluster::service::{ServiceOp, ServiceSpec, Step, VolumeUse};
use blkrepl_core::types::NodeId;

use super::{Output, Services};
use crate::clock::{MS, S};

pub(super) const NAMES: [&str; 3] = ["db", "web", "vm"];

/// The first service of the group that a service belongs to.
pub(super) fn group_of(name: &str) -> &str {
    if name == "web" { "db" } else { name }
}

impl Services {
    pub(super) fn operate(&mut self, awake: &[NodeId]) {
        if self.env.now < self.next_command || awake.is_empty() {
            return;
        }
        let missing = NAMES.into_iter().find(|name| !self.committed.services.by_name.contains_key(*name));
        let (op, pause) = match missing {
            Some(name) => (self.create(name), 200 * MS),
            None if self.env.healed.is_some() => (self.restore(awake), 200 * MS),
            None => (Some(self.interfere()), self.env.rng.skewed(200 * MS, 6 * S)),
        };
        self.next_command = self.env.now + pause;
        let at = self.env.rng.pick(awake);
        self.env.out.extend(op.map(|op| Output::Submit(at, op)));
    }

    fn create(&mut self, name: &str) -> Option<ServiceOp> {
        let volume = self.committed.volumes.values().next()?.name.clone();
        let mut spec = ServiceSpec { restarts: self.env.rng.pick(&[0, 1, 2]), ..ServiceSpec::default() };
        if name == self.on_volume {
            spec.volumes.push(VolumeUse { name: volume, ..VolumeUse::default() });
        }
        if name == "vm" {
            spec.domain = Some(name.into());
            spec.migrate = (name == self.on_volume).then(|| "qemu+ssh://{node}/system".into());
        } else {
            spec.start.push(Step::Exec(name.into()));
        }
        if name == "web" {
            spec.after = vec!["db".into()];
            spec.with = vec!["db".into()];
        }
        Some(ServiceOp::Create { name: name.into(), spec: Box::new(spec), enabled: true })
    }

    fn interfere(&mut self) -> ServiceOp {
        let rng = &mut self.env.rng;
        let name = String::from(rng.pick(&NAMES));
        let services = &self.committed.services;
        let service = &services.by_name[&name];
        let hosts = Vec::from_iter(services.hosts.iter().copied());
        match rng.below(10) {
            0..8 if services.maintenance.is_some() => ServiceOp::Maintenance { since: None },
            0..8 if service.paused => ServiceOp::Pause { name, paused: false },
            0..8 if !service.enabled => ServiceOp::Enable { name, enabled: true },
            0 => ServiceOp::Enable { name, enabled: false },
            1 => ServiceOp::Pause { name, paused: true },
            3.. if !hosts.is_empty() => {
                let to = rng.pick(&hosts);
                self.checks.note_move(&name, to);
                ServiceOp::Move { name, to }
            }
            _ => match (self.committed.applied.0 % 3, service.failures.keys().next()) {
                (0, _) => ServiceOp::Maintenance { since: Some(self.env.now / S) },
                (1, Some(&node)) => ServiceOp::ResetOn { name, node },
                _ => ServiceOp::Reset { name },
            },
        }
    }

    fn restore(&self, awake: &[NodeId]) -> Option<ServiceOp> {
        if self.committed.services.maintenance.is_some() {
            return Some(ServiceOp::Maintenance { since: None });
        }
        self.committed.services.by_name.iter().find_map(|(name, service)| {
            let has_node = self.committed.hosts_of_group(name).iter().any(|node| awake.contains(node));
            let name = name.clone();
            if service.paused {
                Some(ServiceOp::Pause { name, paused: false })
            } else if !service.enabled {
                Some(ServiceOp::Enable { name, enabled: true })
            } else {
                (service.stranded || !has_node && !service.failures.is_empty())
                    .then_some(ServiceOp::Reset { name })
            }
        })
    }
}
