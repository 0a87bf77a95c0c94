//! Submits the commands of operators to Raft, or tries them on a copy of the cluster state.

use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::{Applied, ClusterOp, ClusterState, Level, Refused, judge};
use blkrepl_core::types::LogIndex;
use blkrepl_raft::SubmitError;
use std::sync::Arc;

use super::Cluster;

impl Cluster {
    /// Commits a command, waits until this node has applied it, and returns its log index.
    /// [`RefusalKind::Uncertain`] means that the command may have been applied, or still may be.
    pub async fn submit(&self, op: ClusterOp) -> Result<LogIndex, Refusal> {
        match self.control.submit(op.clone()).await {
            Ok(Applied::Done { index, .. }) => Ok(index),
            // A cluster with older releases sends no value, but this node has the same rules.
            Err(SubmitError::Refused(Refused::Sentence(text))) => {
                Err(self.judge(op).err().map_or(RefusalKind::Failed, |own| own.kind).with(text))
            }
            Ok(Applied::Refused(why)) | Err(SubmitError::Refused(why)) => Err(why.into()),
            Err(unknown) => {
                let why = match self.no_quorum().await {
                    Some(why) => format!("no answer from a leader in time: {why}"),
                    None => format!("{unknown}; a quorum of nodes has to run"),
                };
                Err(RefusalKind::Uncertain.with(why))
            }
        }
    }

    /// Commits the parts of a volume's description: all of them, or none. A cluster with older releases takes them one
    /// by one, so the first should be the one that another change can overtake.
    pub async fn submit_together(&self, ops: Vec<ClusterOp>) -> Result<(), Refusal> {
        if ops.len() > 1 && self.state().level >= Level::SPECS {
            return self.submit(ClusterOp::Together(ops)).await.map(drop);
        }
        for (done, op) in ops.into_iter().enumerate() {
            self.submit(op).await.map_err(|why| match done {
                0 => why,
                _ => RefusalKind::Uncertain
                    .with(format!("{why}. Only a part was done; see `blkrepl volume show VOLUME`")),
            })?;
        }
        Ok(())
    }

    /// Fails as [`Self::submit`] would now, and changes nothing. Every dry run, and every command that has work to do
    /// before its commit, asks this. An epoch that has passed is no obstacle, because the commit is prepared again.
    pub fn judge(&self, op: ClusterOp) -> Result<(), Refusal> {
        self.judge_together(vec![op])
    }

    /// As [`Self::judge`], for [`Self::submit_together`].
    pub fn judge_together(&self, ops: Vec<ClusterOp>) -> Result<(), Refusal> {
        self.foresee(ops).map(drop)
    }

    /// As [`Self::judge_together`]. Returns the state after the operations, or the present one if they are overtaken.
    pub fn foresee(&self, ops: Vec<ClusterOp>) -> Result<Arc<ClusterState>, Refusal> {
        let state = self.state();
        match judge(&state, self.config.id, ops) {
            Ok(after) => Ok(Arc::new(after)),
            Err(Refused::Overtaken(_)) => Ok(state),
            Err(why) => Err(why.into()),
        }
    }
}
