//! Records a volume's last backup in the cluster state, and forgets it.

use blkrepl_api::request::BackupRecord;
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::state::backups::{BackupOp, BackupRun};
use blkrepl_cluster::{ClusterOp, Level};

use super::outcome::done;
use crate::cluster::Cluster;
use crate::cluster::lookup::{check_level, find_volume};
use crate::events::wall_seconds;

/// Texts are cut to this many characters, so that the command is not too large. The cluster state keeps fewer.
const TEXT_CHARS_MAX: usize = 1000;

pub(crate) async fn record(cluster: &Cluster, request: &BackupRecord) -> Result<Done, Refusal> {
    let (state, name) = (cluster.state(), &request.volume);
    let volume = find_volume(&state, name)?.id;
    check_level(&state, Level::SNAPSHOTS, "record backups")?;
    let interval_s = request.due_within.map(|time| time.as_secs());
    if interval_s == Some(0) {
        return Err(Refusal::invalid("the time between two backups is at least a second"));
    }
    let cut = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    // A time in the future would put off the warning about the next backup.
    let run = BackupRun { time: request.time.min(wall_seconds()), place: cut(&request.place) };
    let failure = request.failure.as_deref().map(cut);
    let what = if failure.is_some() { "failed backup" } else { "backup" };
    cluster.submit(ClusterOp::Backup(BackupOp::Record { volume, run, failure, interval_s })).await?;
    Ok(done(cluster, volume, format!("the {what} of {name} is on record")))
}

pub(crate) async fn forget(cluster: &Cluster, name: &str) -> Result<Done, Refusal> {
    let state = cluster.state();
    let volume = find_volume(&state, name)?.id;
    check_level(&state, Level::SNAPSHOTS, "record backups")?;
    // Submit the command even if this node's state has no record: that state may be out of date.
    cluster.submit(ClusterOp::Backup(BackupOp::Forget { volume })).await?;
    let text = format!("no backup of {name} is on record or expected any more; no backup file was changed");
    Ok(done(cluster, volume, text))
}
