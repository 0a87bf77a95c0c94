//! The job of a command that fills volumes itself (docs/internals/planner.md). The cluster shows the job, lets an
//! operator cancel it, and tidies up if the command is killed. A cluster that cannot record the job does without.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_api::client;
use blkrepl_api::jobs::JobState;
use blkrepl_api::remote::Folder;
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

/// A transfer that has moved no data for so long is stuck.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct OwnJob(Arc<Shared>);

/// What the command shares with the thread that reports.
struct Shared {
    socket: PathBuf,
    interrupt: Interrupt,
    /// While the job runs: its ids, and the request that has begun it. Locked during each report. The last id is the
    /// present one; the job gets a new id whenever the leader has taken the command for dead.
    record: Mutex<Option<(Vec<u64>, JobBegin)>>,
    stage: Mutex<Stage>,
}

/// What the command does.
#[derive(Default)]
struct Stage {
    what: String,
    percent: u8,
    /// In a transfer: when it has last moved data.
    moved: Option<Instant>,
}

impl Stage {
    fn report(&self, job: u64, now: Instant) -> JobReport {
        let (state, text) = if self.moved.is_some_and(|moved| now >= moved + STALL_TIMEOUT) {
            (JobState::Stuck, format!("{}: no data has moved for a minute; look at its source", self.what))
        } else {
            (JobState::Running, self.what.clone())
        };
        JobReport { job, state, text, percent: self.percent }
    }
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
        let request = JobBegin { is_local: Folder::of(&self.0.socket).is_none(), ..request };
        let Ok(job) = client::ask(&self.0.socket, &request, client::ANSWER_TIMEOUT) else { return false };
        *lock(&self.0.record) = Some((vec![job.progress.id], request));
        let shared = Arc::downgrade(&self.0);
        // The thread is never joined; it ends with the job or with the process.
        std::thread::spawn(move || keep_reporting(&shared));
        true
    }

    /// Asks at once whether the job was cancelled, and then sets the interrupt. For the moment before a step that
    /// destroys something, which may be over before the next regular report.
    pub(crate) fn look_for_cancel(&self) {
        self.0.report();
    }

    /// The services that the job has stopped when it began.
    pub(crate) fn stopped(&self) -> Vec<String> {
        lock(&self.0.record).as_ref().map(|(_, request)| request.stops.clone()).unwrap_or_default()
    }

    /// Notes what the command does, for the next report. It may take any time.
    pub(crate) fn tell(&self, what: &str) {
        *lock(&self.0.stage) = Stage { what: what.into(), ..Stage::default() };
    }

    /// Notes that a transfer has begun, or has moved data.
    pub(crate) fn follow(&self, progress: &Progress) {
        let (what, percent) = progress.stage();
        let mut stage = lock(&self.0.stage);
        what.clone_into(&mut stage.what);
        stage.percent = percent;
        stage.moved = Some(Instant::now());
    }

    /// Ends the job with the result of its work, and returns that result.
    pub(crate) fn end<T>(&self, result: Result<T>) -> Result<T> {
        if let Some((ids, _)) = lock(&self.0.record).take() {
            let (state, text) = match &result {
                Ok(_) => (JobState::Done, String::new()),
                Err(_) if self.interrupt().is_set() => (JobState::Cancelled, String::new()),
                Err(error) => (JobState::Failed, with_next_step(error)),
            };
            for job in ids {
                let report = JobReport { job, state, text: text.clone(), percent: 0 };
                let _ends_by_its_silence = client::ask(&self.0.socket, &report, ANSWER_TIMEOUT);
            }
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
        let Some((ids, begin)) = record.as_mut() else { return false };
        let Some(&id) = ids.last() else { return false };
        let report = lock(&self.stage).report(id, Instant::now());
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
                ids.extend(client::ask(&self.socket, &again, ANSWER_TIMEOUT).map(|job| job.progress.id));
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transfer_that_moves_no_data_is_stuck() {
        let begun = Instant::now();
        let state = |moved, seconds| {
            Stage { moved, ..Stage::default() }.report(1, begun + Duration::from_secs(seconds)).state
        };
        let states = [state(Some(begun), 59), state(Some(begun), 60), state(None, 3600)];
        assert_eq!(states, [JobState::Running, JobState::Stuck, JobState::Running]);
    }
}
