//! `volume create --from`: a new volume that holds a copy of a snapshot.

use anyhow::{Context, Result};
use blkrepl_api::snapshots::PointName;
use blkrepl_api::{render, request};
use blkrepl_host::signals::Interrupt;

use crate::run::Invocation;
use crate::transfer::{NewVolume, PointReader, Progress, points_of};

pub(super) fn create(invocation: &Invocation, wanted: request::VolumeCreate, from: &PointName) -> Result<()> {
    let source = from.only_volume()?;
    let points = points_of(invocation, source)?;
    let point = points.snapshot(&from.name)?;
    let interrupt = Interrupt::install().context("cannot handle signals")?;
    let wanted = request::VolumeCreate { size: point.size, ..wanted };
    let new = NewVolume::plan(invocation, wanted, point.id, &interrupt)?;
    let reader = PointReader::open(invocation, source, point, None, &interrupt)?;
    let mut progress = Progress::new(format!("copying {from}"), point.size);
    let mut done = new.fill(|writer| reader.copy(&mut progress, |run| writer.write(run)), |_| Ok(()))?;
    done.text += &format!("\nit holds a copy of {from}: {}", progress.summary());
    invocation.print(&done, || render::done(&done))
}
