//! Operations on snapshots and bookmarks, one file for each command. Only a volume's primary knows its points, so each
//! operation calls the primary: `primary` makes those calls, and `answer` carries them out. `cut` makes a point in
//! several volumes at one instant, and `freeze` freezes their services for it. `scheduler` carries out the schedules.
//! `standby` takes the place of a cut at the standby of a mirror.

mod answer;
mod create;
mod cut;
mod delete;
pub(super) mod freeze;
mod list;
mod pin;
pub(super) mod primary;
mod rollback;
pub(crate) mod schedule;
pub(crate) mod scheduler;
mod standby;

use blkrepl_api::Refusal;
use blkrepl_api::snapshots::{check_point_name, check_volumes};
use blkrepl_cluster::{ClusterState, Level, VolumeRecord};
use blkrepl_membership::cluster::lookup::{check_level, find_volume};

pub(super) use self::answer::{Holds, command, list as own_inventory};
pub(crate) use self::create::create;
pub(super) use self::create::{make, reserve_missing_space};
pub(crate) use self::delete::delete;
pub(super) use self::delete::remove;
pub(crate) use self::list::{changed, list};
pub(super) use self::list::{inventory, lost_in_store, snapshots_of, written_since};
pub(crate) use self::pin::pin;
pub(super) use self::primary::on_all;
pub(crate) use self::rollback::rollback;
pub(super) use self::standby::mirror_point_name;

/// Checks the names of a request about a point, and looks up its volumes.
fn find_volumes<'a>(
    state: &'a ClusterState,
    volumes: &[String],
    name: &str,
) -> Result<Vec<&'a VolumeRecord>, Refusal> {
    check_volumes(volumes)?;
    check_point_name(name)?;
    let records = volumes.iter().map(|volume| find_volume(state, volume)).collect::<Result<_, _>>()?;
    check_level(state, Level::SNAPSHOTS, "keep snapshots")?;
    Ok(records)
}
