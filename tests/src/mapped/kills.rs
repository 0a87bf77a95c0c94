//! Kills nodes and keeper under the databases, also in the middle of the recovery from the kill before.

use std::time::Duration;

use anyhow::{Context, Result};

use super::rounds::under_load;
use crate::bits::Random;
use crate::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use crate::mount::FileSystem;

/// After so many kills, the databases have to go on.
const BURST: u32 = 5;

/// Each burst kills the primary once, the secondary in one of four cases, and else keepers.
///
/// # Errors
/// What did not hold.
pub fn run(kind: FileSystem, count: u32, seed: u64) -> Result<()> {
    let mut random = Random::new(seed);
    under_load(kind, |_, cluster, mapped, load| {
        for burst in 0..count.div_ceil(BURST) {
            let nodes = [cluster.wait_primary(FAILOVER_LIMIT)?, cluster.secondary()?];
            let turns = [BURST, BURST * 4].map(|bound| random.below(bound.into()));
            for turn in 0..u64::from(BURST) {
                let longest_ms = 4 << random.below(9);
                std::thread::sleep(Duration::from_millis(random.below(longest_ms)));
                match turns.iter().position(|its| *its == turn) {
                    Some(at) if cluster.runs(&nodes[at])? => cluster.kill_process(&nodes[at])?,
                    _ => {
                        mapped.only_relays = random.below(3) == 0;
                        mapped.abandon().and_then(|()| mapped.keep())?;
                    }
                }
            }
            for node in &nodes {
                if !cluster.runs(node)? {
                    cluster.restart(node)?;
                }
            }
            load.wait_progress()
                .with_context(|| format!("burst {burst} of seed {seed}: {}", mapped.said()))?;
            cluster.wait_in_sync(SYNC_LIMIT)?;
        }
        Ok(())
    })
}
