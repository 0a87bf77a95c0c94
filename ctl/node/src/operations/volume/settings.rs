//! `volume set`: changes a volume's settings, sharing, clients and labels in one commit.

use std::sync::Arc;

use blkrepl_api::checksums::{blocks, switch_word};
use blkrepl_api::events::EventKind;
use blkrepl_api::jobs::copies_text;
use blkrepl_api::request::{VolumeCopies, VolumeSet};
use blkrepl_api::security::grants;
use blkrepl_api::{Done, OptionsView, Refusal, RefusalKind, SettingsView, SharingWord, VolumeSpec, labels};
use blkrepl_cluster::mirrors::OFFER_LABEL;
use blkrepl_cluster::placement::PlacementOp;
use blkrepl_cluster::{ClusterOp, Level, VolumeRecord};
use blkrepl_membership::cluster::lookup::{check_level, find_node, find_volume};
use blkrepl_membership::events::NewEvent;

use super::{clients, spec};
use crate::operations::Operations;
use crate::operations::outcome::done;
use crate::operations::security::confirm::confirm;
use crate::operations::status::status_of_members;

/// Changes all that the request names, or nothing. Fails if another change of the volume's config came first.
pub(crate) async fn set(
    ops: &Arc<Operations>,
    VolumeSet { volume: name, spec, dry_run }: &VolumeSet,
) -> Result<Done, Refusal> {
    let state = ops.state();
    let old = find_volume(&state, name)?;
    if old.labels.get(OFFER_LABEL) != spec.labels.get(OFFER_LABEL).and_then(Option::as_ref) {
        spec::check_not_offered(&state, name, spec)?;
    }
    let volume = old.id;
    let had = OptionsView::of(&state, old);
    let settings = spec.change.of(old.settings);
    let change = ClusterOp::ChangeSettings { volume, expected_epoch: old.epoch, settings };
    let mut parts = Vec::from_iter((settings != old.settings).then_some(change));
    parts.extend(spec::parts(ops, volume, spec).await?);
    let foreseen = ops.cluster.foresee(parts.clone())?;
    if old.settings.checksums && !settings.checksums {
        check_no_bad_blocks(ops, old).await?;
    }
    if old.shared && spec.options.sharing == Some(SharingWord::Exclusive) {
        clients::check_alone(&ops.cluster, old).await?;
    }
    if *dry_run {
        let text = if parts.is_empty() {
            format!("volume {name} has these settings already")
        } else {
            let new = foreseen.volumes.get(&volume).unwrap_or(old);
            let told = Vec::from_iter(tell(spec, had, old, new).into_iter().map(|(_, text)| text));
            format!("volume {name} would take these settings. The answer would be: {}", told.join("; "))
        };
        return Ok(done(&ops.cluster, volume, text));
    }
    if parts.is_empty() {
        ops.cluster.check_current().await?;
    }
    ops.cluster.submit_together(parts).await?;
    let state = ops.state();
    let told = tell(spec, had, old, state.volumes.get(&volume).unwrap_or(old));
    for (kind, text) in told.iter().filter_map(|(kind, text)| Some((kind.clone()?, text))) {
        ops.events.record(Some(name), NewEvent::new(kind, text.clone()));
    }
    let mut texts = Vec::from_iter(told.into_iter().map(|(_, text)| text));
    if spec.allow.is_some() || spec.owner.is_some() {
        texts.extend(confirm(ops, |other| other.id == volume).await);
    }
    Ok(done(&ops.cluster, volume, texts.join("; ")))
}

