//! `restore --in-place` (docs/internals/backups.md).
//!
//! Nothing is overwritten until the volumes are closed to clients, their content is in a snapshot, the whole backup has
//! its hash, and the snapshot has room for all that changes. Only the blocks that differ are written, so the snapshot,
//! the mirror and the next backup pay only for those.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::health::{is_lost, mirror_of};
use blkrepl_api::mirrors::MirrorRole;
use blkrepl_api::protection::BEFORE_RESTORE;
use blkrepl_api::recovery::newer_at_far_site;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::{PointId, dated_name};
use blkrepl_api::{Refusal, RefusalKind, StatusView, VolumeView, request, retry, when};
use blkrepl_backup::{History, Image, Ranges};
use blkrepl_cluster::fill::Fill;
use blkrepl_cluster::{Level, Refused, User};
use blkrepl_host::console;
use blkrepl_host::random::random_id;
use blkrepl_transfer::{
    Comparer, GrowingClaim, Run, VolumeWriter, go_on, is_blank, outwait_restore, outwait_writer, points_of,
    retold,
};

use super::super::points::patiently;
use super::super::{description, evidence};
use super::{Part, Restore, advised, counter};

/// How long the nodes may take to replace the files of a volume's replicas.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(600);

/// How long nodes that have just started may take to serve a volume, or to find that its replicas have failed.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(10);

/// False if the volume has no content to keep: it has lost all its copies, or has got blank ones since.
fn keeps_content(status: &StatusView, volume: &VolumeView) -> bool {
    !is_lost(status, volume)
        && volume.fill.as_ref().is_none_or(|fill| fill.is_finished || fill.before.is_some())
}

