//! The labels of `volume set` and `volume create`. They are a commit of their own, so they are checked before the rest
//! of the command is done.

use blkrepl_api::labels::{self, LabelChange, Labels};
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::labels::LabelOp;
use blkrepl_cluster::{ClusterOp, ClusterState, Level};

use crate::cluster::Cluster;
use crate::cluster::lookup::{check_level, find_volume};
use crate::operations::outcome::done;

/// The command for a change of a volume's labels, if the cluster would take it.
pub(super) fn checked(state: &ClusterState, name: &str, change: &LabelChange) -> Result<LabelOp, Refusal> {
    check_level(state, Level::MANY_VOLUMES, "keep labels")?;
    let volume = find_volume(state, name)?;
    let op = LabelOp { volume: volume.id, change: change.clone() };
    op.applied_to(&volume.labels).map_err(Refusal::invalid)?;
    Ok(op)
}

/// Changes a volume's labels.
pub(super) async fn set(cluster: &Cluster, name: &str, change: &LabelChange) -> Result<Done, Refusal> {
    let op = checked(&cluster.state(), name, change)?;
    let id = op.volume;
    cluster.submit(ClusterOp::Label(op)).await?;
    let text = match cluster.state().volumes.get(&id).filter(|volume| !volume.labels.is_empty()) {
        Some(volume) => format!("volume {name} has the labels {}", labels::text(&volume.labels)),
        None => format!("volume {name} has no labels"),
    };
    Ok(done(cluster, id, text))
}

/// Changes a volume's labels after the other part of a command, whose result is `before`.
pub(super) async fn set_after(
    cluster: &Cluster,
    name: &str,
    change: &LabelChange,
    before: Done,
) -> Result<Done, Refusal> {
    let but =
        |why| format!("{}. Its labels were not set: {why}; see `blkrepl volume set --help`", before.text);
    let labelled = set(cluster, name, change).await.map_err(|refusal| refusal.reworded(but))?;
    Ok(Done { text: format!("{}; {}", before.text, labelled.text), ..before })
}

/// Runs one step of a creation, and gives the volume its labels after the last step.
pub(crate) async fn create_with(
    cluster: &Cluster,
    name: &str,
    wanted: &Labels,
    create: impl Future<Output = Result<Done, Refusal>>,
) -> Result<Done, Refusal> {
    if !wanted.is_empty() {
        // The level of a new cluster is known only once it is formed.
        cluster.check_current().await?;
        check_level(&cluster.state(), Level::MANY_VOLUMES, "keep labels")?;
        labels::check(wanted).map_err(Refusal::invalid)?;
    }
    let created = create.await?;
    if wanted.is_empty() || created.again {
        return Ok(created);
    }
    set_after(cluster, name, &labels::difference(&Labels::new(), wanted), created).await
}
