//! Creates a volume and fills it. Until the volume is whole, the cluster state records the fill as unfinished. So the
//! volume admits no other client, `health` shows what a killed command has left, and a repeated command knows by the
//! source that it may go on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use blkrepl_api::client::{ANSWER_TIMEOUT, time_to_create};
use blkrepl_api::jobs::JobView;
use blkrepl_api::snapshots::{Origin, PointView};
use blkrepl_api::{Admin, Done, Refusal, RefusalKind, VolumeView, request};
use blkrepl_cluster::Level;
use blkrepl_cluster::fill::Fill;
use blkrepl_host::config::check_name;
use blkrepl_host::console;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::signals::Interrupt;

use crate::{VolumeWriter, go_on, is_blank, points_of, retold, wait_unused};

/// How long an attachment may stay on record after a failover.
const FAILOVER_LEAVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates a volume, and waits until it is served.
pub fn create_volume(admin: &Admin, request: &request::VolumeCreate) -> Result<Done> {
    // The extra time counts twice: the node first creates the metadata, and then opens it.
    let timeout = ANSWER_TIMEOUT + time_to_create(request.size) * 2;
    let mut progress = ProgressLine::default();
    Ok(admin.ask_until_done(&request.clone().into(), timeout, None, &mut |step| progress.tell(&step.text))?)
}

/// The answer of a command that has found the volume as it is.
pub fn done_with(volume: &VolumeView, text: String) -> Done {
    let epoch = Some(volume.epoch);
    let primary = volume.primary.clone();
    Done { volume: Some(volume.name.clone()), epoch, primary, ..Done::of_cluster(text) }
}

/// Waits until a client of the volume `name` that has ended is no longer on record. That takes a minute if the client
/// has died together with the primary.
pub fn outwait_client(admin: &Admin, name: &str, interrupt: &Interrupt) -> Result<()> {
    let begun = Instant::now();
    loop {
        let Err(error) = wait_unused(admin, name, interrupt) else { return Ok(()) };
        if interrupt.is_set() || begun.elapsed() > FAILOVER_LEAVE_TIMEOUT || admin.volume(name).is_err() {
            return Err(error);
        }
        console::err(format_args!("waiting until the last client has let go of {name}"));
    }
}

/// Waits until the writer of the volume `name` has left. If the primary has died just after that, the new primary keeps
/// the writer's attachment for a minute. So the writer comes back to its `export`, and leaves again.
pub fn outwait_writer(admin: &Admin, name: &str, export: &str, interrupt: &Interrupt) -> Result<()> {
    let begun = Instant::now();
    while wait_unused(admin, name, &Interrupt::default()).is_err() {
        go_on(interrupt)?;
        if begun.elapsed() > FAILOVER_LEAVE_TIMEOUT || admin.volume(name).is_err() {
            break;
        }
        let _ends_by_itself = VolumeWriter::open(admin, export, interrupt).map(drop);
    }
    Ok(())
}

/// A volume that is to be created with content.
pub struct NewVolume<'a> {
    admin: &'a Admin,
    interrupt: &'a Interrupt,
    /// Its `fill` is `None` while a node runs an older release, which keeps no such record.
    request: request::VolumeCreate,
    /// The volume, if it exists: with the same fill, or empty as `apply` makes it in a new cluster.
    found: Option<VolumeView>,
    /// The newest job that ran at the beginning. The job of this command, if any, is no newer.
    last_job: Option<u64>,
}

impl<'a> NewVolume<'a> {
    /// Checks that the name can be had, and changes nothing.
    pub fn plan(
        admin: &'a Admin,
        mut request: request::VolumeCreate,
        mut fill: Fill,
        interrupt: &'a Interrupt,
    ) -> Result<Self> {
        let name = request.volume.clone();
        check_name(&name).map_err(Refusal::invalid)?;
        admin.catch_up();
        let status = admin.partial_status(&[&name])?;
        let has_records = status.feature_level >= Level::SPECS.into();
        if status.feature_level < Level::BRANCHES.into() {
            fill.original = None;
        }
        request.fill = has_records.then_some(fill);
        if !has_records {
            request.fill_bytes = None;
        }
        let last_job = status.jobs.iter().map(|job| job.progress.id).max();
        let found = status.volumes.into_iter().find(|volume| volume.name == name);
        let new = Self { admin, interrupt, request, found, last_job };
        if let Some(volume) = &new.found {
            let is_own = new.own_fill().is_some_and(|fill| !fill.is_finished || new.request.if_missing);
            let why = volume.unfinished().map(|why| why.text);
            let is_free = is_own || why.is_none() && new.is_unused(volume)?;
            let taken = || format!("a volume named '{name}' exists; choose another name");
            ensure!(is_free, RefusalKind::Exists.with(why.unwrap_or_else(taken)));
            new.request.check_same(volume)?;
        }
        Ok(new)
    }

