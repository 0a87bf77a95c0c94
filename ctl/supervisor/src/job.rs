//! One run on this machine: what its threads share, and the only way to start a program for it.
//!
//! A program enters the run's control group before it runs, and none does once the run is aborted. So killing that
//! group after [`Job::abort`] ends all programs of the run, whatever the runner's thread is doing.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, PipeReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_cluster::service::{Phase, Progress, ServiceSpec, base_name};
use blkrepl_host::child;
use blkrepl_host::sync::lock;

use crate::cgroup::Cgroup;
use crate::exchange::{Order, OwnNode, RunRecord};
use crate::{TICK, paths};

/// The control group of short commands, below that of the run.
pub(super) const TOOLS: &str = "tools";
/// The control group of the keepers: the `blkrepl map` processes that keep the run's devices connected to their
/// primaries.
pub(super) const KEEPERS: &str = "keepers";
/// Timeout for a tool that only queries, or has to act at once.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length, in bytes, of a logged line of a program's output. A longer line is logged in pieces.
const LINE_BYTES_MAX: u64 = 4096;
/// How many of a program's last output lines are kept, to explain a failure.
const KEPT_LINES_MAX: usize = 2;

pub(super) struct Job {
    /// The order as it was first given.
    first: Order,
    pub(super) own_node: OwnNode,
    /// The run's control group. It is created before the run first changes anything on this machine.
    pub(super) cgroup: Cgroup,
    shared: Mutex<JobState>,
}

struct JobState {
    order: Order,
    progress: Vec<Progress>,
    aborted: Option<String>,
    fenced: bool,
    /// When the service was last seen paused.
    paused_at: Option<Instant>,
    /// A [`Turn`] exists.
    is_taken: bool,
}

/// The sole right to freeze a run, until it is dropped. A stop and a migration wait for it.
pub(super) struct Turn(Arc<Job>);

impl Drop for Turn {
    fn drop(&mut self) {
        lock(&self.0.shared).is_taken = false;
    }
}

/// The timeout of an operation.
#[derive(Clone, Copy)]
pub(super) struct Timeout {
    begun: Instant,
    /// `None`: use `start_timeout` from the current order. That timeout restarts after a maintenance pause.
    length: Option<Duration>,
    /// An order to stop the run also ends the wait.
    yields: bool,
}

impl Timeout {
    /// The timeout for starting the service.
    pub(super) fn of_start() -> Self {
        Self { begun: Instant::now(), length: None, yields: true }
    }

    /// A timeout that an order to stop cuts short, as for a check.
    pub(super) fn unless_stopped(ms: u64) -> Self {
        Self { length: Some(Duration::from_millis(ms)), ..Self::of_start() }
    }

    /// A timeout that an order to stop does not cut short, as for a step of the stop itself.
    pub(super) fn firm(ms: u64) -> Self {
        Self { yields: false, ..Self::unless_stopped(ms) }
    }
}

impl Job {
    pub(super) fn new(RunRecord { order, progress }: RunRecord, own_node: OwnNode, cgroup: Cgroup) -> Self {
        let shared = JobState {
            order: order.clone(),
            progress,
            aborted: None,
            fenced: false,
            paused_at: None,
            is_taken: false,
        };
        Self { first: order, own_node, cgroup, shared: Mutex::new(shared) }
    }

    pub(super) fn name(&self) -> &str {
        &self.first.service
    }

    pub(super) fn spec(&self) -> &ServiceSpec {
        &self.first.spec
    }

    /// Calls `look` with the run's current order.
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

    pub(super) fn record(&self) -> RunRecord {
        RunRecord { order: self.first.clone(), progress: lock(&self.shared).progress.clone() }
    }

    /// Adds progress for the node to report. After an abort, only the fence's `Aborted` is accepted.
    pub(super) fn report(&self, progress: Progress) {
        let mut shared = lock(&self.shared);
        let counts = shared.aborted.is_none() || matches!(progress, Progress::Aborted(_));
        if counts && !shared.progress.last().is_some_and(Progress::is_end) {
            shared.progress.push(progress);
        }
    }

    /// Reports that the run has failed before it changed anything on this machine.
    pub(super) fn refuse(&self, why: String) {
        self.report(Progress::Failed(why));
        self.report(Progress::Unstarted);
    }

