//! Records that a command begins to fill an empty volume, or has finished a volume.

use std::sync::Arc;

use blkrepl_api::request::VolumeFill;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};

use super::room;
use super::users::{CLOSING_TIMEOUT, LEAVING_TIMEOUT, check_content_unused};
use crate::operations::Operations;
use crate::operations::outcome::done;

pub(crate) async fn set(ops: &Arc<Operations>, request: &VolumeFill) -> Result<Done, Refusal> {
    let VolumeFill { volume: name, id, unfinished, fill, fill_bytes } = request.clone();
    let state = ops.state();
    check_level(&state, Level::SPECS, "record what fills a volume")?;
    let record = find_volume(&state, &name)?;
    if record.id.to_string() != id {
        return Err(RefusalKind::NotFound.with(format!("volume {name} was deleted or renamed meanwhile")));
    }
    // A command that learns late how much data will come repeats the volume's fill, in order to claim room.
    let only_claims = fill_bytes.is_some() && record.fill == fill;
    // No client may write beside a fill, and no second command of a fill after its end.
    if !only_claims && (record.unfinished().is_some() || fill.as_ref().is_some_and(|fill| !fill.is_finished))
    {
        // A reader may be a backup plan that looks whether the volume is still empty.
        let timeout = if record.holder().is_some() { CLOSING_TIMEOUT } else { LEAVING_TIMEOUT };
        check_content_unused(&ops.cluster, record, timeout).await?;
    }
    if let Some(bytes) = fill_bytes {
        room::claim_for(&ops.cluster, record, record.geometry.size(), bytes).await?;
    }
    let text =
        fill.as_ref().map_or_else(|| "is not being filled".into(), |fill| format!("is for {}", fill.what));
    if !only_claims {
        ops.cluster.submit(ClusterOp::SetFill { volume: record.id, unfinished, fill }).await?;
    }
    Ok(done(&ops.cluster, record.id, format!("volume {name} {text}")))
}
