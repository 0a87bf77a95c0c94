//! One run on this machine: what its threads share, and the only way to start a program for it.
//!
//! A program enters the run's control group before it runs, and none does once the run is aborted. So whoever kills
//! that group after [`Job::abort`] has ended all of them, whatever the runner's thread is doing.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, PipeReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_engine::control::service::{Phase, Progress, ServiceSpec};

use super::cgroup::Cgroup;
use super::exchange::{Order, Record, Site};
use super::{TICK, relay, volumes};
use crate::process::tool;

/// The control group of short commands, below that of the run.
pub(super) const TOOLS: &str = "tools";
/// Longest time for a tool that only asks, or has to act at once.
const ASK_LIMIT: Duration = Duration::from_secs(10);
/// A longer line of a program's output is logged in pieces.
const LINE_BYTES_MAX: u64 = 4096;
/// Lines of a program's output that explain its failure.
const LINES_KEPT: usize = 2;

pub(super) struct Job {
    /// The order as it was first given.
    first: Order,
    pub(super) site: Site,
    /// It exists from the first thing that the run changes on this machine.
    pub(super) cgroup: Cgroup,
    shared: Mutex<Shared>,
}

struct Shared {
    order: Order,
    progress: Vec<Progress>,
    aborted: Option<String>,
    fenced: bool,
    /// When the service was last seen paused.
    paused_at: Option<Instant>,
}

/// How long something may take.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    begun: Instant,
    /// `None`: `start_timeout`, as the order has it at each moment. That time begins anew after a pause.
    length: Option<Duration>,
    /// An order to stop ends it, too.
    yields: bool,
}

impl Limit {
    /// For the start.
    pub(super) fn of_start() -> Self {
        Self { begun: Instant::now(), length: None, yields: true }
    }

    /// For a check.
    pub(super) fn unless_stopped(ms: u64) -> Self {
        Self { length: Some(Duration::from_millis(ms)), ..Self::of_start() }
    }

