//! Knows the user or client of the present request, whose name a job records.

use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::jobs::{JobOp, Order, Task};
use blkrepl_membership::events::wall_seconds;

tokio::task_local! {
    static USER: String;
}

/// Runs a request of a user or client.
pub(crate) async fn ordered_by<T>(user: String, work: impl Future<Output = T>) -> T {
    USER.scope(user, work).await
}

/// The user or client of the present request.
pub(crate) fn user() -> String {
    USER.try_with(Clone::clone).unwrap_or_default()
}

/// The command that begins a job for the present request.
pub(crate) fn begin_job(task: Task, command: String) -> ClusterOp {
    ClusterOp::Job(JobOp::Begin(Box::new(Order { task, command, by: user(), time: wall_seconds() })))
}
