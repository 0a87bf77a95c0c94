//! Freezes a run's file systems or guest for a snapshot, between the service's hooks.
//!
//! The node connects to a socket in the exchange directory, and sends the [`FreezeStep`]s in order, one line each. The
//! freeze ends at the last step, with the connection, with the run, or after [`FREEZE_TIMEOUT`]. Each connection has a
//! thread, and so has each frozen file system: one that hangs in the kernel then keeps no other frozen.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_cluster::service::{Progress, SnapshotHooks};
use blkrepl_host::mounts::{self, Mount};
use rustix::fs::{AtFlags, StatxFlags, statx};

use crate::exchange::{Exchange, FreezeAnswer, FreezeStep};
use crate::job::{Job, Timeout, Turn};
use crate::{TICK, domain, kernel, volumes};

/// The longest time for which anything stays frozen.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node may take to ask for the freeze. It may be waiting for the hook of another service.
const STEP_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a snapshot waits for an earlier snapshot of the same service, in milliseconds.
const TURN_TIMEOUT_MS: u64 = 10_000;
/// How long the file systems may write out their data before the freeze, which writes the rest; in milliseconds.
const SYNC_TIMEOUT_MS: u64 = 10_000;
/// The control group of the hooks.
const HOOKS: &str = "snapshot";

/// Opens the socket on which the node asks for freezes.
pub(super) fn listen(exchange: &Exchange) -> Option<UnixListener> {
    let _none_was_left = fs::remove_file(exchange.freeze_socket());
    UnixListener::bind(exchange.freeze_socket())
        .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
        .inspect_err(|error| tracing::error!("no service can be frozen for a snapshot: {error}"))
        .ok()
}

/// Serves a connection of the node on a new thread.
pub(super) fn serve(stream: UnixStream, exchange: Exchange, jobs: Vec<Arc<Job>>) {
    let _closed_if_not = thread::Builder::new().spawn(move || {
        let mut node = Connection(BufReader::new(stream));
        let mut after = None;
        let failure = freeze(&mut node, &exchange, &jobs, &mut after).err();
        let told = |error: anyhow::Error| {
            tracing::warn!("a snapshot with --freeze: {error:#}");
            format!("{error:#}")
        };
        node.answer(&FreezeAnswer { failure: failure.map(told), after_failure: after.map(told) });
    });
}

/// Thaws, on a new thread, what an earlier supervisor has left frozen.
pub(super) fn thaw_leftovers(exchange: &Exchange, job: &Arc<Job>) {
    let exchange = exchange.clone();
    let run = job.order(|order| order.run);
    let places = exchange.frozen(run);
    let turn = job.take_turn();
    if !places.is_empty() {
        let _stays_frozen = thread::Builder::new().spawn(move || {
            let _turn = turn;
            for at in places.iter().rev() {
                let _was_not_frozen = File::open(at).and_then(|dir| kernel::thaw(&dir));
            }
            exchange.forget_frozen(run);
        });
    }
}

struct Connection(BufReader<UnixStream>);

impl Connection {
    /// The node's next step; `None` if it does not come by `end`. Fails if the node has gone, or `goes_on` fails.
    fn next(&mut self, end: Instant, goes_on: impl Fn() -> Result<()>) -> Result<Option<FreezeStep>> {
        self.0.get_ref().set_read_timeout(Some(TICK))?;
        let mut line = Vec::new();
        while Instant::now() < end {
            goes_on()?;
            match self.0.read_until(b'\n', &mut line) {
                Ok(0) => bail!("the node has gone"),
                Ok(_) => return Ok(Some(serde_json::from_slice(&line)?)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error).context("the node has gone"),
            }
        }
        Ok(None)
    }

    /// A node that has gone is noticed at the next step.
    fn answer(&mut self, answer: &FreezeAnswer) {
        let line = serde_json::to_string(answer).unwrap_or_default() + "\n";
        let _gone = self.0.get_mut().write_all(line.as_bytes());
    }
}

