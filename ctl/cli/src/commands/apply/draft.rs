//! A plan, and what the modules share that add their steps to it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use blkrepl_api::jobs::WishView;
use blkrepl_api::{NodeKind, Refusal, RefusalKind, Request};
use blkrepl_cluster::Level;

use super::model::Model;
use super::report::Report;
use super::step::Step;
use crate::commands::cluster_file::Setup;
use crate::commands::cluster_file::places::Places;
use crate::commands::cluster_file::present::Present;

/// What the flags say.
pub(super) struct Options {
    pub(super) deletes: bool,
    /// Only show the difference.
    pub(super) is_dry_run: bool,
    /// Wait until the services have started.
    pub(super) waits: bool,
    pub(super) client_dir: PathBuf,
}

/// What `apply` is going to do.
pub(super) struct Plan {
    pub(super) report: Report,
    /// Dry runs of the steps that only a node can judge.
    pub(super) trials: Vec<Request>,
    pub(super) steps: Vec<Step>,
}

/// A plan in the making.
pub(super) struct Draft<'a> {
    pub(super) wanted: &'a Setup,
    pub(super) present: &'a Present,
    pub(super) options: &'a Options,
    /// The provisioner or driver that manages a volume now, by the volume's name.
    pub(super) owners: BTreeMap<&'a str, &'a str>,
    /// The recorded wish of each volume, by its name.
    pub(super) wishes: BTreeMap<&'a str, &'a WishView>,
    pub(super) places: Places,
    pub(super) model: Model,
    /// What the cluster has after the last step.
    pub(super) target: Setup,
    pub(super) plan: Plan,
}

impl Draft<'_> {
    /// What is `wanted`, and without `--delete` also the rest of what the cluster has.
    pub(super) fn merged<T: Clone>(
        &mut self,
        kind: &str,
        now: &BTreeMap<String, T>,
        mut wanted: BTreeMap<String, T>,
    ) -> BTreeMap<String, T> {
        for (name, one) in now {
            if !self.options.deletes && !wanted.contains_key(name) {
                self.plan.report.kept.push(format!("{kind} {name}"));
                wanted.insert(name.clone(), one.clone());
            }
        }
        wanted
    }

    pub(super) fn step(&mut self, step: Step) {
        self.plan.steps.push(step);
    }

    /// Refuses the plan for a reason that passes, such as maintenance mode. A dry run only notes the reason.
    pub(super) fn hold_back(&mut self, why: String) -> Result<(), Refusal> {
        if !self.options.is_dry_run {
            return Err(RefusalKind::InUse.with(format!("{why}. Nothing was changed")));
        }
        self.plan.report.notes.push(why);
        Ok(())
    }

    /// Records a mistake at `path` unless the cluster will have this volume.
    pub(super) fn need_volume(&mut self, path: &[&str], volume: &str) {
        if !self.target.volumes.contains_key(volume) {
            self.places
                .wrong(path, format!("the file has no [volume.{volume}]; add it, or correct the name"));
        }
    }

    /// The table at `path` freezes these volumes, which only their services can do.
    pub(super) fn need_services_to_freeze(&mut self, path: &[&str], volumes: &[String]) {
        let used = || self.target.services.values().flat_map(|service| &service.spec.volumes);
        if let Some(volume) = volumes.iter().find(|volume| used().all(|used| used.name != **volume)) {
            self.places.wrong(path, format!("`freeze` needs a service that uses volume {volume}"));
        }
    }

    /// Records a mistake at `path` unless the cluster will have this service, with a volume, and can follow it.
    pub(super) fn need_service(&mut self, path: &[&str], service: &str) {
        self.need_level(path, Level::PLANS);
        if self.target.volumes_of(service).is_empty() {
            self.places.wrong(path, format!("the file has no [service.{service}] with a volume"));
        }
    }

    /// Records a mistake at `path` unless the cluster has this feature level.
    pub(super) fn need_level(&mut self, path: &[&str], level: Level) {
        if self.present.status.feature_level < level.into() {
            self.places.wrong(path, "this works only once all nodes run this release");
        }
    }

    /// Records a mistake at `path` unless the cluster has this data node.
    pub(super) fn need_data_node(&mut self, path: &[&str], name: &str) {
        self.need_node(path, name);
        if self.present.status.nodes.iter().any(|node| node.name == name && node.kind == NodeKind::Witness) {
            self.places.wrong(path, format!("{name} is a witness and stores no blocks; name data nodes"));
        }
    }

    /// Records a mistake at `path` unless the cluster has this node.
    pub(super) fn need_node(&mut self, path: &[&str], node: &str) {
        let known = || self.present.status.nodes.iter().map(|node| node.name.as_str());
        if !known().any(|name| name == node) {
            let why = Refusal::unknown_node(node, known());
            self.places.wrong(path, why);
        }
    }
}