    /// Whether the volume exists already.
    pub fn exists(&self) -> bool {
        self.found.is_some()
    }

    /// Fails if the cluster would refuse to create the volume. A node of an older release cannot be asked that.
    pub fn try_out(&self) -> Result<()> {
        if self.found.is_none() && self.request.fill.is_some() {
            create_volume(self.admin, &request::VolumeCreate { dry_run: true, ..self.request.clone() })?;
        }
        Ok(())
    }

    /// Fails if new volumes that go to the same places do not fit there together.
    pub fn try_out_together(all: &[&Self]) -> Result<()> {
        let fixed = all
            .iter()
            .filter(|it| it.found.is_none() && it.request.fill.is_some() && it.request.copies.is_none());
        let mut groups = BTreeMap::<_, Vec<&Self>>::new();
        fixed.for_each(|it| groups.entry((&it.request.replicas, &it.request.pool)).or_default().push(it));
        for group in groups.values().filter(|group| group.len() > 1) {
            let bytes = group.iter().filter_map(|it| it.request.fill_bytes).reduce(u64::saturating_add);
            let size = group.iter().map(|it| it.request.size).fold(0, u64::saturating_add);
            let request =
                request::VolumeCreate { dry_run: true, size, fill_bytes: bytes, ..group[0].request.clone() };
            let Err(error) = create_volume(group[0].admin, &request) else { continue };
            if error.downcast_ref::<Refusal>().is_some_and(|why| why.kind == RefusalKind::NoRoom) {
                let names = Vec::from_iter(group.iter().map(|it| &*it.request.volume)).join(",");
                return Err(retold(&error, |why| {
                    format!("{names} do not fit together; counted as one, {why}")
                }));
            }
        }
        Ok(())
    }

    /// The record that an earlier run of the command has left.
    fn own_fill(&self) -> Option<&Fill> {
        let source = self.request.fill.as_ref()?.source;
        self.found.as_ref()?.fill.as_ref().filter(|fill| fill.source == source)
    }

    /// The answer of a command with `--if-missing` whose volume has had this content.
    pub fn finished(&self) -> Option<Done> {
        let fill = self.own_fill().filter(|fill| fill.is_finished && self.request.if_missing)?;
        let text = format!("volume {} exists already, and began as {}", self.request.volume, fill.what);
        Some(done_with(self.found.as_ref()?, text))
    }