    /// Requests a forced end of the run. Only the first reason is kept.
    pub(super) fn abort(&self, reason: &str) {
        lock(&self.shared).aborted.get_or_insert_with(|| reason.into());
    }

    pub(super) fn aborted(&self) -> Option<String> {
        lock(&self.shared).aborted.clone()
    }

    pub(super) fn has_ended(&self) -> bool {
        lock(&self.shared).progress.last().is_some_and(Progress::is_end)
    }

    pub(super) fn take_turn(self: &Arc<Self>) -> Option<Turn> {
        let was_taken = std::mem::replace(&mut lock(&self.shared).is_taken, true);
        (!was_taken).then(|| Turn(Arc::clone(self)))
    }

    /// Whether the run may be frozen, or between the hooks of a snapshot.
    pub(super) fn may_be_frozen(&self) -> bool {
        lock(&self.shared).is_taken
    }

    pub(super) fn set_fenced(&self) {
        lock(&self.shared).fenced = true;
    }

    /// Whether another node could safely run the service now.
    pub(super) fn is_harmless(&self) -> bool {
        self.has_ended() || lock(&self.shared).fenced
    }

    /// Whether the run has been ordered to stop, or has been aborted.
    pub(super) fn is_ending(&self) -> bool {
        let shared = lock(&self.shared);
        shared.order.phase == Phase::Stopping || shared.aborted.is_some()
    }

    /// Runs `act` unless the run is aborted. `act` holds the lock that keeps an abort out, so it must be quick.
    pub(super) fn unless_aborted<T>(&self, act: impl FnOnce() -> Result<T>) -> Result<T> {
        let shared = lock(&self.shared);
        shared.aborted.as_ref().map_or_else(act, |reason| Err(anyhow!("{reason}")))
    }

    /// Polls `ask` until it returns a value or an error, or until `timeout` ends the wait.
    pub(super) fn wait<T>(&self, timeout: Timeout, mut ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let mut pause = Duration::from_millis(1);
        loop {
            if let Some(answer) = ask()? {
                return Ok(answer);
            }
            self.goes_on(timeout)?;
            std::thread::sleep(pause);
            pause = (pause * 2).min(TICK);
        }
    }

    /// Retries `attempt` until it succeeds. When `timeout` ends the wait, returns the last error.
    pub(super) fn retry<T>(&self, timeout: Timeout, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let error = match attempt() {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            std::thread::sleep(TICK * 4);
            self.goes_on(timeout).map_err(|why| error.context(why))?;
        }
    }

    pub(super) fn wait_empty(&self, timeout: Timeout, cgroup: &Cgroup) -> Result<()> {
        self.wait(timeout, || Ok((!cgroup.is_populated()).then_some(())))
    }

    fn goes_on(&self, timeout: Timeout) -> Result<()> {
        ensure!(self.aborted().is_none() && !(timeout.yields && self.is_ending()), "the service is ending");
        let shared = lock(&self.shared);
        let since = match shared.paused_at {
            Some(at) if timeout.length.is_none() => at.max(timeout.begun),
            _ => timeout.begun,
        };
        let length = timeout.length.unwrap_or(Duration::from_millis(shared.order.spec.start_timeout_ms));
        ensure!(since.elapsed() < length, "not done within {length:?}");
        Ok(())
    }

    /// Starts a program in a control group below that of the run.
    pub(super) fn spawn(&self, group: &str, words: &[impl AsRef<OsStr>]) -> Result<Program> {
        self.spawn_with(group, words, &[])
    }

    /// The environment variables that tell a program of its service.
    pub(super) fn environment(&self) -> Vec<(&'static str, String)> {
        let volume = self.spec().volumes.first().map(|volume| match self.spec().map {
            true => ("BLKREPL_DEVICE", paths::device_link(&volume.name)),
            false => ("BLKREPL_URI", paths::relay_uri(&volume.name)),
        });
        let always = [
            ("PATH", child::path()),
            ("BLKREPL_SERVICE", base_name(self.name()).into()),
            ("BLKREPL_NODE", self.own_node.node.clone()),
        ];
        always.into_iter().chain(volume).collect()
    }

