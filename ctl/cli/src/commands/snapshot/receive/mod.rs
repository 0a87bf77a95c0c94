//! `blkrepl snapshot receive`.
//!
//! ```text
//! input       reads the stream, and keeps a copy of a pipe for a second pass
//! increment   applies an increment to an existing volume
//! unchanged   finds out whether that volume still has the content of the increment's base
//! ```

mod increment;
mod input;
mod unchanged;

use std::path::{Path, PathBuf};

use anyhow::Result;
use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::snapshots::{Origin, PointId, check_point_name};
use blkrepl_api::{Done, Refusal, RefusalKind, VolumeView, render, request};
use blkrepl_cluster::Level;
use blkrepl_cluster::fill::Fill;
use blkrepl_host::args::path;
use blkrepl_host::config::check_name;
use blkrepl_host::signals::Interrupt;
use blkrepl_stream::Header;
use blkrepl_transfer::{GrowingClaim, NewVolume, VolumeWriter, done_with, points_of, retold, stream_id};
use clap::{Args, ValueHint};
use serde::Serialize;

use self::input::Input;
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::{Invocation, OwnJob};

/// Read a stream of `snapshot send` into a volume.
///
/// A full stream creates the volume, with the flags of `volume create`. An increment needs a volume that is not in use,
/// has the increment's base, and has not changed since. Afterwards the volume has the snapshot under the sender's name.
/// A cut or damaged stream changes nothing, and an interrupted command can be repeated.
///
/// A full stream also fills an existing volume that is empty, has no snapshot made by hand, and matches the options.
/// The command reads the node's config file. It fails when the volume has had no primary for 90 s.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Create the volume 'copy' from a full stream", "blkrepl snapshot receive copy --from monday.stream"),
    ("Apply an increment to it", "blkrepl snapshot receive copy --from tuesday.stream"),
]))]
pub(crate) struct SnapshotReceiveArgs {
    /// Name of the volume that receives the snapshot.
    volume: String,
    /// The file with the stream [default: standard input].
    #[arg(long, value_name = "FILE", value_parser = path())]
    from: Option<PathBuf>,
    /// Where an increment from a pipe is kept while it is checked [default: $TMPDIR, or /var/tmp].
    #[arg(long, value_name = "DIR", value_parser = path(), value_hint = ValueHint::DirPath)]
    spool: Option<PathBuf>,
    #[command(flatten)]
    placement: PlacementArgs,
}

/// The result, as `--json` prints it.
#[derive(Serialize)]
struct Received<'a> {
    #[serde(flatten)]
    done: &'a Done,
    name: &'a str,
    id: PointId,
}

/// The volume that receives a stream.
struct Target<'a> {
    invocation: &'a Invocation,
    job: &'a OwnJob,
    interrupt: &'a Interrupt,
    volume: &'a str,
    header: &'a Header,
}

