//! The worker that owns the database, and its job queue. A single queue keeps votes, log writes and reads in the order
//! in which Raft asked for them. The environment decides what runs the jobs, and when: in production, a thread.
//!
//! A disk may be slow. So [`DatabaseHandle`] returns this node's vote, the committed index and the flush times from
//! memory, without queueing a job.

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blkrepl_core::tally::Durations;
use tokio::sync::{mpsc, oneshot, watch};

use super::db::{Db, DbError};
use super::failovers::Failovers;
use super::pace::WriteTimes;
use crate::environment::Environment;
use crate::lock;
use crate::runtime::Instant;
use crate::type_config::Vote;

/// Maximum number of jobs in the queue. When the queue is full, callers wait.
const JOBS_MAX: usize = 64;

/// A job does its work on the database, and returns a closure that delivers the result.
type DatabaseJob = Box<dyn FnOnce(&Db) -> JobCompletion + Send>;
type JobCompletion = Box<dyn FnOnce() + Send>;

/// Facts about the database that can be read without queueing a job.
struct CachedFacts {
    /// The highest vote that this node has given, or is about to.
    vote: Mutex<Vote>,
    /// The last index that Raft has said is committed.
    committed: AtomicU64,
    pace: Mutex<WriteTimes>,
    failovers: Mutex<Failovers>,
}

/// The owner of a database: runs its jobs in order, and closes it when the last handle is dropped.
pub struct DatabaseWorker {
    db: Db,
    queue: mpsc::Receiver<DatabaseJob>,
    closed: watch::Sender<bool>,
    known: Arc<CachedFacts>,
}

impl DatabaseWorker {
    /// Runs the jobs on this thread, until the database is closed.
    pub fn run_blocking(mut self) {
        while let Some(job) = self.queue.blocking_recv() {
            let (answer, flushes) = self.begin(job);
            self.end(answer, flushes);
        }
        self.close();
    }

    /// Runs the jobs in this task, until the database is closed. To simulate a slow disk, each job is answered only
    /// after `pause`, which gets the job's number of flushes.
    pub async fn run<F: Future<Output = ()>>(mut self, mut pause: impl FnMut(u32) -> F) {
        while let Some(job) = self.queue.recv().await {
            let (answer, flushes) = self.begin(job);
            pause(flushes).await;
            self.end(answer, flushes);
        }
        self.close();
    }

    fn begin(&self, job: DatabaseJob) -> (JobCompletion, u32) {
        lock(&self.known.pace).begin(Instant::now());
        let before = self.db.flushes();
        (job(&self.db), self.db.flushes().wrapping_sub(before))
    }

    fn end(&self, answer: JobCompletion, flushes: u32) {
        // Record the job's duration before answering, because the caller may read the flush times at once.
        lock(&self.known.pace).end(Instant::now(), flushes);
        answer();
    }

    fn close(self) {
        drop(self.db);
        self.closed.send_replace(true);
    }
}

/// A handle for queueing jobs to the database's worker.
#[derive(Clone)]
pub(crate) struct DatabaseHandle {
    jobs: mpsc::Sender<DatabaseJob>,
    known: Arc<CachedFacts>,
}

/// Turns true when the database is closed.
pub(crate) type Closed = watch::Receiver<bool>;

impl DatabaseHandle {
    /// Starts the database's worker.
    pub(crate) fn start(env: &dyn Environment, db: Db) -> io::Result<(Self, Closed)> {
        let (jobs, queue) = mpsc::channel::<DatabaseJob>(JOBS_MAX);
        let (closed, on_close) = watch::channel(false);
        let committed = db.committed()?.map_or(0, |id| id.index);
        let known = Arc::new(CachedFacts {
            vote: Mutex::new(db.vote()?.unwrap_or_default()),
            committed: AtomicU64::new(committed),
            pace: Mutex::default(),
            failovers: Mutex::default(),
        });
        env.start_database(DatabaseWorker { db, queue, closed, known: Arc::clone(&known) })?;
        Ok((Self { jobs, known }, on_close))
    }

    /// The highest vote that this node has given, or is about to give. Raft saves a vote before any other node hears of
    /// it. So if a leader's vote is at least this high, this node has not helped to replace that leader yet [R1].
    pub(crate) fn vote(&self) -> Vote {
        *lock(&self.known.vote)
    }

    /// The last index that Raft has said is committed.
    pub(crate) fn committed(&self) -> u64 {
        self.known.committed.load(Ordering::Acquire)
    }

    /// For how long the present job has been running; zero if there is none.
    pub(crate) fn busy(&self) -> Duration {
        lock(&self.known.pace).busy(Instant::now())
    }

    /// The median time of the recent flushes; zero before the first flush.
    pub(crate) fn flush_time(&self) -> Duration {
        lock(&self.known.pace).flush_time()
    }

    /// A histogram of the flush times since the node started, with one sample per write transaction.
    pub(crate) fn flush_times(&self) -> Durations {
        lock(&self.known.pace).all.read()
    }

    /// The failovers that were applied since the start.
    pub(crate) fn failovers(&self) -> MutexGuard<'_, Failovers> {
        lock(&self.known.failovers)
    }

    pub(super) async fn keep_vote(&self, vote: Vote) -> io::Result<()> {
        // Publish the vote before it is written: from now on a candidate may count this node's vote.
        *lock(&self.known.vote) = vote;
        self.run(move |db| db.set_vote(&vote)).await
    }

    pub(super) async fn keep_committed(&self, committed: Option<super::LogId>) -> io::Result<()> {
        self.known.committed.fetch_max(committed.map_or(0, |id| id.index), Ordering::AcqRel);
        self.run(move |db| db.set_committed(committed)).await
    }

    /// Queues a job and returns as soon as it is queued; `done` gets its result.
    pub(super) async fn post<R: Send + 'static>(
        &self,
        job: impl FnOnce(&Db) -> Result<R, DbError> + Send + 'static,
        done: impl FnOnce(io::Result<R>) + Send + 'static,
    ) -> io::Result<()> {
        let job: DatabaseJob = Box::new(move |db| {
            let result = job(db).map_err(Into::into);
            Box::new(move || done(result))
        });
        self.jobs.send(job).await.map_err(|_| stopped())
    }

    /// Runs a job and returns its result.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        job: impl FnOnce(&Db) -> Result<R, DbError> + Send + 'static,
    ) -> io::Result<R> {
        let (done, result) = oneshot::channel();
        // A caller that went away does not want the result; the job is done all the same.
        self.post(job, move |result| drop(done.send(result))).await?;
        result.await.map_err(|_| stopped())?
    }
}

fn stopped() -> io::Error {
    io::Error::other("the thread of the cluster state has stopped")
}