    /// Creates the volume, and lets `content` write all of it, also its zeroes. Then calls `complete`, and finishes the
    /// volume. If `content` fails, a volume that this call has created is deleted.
    pub fn fill(
        self,
        content: impl FnOnce(&mut VolumeWriter<'_>) -> Result<()>,
        complete: impl FnOnce() -> Result<()>,
    ) -> Result<Done> {
        // With `if_missing`, a command joins another run of itself that has come first, and takes that run's result.
        let (new, begun) = match self.begin() {
            Ok(begun) => (self, begun),
            Err(error) => {
                let new = self.planned_again().ok_or(error)?;
                if let Some(done) = new.finished() {
                    return Ok(done);
                }
                let begun = new.begin()?;
                (new, begun)
            }
        };
        let filled = new.finish(begun, content, complete);
        filled.or_else(|error| new.planned_again().and_then(|new| new.finished()).ok_or(error))
    }

    /// The plan of a command with `if_missing`, if its volume exists with its fill now.
    fn planned_again(&self) -> Option<Self> {
        if !self.request.if_missing {
            return None;
        }
        let fill = self.request.fill.clone()?;
        let new = Self::plan(self.admin, self.request.clone(), fill, self.interrupt).ok()?;
        new.own_fill().is_some().then_some(new)
    }

    fn finish(
        &self,
        (volume, text): (VolumeView, String),
        content: impl FnOnce(&mut VolumeWriter<'_>) -> Result<()>,
        complete: impl FnOnce() -> Result<()>,
    ) -> Result<Done> {
        let name = &self.request.volume;
        if let Err(error) = self.write(content) {
            if !self.exists() && self.delete(&volume).is_ok() {
                return Err(retold(&error, |why| format!("{why}. Volume {name} was not created")));
            }
            return Err(self.unfinished(&error));
        }
        let finished = self.request.fill.clone().map(|fill| Fill { is_finished: true, ..fill });
        let ended = complete()
            .and_then(|()| outwait_writer(self.admin, name, &self.export(), self.interrupt))
            .and_then(|()| self.record(&volume, true, finished));
        ended.map_err(|error| self.unfinished(&error))?;
        Ok(done_with(&self.admin.volume(name).unwrap_or(volume), text))
    }

    /// Sees to it that the volume exists, with this fill on record. Returns it, and what was done.
    fn begin(&self) -> Result<(VolumeView, String)> {
        let name = &self.request.volume;
        let Some(volume) = self.found.clone() else {
            let request = request::VolumeCreate { if_missing: false, ..self.request.clone() };
            let text = create_volume(self.admin, &request)?.text;
            return Ok((self.admin.volume(name).map_err(|why| self.unfinished(&why.into()))?, text));
        };
        if volume.unfinished().is_some() {
            return Ok((volume, format!("volume {name} was unfinished, and is whole now")));
        }
        self.record(&volume, false, self.request.fill.clone())?;
        // A client may have written just before the record kept it out.
        if !self.is_blank(&self.export())? {
            self.record(&volume, true, volume.fill.clone())?;
            return Err(RefusalKind::Exists.with(format!("volume {name} has got data meanwhile")).into());
        }
        Ok((volume, format!("volume {name} existed already, and held no data")))
    }

    /// Changes the record of the fill. `has_begun`: it is on record as unfinished.
    fn record(&self, volume: &VolumeView, has_begun: bool, fill: Option<Fill>) -> Result<()> {
        let Some(own) = &self.request.fill else { return Ok(()) };
        let unfinished = has_begun.then_some(own.source);
        let fill_bytes = if has_begun { None } else { self.request.fill_bytes };
        let id = volume.id.clone();
        let volume = volume.name.clone();
        self.admin.ask(&request::VolumeFill { volume, id, unfinished, fill, fill_bytes })?;
        Ok(())
    }

    fn export(&self) -> String {
        let name = &self.request.volume;
        self.request.fill.as_ref().map_or_else(|| name.clone(), |fill| fill.export(name))
    }

    fn write(&self, content: impl FnOnce(&mut VolumeWriter<'_>) -> Result<()>) -> Result<()> {
        let mut writer =
            VolumeWriter::to_fill(self.admin, &self.export(), self.request.size, self.interrupt)?;
        content(&mut writer)?;
        writer.flush()?;
        go_on(self.interrupt)
    }

    /// Deletes the volume as soon as the attachment of this command's writer has ended, unless another run of the
    /// command fills, has finished or has replaced it.
    fn delete(&self, made: &VolumeView) -> Result<Done> {
        wait_unused(self.admin, &made.name, &Interrupt::default())?;
        let now = self.admin.volume(&made.name)?;
        let is_later =
            |job: &JobView| Some(job.progress.id) > self.last_job && job.volumes.contains(&made.name);
        let is_taken = self.admin.partial_status(&[])?.jobs.iter().any(is_later);
        ensure!(
            (&now.id, &now.fill) == (&made.id, &made.fill) && !is_taken,
            "another command has the volume"
        );
        Ok(self.admin.ask(&request::VolumeDelete {
            volume: now.name,
            lost: false,
            keep_pinned: false,
            dry_run: false,
        })?)
    }

    fn is_unused(&self, volume: &VolumeView) -> Result<bool> {
        // A schedule, plan or mirror that `apply` has set up makes points of the empty volume.
        let is_automatic = |point: &PointView| {
            !matches!(point.origin, Origin::Manual | Origin::Received) && point.kept_bytes == 0
        };
        Ok(volume.size == self.request.size
            && volume.serving
            && volume.attached.is_none()
            && points_of(self.admin, &volume.name)?.points.iter().all(is_automatic)
            && self.is_blank(&volume.name)?)
    }

    fn is_blank(&self, export: &str) -> Result<bool> {
        is_blank(self.admin, export, self.request.size, self.interrupt)
    }

    fn unfinished(&self, error: &anyhow::Error) -> anyhow::Error {
        let name = &self.request.volume;
        let delete = format!("remove it with `blkrepl volume delete {name}`");
        let next = match (&self.request.fill, self.admin.volume(name).map(|volume| volume.unfinished())) {
            (None, _) => format!("Volume {name} is not finished; {delete}"),
            (Some(_), Ok(None)) => format!("Another command has made volume {name} meanwhile"),
            (Some(_), _) => {
                format!("Volume {name} is not finished. Repeat the command to finish it, or {delete}")
            }
        };
        retold(error, |why| format!("{why}. {next}"))
    }
}