impl Restore<'_> {
    /// Returns the lines to print, and the services that are starting.
    pub(super) fn in_place(&self, parts: &mut [Part<'_>]) -> Result<(Vec<String>, Vec<String>)> {
        self.invocation.check_level(Level::PLANS, "restore in place")?;
        self.invocation.catch_up_or_fail()?;
        let status = self.settled_status(parts)?;
        let (parts, missing) = self.split_off_missing(parts, &status);
        let volumes = parts.iter_mut().map(|part| self.find(part, &status)).collect::<Result<Vec<_>>>()?;
        self.check_still_used(&status, parts, &volumes)?;
        let names = Vec::from_iter(parts.iter().map(|part| part.name.clone()));
        let enabled = self.enabled_services(&status, &names)?;
        let kept = Vec::from_iter(volumes.iter().filter(|it| keeps_content(&status, it)).map(|it| &*it.name));
        let mut plan = Vec::from_iter((!kept.is_empty()).then(|| {
            format!("this overwrites {}, and keeps the present content as a snapshot", kept.join(","))
        }));
        for (part, volume) in parts.iter().zip(&volumes).filter(|(_, volume)| is_lost(&status, volume)) {
            plan.push(self.renew(part, volume, true)?);
            if let Some(far) = newer_at_far_site(&status, volume, part.image.time) {
                console::err(format_args!("instead of this restore: {far}"));
            }
        }
        for volume in volumes.iter().filter(|volume| !volume.serving && !is_lost(&status, volume)) {
            let name = &volume.name;
            let text = format!("volume {name} is not served, so the restore waits; see `blkrepl why {name}`");
            if self.args.confirm.is_dry_run() {
                plan.push(text);
            } else {
                console::err(text);
            }
        }
        plan.extend(missing.iter().map(|part| format!("volume {} is missing, and is created", part.name)));
        plan.extend(self.check_users(&status, &volumes, &enabled)?);
        if self.args.confirm.is_dry_run() {
            return Ok((plan, Vec::new()));
        }
        self.args.confirm.consent(&format!("would restore {}\n{}", self.which(), plan.join("\n")))?;
        go_on(self.interrupt)?;
        let mut lines = Vec::new();
        if missing.is_empty() {
            console::err(format_args!("restoring {}", self.which()));
        } else {
            lines = self.fill_all(missing, &description::read(self.directory, self.backup), &status)?;
        }
        let mut starting = enabled.clone();
        let differences = self.prepare(parts, &status, &volumes, &mut starting).map_err(|error| {
            let is_undone = self.undo(parts, &volumes).is_ok_and(|is_undone| is_undone);
            self.enable(&enabled).unwrap_or_else(console::err);
            if is_undone {
                let what = if missing.is_empty() { "changed" } else { "overwritten" };
                retold(&error, |why| format!("{why}. Nothing was {what}"))
            } else {
                self.unfinished(&error, parts)
            }
        })?;
        lines.extend(
            self.overwrite(parts, &volumes, &differences).map_err(|error| self.unfinished(&error, parts))?,
        );
        if self.args.despite_damage {
            self.start(&mut starting, parts)?;
        }
        self.drop_stopped(&mut starting)?;
        lines.extend(self.left_stopped(parts, &starting)?);
        Ok((lines, starting))
    }

    /// The status, as soon as each volume of the parts is served or lost. Just after the start of its nodes, a volume
    /// is neither, and the restore cannot tell yet whether it has content to keep.
    fn settled_status(&self, parts: &[Part<'_>]) -> Result<StatusView, Refusal> {
        let is_meant = |volume: &&VolumeView| {
            parts.iter().any(|it| it.name == volume.name || it.image.volume_id == volume.id)
        };
        let settled = retry::until(Instant::now() + SETTLING_TIMEOUT, || {
            let status = self.invocation.status()?;
            let is_settled =
                |volume: &VolumeView| volume.serving || volume.demoted || is_lost(&status, volume);
            if self.interrupt.is_set() || status.volumes.iter().filter(is_meant).all(is_settled) {
                Ok(status)
            } else {
                Err(RefusalKind::NotInSync.with("a volume is neither served nor lost"))
            }
        });
        settled.or_else(|_| self.invocation.status())
    }

    /// The parts whose volumes exist, and the others. A backup may have a volume that a machine's older image lacks.
    fn split_off_missing<'p, 'b>(
        &self,
        parts: &'p mut [Part<'b>],
        status: &StatusView,
    ) -> (&'p mut [Part<'b>], &'p mut [Part<'b>]) {
        let is_missing = |part: &Part<'_>| {
            self.args.names.is_none()
                && self.twin_of(part.image, status).is_none()
                && status
                    .volumes
                    .iter()
                    .all(|volume| volume.id != part.image.volume_id && volume.name != part.name)
        };
        parts.sort_by_key(is_missing);
        let present = parts.partition_point(|part| !is_missing(part));
        parts.split_at_mut(if present == 0 { parts.len() } else { present })
    }

    /// The volume that is the other side of the mirrored volume of an image. It may have another name.
    fn twin_of<'s>(&self, image: &Image, status: &'s StatusView) -> Option<&'s VolumeView> {
        let mut twins = self.directory.manifest().images.iter().rev();
        let twin = twins.find(|it| it.volume_id != image.volume_id && it.is_same_volume(image))?;
        status.volumes.iter().find(|volume| volume.id == twin.volume_id)
    }

    /// The volume to overwrite. Unless `--as` names it, that is the very volume that was backed up, or an empty one.
    fn find<'s>(&self, part: &mut Part<'_>, status: &'s StatusView) -> Result<&'s VolumeView> {
        let image = part.image;
        let is_named = self.args.names.is_some();
        let is_asked_for = |name: &String| self.args.volume.as_ref().is_none_or(|names| names.contains(name));
        let own = status.volumes.iter().find(|volume| volume.id == image.volume_id);
        let same = if is_named { None } else { own.or(self.twin_of(image, status)) };
        // The volume has been renamed, and --volume names the one that has its name now.
        let same = same.filter(|same| is_asked_for(&same.name) || status.volume(&part.name).is_none());
        let missing = format!(
            "no volume is named '{}'; without --in-place, the command creates it, and --as names another volume",
            part.name
        );
        let volume = same.or(status.volume(&part.name)).ok_or(RefusalKind::NotFound.with(missing))?;
        let name = &volume.name;
        if let Some(mirror) = mirror_of(status, name).filter(|mirror| mirror.role != MirrorRole::Source) {
            let text =
                format!("this site is not the source of mirror {}; restore at the source", mirror.name);
            return Err(RefusalKind::InUse.with(text).into());
        }
        let fill = volume.fill.as_ref();
        if let Some(refusal) = volume.unfinished()
            && fill.is_some_and(|fill| fill.before.is_none() && (same.is_none() || fill.job.is_some()))
        {
            return Err(refusal.into());
        }
        let mut kin =
            self.directory.manifest().images.iter().filter(|other| other.volume_id == image.volume_id);
        let is_heir = fill.is_some_and(|fill| kin.any(|other| self.new_fill(other).source == fill.source));
        let other = format!(
            "{} is of another volume named {name}, perhaps of another cluster. Choose another backup with --at, or \
             confirm this one by naming the volumes with --as",
            self.which()
        );
        let is_twin = || {
            let evidence =
                evidence::on_record(self.invocation, status, &[volume], self.directory, self.interrupt)?;
            // A backup from before the mirror does not name the twin, but lies in its history.
            let history = History::of(self.directory.manifest());
            anyhow::Ok(
                evidence.iter().any(|it| it.is_of(image) || history.line(&history.course(it)).has(image)),
            )
        };
        let is_meant = same.is_some()
            || is_named
            || is_heir
            || is_lost(status, volume)
            || is_twin()?
            || is_blank(self.invocation, name, volume.size, self.interrupt)?;
        ensure!(is_meant, Refusal::invalid(other));
        let small =
            format!("{name} is too small; first type `blkrepl volume resize {name} --size {}`", image.size);
        ensure!(volume.size >= image.size || !keeps_content(status, volume), Refusal::invalid(small));
        if *name != part.name && status.volume(&part.name).is_some() {
            console::err(format_args!(
                "this backup is of the volume that is NOW NAMED {name}; for the present {0}, add --as {0}",
                part.name
            ));
        }
        part.name.clone_from(name);
        Ok(volume)
    }

    /// Fails if something is in the way. Returns lines about the services.
    fn check_users(
        &self,
        status: &StatusView,
        volumes: &[&VolumeView],
        enabled: &[String],
    ) -> Result<Vec<String>> {
        let is_restored = |name: &String| volumes.iter().any(|volume| volume.name == *name);
        let mut lines = Vec::new();
        let mut served = Vec::new();
        let users = status.services.iter().filter(|it| it.volumes.iter().any(is_restored));
        for service in users {
            let name = &service.name;
            if let Some(left) = service.volumes.iter().find(|volume| !is_restored(volume)) {
                let text = format!(
                    "service {name} also uses volume {left}, which stays as it is and may not fit the rest"
                );
                let advice = "if that is right, name the volumes to restore with --volume";
                ensure!(self.args.volume.is_some(), Refusal::invalid(format!("{text}; {advice}")));
                console::err(text);
            }
            if enabled.contains(name) {
                ensure!(!service.maintenance, Refusal::from(Refused::Maintenance));
                ensure!(!service.paused, Refusal::from(Refused::Paused(name.clone())));
                lines.push(format!("service {name} is stopped meanwhile"));
                served.extend(&service.volumes);
            }
        }
        let others =
            self.backup.0.iter().filter(|image| self.args.names.is_none() && !is_restored(&image.volume));
        let is_left = |it: &&VolumeView| {
            !is_restored(&it.name) && status.services.iter().all(|user| !user.volumes.contains(&it.name))
        };
        for left in others
            .filter_map(|image| status.volumes.iter().find(|it| it.id == image.volume_id))
            .filter(is_left)
        {
            console::err(format_args!(
                "volume {} is in that backup too, but stays as it is and may not fit the rest",
                left.name
            ));
        }
        let may_be_used =
            |volume: &&&VolumeView| volume.unfinished().is_some() || !served.contains(&&volume.name);
        for volume in volumes.iter().filter(may_be_used).filter(|volume| !is_lost(status, volume)) {
            let waited = outwait_restore(self.invocation, volume, self.interrupt);
            waited.map_err(|error| match volume.attached.clone() {
                Some(host) if volume.unfinished().is_some() => retold(&error, |why| {
                    format!(
                        "{why} for another restore; see `blkrepl job list`. If that command is dead, type \
                             `blkrepl detach {} --client {host}`",
                        volume.name
                    )
                }),
                Some(host) => {
                    Refusal::from(Refused::InUse { volume: volume.name.clone(), by: User::Client(host) })
                        .into()
                }
                None => error,
            })?;
        }
        Ok(lines)
    }

    /// Does all that comes before the first write. Returns the blocks that differ in each volume.
    fn prepare(
        &self,
        parts: &mut [Part<'_>],
        status: &StatusView,
        volumes: &[&VolumeView],
        services: &mut Vec<String>,
    ) -> Result<Vec<Ranges>> {
        let lost = Vec::from_iter(parts.iter().zip(volumes).filter(|(_, volume)| is_lost(status, volume)));
        for (part, _) in &lost {
            // What is left of the replicas may be better than a damaged backup.
            if self.args.lost || self.directory.listing().problems.contains_key(&*part.image.file) {
                let mut count =
                    counter(self.job, format!("checking the backup of {}", part.name), &part.reader);
                let see = |run| {
                    count(&run);
                    Ok(())
                };
                part.reader.read(self.args.despite_damage, see).map_err(advised)?;
            }
        }
        self.begin(parts, services, &Vec::from_iter(lost.iter().map(|(part, _)| &part.name)))?;
        for (part, volume) in lost {
            console::err(self.renew(part, volume, false)?);
        }
        let id = PointId(random_id()?);
        let name = format!("{BEFORE_RESTORE}{}-{:04x}", dated_name(when::now()), id.0 >> 112);
        let mut snapshot = request::SnapshotCreate { name, pin: true, id: Some(id), ..Default::default() };
        for (part, volume) in parts.iter_mut().zip(volumes) {
            self.note_descent(part)?;
            if !keeps_content(status, volume) {
                let earlier = self.invocation.volume(&volume.name)?.fill.map(|fill| fill.source);
                self.record(volume, earlier, Some(self.fill_of(part, false)))?;
                if volume.size < part.image.size {
                    let unfinished = Some(self.new_fill(part.image).source);
                    let size = part.image.size;
                    self.finish(
                        &request::VolumeResize { volume: volume.name.clone(), size, unfinished }.into(),
                    )?;
                }
                continue;
            }
            // The snapshot of a run that was cut short has the content from before that run.
            let points = patiently(self.interrupt, || points_of(self.invocation, &volume.name))?;
            let earlier = volume.fill.as_ref().filter(|fill| !fill.is_finished);
            let kept = earlier.and_then(|fill| fill.before.clone()).filter(|name| points.point(name).is_ok());
            snapshot.volumes.extend(kept.is_none().then(|| volume.name.clone()));
            part.before = kept.or(Some(snapshot.name.clone()));
            self.record(volume, earlier.map(|fill| fill.source), Some(self.fill_of(part, false)))?;
        }
        // So the services start when the volumes are whole again, even if this command has no job and is killed.
        if !self.args.despite_damage {
            self.start(services, parts)?;
        }
        if !snapshot.volumes.is_empty() {
            self.finish(&snapshot.into())?;
        }
        let differences = parts.iter_mut().zip(volumes).map(|(part, volume)| self.compare(part, volume));
        let differences = differences.collect::<Result<_>>()?;
        self.job.look_for_cancel();
        go_on(self.interrupt)?;
        Ok(differences)
    }

    /// Gives a volume that no replica can serve blank replicas, and begins its fill. Returns that in words.
    fn renew(&self, part: &Part<'_>, volume: &VolumeView, dry_run: bool) -> Result<String, Refusal> {
        let id = volume.id.clone();
        let volume = volume.name.clone();
        let request = request::VolumeRenew {
            volume,
            id,
            fill: self.fill_of(part, false),
            lost: self.args.lost,
            dry_run,
        };
        Ok(self.invocation.ask_until_done(&request.into(), RENEWAL_TIMEOUT, None, &mut |_| ())?.text)
    }

    /// Reads a whole image, and makes room in the snapshot space. Returns the blocks in which the volume differs.
    fn compare(&self, part: &mut Part<'_>, volume: &VolumeView) -> Result<Ranges> {
        let name = &volume.name;
        let export = self.fill_of(part, false).export(&volume.name);
        // What a killed run has written must not vanish after it was found equal.
        let mut writer = VolumeWriter::open(self.invocation, &export, self.interrupt)?;
        writer.flush()?;
        let size = volume.size.max(part.image.size);
        let mut comparer = Comparer::open(self.invocation, &export, size, self.interrupt)?;
        let mut differing = Vec::new();
        let mut copied = Vec::new();
        // A snapshot keeps whole chunks, and its store is usually laid out for less than a quarter of the volume.
        let chunk = blkrepl_snapshots::chunk_len_for(size / 4);
        let mut count = counter(self.job, format!("comparing {name} with the backup"), &part.reader);
        let mut filled = 0;
        let present = comparer.data_bytes();
        let mut compare = |run: Run| {
            count(&run);
            if let Run::Data { offset, .. } = run {
                filled += comparer.holes_in(offset..run.end());
            }
            comparer.differences(&run, |block, has_data| {
                if has_data {
                    join(&mut copied, block.start / chunk * chunk..block.end.next_multiple_of(chunk));
                }
                join(&mut differing, block);
            })
        };
        part.loss = part.reader.read(self.args.despite_damage, &mut compare).map_err(advised)?;
        compare(Run::Zeroes { offset: part.image.size, len: size - part.image.size })?;
        self.job.tell("makes room for the present content");
        let points = patiently(self.interrupt, || points_of(self.invocation, name))?;
        let lacking =
            (points.used_bytes + Ranges::from_iter(copied).bytes()).saturating_sub(points.room_bytes);
        if lacking > 0 && part.before.is_some() && !self.args.placement.no_room_check {
            let size = (points.space_bytes + lacking + lacking / 8).next_multiple_of(1 << 20) + (1 << 20);
            self.finish(&request::SnapshotSpace { volume: name.clone(), size, dry_run: false }.into())
                .map_err(|why| {
                    why.reworded(|why| {
                        format!(
                            "the present content of {name} cannot be kept: {why}. --no-room-check risks it"
                        )
                    })
                })?;
        }
        if !self.args.placement.no_room_check {
            GrowingClaim::check(self.invocation, name, present, filled)?;
        }
        Ok(Ranges::from_iter(differing))
    }

    /// Writes the blocks that differ, and then opens all volumes.
    fn overwrite(
        &self,
        parts: &mut [Part<'_>],
        volumes: &[&VolumeView],
        differences: &[Ranges],
    ) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for ((part, differing), volume) in parts.iter_mut().zip(differences).zip(volumes) {
            let export = self.fill_of(part, false).export(&part.name);
            let size = part.image.size;
            let mut writer = VolumeWriter::open(self.invocation, &export, self.interrupt)?;
            part.reader.narrow(differing);
            let mut count = counter(self.job, format!("writing {}", part.name), &part.reader);
            let write = |run| {
                count(&run);
                writer.write(run)
            };
            let loss = part.reader.read(self.args.despite_damage, write).map_err(advised)?;
            part.loss = part.loss.take().or(loss);
            for beyond in differing.all().iter().filter(|range| range.end > size) {
                writer.write(Run::Zeroes {
                    offset: beyond.start.max(size),
                    len: beyond.end - beyond.start.max(size),
                })?;
            }
            writer.flush()?;
            lines.push(format!(
                "{} in place: {} of {} had changed",
                part.name,
                bytes(differing.bytes()),
                bytes(volume.size.max(size))
            ));
        }
        if parts.iter().any(|part| part.loss.is_some()) {
            self.keep_stopped()?;
        }
        for (part, volume) in parts.iter().zip(volumes) {
            // The restore may have waited for a forced promotion, which has cleared the first record.
            self.note_descent(part)?;
            let fill = self.fill_of(part, true);
            outwait_writer(self.invocation, &part.name, &fill.export(&part.name), self.interrupt)?;
            self.record(volume, Some(fill.source), Some(fill))?;
        }
        for (part, before) in parts.iter().filter_map(|part| Some((part, part.before.as_ref()?))) {
            let lost =
                points_of(self.invocation, &part.name).ok().and_then(|points| points.snapshot(before).err());
            lines.extend(lost.map(|why| format!("THE FORMER CONTENT of {} IS LOST: {why}", part.name)));
        }
        lines.extend(former(parts).map(|point| {
            let kept = "a pinned snapshot keeps the former content as long as the snapshot space lasts";
            format!("{kept}; when all is well, type `blkrepl snapshot delete {point}`")
        }));
        Ok(lines)
    }

    /// Opens the volumes again that this run has closed, if nothing was written to them. True if all are open then.
    fn undo(&self, parts: &[Part<'_>], volumes: &[&VolumeView]) -> Result<bool> {
        let mut is_open = volumes.iter().all(|old| old.unfinished().is_none());
        for (part, old) in parts.iter().zip(volumes).filter(|(_, old)| old.unfinished().is_none()) {
            let fill = self.fill_of(part, false);
            let volume = old.name.clone();
            if self.invocation.volume(&volume)?.fill.as_ref() != Some(&fill) {
                continue;
            }
            let Some(name) = fill.before else {
                is_open = false;
                continue;
            };
            let has_snapshot = points_of(self.invocation, &volume)?.point(&name).is_ok();
            let changed = request::SnapshotChanged { volume: volume.clone(), since: name.clone() };
            ensure!(!has_snapshot || self.invocation.ask(&changed)?.bytes == 0, "another run has written");
            self.record(old, Some(fill.source), old.fill.clone())?;
            if has_snapshot {
                self.invocation.ask(&request::SnapshotDelete {
                    volumes: vec![volume],
                    name,
                    ..Default::default()
                })?;
            }
        }
        Ok(is_open)
    }

    /// An error with the ways out. An operator may have taken one of them already.
    fn unfinished(&self, error: &anyhow::Error, parts: &[Part<'_>]) -> anyhow::Error {
        let is_open =
            |part: &Part<'_>| self.invocation.volume(&part.name).is_ok_and(|it| it.unfinished().is_none());
        if parts.iter().all(is_open) {
            return retold(error, |why| {
                format!("{why}. No restore is under way, and the volumes admit clients")
            });
        }
        let back = String::from_iter(
            former(parts).map(|point| format!("; `blkrepl snapshot rollback {point}` gives it up")),
        );
        retold(error, |why| {
            format!("{why}. The restore is not finished, and keeps clients out. Repeat the command{back}")
        })
    }

    fn fill_of(&self, part: &Part<'_>, is_finished: bool) -> Fill {
        Fill { is_finished, before: part.before.clone(), ..self.new_fill(part.image) }
    }

    fn record(
        &self,
        volume: &VolumeView,
        unfinished: Option<PointId>,
        fill: Option<Fill>,
    ) -> Result<(), Refusal> {
        let id = volume.id.clone();
        let volume = volume.name.clone();
        self.finish(&request::VolumeFill { volume, id, unfinished, fill, fill_bytes: None }.into())
    }

    fn finish(&self, request: &request::Request) -> Result<(), Refusal> {
        patiently(self.interrupt, || {
            self.invocation.ask_until_done(request, ANSWER_TIMEOUT, None, &mut |_| ())
        })
        .map(drop)
    }
}

/// Adds a range to a list, or extends the last one.
fn join(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut().filter(|last| (last.start..=last.end).contains(&range.start)) {
        Some(last) => last.end = last.end.max(range.end),
        None => ranges.push(range),
    }
}

/// The snapshots with the former content, as commands take them.
fn former(parts: &[Part<'_>]) -> impl Iterator<Item = String> {
    parts.chunk_by(|one, next| one.before == next.before).filter_map(|group| {
        Some(format!(
            "{}@{}",
            Vec::from_iter(group.iter().map(|part| &*part.name)).join(","),
            group[0].before.as_ref()?
        ))
    })
}