    /// For a part of the stop.
    pub(super) fn firm(ms: u64) -> Self {
        Self { yields: false, ..Self::unless_stopped(ms) }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Job {
    pub(super) fn new(Record { order, progress }: Record, site: Site, cgroup: Cgroup) -> Self {
        let shared = Shared { order: order.clone(), progress, aborted: None, fenced: false, paused_at: None };
        Self { first: order, site, cgroup, shared: Mutex::new(shared) }
    }

    pub(super) fn name(&self) -> &str {
        &self.first.service
    }

    pub(super) fn spec(&self) -> &ServiceSpec {
        &self.first.spec
    }

    /// Looks at the present order.
    pub(super) fn order<T>(&self, look: impl FnOnce(&Order) -> T) -> T {
        look(&lock(&self.shared).order)
    }

    pub(super) fn follow(&self, order: &Order) {
        if order.volumes.iter().zip(&self.first.volumes).any(|(now, first)| now.lineage != first.lineage) {
            self.abort("a volume was promoted by force, and may lack what the service wrote");
        }
        let mut shared = lock(&self.shared);
        if shared.order != *order {
            shared.order = order.clone();
        }
        if order.paused {
            shared.paused_at = Some(Instant::now());
        }
    }

    pub(super) fn record(&self) -> Record {
        Record { order: self.first.clone(), progress: lock(&self.shared).progress.clone() }
    }

    /// Has something reported. Of an aborted run only the fence has the word.
    pub(super) fn report(&self, progress: Progress) {
        let mut shared = lock(&self.shared);
        let counts = shared.aborted.is_none() || matches!(progress, Progress::Aborted(_));
        if counts && !shared.progress.last().is_some_and(Progress::is_end) {
            shared.progress.push(progress);
        }
    }

    /// Ends a run that has changed nothing, as a failure.
    pub(super) fn refuse(&self, why: String) {
        self.report(Progress::Failed(why));
        self.report(Progress::Unstarted);
    }

    /// Has the run ended by force. The first reason stays.
    pub(super) fn abort(&self, reason: &str) {
        lock(&self.shared).aborted.get_or_insert_with(|| reason.into());
    }

    pub(super) fn aborted(&self) -> Option<String> {
        lock(&self.shared).aborted.clone()
    }

    pub(super) fn has_ended(&self) -> bool {
        lock(&self.shared).progress.last().is_some_and(Progress::is_end)
    }

    pub(super) fn set_fenced(&self) {
        lock(&self.shared).fenced = true;
    }

    /// Another node could run the service now.
    pub(super) fn is_harmless(&self) -> bool {
        self.has_ended() || lock(&self.shared).fenced
    }

    /// The run is to stop, or was aborted.
    pub(super) fn is_ending(&self) -> bool {
        let shared = lock(&self.shared);
        shared.order.phase == Phase::Stopping || shared.aborted.is_some()
    }

    /// Does something quick that must not happen after an abort.
    pub(super) fn unless_aborted<T>(&self, act: impl FnOnce() -> Result<T>) -> Result<T> {
        let shared = lock(&self.shared);
        shared.aborted.as_ref().map_or_else(act, |reason| Err(anyhow!("{reason}")))
    }

    /// Asks until there is an answer.
    pub(super) fn wait<T>(&self, limit: Limit, mut ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let mut pause = Duration::from_millis(1);
        loop {
            if let Some(answer) = ask()? {
                return Ok(answer);
            }
            self.goes_on(limit)?;
            std::thread::sleep(pause);
            pause = (pause * 2).min(TICK);
        }
    }

    /// Tries until it succeeds. Else the last error counts.
    pub(super) fn retry<T>(&self, limit: Limit, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let error = match attempt() {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            std::thread::sleep(TICK * 4);
            self.goes_on(limit).map_err(|why| error.context(why))?;
        }
    }

    pub(super) fn wait_empty(&self, limit: Limit, cgroup: &Cgroup) -> Result<()> {
        self.wait(limit, || Ok((!cgroup.is_populated()).then_some(())))
    }

    fn goes_on(&self, limit: Limit) -> Result<()> {
        ensure!(self.aborted().is_none() && !(limit.yields && self.is_ending()), "the service is ending");
        let shared = lock(&self.shared);
        let since =
            shared.paused_at.filter(|_| limit.length.is_none()).map_or(limit.begun, |at| at.max(limit.begun));
        let length = limit.length.unwrap_or(Duration::from_millis(shared.order.spec.start_timeout_ms));
        ensure!(since.elapsed() < length, "not done within {length:?}");
        Ok(())
    }

    /// Starts a program in a control group below that of the run.
    pub(super) fn spawn(&self, group: &str, words: &[impl AsRef<OsStr>]) -> Result<Program> {
        let (output, writer) = std::io::pipe()?;
        let mut command = Command::new("/bin/sh");
        // The shell waits for a line, which comes once it is in the group.
        command.args(["-c", r#"read -r _ && exec "$@" </dev/null"#, "sh"]).args(words);
        command.env("PATH", tool::path()).env_remove("NOTIFY_SOCKET").current_dir("/").process_group(0);
        command.env("BLKREPL_SERVICE", self.name()).env("BLKREPL_NODE", &self.site.node);
        command.envs(self.spec().volumes.first().map(|volume| match self.spec().map {
            true => ("BLKREPL_DEVICE", volumes::link(&volume.name)),
            false => ("BLKREPL_URI", relay::uri(&volume.name)),
        }));
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        let mut child = command.spawn().context("cannot start /bin/sh")?;
        let (pid, mut input) = (child.id(), child.stdin.take().context("the shell has no input")?);
        let program = Program { child: Some(child), said: Arc::default() };
        let (said, logged_as) = (Arc::clone(&program.said), (group != TOOLS).then(|| self.name().to_owned()));
        std::thread::Builder::new().spawn(move || listen(output, &said, logged_as.as_deref()))?;
        if group != volumes::KEEPERS {
            // The node's protection from the OOM killer is not for a database.
            let _inherited = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        }
        self.unless_aborted(|| self.cgroup.create())?;
        self.cgroup.child(group).add(pid)?;
        self.unless_aborted(|| Ok(input.write_all(b"\n")?))?;
        Ok(program)
    }

    /// Runs a short command, which has to succeed. What it leaves behind stays until the run ends.
    pub(super) fn command(&self, limit: Limit, words: &[impl AsRef<OsStr>]) -> Result<()> {
        self.command_in(TOOLS, limit, words)
    }

    /// The same in another control group, so that its output is logged.
    pub(super) fn command_in(&self, group: &str, limit: Limit, words: &[impl AsRef<OsStr>]) -> Result<()> {
        let mut program = self.spawn(group, words)?;
        let ended = self.wait(limit, || program.succeeded());
        program.kill();
        ended
    }

    /// The same of a command of ours, which holds no secret: the error names it.
    pub(super) fn tool(&self, limit: Limit, words: &[impl AsRef<OsStr>]) -> Result<()> {
        let line = || words.iter().map(|word| word.as_ref().to_string_lossy()).collect::<Vec<_>>().join(" ");
        self.command(limit, words).with_context(line)
    }
}

/// Runs a tool outside any run, and returns its output. For what only looks, and for the fence.
pub(super) fn ask(program: &str, args: &[impl AsRef<OsStr>]) -> Result<String> {
    let args: Vec<_> = args.iter().map(AsRef::as_ref).collect();
    let said = tool::ask(program, &args, ASK_LIMIT).with_context(|| format!("cannot run {program}"))?;
    ensure!(said.status.success(), "{program}: {}", said.err.trim());
    Ok(said.out)
}

/// A program of a run.
pub(super) struct Program {
    child: Option<Child>,
    /// Its last lines.
    said: Arc<Mutex<VecDeque<String>>>,
}

impl Program {
    fn status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok()?
    }

    /// `None` while it runs.
    pub(super) fn succeeded(&mut self) -> Result<Option<()>> {
        match self.status() {
            Some(status) if !status.success() => self.runs().map(Some),
            status => Ok(status.map(drop)),
        }
    }

    /// Fails with its last words if it has ended.
    pub(super) fn runs(&mut self) -> Result<()> {
        let Some(status) = self.status() else { return Ok(()) };
        // They may still be in the pipe.
        std::thread::sleep(TICK);
        bail!(
            lock(&self.said)
                .iter()
                .fold(format!("ended with {status}"), |text, line| format!("{text}; {line}"))
        )
    }

    /// Kills it with its process group, if it still runs.
    fn kill(&mut self) {
        if let (None, Some(child)) = (self.status(), &self.child) {
            use rustix::process::{Pid, Signal, kill_process_group};
            let _gone = kill_process_group(Pid::from_child(child), Signal::KILL);
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let (None, Some(mut child)) = (self.status(), self.child.take()) {
            let _zombie = std::thread::Builder::new().spawn(move || child.wait());
        }
    }
}

/// Reads a program's output to its end, keeps the last lines, and logs all if there is a service to name.
fn listen(output: PipeReader, said: &Mutex<VecDeque<String>>, service: Option<&str>) {
    let (mut output, mut bytes) = (BufReader::new(output), Vec::new());
    while output.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).is_ok_and(|read| read > 0) {
        let line = String::from_utf8_lossy(&bytes).trim().replace(char::is_control, " ");
        bytes.clear();
        if line.is_empty() {
            continue;
        }
        if let Some(service) = service {
            tracing::info!(service, "{line}");
        }
        let mut said = lock(said);
        if said.len() == LINES_KEPT {
            said.pop_front();
        }
        said.push_back(line);
    }
}
