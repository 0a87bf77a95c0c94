//! The sweep: heals in the background the blocks that are in doubt [C2], and those that an operator accepts.
//!
//! The resync of a returning replica reads all blocks in doubt anyway, and that replica may be able to vouch for them.
//! So the sweep leaves them alone for a while, unless the volume has only one replica.

use std::time::Duration;

use super::Cause;
use crate::replica::error::CommandError;
use crate::replica::local::Local;
use crate::replica::local::ids::{ChunkId, JobId};
use crate::replica::primary::Primary;
use crate::replica::walker::{CHUNK_BLOCKS, Pace, Ranges, Walker};
use crate::types::BlockRange;

/// How long after the start of its reign a primary begins to sweep, if the volume has other replicas.
const SWEEP_DELAY: Duration = Duration::from_secs(60);

/// The jobs that a primary has begun by itself.
#[derive(Debug)]
pub(crate) struct Sweep {
    walker: Walker<JobId>,
    /// The search for blocks in doubt continues here.
    cursor: u64,
    /// The bad blocks that an operator has accepted, as far as no job has begun for them.
    accepted: Ranges,
}

impl Sweep {
    pub(crate) fn new() -> Self {
        Self { walker: Walker::new(None), cursor: 0, accepted: Ranges::new(Vec::new()) }
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.walker.chunks.is_empty() || !self.accepted.is_empty()
    }
}

impl Primary {
    /// Begins to make the present content of all bad blocks the volume's content, and returns the listed ones.
    pub(crate) fn accept(&mut self, local: &Local) -> Result<Vec<BlockRange>, CommandError> {
        if !self.may_start(local) {
            return Err(CommandError::NotServing);
        }
        self.sweep.accepted = Ranges::new(local.sums.given_up_runs());
        Ok(local.sums.bad_runs().collect())
    }

    pub(crate) fn pump_sweep(&mut self, local: &mut Local) {
        let is_due = local.peers.is_empty() || local.now.since(self.began) >= SWEEP_DELAY;
        let sweeps = is_due && local.sums.has_doubt();
        if !sweeps && !self.sweep.is_running() {
            return;
        }
        let jobs = &self.repairs.jobs;
        let window = local.chunk_window();
        self.sweep.walker.chunks.retain(|_, id| jobs.contains_key(id));
        while self.may_repair(local)
            && self.handover.is_none()
            && self.sweep.walker.room(local.now, &self.budget, self.budget.limit(window), window).is_some()
        {
            let accepted = self.sweep.accepted.next_chunk();
            let Some(blocks) = accepted.or_else(|| sweeps.then(|| self.next_in_doubt(local))?) else {
                return;
            };
            // The store may have been given up.
            if !local.sums.keeps(blocks) {
                return;
            }
            let id =
                self.repair(local, blocks, if accepted.is_some() { Cause::Accepted } else { Cause::Suspect });
            self.sweep.walker.begin(ChunkId(id.0), id, Pace::at(local.now, &self.budget));
        }
    }

    fn next_in_doubt(&mut self, local: &Local) -> Option<BlockRange> {
        if self.sweep.walker.chunks.is_empty() && local.sums.next_doubt(self.sweep.cursor, 1).is_none() {
            self.sweep.cursor = 0;
        }
        let blocks = local.sums.next_doubt(self.sweep.cursor, CHUNK_BLOCKS)?;
        self.sweep.cursor = blocks.end();
        Some(blocks)
    }
}
