//! Runs the same job for many volumes, a limited number at a time.

use blkrepl_host::task::JoinSet;

/// How many jobs run at the same time. A job may need a TLS handshake with another node, and many of those at once
/// would delay the renewal of the lease.
const JOBS_MAX: usize = 8;

/// Runs the jobs, and returns their results in the same order. The jobs end if the future is dropped.
pub async fn run<T, F>(jobs: Vec<F>) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    for (at, job) in jobs.into_iter().enumerate() {
        if running.len() == JOBS_MAX {
            results.extend(running.join_next().await.and_then(Result::ok));
        }
        running.spawn(async move { (at, job.await) });
    }
    results.extend(running.join_all().await);
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}
