//! Moves the content of snapshots and volumes, as an NBD client that follows the primary.
//!
//! ```text
//! reader       reads a snapshot, or what has changed between two points, as runs of data and of zeroes
//! writer       writes such runs to a volume
//! comparer     finds the blocks in which a volume differs from such runs
//! new_volume   creates and fills a volume, which admits other clients only when it is whole
//! room         claims room for such a volume while its data comes
//! link         the connection to the primary, which these share
//! route        opens such a connection, also for a user who may not read the node's key
//! progress     tells how far a transfer is
//! ```

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod comparer;
mod link;
mod new_volume;
mod progress;
mod reader;
mod room;
mod route;
mod writer;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use blkrepl_api::jobs::JobState;
use blkrepl_api::snapshots::{PointId, PointView, VolumeSnapshots};
use blkrepl_api::{Admin, Refusal, RefusalKind, VolumeView, request};
use blkrepl_cluster::Level;
use blkrepl_host::console;
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
pub use blkrepl_stream::Run;

pub use self::comparer::{Comparer, is_blank};
pub use self::new_volume::{NewVolume, create_volume, done_with, outwait_client, outwait_writer};
pub use self::progress::Progress;
pub use self::reader::PointReader;
pub use self::room::GrowingClaim;
pub use self::writer::VolumeWriter;

/// How long to wait for a client to leave. An attachment stays on record for 4 s, and for 9 s if its client was killed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the wait for the attachment of a silent restore is repeated.
const LEAVING_TRIES_MAX: usize = 5;
/// Pause between two looks at the cluster, or for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until no host is attached to a volume. `interrupt` ends the wait early.
pub fn wait_unused(admin: &Admin, volume: &str, interrupt: &Interrupt) -> Result<()> {
    let begun = Instant::now();
    while let Some(host) = admin.volume(volume)?.attached {
        go_on(interrupt)?;
        ensure!(
            begun.elapsed() < LEAVE_TIMEOUT,
            RefusalKind::InUse.with(format!("{host} uses volume {volume}"))
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// As [`wait_unused`], but also outwaits a restore that has died with its node, whose attachment lasts for a minute.
pub fn outwait_restore(admin: &Admin, volume: &VolumeView, interrupt: &Interrupt) -> Result<()> {
    let name = &volume.name;
    let is_silent = || {
        admin.partial_status(&[]).is_ok_and(|status| {
            let mut jobs = status.jobs.iter().filter(|job| job.volumes.contains(name));
            status.feature_level >= Level::JOBS.into() && jobs.all(|job| job.state != JobState::Running)
        })
    };
    for _ in 0..LEAVING_TRIES_MAX {
        match wait_unused(admin, name, interrupt) {
            Err(_) if volume.unfinished().is_some() && !interrupt.is_set() && is_silent() => {
                console::err(format_args!("waiting until the last restore has let go of {name}"));
            }
            result => return result,
        }
    }
    wait_unused(admin, name, interrupt)
}

/// The points of one volume.
pub fn points_of(admin: &Admin, volume: &str) -> Result<VolumeSnapshots, Refusal> {
    admin.catch_up();
    let listed = admin.ask(&request::SnapshotList { volume: Some(volume.into()) })?.volumes;
    let none = || VolumeSnapshots { volume: volume.into(), ..VolumeSnapshots::default() };
    Ok(listed.into_iter().next().unwrap_or_else(none))
}

/// The id under which a point of `volume` travels in a stream. The members of a group share an id but not their
/// content, so the volume's id is mixed into theirs. A received point is in no group, and is sent on with its
/// own id.
pub fn stream_id(volume: &VolumeView, point: &PointView) -> PointId {
    if point.group <= 1 {
        return point.id;
    }
    member_id(point.id, &volume.id)
}

/// An id for the content of one `member` of a group.
pub fn member_id(group: PointId, member: &str) -> PointId {
    let hash = blake3::hash(&[&group.0.to_le_bytes(), member.as_bytes()].concat());
    PointId(u128::from_le_bytes(hash.as_bytes().as_chunks().0[0]))
}

/// What the fill of a clone is called.
pub fn copy_of(source: impl std::fmt::Display) -> String {
    format!("a copy of {source}")
}

/// Fails once the user wants the command to end.
pub fn go_on(interrupt: &Interrupt) -> Result<()> {
    ensure!(!interrupt.is_set(), "the command was interrupted");
    Ok(())
}

/// An error in other words, with the kind of refusal that it had.
pub fn retold(error: &anyhow::Error, words: impl FnOnce(String) -> String) -> anyhow::Error {
    let kind = error.downcast_ref::<Refusal>().map_or(RefusalKind::Failed, |refusal| refusal.kind);
    kind.with(words(with_next_step(error))).into()
}
