//! What a new or changed plan finds in its directories: another cluster's backups, and those that its rule removes.
//!
//! The command looks there, because a node reads no manifest.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_api::health::{is_standby, mirror_of};
use blkrepl_api::plans::PlanSpec;
use blkrepl_api::{Refusal, RefusalKind, StatusView, VolumeView};
use blkrepl_backup::{Directory, Evidence, Image, Terms};
use blkrepl_cluster::Level;
use blkrepl_cluster::state::plans::place_by_label;
use blkrepl_disks::backup_target;
use blkrepl_host::hanging;
use blkrepl_host::signals::Interrupt;

use super::evidence;
use super::job::{find_volumes, preview};
use crate::run::Invocation;

/// How long the directories may take to answer.
const LOOK_TIMEOUT: Duration = Duration::from_secs(20);

/// Fails if a plan that gets a new target would shut another cluster's timer out.
pub(crate) fn check_free(invocation: &Invocation, plan: &PlanSpec) -> Result<(), Refusal> {
    let plan = plan.clone();
    let looked =
        in_time(invocation, move |invocation| foreign_timer(invocation, &invocation.status()?, &plan));
    // The node says why a directory cannot be used.
    looked.unwrap_or_default().map_or(Ok(()), Err)
}

/// What the rule of a new or changed plan removes from its directories; `None` if nothing. If the plan `enters` its
/// target, this also does the work of [`check_free`].
pub(super) fn of(
    invocation: &Invocation,
    plan: &PlanSpec,
    terms: Terms,
    enters: bool,
    removes: &'static str,
) -> Result<Option<String>, Refusal> {
    let plan = plan.clone();
    let looked = in_time(invocation, move |invocation| {
        let status = invocation.status()?;
        if enters && let Some(refusal) = foreign_timer(invocation, &status, &plan)? {
            return Ok(Err(refusal));
        }
        removals(invocation, &status, &plan, &terms, removes).map(Ok)
    });
    looked.unwrap_or_else(|why| {
        Ok(Some(format!(
            "it is not known here which backups the rule removes, because {why}; `blkrepl health` tells that"
        )))
    })
}

/// The directories of a plan, each with the volumes that it would back up there.
fn groups(plan: &PlanSpec, status: &StatusView) -> BTreeMap<String, Vec<String>> {
    let to = &plan.settings.to;
    let user = |volume: &String| status.services.iter().find(|service| service.volumes.contains(volume));
    let has_labels =
        |volume: &VolumeView| plan.labels.iter().all(|(key, value)| volume.labels.get(key) == Some(value));
    let has_namesake = |name: &String| {
        let used = status.services.iter().filter(|it| it.name == *name).flat_map(|it| &it.volumes);
        status.feature_level >= Level::BRANCHES.into()
            && used.filter_map(|it| status.volume(it)).any(has_labels)
    };
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for volume in status.volumes.iter().filter(|volume| volume.life.retired.is_none()) {
        let name = &volume.name;
        let service = || user(name).map(|service| &service.name);
        let place = if plan.labels.is_empty() {
            (plan.volumes.contains(name) || plan.service.is_some() && plan.service.as_ref() == service())
                .then(|| to.clone())
        } else {
            has_labels(volume)
                .then(|| place_by_label(to, name, service().map(String::as_str), || has_namesake(name)))
        };
        if let Some(place) = place {
            groups.entry(place).or_default().push(name.clone());
        }
    }
    groups
}

