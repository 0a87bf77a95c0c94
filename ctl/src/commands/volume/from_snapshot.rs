//! `volume create --from`: a new volume that holds a copy of a snapshot.

use anyhow::{Context, Result};
use blkrepl_api::snapshots::PointName;
use blkrepl_api::{Done, render, request};
use blkrepl_host::signals::Interrupt;

use crate::run::Invocation;
use crate::transfer::{NewVolume, PointReader, Progress, points_of};

pub(super) fn create(invocation: &Invocation, wanted: request::VolumeCreate, from: &PointName) -> Result<()> {
    let interrupt = Interrupt::install().context("cannot handle signals")?;
    let done = copy(invocation, wanted, from, &interrupt)?;
    invocation.print(&done, || render::done(&done))
}

/// Creates the volume `wanted`, with the size and the content of the snapshot `from`.
pub(crate) fn copy(
    invocation: &Invocation,
    wanted: request::VolumeCreate,
    from: &PointName,
    interrupt: &Interrupt,
) -> Result<Done> {
    let source = from.only_volume()?;
    let points = points_of(invocation, source)?;
    let point = points.snapshot(&from.name)?;
    let wanted = request::VolumeCreate { size: point.size, ..wanted };
    let new = NewVolume::plan(invocation, wanted, point.id, interrupt)?;
    let reader = PointReader::open(invocation, source, point, None, interrupt)?;
    let mut progress = Progress::new(format!("copying {from}"), point.size);
    let mut done = new.fill(|writer| reader.copy(&mut progress, |run| writer.write(run)), |_| Ok(()))?;
    done.text += &format!("\nit holds a copy of {from}: {}", progress.summary());
    Ok(done)
}
