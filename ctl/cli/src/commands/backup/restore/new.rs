//! Restores into new volumes, or into empty ones.

use anyhow::{Result, ensure};
use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::health::is_lost;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{Origin, PointKind};
use blkrepl_api::{NodeKind, Refusal, RefusalKind, StatusView, request};
use blkrepl_cluster::fill::Fill;
use blkrepl_host::console;
use blkrepl_transfer::{Comparer, NewVolume, VolumeWriter, is_blank, points_of};

use super::super::description;
use super::setup::inherit_wish;
use super::{Part, Restore, advised, counter};
use crate::commands::cluster_file::{Setup, Volume};

impl Restore<'_> {
    /// Returns the lines to print, and the services that are starting.
    pub(super) fn fill_new(&self, parts: &mut [Part<'_>]) -> Result<(Vec<String>, Vec<String>)> {
        self.invocation.catch_up();
        let setup = description::read(self.directory, self.backup);
        let status = self.invocation.status()?;
        if self.args.names.is_some() {
            self.begin(parts, &[], &[])?;
            let mut lines = self.fill_all(parts, &setup, &status)?;
            if parts.iter().any(|part| part.name == part.image.volume && status.volume(&part.name).is_none())
            {
                let text = "--as makes copies, without the service, schedule and plan that the volumes had; see \
                            `blkrepl health`";
                lines.push(text.into());
            }
            return Ok((lines, Vec::new()));
        }
        let mut empty = Vec::new();
        let missing =
            Vec::from_iter(parts.iter().map(|part| &*part.name).filter(|it| status.volume(it).is_none()));
        for part in parts.iter() {
            empty.extend(self.is_to_fill(part, &status, &missing)?.then(|| part.name.clone()));
        }
        // A service that `apply` has started on empty volumes fails again and again.
        let mut services = self.enabled_services(&status, &empty)?;
        let filled = self.begin(parts, &services, &[]).and_then(|()| self.fill_all(parts, &setup, &status));
        self.start(&mut services, parts)?;
        let mut lines = filled?;
        self.drop_stopped(&mut services)?;
        if !self.args.confirm.is_dry_run() {
            for name in empty.iter() {
                self.delete_blank_snapshots(name).unwrap_or_else(console::err);
            }
        }
        self.set_up(self.with_last_plans(&parts[0], setup), &status, parts, &mut lines, &mut services)?;
        Ok((lines, services))
    }

    /// What a schedule has kept of the empty volume would pass for a point to return to.
    fn delete_blank_snapshots(&self, volume: &str) -> Result<()> {
        let all = points_of(self.invocation, volume)?.points;
        let newest = all.iter().rfind(|point| point.origin == Origin::Schedule).map(|point| point.id);
        for point in all {
            let is_scheduled =
                (point.origin, point.kind) == (Origin::Schedule, PointKind::Snapshot) && !point.is_pinned;
            if is_scheduled
                && Comparer::of_snapshot(self.invocation, volume, &point, self.interrupt)?.is_blank()?
            {
                // By the bookmark, the schedule knows that this period is done.
                let volumes = vec![volume.into()];
                let name = point.name;
                let keep_bookmark = Some(point.id) == newest;
                self.invocation.ask(&request::SnapshotDelete {
                    volumes,
                    name,
                    keep_bookmark,
                    ..Default::default()
                })?;
            }
        }
        Ok(())
    }

    /// True if the volume exists, and is empty or unfinished. Fails if it has data that is not this backup's. The
    /// cluster lacks the `missing` volumes of the backup.
    fn is_to_fill(
        &self,
        Part { image, name, .. }: &Part<'_>,
        status: &StatusView,
        missing: &[&str],
    ) -> Result<bool> {
        let Some(volume) = status.volume(name) else { return Ok(false) };
        let is_own = volume.fill.as_ref().is_some_and(|fill| fill.source == self.new_fill(image).source);
        if volume.unfinished().is_some() || is_own && self.args.placement.if_missing {
            return Ok(volume.unfinished().is_some());
        }
        let lost = format!("volume {name} exists, but has lost all its copies; --in-place fills it again");
        ensure!(!is_lost(status, volume), RefusalKind::Exists.with(lost));
        let rest = match missing {
            _ if is_own => ". To finish a restore that was cut short, add --if-missing".into(),
            [] => String::new(),
            _ => format!(". To bring back only what is missing, add --volume {}", missing.join(",")),
        };
        let text = format!(
            "volume {name} has data; --in-place overwrites it, and --as NAME makes a copy beside it{rest}"
        );
        ensure!(
            is_blank(self.invocation, name, volume.size, self.interrupt)?,
            RefusalKind::Exists.with(text)
        );
        Ok(true)
    }

    pub(super) fn fill_all(
        &self,
        parts: &mut [Part<'_>],
        setup: &Setup,
        status: &StatusView,
    ) -> Result<Vec<String>> {
        let mut planned = Vec::new();
        let mut lines = Vec::new();
        for part in parts.iter_mut() {
            let image = part.image;
            let name = &part.name;
            let mut wanted =
                self.args.placement.request_with_data(name, image.size, || Ok(part.reader.data_bytes()))?;
            self.inherit(&mut wanted, setup.volumes.get(&image.volume), status);
            if self.args.names.is_none() {
                self.enlarge(&mut wanted, status)?;
                if status.volume(name).is_none()
                    && let Some(owner) = setup.provisioners().get(name.as_str())
                {
                    lines.extend(self.give_to_owner(&mut wanted, owner));
                }
            }
            let old = setup.volumes.get(&image.volume);
            let fill = Fill { original: Some(image.volume_id.clone()), ..self.new_fill(image) };
            let plan = |wanted: &request::VolumeCreate| {
                NewVolume::plan(self.invocation, wanted.clone(), fill.clone(), self.interrupt)
            };
            let mut new = plan(&wanted)?;
            // A copy that does not fit on all data nodes gets the copies of its volume.
            let is_everywhere =
                self.args.names.is_some() && wanted.copies.is_none() && wanted.replicas.is_empty();
            let is_full = |why: &Refusal| why.kind == RefusalKind::NoRoom;
            if let Some(old) = old
                && is_everywhere
                && new.try_out().is_err_and(|error| error.downcast_ref().is_some_and(is_full))
            {
                inherit_wish(&mut wanted, old, status);
                new = plan(&wanted)?;
            }
            let placement = placement_words(&wanted, old, status);
            let kept = if new.finished().is_some() { ", which exists already" } else { "" };
            lines.push(format!("{} as {name}{kept}, {}{placement}", image.volume, bytes(image.size)));
            planned.extend(kept.is_empty().then_some((new, part)));
        }
        NewVolume::try_out_together(&Vec::from_iter(planned.iter().map(|(new, _)| new)))?;
        if self.args.confirm.is_dry_run() {
            return planned.iter().try_for_each(|(new, _)| new.try_out()).map(|()| lines);
        }
        console::err(format_args!("restoring {}", self.which()));
        self.fill(planned)?;
        // Another run of the command may have done a part of the work.
        parts
            .iter()
            .try_for_each(|part| self.invocation.volume(&part.name)?.unfinished().map_or(Ok(()), Err))?;
        Ok(lines)
    }

    /// Gives an empty volume the size of its backup. It may be from a cluster file that is older than the backup.
    fn enlarge(&self, wanted: &mut request::VolumeCreate, status: &StatusView) -> Result<()> {
        let Some(found) =
            status.volume(&wanted.volume).filter(|it| it.size < wanted.size && it.fill.is_none())
        else {
            return Ok(());
        };
        if self.args.confirm.is_dry_run() {
            wanted.size = found.size;
            return Ok(());
        }
        let resize =
            request::VolumeResize { volume: found.name.clone(), size: wanted.size, unfinished: None };
        Ok(self.invocation.ask_until_done(&resize.into(), ANSWER_TIMEOUT, None, &mut |_| ()).map(drop)?)
    }

    /// Fills each volume while those before it are still unfinished. So none admits clients unless all are filled.
    fn fill(&self, mut planned: Vec<(NewVolume<'_>, &mut Part<'_>)>) -> Result<()> {
        if planned.is_empty() {
            return Ok(());
        }
        let (volume, part) = planned.remove(0);
        let content = |writer: &mut VolumeWriter<'_>| {
            let mut count = counter(self.job, format!("writing {}", part.name), &part.reader);
            let write = |run| {
                count(&run);
                writer.write(run)
            };
            part.loss = part.reader.read(self.args.despite_damage, write).map_err(advised)?;
            if part.loss.is_some() {
                self.keep_stopped()?;
            }
            writer.flush()?;
            self.note_descent(part)?;
            self.fill(planned)
        };
        // The answer has the warnings of the creation, such as that of an overbooked pool.
        volume.fill(content, || Ok(())).map(|done| console::err(done.text))
    }
}

