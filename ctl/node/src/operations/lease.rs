//! `cluster lease`: the length of the leases.

use std::time::Duration;

use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::ClusterOp;
use blkrepl_membership::cluster::Cluster;

pub(crate) async fn set_lease(cluster: &Cluster, ms: u64) -> Result<Done, Refusal> {
    let lease = Duration::from_millis(ms);
    if cluster.state().lease != lease {
        cluster.submit(ClusterOp::SetLease { lease }).await?;
    }
    Ok(Done::of_cluster(format!("the lease length is {ms} ms")))
}
