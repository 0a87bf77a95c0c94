//! Plans the steps for the table `[accept]`.

use blkrepl_api::request::{HealthAccept, HealthUnaccept};
use blkrepl_cluster::Level;
use blkrepl_cluster::health::{About, FindingKind};
use blkrepl_cluster::service::base_name;

use super::draft::Draft;
use super::step::Step;

/// Checks the risks, and accepts or withdraws all but the new ones of services and mirrors.
pub(super) fn plan(draft: &mut Draft<'_>) {
    let wanted = &draft.wanted.accepted;
    let now = &draft.present.setup.accepted;
    draft.target.accepted.clone_from(wanted);
    for (kind, name) in wanted {
        let path = ["accept", kind.word()];
        match (kind.about(), name.as_deref()) {
            (About::Node, Some(node)) => draft.need_node(&path, node),
            (About::Service, Some(service)) if !draft.target.services.contains_key(base_name(service)) => {
                draft.places.wrong(&path, format!("the file has no [service.{service}]"));
            }
            (About::Mirror, Some(mirror))
                if [draft.wanted, &draft.present.setup].iter().all(|it| !it.mirrors.contains_key(mirror)) =>
            {
                draft.places.wrong(&path, format!("the file has no [mirror.{mirror}]"));
            }
            (About::Volume | About::Replica, Some(volume)) => draft.need_volume(&path, volume),
            _ => {}
        }
        if draft.present.status.feature_level < u32::from(Level::HEALTH) {
            draft.places.wrong(&path, "the cluster can accept risks only once all nodes run this release");
        }
    }
    for (kind, subject) in now.difference(wanted).cloned() {
        if draft.options.deletes {
            draft.step(Step::Change(HealthUnaccept { risk: kind.word().into(), subject }.into()));
        } else {
            let of = subject.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
            draft.plan.report.kept.push(format!("accepted risk {}{of}", kind.word()));
            draft.target.accepted.insert((kind, subject));
        }
    }
    accept(draft, |kind| !matches!(kind.about(), About::Service | About::Mirror));
}

/// Accepts the new risks of services and mirrors, which have to exist by now.
pub(super) fn of_services(draft: &mut Draft<'_>) {
    accept(draft, |kind| matches!(kind.about(), About::Service | About::Mirror));
}

fn accept(draft: &mut Draft<'_>, is_due: fn(FindingKind) -> bool) {
    let new = draft.wanted.accepted.difference(&draft.present.setup.accepted);
    for (kind, subject) in new.filter(|(kind, _)| is_due(*kind)).cloned() {
        draft.step(Step::Change(HealthAccept { risk: kind.word().into(), subject }.into()));
    }
}
