//! Requests that change the cluster. The node does a long change in steps, and the command asks for each of them.

use std::path::Path;
use std::time::{Duration, Instant};

use blkrepl_api::client::{self, ANSWER_TIMEOUT, AdminClient, ClientError};
use blkrepl_api::events::{EventKind, EventRecord};
use blkrepl_api::remote::Folder;
use blkrepl_api::{Done, Refusal, Request, TypedRequest, render, request};
use blkrepl_cluster::Level;
use blkrepl_host::console;
use blkrepl_host::signals::{self, CtrlC};

use super::bar::Bar;
use super::invocation::Invocation;

/// How long a command that works without a job and without its terminal waits for the asked node to come back.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Invocation {
    /// Requests a change, and prints its result. For a change in several steps, repeats the request until all are done,
    /// and prints the progress to standard error.
    pub(crate) fn change(&self, request: &impl TypedRequest<Reply = Done>) -> anyhow::Result<()> {
        self.repeat(&request.clone().into(), ANSWER_TIMEOUT, None)
    }

    /// As [`Self::change`], for a change of one volume in several steps. Fails if the name passes to another volume
    /// between two steps.
    pub(crate) fn change_volume(
        &self,
        volume: &str,
        request: &impl TypedRequest<Reply = Done>,
    ) -> anyhow::Result<()> {
        self.repeat(&request.clone().into(), ANSWER_TIMEOUT, Some(volume))
    }

    /// Requests a change that may have to read whole disks, without a timeout. The node's events report the progress.
    pub(crate) fn change_reading_disks(
        &self,
        volume: &str,
        request: &impl TypedRequest<Reply = Done>,
    ) -> anyhow::Result<()> {
        let before = self.ask(&request::Events { after: 0, follow: false })?;
        let after = before.last().map_or(0, |event| event.seq);
        let socket = self.socket.clone();
        let volume = volume.to_owned();
        // The thread is never joined; it ends with the process.
        std::thread::spawn(move || tell_comparisons(&socket, &volume, after));
        let done = client::ask_patiently(&self.socket, request).map_err(Refusal::from)?;
        self.print(&done, || render::done(&done))
    }

    fn repeat(&self, request: &Request, timeout: Duration, volume: Option<&str>) -> anyhow::Result<()> {
        let done = self.finish(request, timeout, volume)?;
        self.print(&done, || render::done(&done))
    }

    /// Repeats a request until all its steps are done, and returns the result without printing it.
    pub(crate) fn finish(
        &self,
        request: &Request,
        timeout: Duration,
        volume: Option<&str>,
    ) -> anyhow::Result<Done> {
        let mut bar = Bar::default();
        Ok(self.ask_until_done(request, timeout, volume, &mut |step| bar.show(step))?)
    }

    /// As [`Self::run_job`], for a job that removes `node`. With the folder of a client, another node is asked.
    pub(crate) fn run_removal(
        &self,
        node: &str,
        request: &impl TypedRequest<Reply = Done>,
    ) -> anyhow::Result<()> {
        if Folder::of(&self.socket).is_some_and(|folder| folder.node.is_none()) {
            let status = self.partial_status(&[])?;
            let other = status.nodes.iter().find(|it| it.name != node && it.reachable && !it.vote_only);
            if status.asked == node
                && let Some(other) = other
            {
                return Self::new(self.socket.join(&other.name), self.json).run_job(request);
            }
        }
        self.run_job(request)
    }

    /// As [`Self::change`], for a request that begins a job. Ctrl-C cancels the job that it has begun. Any other end of
    /// this process, and a second Ctrl-C, leave the job running.
    pub(crate) fn run_job(&self, request: &impl TypedRequest<Reply = Done>) -> anyhow::Result<()> {
        self.catch_up();
        // An equal command watches the job that runs already. A node of an earlier release has no jobs.
        let earlier = self.ask(&request::Jobs {}).unwrap_or_default().last().map(|job| job.progress.id);
        let works_itself =
            self.partial_status(&[]).is_ok_and(|status| status.feature_level < Level::JOBS.into());
        if works_itself {
            // No job can take the work over.
            signals::outlive_terminal()?;
        }
        let ctrl_c = CtrlC::catch()?;
        let mut bar = Bar::default();
        let mut tell = |step: &Done| {
            if !ctrl_c.has_come() {
                // The next request would end the job at an obstacle, of which no operator could read.
                if let Some(job) = step.job
                    && console::is_unread()
                {
                    self.watch_and_exit(job.id, &ctrl_c);
                }
                return bar.show(step);
            }
            bar.clear();
            match step.job.map(|job| job.id) {
                Some(job) if Some(job) > earlier => {
                    let cancelled = self.ask(&request::JobCancel { job, own: true });
                    console::err(cancelled.map_or_else(|why| format!("blkrepl: {why}"), |done| done.text));
                }
                Some(job) => console::err(format_args!(
                    "job {job} goes on, because another command has begun it; `blkrepl job cancel {job}` cancels it"
                )),
                None => {}
            }
            ctrl_c.end_process();
        };
        let mut failed = None;
        let result = loop {
            let result = self.ask_until_done(&request.clone().into(), ANSWER_TIMEOUT, None, &mut |step| {
                failed = None;
                tell(step);
            });
            // Without a terminal, the operator would not see the error, as when an upgrade restarts the asked node.
            let is_alone = works_itself && console::is_unread() && !ctrl_c.has_come();
            let may_pass = result.as_ref().is_err_and(Refusal::is_temporary);
            if !(is_alone && may_pass) || failed.get_or_insert_with(Instant::now).elapsed() > RESTART_TIMEOUT
            {
                break result;
            }
            std::thread::sleep(RETRY_INTERVAL);
        };
        drop(bar);
        let done = result?;
        self.print(&done, || render::done(&done))
    }

    /// Waits for the end of a job in silence, and ends this process with the job's result.
    fn watch_and_exit(&self, job: u64, ctrl_c: &CtrlC) -> ! {
        let watched =
            self.ask_until_done(&request::JobWatch { job }.into(), ANSWER_TIMEOUT, None, &mut |_| {
                if ctrl_c.has_come() {
                    ctrl_c.end_process();
                }
            });
        std::process::exit(watched.is_err().into())
    }
}

/// Prints the progress of a comparison of two disks to standard error. The command does not depend on this.
fn tell_comparisons(socket: &Path, volume: &str, after: u64) -> Result<(), ClientError> {
    let mut client = AdminClient::connect(socket, ANSWER_TIMEOUT)?;
    client.send(&request::Events { after, follow: true }.into())?;
    client.wait_forever()?;
    while let Some(event) = client.receive::<EventRecord>()? {
        if event.kind == EventKind::Comparing && event.volume.as_deref() == Some(volume) {
            console::err(&event.text);
        }
    }
    Ok(())
}
