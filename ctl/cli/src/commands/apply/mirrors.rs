//! Plans the steps for the tables `[mirror.NAME]`. A file never changes a site's role, and holds no token.

use std::collections::BTreeSet;

use blkrepl_api::request::{MirrorCreate, MirrorDelete, MirrorSet};
use blkrepl_cluster::Level;
use blkrepl_cluster::mirrors::MirrorSettings;

use super::draft::Draft;
use super::step::Step;
use crate::commands::cluster_file::Mirror;

/// Fails for a file of a standby that has not joined its mirror: its services would start on empty volumes.
pub(super) fn check(draft: &mut Draft<'_>) {
    for (name, mirror) in &draft.wanted.mirrors {
        if mirror.is_standby && !draft.present.setup.mirrors.contains_key(name) {
            let why = format!(
                "first type `blkrepl mirror join TOKEN` here; `blkrepl mirror token {name}` at the source prints it"
            );
            draft.places.wrong(&["mirror", name, "standby"], why);
        }
    }
}

pub(super) fn plan(draft: &mut Draft<'_>) {
    let wanted = &draft.wanted.mirrors;
    let now = &draft.present.setup.mirrors;
    for (name, old) in now.iter().filter(|(name, _)| !wanted.contains_key(*name)) {
        // The files of release 0.4.0 have no mirrors, and must not delete them.
        if draft.options.deletes && draft.places.has(&["mirror"]) {
            let request = |dry_run| MirrorDelete { mirror: name.clone(), lost: false, dry_run }.into();
            draft.plan.trials.push(request(true));
            draft.plan.report.remark("mirror", name, "no more data reaches the standby".into());
            draft.step(Step::Change(request(false)));
            continue;
        }
        draft.target.mirrors.insert(name.clone(), old.clone());
        if draft.options.deletes {
            let note =
                format!("mirror {name} stays; to delete the last mirror, write an empty table [mirror]");
            draft.plan.report.notes.push(note);
        } else {
            draft.plan.report.kept.push(format!("mirror {name}"));
        }
    }
    for (name, new) in wanted {
        let after = plan_one(draft, name, now.get(name), new.clone());
        draft.target.mirrors.insert(name.clone(), after);
    }
}

/// Returns the mirror as it is afterwards.
fn plan_one(draft: &mut Draft<'_>, name: &str, old: Option<&Mirror>, mut new: Mirror) -> Mirror {
    if let Some(old) = old {
        let is_same = new.service == old.service
            && BTreeSet::from_iter(&new.volumes) == BTreeSet::from_iter(&old.volumes);
        if old.is_standby && !is_same {
            draft.plan.report.notes.push(format!("mirror {name}: only its source changes its volumes"));
        }
        if old.is_standby || is_same {
            new.service = old.service.clone();
            new.volumes = old.volumes.clone();
        }
        new.is_standby = old.is_standby;
        new.alert_after_s = new.alert_after_s.or(old.alert_after_s);
    }
    let Mirror { service, volumes, every_s, alert_after_s, rate, .. } = new.clone();
    let every_s = every_s.unwrap_or(Mirror::EVERY_S);
    let mirror = name.to_owned();
    let path = ["mirror", name];
    let regroups = old.is_none_or(|old| (&old.service, &old.volumes) != (&service, &volumes));
    draft.need_level(&path, if regroups && old.is_some() { Level::MIRROR_CARE } else { Level::MIRRORS });
    if regroups && let Some(service) = &service {
        draft.need_service(&["mirror", name, "service"], service);
    }
    volumes.iter().for_each(|volume| draft.need_volume(&["mirror", name, "volumes"], volume));
    let settings =
        MirrorSettings { alert_after_s, rate: (rate > 0).then_some(rate), ..MirrorSettings::every(every_s) };
    settings.check().unwrap_or_else(|why| draft.places.wrong(&path, why));
    if old.is_none() {
        let remark =
            format!("sends nothing until a site has joined; `blkrepl mirror token {name}` prints its token");
        draft.plan.report.remark("mirror", name, remark);
        draft.step(Step::Change(
            MirrorCreate { mirror, volumes, service, every_s, alert_after_s, rate: Some(rate) }.into(),
        ));
    } else if old != Some(&new) {
        let volumes = (regroups && service.is_none()).then_some(volumes);
        let service = if regroups { service } else { None };
        let every_s = Some(every_s);
        let rate = Some(rate);
        draft.step(Step::Change(
            MirrorSet { mirror, volumes, service, every_s, alert_after_s, rate, ..Default::default() }.into(),
        ));
    }
    new
}