fn is_steady(job: &Job) -> Result<()> {
    ensure!(!job.is_ending(), "the service is stopping");
    ensure!(job.order(|order| order.migrate_to.is_none()), "the service is migrating");
    Ok(())
}

/// Takes all steps. `Ok`: everything was frozen until the last step. `after` gets the failure of the second hook.
fn freeze(
    node: &mut Connection,
    exchange: &Exchange,
    jobs: &[Arc<Job>],
    after: &mut Option<anyhow::Error>,
) -> Result<()> {
    let first = node.next(Instant::now() + STEP_TIMEOUT, || Ok(()))?;
    let Some(FreezeStep::Prepare { run, snapshot, volumes }) = first else { bail!("the node named no run") };
    let job = jobs.iter().find(|job| job.order(|order| order.run) == run);
    let job = job.filter(|job| job.record().progress.contains(&Progress::Started) && !job.has_ended());
    let job = job.context("the service does not run")?;
    let _turn: Turn = job
        .wait(Timeout::unless_stopped(TURN_TIMEOUT_MS), || is_steady(job).map(|()| job.take_turn()))
        .context("waiting for another snapshot of the service")?;
    // Check again: a stop that has begun before this turn does not wait for it.
    is_steady(job)?;
    let hooks = job.order(|order| order.spec.snapshot.clone());
    let mounts = find_mounts(job, &hooks, &volumes)?;
    ensure!(
        !mounts.is_empty() || job.spec().domain.is_some() || hooks.before.is_some(),
        "it has no `mount`, `domain`, `snapshot.mounts` or `snapshot.before`, so there is nothing to freeze"
    );
    let timeout = Timeout::unless_stopped(hooks.timeout_ms);
    let frozen = hook(job, "before", hooks.before.as_deref(), timeout, &snapshot).and_then(|()| {
        exchange.note_frozen(run, &mounts.iter().map(|mount| mount.at.clone()).collect::<Vec<_>>())?;
        let held = hold(node, job, &mounts);
        exchange.forget_frozen(run);
        held
    });
    *after = hook(job, "after", hooks.after.as_deref(), Timeout::firm(hooks.timeout_ms), &snapshot).err();
    frozen
}

/// Runs a hook. Its output may hold a password, so it goes to the log and not into the error.
fn hook(job: &Job, key: &str, command: Option<&str>, timeout: Timeout, snapshot: &str) -> Result<()> {
    let Some(command) = command else { return Ok(()) };
    let variables = [("BLKREPL_SNAPSHOT".to_owned(), snapshot.to_owned())];
    let status = job.spawn_with(HOOKS, &["sh", "-c", command], &variables).and_then(|mut program| {
        let status = job.wait(timeout, || Ok(program.status()));
        program.kill();
        status
    });
    let status = status.with_context(|| format!("`snapshot.{key}`"))?;
    ensure!(status.success(), "`snapshot.{key}` ended with {status}; its output is in the node's log");
    Ok(())
}

/// One mount of each file system to freeze, the last mounted first: it may lie in a file on an earlier one.
fn find_mounts(job: &Job, hooks: &SnapshotHooks, named: &[String]) -> Result<Vec<Mount>> {
    let table = mounts::own();
    let mut found = volumes::mounts_of(job.spec(), named, &table)?;
    for at in &hooks.mounts {
        let path = fs::canonicalize(at).ok().filter(|path| path.parent().is_some());
        let mount = table.iter().rfind(|mount| Some(&mount.at) == path.as_ref());
        found.push(mount.with_context(|| format!("`snapshot.mounts`: nothing is mounted at {at}"))?);
    }
    let mut ordered: Vec<Mount> = Vec::new();
    for mount in table.iter().filter(|mount| found.contains(mount) && !mount.read_only) {
        if ordered.iter().all(|earlier| earlier.number != mount.number) {
            ordered.insert(0, mount.clone());
        }
    }
    Ok(ordered)
}