    /// Like `spawn`, with further environment variables.
    pub(super) fn spawn_with(
        &self,
        group: &str,
        words: &[impl AsRef<OsStr>],
        variables: &[(String, String)],
    ) -> Result<Program> {
        let (output, writer) = std::io::pipe()?;
        let mut command = Command::new("/bin/sh");
        // The shell waits for a line on its input, which is sent once the shell is in the control group.
        command.args(["-c", r#"read -r _ && exec "$@" </dev/null"#, "sh"]).args(words);
        command.envs(self.environment()).envs(variables.iter().cloned());
        command.env_remove("NOTIFY_SOCKET").current_dir("/").process_group(0);
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        let mut child = command.spawn().context("cannot start /bin/sh")?;
        let pid = child.id();
        let mut input = child.stdin.take().context("the shell has no input")?;
        let program = Program { child: Some(child), said: Arc::default() };
        let said = Arc::clone(&program.said);
        let logged_as = (group != TOOLS).then(|| self.name().to_owned());
        std::thread::Builder::new().spawn(move || listen(output, &said, logged_as.as_deref()))?;
        if group != KEEPERS {
            // A service's programs must not inherit the node's protection from the OOM killer.
            let _inherited = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        }
        self.unless_aborted(|| self.cgroup.create())?;
        self.cgroup.child(group).add(pid)?;
        self.unless_aborted(|| Ok(input.write_all(b"\n")?))?;
        Ok(program)
    }

    /// Runs a short command, and fails unless it succeeds. Processes that it leaves behind stay until the run ends.
    pub(super) fn command(&self, timeout: Timeout, words: &[impl AsRef<OsStr>]) -> Result<()> {
        self.command_in(TOOLS, timeout, words)
    }

    /// Like `command`, in the control group `group`. Output is logged for every group but `TOOLS`.
    pub(super) fn command_in(
        &self,
        group: &str,
        timeout: Timeout,
        words: &[impl AsRef<OsStr>],
    ) -> Result<()> {
        let mut program = self.spawn(group, words)?;
        let ended = self.wait(timeout, || program.succeeded());
        program.kill();
        ended
    }

    /// Like `command`, but the error quotes the command line, which must therefore hold no secret.
    pub(super) fn tool(&self, timeout: Timeout, words: &[impl AsRef<OsStr>]) -> Result<()> {
        let line = || words.iter().map(|word| word.as_ref().to_string_lossy()).collect::<Vec<_>>().join(" ");
        self.command(timeout, words).with_context(line)
    }
}

/// Runs a tool outside any run, and returns its output. For read-only queries, and for the fence.
pub(super) fn ask(program: &str, args: &[impl AsRef<OsStr>]) -> Result<String> {
    let args: Vec<_> = args.iter().map(AsRef::as_ref).collect();
    let said = child::ask(program, &args, QUERY_TIMEOUT).with_context(|| format!("cannot run {program}"))?;
    ensure!(said.status.success(), "{program}: {}", said.err.trim());
    Ok(said.out)
}

/// A program of a run.
pub(super) struct Program {
    child: Option<Child>,
    /// The program's last lines of output.
    said: Arc<Mutex<VecDeque<String>>>,
}

impl Program {
    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok()?
    }

    /// `Some` if the program has exited successfully, `None` while it runs, and an error if it has failed.
    pub(super) fn succeeded(&mut self) -> Result<Option<()>> {
        match self.status() {
            Some(status) if !status.success() => self.runs().map(Some),
            status => Ok(status.map(drop)),
        }
    }

    /// If the program has exited, fails with its last lines of output.
    pub(super) fn runs(&mut self) -> Result<()> {
        let Some(status) = self.status() else { return Ok(()) };
        bail!(
            self.last_lines()
                .iter()
                .fold(format!("ended with {status}"), |text, line| format!("{text}; {line}"))
        )
    }

    /// The last lines of output of a program that has exited.
    pub(super) fn last_lines(&self) -> Vec<String> {
        // Wait briefly, because the lines may still be in the pipe.
        std::thread::sleep(TICK);
        lock(&self.said).iter().cloned().collect()
    }

    /// Kills the program and its process group, if the program is still running.
    pub(super) fn kill(&mut self) {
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

/// Reads a program's output to its end, and keeps the last lines in `said`. If `service` is given, also logs every line
/// under that name.
fn listen(output: PipeReader, said: &Mutex<VecDeque<String>>, service: Option<&str>) {
    let mut output = BufReader::new(output);
    let mut bytes = Vec::new();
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
        if said.len() == KEPT_LINES_MAX {
            said.pop_front();
        }
        said.push_back(line);
    }
}
