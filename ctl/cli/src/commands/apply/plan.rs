//! Turns the difference between a file and the cluster into steps, in an order that the cluster accepts.

use blkrepl_api::Refusal;

use super::draft::{Draft, Options, Plan};
use super::model::Model;
use super::report::Report;
use super::{backups, clients, mirrors, notify, owners, pools, risks, schedules, services, volumes, zones};
use crate::commands::cluster_file::Setup;
use crate::commands::cluster_file::places::Places;
use crate::commands::cluster_file::present::Present;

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
        let model = Model::of(present)?;
        let target = Setup::default();
        let now = &present.setup;
        let owners = owners::of(present);
        let views = present.status.volumes.iter();
        let wishes = views.filter_map(|view| Some((view.name.as_str(), view.wish.as_ref()?))).collect();
        let mut draft = Draft { wanted, present, options, owners, wishes, places, model, target, plan };
        let volumes = owners::spare_volumes(&mut draft);
        let clients = owners::spare_clients(&mut draft);
        draft.target.volumes = draft.merged("volume", &now.volumes, volumes);
        draft.target.services = draft.merged("service", &now.services, wanted.services.clone());
        draft.target.clients = draft.merged("client", &now.clients, clients);
        // The quick steps come before those that copy data. A volume is deleted only after its service has let it go.
        zones::plan(&mut draft);
        pools::add(&mut draft);
        volumes::create(&mut draft);
        risks::plan(&mut draft);
        clients::plan(&mut draft);
        clients::give_volumes(&mut draft);
        notify::plan(&mut draft);
        volumes::change(&mut draft);
        mirrors::check(&mut draft);
        services::check(&mut draft);
        draft.places.check()?;
        services::plan(&mut draft)?;
        mirrors::plan(&mut draft);
        risks::of_services(&mut draft);
        schedules::plan(&mut draft);
        backups::plan(&mut draft);
        volumes::delete(&mut draft);
        pools::check_booking(&mut draft);
        pools::remove(&mut draft);
        draft.places.check()?;
        draft.plan.report.compare(now, &draft.target);
        Ok(draft.plan)
    }
}
