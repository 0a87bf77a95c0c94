//! The job of a command that fills volumes itself (docs/internals/planner.md). The cluster shows the job, lets an
//! operator cancel it, and tidies up if the command is killed. A cluster that cannot record the job does without.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_api::client;
use blkrepl_api::jobs::JobState;
use blkrepl_api::request::{JobBegin, JobReport};
use blkrepl_host::console;
use blkrepl_host::errors::with_next_step;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::sync::lock;
use blkrepl_transfer::Progress;

use super::Invocation;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long the node may take to answer. The work does not depend on the answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct OwnJob(Arc<Shared>);

/// What the command shares with the thread that reports.
struct Shared {
    socket: PathBuf,
    interrupt: Interrupt,
    /// While the job runs: its id, and the request that has begun it. Locked during each report.
    record: Mutex<Option<(u64, JobBegin)>>,
    /// What the command does, and the percentage of it that is done.
    stage: Mutex<(String, u8)>,
}

impl OwnJob {
    /// Handles signals from here on. Nothing is recorded yet.
    pub(crate) fn new(invocation: &Invocation) -> Result<Self> {
        Ok(Self(Arc::new(Shared {
            socket: invocation.socket.clone(),
            interrupt: Interrupt::for_job().context("cannot handle signals")?,
            record: Mutex::default(),
            stage: Mutex::default(),
        })))
    }

    /// Set by Ctrl-C, by SIGTERM, and by `job cancel`.
    pub(crate) fn interrupt(&self) -> &Interrupt {
        &self.0.interrupt
    }

    /// Begins the job. False if the cluster has not recorded it, and so has not stopped its services.
    pub(crate) fn begin(&self, request: JobBegin) -> bool {
        let Ok(job) = client::ask(&self.0.socket, &request, client::ANSWER_TIMEOUT) else { return false };
        *lock(&self.0.record) = Some((job.progress.id, request));
        let shared = Arc::downgrade(&self.0);
        // The thread is never joined; it ends with the job or with the process.
        std::thread::spawn(move || keep_reporting(&shared));
        true
    }

    /// The services that the job has stopped when it began.
    pub(crate) fn stopped(&self) -> Vec<String> {
        lock(&self.0.record).as_ref().map(|(_, request)| request.stops.clone()).unwrap_or_default()
    }

    /// Notes what the command does, for the next report.
    pub(crate) fn tell(&self, what: &str, percent: u8) {
        let mut stage = lock(&self.0.stage);
        what.clone_into(&mut stage.0);
        stage.1 = percent;
    }

    /// As [`Self::tell`], for a transfer.
    pub(crate) fn follow(&self, progress: &Progress) {
        let (what, percent) = progress.stage();
        self.tell(what, percent);
    }

    /// Ends the job with the result of its work, and returns that result.
    pub(crate) fn end<T>(&self, result: Result<T>) -> Result<T> {
        if let Some((job, _)) = lock(&self.0.record).take() {
            let (state, text) = match &result {
                Ok(_) => (JobState::Done, String::new()),
                Err(_) if self.interrupt().is_set() => (JobState::Cancelled, String::new()),
                Err(error) => (JobState::Failed, with_next_step(error)),
            };
            let report = JobReport { job, state, text, percent: 0 };
            let _ends_by_its_silence = client::ask(&self.0.socket, &report, ANSWER_TIMEOUT);
        }
        result
    }
}

fn keep_reporting(shared: &Weak<Shared>) {
    loop {
        std::thread::sleep(REPORT_INTERVAL);
        if !shared.upgrade().is_some_and(|shared| shared.report()) {
            return;
        }
    }
}

impl Shared {
    /// Reports once. False if there is nothing to report any more.
    fn report(&self) -> bool {
        let mut record = lock(&self.record);
        let Some((id, begin)) = record.as_mut() else { return false };
        let (text, percent) = lock(&self.stage).clone();
        let report = JobReport { job: *id, state: JobState::Running, text, percent };
        let Ok(job) = client::ask(&self.socket, &report, ANSWER_TIMEOUT) else { return true };
        match job.state {
            JobState::Running | JobState::Stuck => {}
            JobState::Cancelled => {
                console::err(format_args!("job {id} {}", job.text));
                self.interrupt.set();
                return false;
            }
            // The leader has taken this command for dead, perhaps while its node restarted.
            JobState::Done | JobState::Failed => {
                let again = JobBegin { stops: Vec::new(), ..begin.clone() };
                *id = client::ask(&self.socket, &again, ANSWER_TIMEOUT).map_or(*id, |job| job.progress.id);
            }
        }
        true
    }
}
