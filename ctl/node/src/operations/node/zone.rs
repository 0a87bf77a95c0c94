//! `node set`: puts nodes into a zone.

use blkrepl_api::request::NodeSet;
use blkrepl_api::{Done, Refusal};
use blkrepl_cluster::placement::PlacementOp;
use blkrepl_cluster::{ClusterOp, Level};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::cluster::lookup::{check_level, find_node};

pub(crate) async fn set(cluster: &Cluster, NodeSet { nodes, zone }: &NodeSet) -> Result<Done, Refusal> {
    let state = cluster.state();
    check_level(&state, Level::FLEET, "keep zones")?;
    let names = nodes.iter().map(|name| name.trim()).filter(|name| !name.is_empty());
    let ids = names.map(|name| find_node(&state, name)).collect::<Result<Vec<_>, _>>()?;
    // Two spellings of one room would count as two zones, and health would promise too much.
    let is_alike = |other: &&String| *other != zone && other.eq_ignore_ascii_case(zone);
    let others = state.zones.iter().filter(|(node, _)| !ids.contains(node));
    if let Some(known) = others.map(|(_, other)| other).find(is_alike) {
        return Err(Refusal::invalid(format!(
            "the cluster has a zone {known}; write it so, or choose another name"
        )));
    }
    cluster.submit(ClusterOp::Placement(PlacementOp::Zone(ids, zone.clone()))).await?;
    let state = cluster.state();
    let all = state.nodes.values().filter(|node| state.zone_of(node.id) == zone);
    let names = Vec::from_iter(all.map(|node| node.name.as_str())).join(", ");
    Ok(Done::of_cluster(format!("zone {zone}: {names}. `blkrepl health` tells whether a zone may fail")))
}
