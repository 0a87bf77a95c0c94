//! `volume formatted`: records that a blank volume is in use.

use std::sync::Arc;

use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::life::LifeOp;
use blkrepl_membership::cluster::lookup::find_volume;

use super::outcome::done;
use super::{Operations, snapshot};

/// A clone of a further snapshot counts as in use, which is the safe side.
const BLANK_SNAPSHOTS_MAX: usize = 64;

pub(crate) async fn formatted(ops: &Arc<Operations>, name: &str) -> Result<Done, Refusal> {
    let cluster = &ops.cluster;
    let state = ops.state();
    let record = find_volume(&state, name)?;
    if record.life.blank {
        let points = snapshot::inventory(ops, record).await?.points;
        let snapshots = points.iter().map(|it| it.point.id).take(BLANK_SNAPSHOTS_MAX).collect();
        cluster.submit(ClusterOp::Life(record.id, LifeOp::Formatted(snapshots))).await?;
    }
    Ok(done(cluster, record.id, format!("volume {name} is in use, and no driver formats it")))
}