impl SnapshotReceiveArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        check_name(&self.volume).map_err(Refusal::invalid)?;
        let file = input::open(self.from.as_deref().filter(|from| *from != Path::new("-")))?;
        let job = &OwnJob::new(invocation)?;
        let interrupt = job.interrupt();
        let (mut input, header) = Input::begin(file, self.spool.clone(), job).map_err(untouched)?;
        check_point_name(&header.name)?;
        invocation.catch_up();
        let status = invocation.status()?;
        if status.cluster.is_some() && status.feature_level < u32::from(Level::SNAPSHOTS) {
            let text =
                "snapshots need a newer feature level; upgrade every node first (docs/how-to/upgrading.md)";
            return Err(RefusalKind::Unsupported.with(text).into());
        }
        let target = Target { invocation, job, interrupt, volume: &self.volume, header: &header };
        let found = status.volumes.iter().find(|volume| volume.name == self.volume);
        let unfinished = found.and_then(VolumeView::unfinished);
        let exists = found.is_some() && unfinished.is_none();
        let done = match (exists.then(|| target.has_already()).transpose()?.flatten(), &header.base) {
            (Some(name), _) => {
                input.drain()?;
                increment::unmark(&target)?;
                target.done(format!("volume {} has the snapshot {name} already", self.volume))?
            }
            (None, Some(_)) if let Some(why) = unfinished => return Err(why.into()),
            (None, Some(base)) => {
                target.as_job(|| increment::apply(&target, base, input, !self.placement.no_room_check))?
            }
            (None, None) => target.as_job(|| self.create(&target, input))?,
        };
        let received = Received { done: &done, name: &header.name, id: header.id };
        invocation.print(&received, || render::done(&done))
    }

    fn create(&self, target: &Target<'_>, mut input: Input<'_>) -> Result<Done> {
        let Target { invocation, interrupt, volume, header, .. } = *target;
        let wanted = self.placement.request(volume, header.size);
        let fill = Fill::new(header.id, format!("the snapshot {}", header.name));
        let new = NewVolume::plan(invocation, wanted, fill, interrupt).map_err(|error| {
            retold(&error, |why| format!("{why}. This is a full stream, which creates its volume"))
        })?;
        if let Some(done) = new.finished() {
            return input.drain().map(|()| done);
        }
        if new.exists() {
            input.verify(|_| ()).map_err(untouched)?;
        }
        let complete = || {
            // An earlier run may have made the snapshot, and writing everything again may have evicted it.
            target.has_already()?.iter().try_for_each(|name| target.delete(name))?;
            target.make_snapshot()
        };
        let content = |writer: &mut VolumeWriter<'_>| {
            let claim = (!self.placement.no_room_check).then(|| GrowingClaim::of(invocation, volume));
            input.write_to(writer, volume, claim.transpose()?)
        };
        let mut done = new.fill(content, complete)?;
        done.text += &format!("\nsnapshot {volume}@{} is received", header.name);
        Ok(done)
    }
}

impl Target<'_> {
    fn as_job(&self, work: impl FnOnce() -> Result<Done>) -> Result<Done> {
        let command = format!("snapshot receive {}", self.volume);
        self.job.tell("reads the stream");
        self.job.begin(request::JobBegin { command, fills: vec![self.volume.into()], ..Default::default() });
        self.job.end(work())
    }

    /// The name under which the volume has the stream's snapshot, if it does.
    fn has_already(&self) -> Result<Option<String>> {
        let points = points_of(self.invocation, self.volume)?.points;
        let view = self.invocation.volume(self.volume)?;
        Ok(points.into_iter().find(|point| stream_id(&view, point) == self.header.id).map(|point| point.name))
    }

    /// Makes the stream's snapshot of what the volume holds now.
    fn make_snapshot(&self) -> Result<()> {
        let Header { id, name, time, .. } = self.header;
        self.make(request::SnapshotCreate { time: Some(*time), ..self.point(name, *id) })
    }

    /// The request for a snapshot of the volume.
    fn point(&self, name: &str, id: PointId) -> request::SnapshotCreate {
        let volumes = vec![self.volume.to_owned()];
        let name = name.to_owned();
        request::SnapshotCreate {
            volumes,
            name,
            origin: Origin::Received,
            id: Some(id),
            ..Default::default()
        }
    }

    fn make(&self, point: request::SnapshotCreate) -> Result<()> {
        self.invocation.finish(&point.into(), ANSWER_TIMEOUT, Some(self.volume)).map(drop)
    }

    fn delete(&self, name: &str) -> Result<()> {
        let volumes = vec![self.volume.to_owned()];
        let name = name.to_owned();
        self.invocation.ask(&request::SnapshotDelete { volumes, name, ..Default::default() })?;
        Ok(())
    }

    fn done(&self, text: String) -> Result<Done> {
        Ok(done_with(&self.invocation.volume(self.volume)?, text))
    }
}

fn untouched(error: anyhow::Error) -> anyhow::Error {
    retold(&error, |why| format!("{why}. Nothing was changed"))
}
