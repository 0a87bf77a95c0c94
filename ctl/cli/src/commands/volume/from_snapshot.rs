//! A copy of a snapshot that the command makes itself, which also works into an empty volume and with older nodes.

use anyhow::Result;
use blkrepl_api::Done;
use blkrepl_api::snapshots::PointName;
use blkrepl_cluster::fill::Fill;
use blkrepl_host::signals::Interrupt;
use blkrepl_transfer::{NewVolume, PointReader, Progress, copy_of, points_of, stream_id};

use super::placement::PlacementArgs;
use crate::run::Invocation;

/// Creates the volume `name`, with the size and the content of the snapshot `from`.
pub(super) fn copy(
    invocation: &Invocation,
    name: &str,
    placement: &PlacementArgs,
    from: &PointName,
    interrupt: &Interrupt,
) -> Result<Done> {
    let source = from.only_volume()?;
    let points = points_of(invocation, source)?;
    let point = points.snapshot(&from.name)?;
    let original = invocation.volume(source)?;
    let id = stream_id(&original, point);
    let fill = Fill { original: Some(original.id), ..Fill::new(id, copy_of(from)) };
    let mut reader = PointReader::open(invocation, source, point, None, interrupt)?;
    let wanted = placement.request_with_data(name, point.size, || reader.data_bytes())?;
    let new = NewVolume::plan(invocation, wanted, fill, interrupt)?;
    if let Some(done) = new.finished() {
        return Ok(done);
    }
    let mut progress = Progress::new(format!("copying {from}"), point.size);
    let mut done = new.fill(|writer| reader.copy(&mut progress, |run| writer.write(run)), || Ok(()))?;
    done.text += &format!("\nit holds a copy of {from}: {}", progress.summary());
    Ok(done)
}
