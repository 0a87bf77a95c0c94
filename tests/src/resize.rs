//! What the tests of `volume resize` share.

use anyhow::{Result, ensure};

use crate::cluster::{Cluster, FAILOVER_LIMIT, SYNC_LIMIT};
use crate::proc::Finished;
use crate::verify::connect_any;
use crate::wait::wait_for;

const BLOCK: u64 = 4096;

/// Asks the primary for another size of `vol0`.
pub fn resize(cluster: &Cluster, size: u64) -> Result<Finished> {
    let node = cluster.wait_primary(FAILOVER_LIMIT)?;
    cluster.cli(&node, &["volume", "resize", "vol0", "--size", &size.to_string()])
}

/// Repeats the command while a node that is needed is away or has not heard of the others yet.
pub fn resize_at_last(cluster: &Cluster, size: u64) -> Result<Finished> {
    wait_for("a larger volume", SYNC_LIMIT, || resize(cluster, size)?.ok())
}

/// A client that connects now has all of it, zeroes first.
pub fn check_new_space(cluster: &Cluster, from: u64, to: u64) -> Result<()> {
    let mut link = connect_any(&cluster.targets()?, FAILOVER_LIMIT)?;
    ensure!(link.size() == to, "the export has {} bytes, not {to}", link.size());
    for offset in [from, to - BLOCK] {
        ensure!(link.read(offset, BLOCK as u32)?.iter().all(|byte| *byte == 0), "no zeroes at {offset}");
    }
    Ok(())
}
