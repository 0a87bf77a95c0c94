//! Knows the user or client of the present request, whose name a job records.

use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::jobs::{JobOp, Order, Task};
use blkrepl_membership::events::wall_seconds;

tokio::task_local! {
    static USER: String;
    static PROCESS: Option<i32>;
}

/// Runs a request of a user or client. `process` is the id of its sender, if that runs on this machine.
pub(crate) async fn ordered_by<T>(user: String, process: Option<i32>, work: impl Future<Output = T>) -> T {
    USER.scope(user, PROCESS.scope(process, work)).await
}

/// The id of the process that has sent the present request, if this node knows it.
pub(crate) fn process() -> Option<i32> {
    PROCESS.try_with(|process| *process).ok().flatten()
}

/// The user or client of the present request.
pub(crate) fn user() -> String {
    USER.try_with(Clone::clone).unwrap_or_default()
}

/// The command that begins a job for the present request.
pub(crate) fn begin_job(task: Task, command: String) -> ClusterOp {
    ClusterOp::Job(JobOp::Begin(Box::new(Order { task, command, by: user(), time: wall_seconds() })))
}