/// Changes the number of copies in a volume's wish.
pub(crate) async fn set_copies(ops: &Arc<Operations>, request: &VolumeCopies) -> Result<Done, Refusal> {
    let VolumeCopies { volume: ref name, copies, ref nodes, ref pool, dry_run } = *request;
    let state = ops.state();
    check_level(&state, Level::JOBS, "record the copies of a volume")?;
    let record = find_volume(&state, name)?;
    let named = nodes.iter().map(|node| find_node(&state, node)).collect::<Result<_, _>>()?;
    let mut parts = vec![ClusterOp::Placement(PlacementOp::Copies(record.id, copies.into(), named))];
    parts.extend(pool.clone().map(|pool| ClusterOp::Placement(PlacementOp::Pool(record.id, pool))));
    ops.cluster.judge_together(parts.clone())?;
    let mut text = format!(
        "volume {name} {} {}",
        if dry_run { "would keep" } else { "keeps" },
        copies_text(copies.into())
    );
    if !nodes.is_empty() {
        text += &format!(", on {}", nodes.join(", "));
    }
    text.extend(pool.iter().map(|pool| format!(", in pool {pool}")));
    if usize::from(copies) > record.replicas.len() {
        text += "; the cluster adds those that it lacks as soon as a node can take them, and health warns until then";
    }
    if !dry_run {
        ops.cluster.submit_together(parts).await?;
        ops.events.record(Some(name), NewEvent::new(EventKind::SettingsChanged, text.clone()));
    }
    Ok(done(&ops.cluster, record.id, text))
}

/// A sentence for each part of a change, with the kind of its event if it gets one.
fn tell(
    spec: &VolumeSpec,
    had: OptionsView,
    old: &VolumeRecord,
    new: &VolumeRecord,
) -> Vec<(Option<EventKind>, String)> {
    let name = &old.name;
    let mut told = Vec::new();
    if new.settings != old.settings {
        let view = SettingsView::from(new.settings);
        let checksums = switch_word(new.settings.checksums);
        let mut text = format!("volume {name} has its new settings: {view}, checksums {checksums}");
        if new.settings.checksums && !old.settings.checksums {
            text += &format!(
                "; a verification computes them while all replicas are in sync, and `blkrepl volume show {name}` tells \
                 how far it is"
            );
        }
        told.push((Some(EventKind::SettingsChanged), text));
    }
    told.extend(spec.options.told(name, had));
    told.extend(
        spec.allow.iter().map(|clients| (None, format!("clients of volume {name}: {}", grants(clients)))),
    );
    told.extend(spec.owner.iter().map(|owner| (None, format!("owner of volume {name}: {owner}"))));
    if !spec.labels.is_empty() {
        let has = if new.labels.is_empty() {
            "no labels".into()
        } else {
            format!("the labels {}", labels::text(&new.labels))
        };
        told.push((None, format!("volume {name} has {has}")));
    }
    if told.is_empty() {
        told.push((None, format!("volume {name} has these settings already")));
    }
    told
}

/// Fails if turning checksums off would make bad blocks readable unnoticed.
async fn check_no_bad_blocks(ops: &Arc<Operations>, record: &VolumeRecord) -> Result<(), Refusal> {
    let name = record.name.as_str();
    let status = status_of_members(ops, &[record]).await;
    let volumes = status.volumes.iter().filter(|volume| volume.name == name);
    for volume in volumes {
        for replica in volume.replicas.iter().filter(|replica| volume.in_sync.contains(&replica.node)) {
            let node = &replica.node;
            let bad = replica.checksums.as_ref().map(|sums| sums.bad_blocks);
            let Some(bad) = bad else {
                let text = format!(
                    "{node} does not say whether volume {name} has bad blocks; try again when it runs"
                );
                return Err(RefusalKind::NotInSync.with(text));
            };
            if bad > 0 {
                return Err(Refusal::invalid(bad_blocks_text(name, node, bad)));
            }
        }
    }
    Ok(())
}

/// Why a replica with bad blocks cannot do without its checksums.
pub(super) fn bad_blocks_text(name: &str, node: &str, count: u64) -> String {
    format!(
        "volume {name} on {node} has no good copy of {}, and would serve wrong content without checksums. Run `blkrepl \
         volume verify {name}`; overwrite what stays bad, or add `--accept`",
        blocks(count)
    )
}