/// Tells if a new volume may begin with other copies, or in another pool than the `old` one.
fn placement_words(wanted: &request::VolumeCreate, old: Option<&Volume>, status: &StatusView) -> String {
    let mut text = String::new();
    let all = status.nodes.iter().filter(|node| node.kind == NodeKind::Data && !node.closed).count();
    let had = old.map(|old| old.copies.map_or(old.replicas.len(), usize::from));
    let is_everywhere =
        wanted.copies.is_none() && wanted.replicas.is_empty() && status.volume(&wanted.volume).is_none();
    if is_everywhere && had.is_some_and(|had| had < all) {
        text += &format!(", with a copy on each of the {all} data nodes; --copies asks for fewer");
    }
    if let Some(old) = old.filter(|old| old.copies.is_none() && wanted.copies.is_some())
        && old.replicas.iter().all(|name| status.nodes.iter().any(|node| node.name == *name))
    {
        text += &format!(
            ", on nodes that the cluster chooses; --replicas {} names its former ones",
            old.replicas.join(",")
        );
    }
    if let (Some(copies), Some(least)) = (wanted.copies, wanted.min_copies) {
        text += &format!(
            ", with at least {least} of its {copies} copies; the cluster adds the others when it can"
        );
    }
    match (&wanted.pool, old.and_then(|old| old.pool.as_ref()), wanted.copies) {
        (None, Some(pool), Some(_)) => text += &format!(", not bound to its former pool {pool}"),
        (Some(pool), Some(former), _) if pool != former => text += &format!(", in pool {pool}"),
        _ => {}
    }
    text
}
