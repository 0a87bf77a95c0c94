//! `volume create --from`: has the nodes make a copy, and waits for it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blkrepl_api::jobs::JobProgress;
use blkrepl_api::request::{VolumeCreate, VolumeDelete};
use blkrepl_api::snapshots::PointName;
use blkrepl_api::{Done, RefusalKind, render};
use blkrepl_cluster::Level;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{PointReader, copy_of, create_volume, done_with, points_of};

use super::from_snapshot;
use super::placement::PlacementArgs;
use crate::run::{Bar, Invocation};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SNAPSHOT_DELAY: Duration = Duration::from_secs(3);

/// A copy that has begun.
pub(crate) struct Begun {
    name: String,
    /// What the answer is to say.
    text: String,
    /// The volume did not exist before.
    is_new: bool,
}

pub(super) fn create(
    invocation: &Invocation,
    placement: &PlacementArgs,
    request: VolumeCreate,
    from: &str,
) -> Result<()> {
    let interrupt = Interrupt::for_job().context("cannot handle signals")?;
    let done = begin(invocation, placement, request, from, &interrupt)?.wait(invocation, &interrupt)?;
    invocation.print(&done, || render::done(&done))
}

/// Has the nodes begin a copy. Where they cannot make it, this command does, and returns only when the copy is whole.
pub(crate) fn begin(
    invocation: &Invocation,
    placement: &PlacementArgs,
    mut request: VolumeCreate,
    from: &str,
    interrupt: &Interrupt,
) -> Result<Begun> {
    let name = request.volume.clone();
    let point = from.contains('@').then(|| from.parse::<PointName>()).transpose()?;
    invocation.catch_up();
    let status = invocation.partial_status(&[&name])?;
    let has_job =
        status.volume(&name).map(|volume| volume.fill.as_ref().is_some_and(|fill| fill.job.is_some()));
    let has_jobs = status.feature_level >= Level::FLEET.into();
    let fill = status.volume(&name).and_then(|volume| volume.fill.as_ref());
    let is_repeated = request.if_missing && fill.is_some_and(|it| it.is_finished && it.what == copy_of(from));
    if let Some(point) = point.as_ref()
        && !is_repeated
    {
        if request.size == 0 && (has_job == Some(false) || !has_jobs) {
            let text = from_snapshot::copy(invocation, &name, placement, point, interrupt)?.text;
            return Ok(Begun { name, text, is_new: false });
        }
        let source = point.only_volume()?;
        let points = points_of(invocation, source)?;
        let count = || {
            PointReader::open(invocation, source, points.snapshot(&point.name)?, None, interrupt)?
                .data_bytes()
        };
        request = placement.request_with_data(&name, request.size, count)?;
    }
    if placement.no_room_check {
        // Without a figure, the node would count the data itself.
        request.fill_bytes = Some(0);
    }
    request.from = Some(point.map_or_else(|| from.into(), |point| point.to_string()));
    let text = format!("{}\nit holds a copy of {from}", create_volume(invocation, &request)?.text);
    Ok(Begun { name, text, is_new: has_job.is_none() })
}

impl Begun {
    /// Waits until the volume is whole. If the copy fails or is interrupted, a new volume is deleted.
    pub(crate) fn wait(self, invocation: &Invocation, interrupt: &Interrupt) -> Result<Done> {
        Ok(Done { text: self.text, ..wait(invocation, &self.name, self.is_new, interrupt)? })
    }
}

fn wait(invocation: &Invocation, name: &str, is_new: bool, interrupt: &Interrupt) -> Result<Done> {
    let mut first = None;
    let mut bar = Bar::default();
    let begun = Instant::now();
    let why = loop {
        let volume = invocation.volume(name).map_err(|why| match why.kind {
            RefusalKind::NotFound => why,
            _ => why.reworded(|why| {
                format!("{why}. The nodes go on with the copy; see `blkrepl volume show {name}`")
            }),
        })?;
        if *first.get_or_insert_with(|| volume.id.clone()) != volume.id {
            bail!(RefusalKind::NotFound.with(format!("volume {name} was deleted meanwhile")));
        }
        let Some(job) = volume.fill.as_ref().and_then(|fill| fill.job.as_ref()) else {
            return Ok(done_with(&volume, String::new()));
        };
        if let Some(why) =
            job.failure.as_deref().or(interrupt.is_set().then_some("the command was interrupted"))
        {
            break why.to_owned();
        }
        let percent = job.done_bytes / (volume.size / 100);
        let text = if !volume.serving {
            Some(format!("the copy waits for a primary; see `blkrepl why {name}`"))
        } else if job.point.is_none() && begun.elapsed() > SNAPSHOT_DELAY {
            Some("the copy waits for a snapshot of its source; see `blkrepl health`".into())
        } else {
            (1..volume.size).contains(&job.done_bytes).then(|| format!("copying: {percent}% of the volume"))
        };
        if let Some(text) = text {
            let job = Some(JobProgress { id: 0, parts: 100, parts_done: percent as usize });
            bar.show(&Done { job, ..Done::of_cluster(text) });
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let delete = VolumeDelete { volume: name.into(), lost: false, keep_pinned: false, dry_run: false };
    if is_new && invocation.ask(&delete).is_ok() {
        bail!("{why}. Volume {name} was not created");
    }
    bail!("{why}. Volume {name} is not finished. Repeat the command, or type `blkrepl volume delete {name}`")
}