/// The refusal of a target that a timer of another cluster backs up to. A timer leaves no mark, so the plan's mark
/// would shut that timer out. The node judges a target that has a mark.
fn foreign_timer(invocation: &Invocation, status: &StatusView, plan: &PlanSpec) -> Result<Option<Refusal>> {
    let to = &plan.settings.to;
    if Path::new(to).ancestors().take(2).any(backup_target::is_marked) {
        return Ok(None);
    }
    let mut groups = groups(plan, status);
    let all = Vec::from_iter(groups.values().flatten().cloned());
    groups.insert(to.clone(), all);
    let interrupt = &Interrupt::default();
    for (place, names) in groups.iter().filter(|(place, _)| !Directory::is_absent(Path::new(place))) {
        // The plan's first turn says why a directory cannot be read.
        let Ok(directory) = Directory::for_reading(Path::new(place), interrupt) else { continue };
        let newest = directory.manifest().images.iter().rfind(|image| image.kept);
        let Some(site) = newest.and_then(Image::site).filter(|site| Some(*site) != status.cluster.as_deref())
        else {
            continue;
        };
        let evidence =
            evidence::on_record(invocation, status, &find_volumes(status, names)?, &directory, interrupt)?;
        let has_claim = |Evidence { record, .. }: &Evidence| {
            record.far_site.as_deref() == Some(site) || !record.made.is_empty() || record.restored.is_some()
        };
        if !evidence.iter().any(has_claim) {
            return Ok(Some(RefusalKind::Exists.with(format!(
                "{place} has the backups of another cluster; choose another directory. If this cluster replaces that \
                 one, restore from there first, or add --replaced to `blkrepl backup plan`"
            ))));
        }
    }
    Ok(None)
}

/// Warnings about the backups at `place` that a plan for these `volumes` finds.
fn warnings(status: &StatusView, volumes: &[String], place: &str, directory: &Directory) -> Vec<String> {
    let volumes = Vec::from_iter(volumes.iter().filter_map(|name| status.volume(name)));
    let mut others =
        volumes.iter().flat_map(|volume| volume.targets()).filter(|target| target.place != place);
    let older = others.find(|target| directory.manifest().is_behind(&target.holding)).map(|newer| {
        format!(
            "{place} IS AN OLDER COPY of {}, and lacks its later backups or pins. Repeat the pins, or keep that \
             directory; no rule removes a backup until a day after `blkrepl backup check`",
            newer.place
        )
    });
    // The far site of a mirror removes its own backups.
    let is_orphan = |image: &Image| {
        volumes.iter().any(|it| {
            it.name == image.volume && it.id != image.volume_id && mirror_of(status, &it.name).is_none()
        })
    };
    let count = directory.listing().backups.iter().filter(|backup| backup.0.iter().any(is_orphan)).count();
    let orphans = (count > 0).then(|| {
        format!(
            "NO RULE REMOVES {count} of the backups in {place}, because they are of an earlier volume with the same \
             name; `blkrepl backup delete` does"
        )
    });
    older.into_iter().chain(orphans).collect()
}

fn removals(
    invocation: &Invocation,
    status: &StatusView,
    plan: &PlanSpec,
    terms: &Terms,
    removes: &str,
) -> Result<Option<String>> {
    let mut groups = groups(plan, status);
    groups.retain(|_, volumes| {
        volumes.retain(|name| !mirror_of(status, name).is_some_and(is_standby));
        !volumes.is_empty()
    });
    let mut lines = Vec::new();
    for (place, volumes) in &groups {
        if Directory::is_absent(Path::new(place)) {
            let mut targets = status.volume(&volumes[0]).into_iter().flat_map(VolumeView::targets);
            let has_backups = targets.any(|target| target.place == *place && target.holding.count > 0);
            ensure!(!has_backups, "this node does not have {place}");
            continue;
        }
        let mut directory = Directory::for_reading(Path::new(place), &Interrupt::default())?;
        lines.extend(warnings(status, volumes, place, &directory));
        let text = preview(invocation, status, volumes, &mut directory, terms, removes)?;
        lines.extend(text.map(|text| if groups.len() > 1 { format!("{place}: {text}") } else { text }));
    }
    Ok((!lines.is_empty()).then(|| lines.join("\n")))
}

/// Looks at directories for a limited time. A share that hangs must not keep an operator from changing a plan.
fn in_time<T: Send + 'static>(
    invocation: &Invocation,
    look: impl FnOnce(&Invocation) -> Result<T> + Send + 'static,
) -> Result<T> {
    let socket = invocation.socket.clone();
    hanging::within(LOOK_TIMEOUT, move || look(&Invocation::new(socket, false)))?
        .context("the directory does not answer")?
}
