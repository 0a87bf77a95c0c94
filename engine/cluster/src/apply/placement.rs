//! The commands about zones and placement.

use blkrepl_core::types::LogIndex;

use super::clients::find;
use super::nodes::check_name;
use super::{Effect, pools};
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::placement::{NO_ZONE, PlacementOp, Relocation};
use crate::state::pools::PoolOp;
use crate::state::wish::Wish;

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: PlacementOp) -> Effect {
    if state.level < op.level() {
        return Err(Refused::NeedsLevel);
    }
    match op {
        PlacementOp::Zone(nodes, zone) => {
            check_name("zone", &zone)?;
            if let Some(unknown) = nodes.iter().find(|node| !state.nodes.contains_key(node)) {
                return Err(Refused::NoSuchNode(*unknown));
            }
            state.zones.extend(nodes.into_iter().map(|node| (node, zone.clone())));
            state.zones.retain(|_, zone| zone != NO_ZONE);
            Ok(None)
        }
        PlacementOp::FollowWriter(volume, is_on) => {
            find(state, volume)?.follows_writer = is_on;
            Ok(None)
        }
        PlacementOp::Wish(volume, wish) => {
            wish.check()?;
            find(state, volume)?.wish = Some(wish);
            Ok(None)
        }
        PlacementOp::Copies(volume, copies, nodes) => {
            let record =
                state.volumes.get(&volume).ok_or_else(|| Refused::NoSuchVolume(volume.to_string()))?;
            let old = state.wish(record).into_owned();
            let has = state.wish_of_layout(record).copies;
            if nodes.len() > copies || nodes.iter().any(|node| record.replica(*node).is_none()) {
                return Err(Refused::WrongState(format!(
                    "volume {} has other replicas than those named",
                    record.name
                )));
            }
            let wish = Wish { copies, pool: old.pool, nodes, ..Wish::default() };
            wish.check()?;
            if copies < has && copies != old.copies {
                return Err(Refused::WrongState(format!(
                    "volume {0} has {has} replicas; for fewer, choose one with `blkrepl volume remove-replica {0} \
                     --on NODE`",
                    record.name
                )));
            }
            find(state, volume)?.wish = Some(wish);
            Ok(None)
        }
        PlacementOp::Pool(volume, pool) => {
            check_name("pool", &pool)?;
            find(state, volume)?.wish.iter_mut().for_each(|wish| wish.pool = Some(pool.clone()));
            Ok(None)
        }
        PlacementOp::Relocate { volume, expected_epoch, from, to, location } => {
            let is_rebuilt = state.pools.rebuilds.get(&volume).is_some_and(|it| it.under_way.is_some());
            let record = find(state, volume)?;
            if record.epoch == expected_epoch
                && (is_rebuilt || record.relocation.is_some() || record.replica(from).is_none())
            {
                return Err(Refused::Busy(format!(
                    "the replicas of volume {} are changing; try again",
                    record.name
                )));
            }
            let add = PoolOp::AddReplica { volume, expected_epoch, node: to, location, instead_of: None };
            let epoch = pools::apply(state, index, to, add)?;
            find(state, volume)?.relocation = Some(Relocation { from, to, is_called_off: false });
            Ok(epoch)
        }
    }
}