/// The second and the third step: freezes, and thaws again.
fn hold(node: &mut Connection, job: &Job, mounts: &[Mount]) -> Result<()> {
    let timeout = Timeout::unless_stopped(SYNC_TIMEOUT_MS);
    for mount in mounts {
        let _left_to_the_freeze =
            job.command(timeout, &[PathBuf::from("sync"), "--file-system".into(), mount.at.clone()]);
    }
    node.answer(&FreezeAnswer::default());
    let step = node.next(Instant::now() + STEP_TIMEOUT, || is_steady(job))?;
    ensure!(step == Some(FreezeStep::Freeze), "the node did not go on within {STEP_TIMEOUT:?}");
    let end = Instant::now() + FREEZE_TIMEOUT;
    let mut frozen = Vec::new();
    let mut held = || -> Result<()> {
        if let Some(name) = &job.spec().domain {
            let same = name.clone();
            let name = name.clone();
            Frozen::add(&mut frozen, end, move || domain::freeze(&name), move |()| domain::thaw(&same))?;
        }
        for mount in mounts {
            let at = mount.at.display().to_string();
            let mount = mount.clone();
            let thaw = move |dir: File| {
                kernel::thaw(&dir).with_context(|| format!("cannot thaw {at}; has another program done so?"))
            };
            Frozen::add(&mut frozen, end, move || freeze_mount(&mount), thaw)?;
        }
        node.answer(&FreezeAnswer::default());
        let step = node.next(end, || is_steady(job))?;
        ensure!(step == Some(FreezeStep::Thaw), "it was thawed after the limit of {FREEZE_TIMEOUT:?}");
        Ok(())
    };
    let held = held();
    // Release all before waiting for any.
    let threads: Vec<_> = frozen.into_iter().map(Frozen::release).collect();
    let thawed =
        threads.into_iter().map(|one| one.join().unwrap_or_else(|_| Err(anyhow!("it has panicked"))));
    let thawed: Vec<Result<()>> = thawed.collect();
    held.and(thawed.into_iter().collect())
}

fn freeze_mount(mount: &Mount) -> Result<File> {
    let freeze = || -> Result<File> {
        let dir = File::open(&mount.at)?;
        // After an unmount the path would lead to another file system, perhaps to the root.
        let id = statx(&dir, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id;
        ensure!(id == mount.id, "it is unmounted, or another mount covers it");
        match kernel::freeze(&dir) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => bail!("another program has frozen it"),
            frozen => Ok(frozen.map(|()| dir)?),
        }
    };
    freeze().with_context(|| format!("cannot freeze {}", mount.at.display()))
}

/// A thread that keeps one file system or guest frozen.
struct Frozen {
    /// Dropping it ends the freeze.
    hold: mpsc::Sender<()>,
    thread: JoinHandle<Result<()>>,
}

impl Frozen {
    /// Adds a thread to `all` that calls `freeze`, and `thaw` at `end` or when it is released. Waits for the freeze.
    fn add<T>(
        all: &mut Vec<Self>,
        end: Instant,
        freeze: impl FnOnce() -> Result<T> + Send + 'static,
        thaw: impl FnOnce(T) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let left = move || end.saturating_duration_since(Instant::now());
        let (hold, released) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel::<Result<()>>();
        let thread = thread::Builder::new().spawn(move || -> Result<()> {
            let frozen = match freeze() {
                Ok(frozen) => frozen,
                Err(error) => {
                    let _too_late = tell.send(Err(error));
                    return Ok(());
                }
            };
            let _too_late = tell.send(Ok(()));
            let is_late = released.recv_timeout(left()) == Err(mpsc::RecvTimeoutError::Timeout);
            thaw(frozen)?;
            ensure!(!is_late, "it was thawed after the limit of {FREEZE_TIMEOUT:?}");
            Ok(())
        })?;
        all.push(Self { hold, thread });
        told.recv_timeout(left()).map_err(|_| anyhow!("the freeze took longer than {FREEZE_TIMEOUT:?}"))?
    }

    fn release(self) -> JoinHandle<Result<()>> {
        drop(self.hold);
        self.thread
    }
}
