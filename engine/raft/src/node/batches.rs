//! Commands that are due at the same time share their way: one call to the leader, one confirmation of its leadership,
//! and one log entry. openraft flushes each entry on its own, and a connection carries one call at a time.
//!
//! Each command keeps its request id, its checks at the leader, and its result.

use std::sync::Arc;

use blkrepl_cluster::command::{ClusterOp, Command, Leadership};
use blkrepl_cluster::level::Level;
use blkrepl_core::types::LogIndex;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::oneshot;

use super::gather::Gatherer;
use super::inner::Inner;
use crate::rpc::{Attempt, COMMANDS_MAX, ReplyBody, RequestBody};
use crate::runtime::timeout;
use crate::type_config::Response;

/// The index at which a command was applied, with its result.
pub(super) type Written = Result<(LogIndex, Response), Unknown>;

/// Why the outcome of a write is unknown.
#[derive(Clone)]
pub(super) struct Unknown(pub(super) String);

/// Why this node cannot answer as leader.
#[derive(Clone)]
pub(super) struct NotLeading(pub(super) &'static str);

pub(super) const NOT_STORED: &str = "a quorum did not store the change in time";
const STOPPING: &str = "the node is stopping";

/// The queues of a node.
#[derive(Default)]
pub(super) struct Batches {
    forwards: Gatherer<Command, Attempt>,
    confirmations: Gatherer<(), Result<(Leadership, LogIndex), NotLeading>>,
    writes: Gatherer<Command, Written>,
}

pub(super) fn start(inner: &Arc<Inner>) {
    let Batches { forwards, confirmations, writes } = &inner.batches;
    forwards.start(inner, "forward", |inner, commands| {
        Box::pin(async move { inner.forward_all(commands).await })
    });
    writes.start(inner, "write", |inner, commands| Box::pin(async move { inner.append_all(commands).await }));
    confirmations.start(inner, "confirm", |inner, callers| {
        Box::pin(async move { vec![inner.confirm().await; callers.len()] })
    });
}

impl Inner {
    fn may_share_entry(&self, op: &ClusterOp) -> bool {
        self.current().level >= Level::MANY_VOLUMES && op.may_share_entry()
    }

    /// True if the command may go to the leader with others. One that waits for a lease would hold up their answer.
    pub(super) fn may_share_call(&self, op: &ClusterOp) -> bool {
        self.may_share_entry(op) && !op.needs_lease_over()
    }

    /// Sends a command to the leader, together with others.
    pub(super) async fn forward(&self, command: Command) -> Attempt {
        let size = command.size();
        self.batches.forwards.join(command, size).await.unwrap_or_else(|| Attempt::Uncertain(STOPPING.into()))
    }

    async fn forward_all(&self, commands: Vec<Command>) -> Vec<Attempt> {
        let count = commands.len();
        let leader = *self.leader.borrow();
        let Some(leader) = leader.filter(|leader| *leader != self.me) else {
            return vec![ReplyBody::NotLeader(None).into(); count];
        };
        match self.peers.call(leader, RequestBody::SubmitAll(commands), self.attempt_timeout()).await {
            Ok(ReplyBody::Attempts(attempts)) if attempts.len() == count => attempts,
            Ok(other) => vec![other.into(); count],
            Err(e) => vec![Attempt::Uncertain(e.to_string()); count],
        }
    }

    /// Handles several commands as leader, each as if it had come alone.
    pub(super) async fn submit_all_here(self: &Arc<Self>, commands: Vec<Command>) -> ReplyBody {
        if commands.len() > COMMANDS_MAX {
            return ReplyBody::Declined(format!("a call has at most {COMMANDS_MAX} commands"));
        }
        let mut replies = Vec::new();
        for command in commands {
            let this = Arc::clone(self);
            let (done, reply) = oneshot::channel();
            // The caller may have gone.
            self.spawn(async move { drop(done.send(this.submit_here(command).await)) });
            replies.push(reply);
        }
        let mut attempts = Vec::new();
        for reply in replies {
            attempts.push(reply.await.map_or_else(|_| Attempt::Uncertain(STOPPING.into()), Attempt::from));
        }
        ReplyBody::Attempts(attempts)
    }

    /// As `confirm`, with one confirmation for all who wait for one.
    pub(super) async fn confirm_together(&self) -> Result<(Leadership, LogIndex), NotLeading> {
        self.batches.confirmations.join((), 0).await.unwrap_or(Err(NotLeading(STOPPING)))
    }

    /// Writes a command to the log, together with others if it may, and waits until it is applied.
    pub(super) async fn append(&self, command: Command) -> Written {
        if !self.may_share_entry(&command.op) {
            return self.append_alone(command).await;
        }
        let size = command.size();
        self.batches.writes.join(command, size).await.unwrap_or_else(|| Err(Unknown(STOPPING.into())))
    }

    async fn append_all(&self, commands: Vec<Command>) -> Vec<Written> {
        let commands = match <[Command; 1]>::try_from(commands) {
            Ok([command]) => return vec![self.append_alone(command).await],
            Err(commands) => commands,
        };
        let count = commands.len();
        match self.append_alone(Command::new(self.next_request(), ClusterOp::Batch(commands))).await {
            Ok((index, Response::Batch(each))) => {
                let response = |applied: Option<_>| applied.map_or(Response::Stale, Response::Applied);
                each.into_iter().map(|applied| Ok((index, response(applied)))).collect()
            }
            other => vec![other; count],
        }
    }

    async fn append_alone(&self, command: Command) -> Written {
        // openraft may never answer, when a deposed leader gets a snapshot in place of its own entries.
        match timeout(self.write_timeout(), self.raft.client_write(command)).await {
            Ok(Ok(written)) => Ok((LogIndex(written.log_id.index), written.data)),
            // The entry may have been written before this node lost the leadership, so the outcome is unknown.
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(Unknown("the leader has changed".into()))
            }
            Ok(Err(e)) => Err(Unknown(e.to_string())),
            Err(_) => Err(Unknown(NOT_STORED.into())),
        }
    }
}
