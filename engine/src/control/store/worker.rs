//! Who owns the store, and the queue to it. One queue keeps votes, log writes and reads in the order in which
//! Raft asked for them. What runs the jobs, and when, is the environment's to say: in production a thread.
//!
//! A disk may take its time. So whoever has to know what this node has promised, how far the log is committed
//! or whether the disk keeps up asks [`StoreHandle`] and does not queue for it.

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use crate::tally::Durations;

use super::super::environment::Environment;
use super::super::lock;
use super::super::raft::Vote;
use super::super::runtime::Instant;
use super::db::{Db, DbError};
use super::failovers::Failovers;
use super::pace::Pace;

/// Jobs queued at once; beyond, whoever asks waits.
const JOBS_MAX: usize = 64;

/// Does its work, and gives back what tells the result.
type Job = Box<dyn FnOnce(&Db) -> Answer + Send>;
type Answer = Box<dyn FnOnce() + Send>;

/// What is known of the store without asking it.
struct Known {
    /// The highest vote that this node has given, or is about to.
    vote: Mutex<Vote>,
    /// The last index that Raft has said is committed.
    committed: AtomicU64,
    pace: Mutex<Pace>,
    failovers: Mutex<Failovers>,
}

/// The owner of a store: runs its jobs in order, and closes it when the last handle is dropped.
pub struct StoreWorker {
    db: Db,
    queue: mpsc::Receiver<Job>,
    closed: watch::Sender<bool>,
    known: Arc<Known>,
}

impl StoreWorker {
    /// Runs the jobs on this thread, until the store is closed.
    pub fn run_blocking(mut self) {
        while let Some(job) = self.queue.blocking_recv() {
            let (answer, flushes) = self.begin(job);
            self.end(answer, flushes);
        }
        self.close();
    }

    /// Runs the jobs in this task, until the store is closed. Each is answered after a `pause`, which gets the
    /// number of its flushes: so slow is the disk.
    pub async fn run<F: Future<Output = ()>>(mut self, mut pause: impl FnMut(u32) -> F) {
        while let Some(job) = self.queue.recv().await {
            let (answer, flushes) = self.begin(job);
            pause(flushes).await;
            self.end(answer, flushes);
        }
        self.close();
    }

    fn begin(&self, job: Job) -> (Answer, u32) {
        lock(&self.known.pace).begin(Instant::now());
        let before = self.db.flushes();
        (job(&self.db), self.db.flushes().wrapping_sub(before))
    }

    fn end(&self, answer: Answer, flushes: u32) {
        // First the time: who gets the answer may ask for it.
        lock(&self.known.pace).end(Instant::now(), flushes);
        answer();
    }

    fn close(self) {
        drop(self.db);
        self.closed.send_replace(true);
    }
}

/// Asks the owner of the store.
#[derive(Clone)]
pub(in super::super) struct StoreHandle {
    jobs: mpsc::Sender<Job>,
    known: Arc<Known>,
}

/// Turns true when the store is closed.
pub(in super::super) type Closed = watch::Receiver<bool>;

impl StoreHandle {
    /// Has the store run.
    pub(in super::super) fn start(env: &dyn Environment, db: Db) -> io::Result<(Self, Closed)> {
        let (jobs, queue) = mpsc::channel::<Job>(JOBS_MAX);
        let (closed, on_close) = watch::channel(false);
        let committed = db.committed()?.map_or(0, |id| id.index);
        let known = Arc::new(Known {
            vote: Mutex::new(db.vote()?.unwrap_or_default()),
            committed: AtomicU64::new(committed),
            pace: Mutex::default(),
            failovers: Mutex::default(),
        });
        env.start_store(StoreWorker { db, queue, closed, known: Arc::clone(&known) })?;
        Ok((Self { jobs, known }, on_close))
    }

    /// The highest vote that this node has given, or is about to. Raft saves a vote before anybody hears of it,
    /// so whoever leads by this one or a higher one has not been replaced with this node's help yet [R1].
    pub(in super::super) fn vote(&self) -> Vote {
        *lock(&self.known.vote)
    }

    /// The last index that Raft has said is committed.
    pub(in super::super) fn committed(&self) -> u64 {
        self.known.committed.load(Ordering::Acquire)
    }

    /// For how long the present job has been running; zero if there is none.
    pub(in super::super) fn busy(&self) -> Duration {
        lock(&self.known.pace).busy(Instant::now())
    }

    /// How long a flush takes here as a rule; zero until there was one.
    pub(in super::super) fn flush_time(&self) -> Duration {
        lock(&self.known.pace).flush_time()
    }

    /// The same for each write since the start.
    pub(in super::super) fn flush_times(&self) -> Durations {
        lock(&self.known.pace).all.read()
    }

    /// The failovers that were applied since the start.
    pub(in super::super) fn failovers(&self) -> MutexGuard<'_, Failovers> {
        lock(&self.known.failovers)
    }

    pub(super) async fn keep_vote(&self, vote: Vote) -> io::Result<()> {
        // Before it is written: from here on this node may be counted for it.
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
        let job: Job = Box::new(move |db| {
            let result = job(db).map_err(Into::into);
            Box::new(move || done(result))
        });
        self.jobs.send(job).await.map_err(|_| stopped())
    }

    /// Runs a job and returns its result.
    pub(in super::super) async fn run<R: Send + 'static>(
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
    io::Error::other("the thread of the control store has stopped")
}
