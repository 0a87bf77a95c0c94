//! Turns the difference between a file and the cluster into steps, in an order that the cluster accepts.

use std::collections::BTreeMap;
use std::path::PathBuf;

use blkrepl_api::{NodeKind, Refusal, Request};

use super::model::Model;
use super::report::Report;
use super::step::Step;
use super::{clients, notify, pools, risks, services, volumes};
use crate::commands::cluster_file::Setup;
use crate::commands::cluster_file::places::Places;
use crate::commands::cluster_file::present::Present;

/// What the flags say.
pub(super) struct Options {
    pub(super) deletes: bool,
    /// Wait until the services have started.
    pub(super) waits: bool,
    pub(super) client_dir: PathBuf,
}

/// What `apply` is going to do.
pub(super) struct Plan {
    pub(super) report: Report,
    /// Dry runs of the deletions that only a node can judge.
    pub(super) trials: Vec<Request>,
    pub(super) steps: Vec<Step>,
}

/// A plan in the making.
pub(super) struct Draft<'a> {
    pub(super) wanted: &'a Setup,
    pub(super) present: &'a Present,
    pub(super) options: &'a Options,
    pub(super) places: Places,
    pub(super) model: Model,
    /// What the cluster has after the last step.
    pub(super) target: Setup,
    pub(super) plan: Plan,
}

impl Plan {
    /// Fails with all mistakes that the file has for this cluster.
    pub(super) fn new(
        wanted: &Setup,
        places: Places,
        present: &Present,
        options: &Options,
    ) -> Result<Self, Refusal> {
        if options.deletes && *wanted == Setup::default() && present.setup != Setup::default() {
            return Err(Refusal::invalid(
                "the file describes nothing, so --delete would delete everything; nothing was changed",
            ));
        }
        let plan = Self { report: Report::default(), trials: Vec::new(), steps: Vec::new() };
        let (model, target) = (Model::of(present)?, Setup::default());
        let mut draft = Draft { wanted, present, options, places, model, target, plan };
        let now = &present.setup;
        draft.target.volumes = draft.merged("volume", &now.volumes, &wanted.volumes);
        draft.target.services = draft.merged("service", &now.services, &wanted.services);
        draft.target.clients = draft.merged("client", &now.clients, &wanted.clients);
        // The quick steps come before those that copy data. A volume is deleted only after its service has let it go.
        pools::add(&mut draft);
        volumes::create(&mut draft);
        risks::plan(&mut draft);
        clients::plan(&mut draft);
        notify::plan(&mut draft);
        volumes::change(&mut draft);
        services::check(&mut draft);
        draft.places.check()?;
        services::plan(&mut draft)?;
        risks::of_services(&mut draft);
        volumes::delete(&mut draft);
        pools::remove(&mut draft);
        draft.places.check()?;
        draft.plan.report.compare(now, &draft.target);
        Ok(draft.plan)
    }
}

impl Draft<'_> {
    /// What the file names, and without `--delete` also the rest of what the cluster has.
    fn merged<T: Clone>(
        &mut self,
        kind: &str,
        now: &BTreeMap<String, T>,
        wanted: &BTreeMap<String, T>,
    ) -> BTreeMap<String, T> {
        let mut all = wanted.clone();
        for (name, one) in now.iter().filter(|(name, _)| !wanted.contains_key(*name) && !self.options.deletes)
        {
            self.plan.report.kept.push(format!("{kind} {name}"));
            all.insert(name.clone(), one.clone());
        }
        all
    }

    pub(super) fn step(&mut self, step: Step) {
        self.plan.steps.push(step);
    }

    /// Records a mistake at `path` unless the cluster will have this volume.
    pub(super) fn need_volume(&mut self, path: &[&str], volume: &str) {
        if !self.target.volumes.contains_key(volume) {
            self.places
                .wrong(path, format!("the file has no [volume.{volume}]; add it, or correct the name"));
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
