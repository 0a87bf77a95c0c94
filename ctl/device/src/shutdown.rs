//! Ends a mapping during a shutdown of the machine, so that written data reaches the primary before the local node and
//! the network stop.
//!
//! systemd unmounts some file systems only after all services: those mounted by hand, and those that were busy at their
//! turn. By then no primary can be reached. So during a shutdown, `unmap` waits until systemd has stopped the services,
//! terminates the device's remaining users, as systemd would a moment later, and unmounts.
//!
//! These steps run only while the machine is shutting down. Up to two `unmap` processes run for each device, all at
//! once, so their waiting has to be cheap: if they starve the local node, it loses its lease, and nothing is unmounted.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use blkrepl_host::node_dir::signal;
use blkrepl_host::{child, mounts};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;

use crate::device::Mapped;
use crate::front_end::{RequestCounters, progress};
use crate::thaw::thaw;

/// Longest wait for systemd to stop the services: each service has its own timeout, and some have none.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(600);
/// Time that a process has between SIGTERM and SIGKILL: as long as systemd gives it.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a file system may refuse to be unmounted although no user of it is visible.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an unmount may make no progress on its requests in flight before the primary counts as lost.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(90);
/// How often systemd is asked the same. Where it cannot be reached, each question fails at once.
const QUESTIONS_MAX: usize = 20;
/// What `systemctl is-system-running` prints during a shutdown.
const STOPPING: &str = "stopping";
/// Timeout of [`ask`].
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pace of polls of systemd's jobs, and of the users of a device.
const POLL_PACE: Pace = Pace { factor: 4, min: Duration::from_millis(200), max: Duration::from_secs(5) };
/// The file that an `unmap` process locks while it polls systemd.
const LOCK_FILE: &str = "shutdown.lock";
/// Prefixes of blkrepl's units that end mappings. They wait for other units, but not for each other.
const OWN_UNITS: [&str; 3] = ["blkrepl-keep@", "blkrepl-map@", "blkrepl-unmap@"];

/// Spaces polls by what they cost, so that a busy machine gets fewer of them.
pub(crate) struct Pace {
    /// Between `min` and `max`, a pause lasts this many times as long as the preceding poll took.
    pub(crate) factor: u32,
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl Pace {
    pub(crate) fn pause_after(&self, took: Duration) -> Duration {
        (took * self.factor).clamp(self.min, self.max)
    }
}

/// What became of an attempt to unmount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnmountOutcome {
    /// The file system is unmounted.
    Done,
    /// The file system is busy; holds the message of `umount`.
    Busy(String),
    /// The unmount timed out waiting for a primary.
    Stuck,
}

/// Why a device could not be unmounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UnmountError {
    /// There is no primary, so this file system waits for ever.
    NoPrimary(PathBuf),
    /// The device is still in use, and its users do not exit.
    InUse(String),
}

/// The system operations needed to end a mapping at shutdown: list mounts, unmount, signal processes, wait.
pub trait Machine {
    /// Whether systemd is still stopping services.
    fn ends_services(&mut self) -> bool;
    /// The mount points of the device and of the devices stacked on it, in the order of mounting. [`ThisMachine`] also
    /// turns off swap on these devices.
    fn mounts(&mut self) -> Vec<PathBuf>;
    /// Tries once to unmount the file system at `at`.
    fn unmount(&mut self, at: &Path) -> UnmountOutcome;
    /// Processes that use the device, or a file system on it.
    fn users(&mut self) -> BTreeMap<u32, String>;
    /// Sends a signal.
    fn signal(&mut self, pid: u32, signal: Signal);
    /// The time since this value was created.
    fn now(&self) -> Duration;
    /// Sleeps.
    fn sleep(&mut self, duration: Duration);
}

/// Sleeps after a poll that began at `begun`, in proportion to the poll's duration. Returns the time after the sleep.
fn pause(machine: &mut impl Machine, begun: Duration) -> Duration {
    let took = machine.now().saturating_sub(begun);
    machine.sleep(POLL_PACE.pause_after(took));
    machine.now()
}

/// Waits until systemd has stopped the services. Of all `unmap` processes, only the one that holds a lock in `run_dir`
/// polls systemd. The others sleep on the lock, and then each of them asks once.
fn wait_for_services(machine: &mut impl Machine, run_dir: &Path) {
    // Other users must not be able to open the file, since they could hold the lock for ever.
    let file = File::options().create(true).append(true).mode(0o600).open(run_dir.join(LOCK_FILE));
    // Without the lock the wait is still correct, only more expensive.
    let _lock = file.inspect(|file| _ = flock(file, FlockOperation::LockExclusive));
    let mut now = machine.now();
    while now < SERVICES_TIMEOUT && machine.ends_services() {
        now = pause(machine, now);
    }
}

/// Waits for systemd to stop the services, terminates the device's remaining users, and unmounts the device.
///
/// # Errors
/// No primary is reachable, or the device stays busy.
pub(crate) fn unmount_all(machine: &mut impl Machine, run_dir: &Path) -> Result<(), UnmountError> {
    wait_for_services(machine, run_dir);
    let mut now = machine.now();
    let mut asked: BTreeMap<u32, Duration> = BTreeMap::new();
    let mut busy_since = None;
    loop {
        let mounts = machine.mounts();
        let mut busy = None;
        for at in mounts.iter().rev() {
            match machine.unmount(at) {
                UnmountOutcome::Done => tracing::warn!("unmounted {} for the shutdown", at.display()),
                UnmountOutcome::Busy(reason) => busy = Some(reason),
                UnmountOutcome::Stuck => return Err(UnmountError::NoPrimary(at.clone())),
            }
        }
        let users = machine.users();
        if busy.is_none() && users.is_empty() {
            return Ok(());
        }
        for (&pid, name) in &users {
            let since = *asked.entry(pid).or_insert_with(|| {
                tracing::warn!(
                    "process {pid} ({name}) still uses the volume, and is terminated for the shutdown"
                );
                machine.signal(pid, Signal::TERM);
                now
            });
            if now.saturating_sub(since) >= TERMINATE_TIMEOUT {
                machine.signal(pid, Signal::KILL);
            }
        }
        // A process that outlives SIGKILL for this long counts as stuck in uninterruptible sleep.
        let hopeless = |pid: &u32| now.saturating_sub(asked[pid]) >= TERMINATE_TIMEOUT + BUSY_TIMEOUT;
        if users.keys().all(hopeless) {
            let since = *busy_since.get_or_insert(now);
            if now.saturating_sub(since) >= BUSY_TIMEOUT {
                let remain = || format!("these processes do not exit: {users:?}");
                return Err(UnmountError::InUse(busy.unwrap_or_else(remain)));
            }
        } else {
            busy_since = None;
        }
        now = pause(machine, now);
    }
}

/// Whether systemd is shutting this machine down. Waits long for the answer, because a wrong "no" loses unwritten data.
pub(crate) fn is_under_way() -> bool {
    is_under_way_within(SERVICES_TIMEOUT)
}

/// The same, but false if systemd has not answered within `timeout`.
pub fn is_under_way_within(timeout: Duration) -> bool {
    ask_systemd("systemctl", &["is-system-running"], timeout).trim() == STOPPING
}

/// The same for a container that shares the machine's process ids. Runs the machine's own `systemctl`, if it has one.
pub fn is_under_way_on_host(timeout: Duration) -> bool {
    ask_systemd("nsenter", &["--target=1", "--mount", "systemctl", "is-system-running"], timeout).trim()
        == STOPPING
}

/// The output of a command that runs `systemctl`; empty without one. A question that fails is repeated: while
/// many units stop, systemd may miss the 25 s that `systemctl` gives it.
fn ask_systemd(program: &str, args: &[&str], timeout: Duration) -> String {
    let args = Vec::from_iter(args.iter().map(OsStr::new));
    let begun = Instant::now();
    let mut out = String::new();
    for _ in 0..QUESTIONS_MAX {
        match child::ask(program, &args, timeout.saturating_sub(begun.elapsed())) {
            Ok(said) if said.err.is_empty() || said.status.code() == Some(child::NOT_FOUND) => {
                return said.out;
            }
            Ok(said) => out = said.out,
            Err(_) => break,
        }
    }
    out
}

/// Runs `sync`: the last resort when the device cannot be unmounted.
pub(crate) fn flush_all() {
    if ask("sync", &[]).is_none() {
        tracing::warn!("`sync` did not finish within {COMMAND_TIMEOUT:?}; unwritten data may be lost");
    }
}

/// The real [`Machine`], for one mapped device.
#[derive(Debug)]
pub struct ThisMachine {
    device: Mapped,
    begun: Instant,
}

impl ThisMachine {
    /// Creates the [`Machine`] for unmapping `device`, and starts its clock.
    pub fn new(device: &Mapped) -> Self {
        Self { device: device.clone(), begun: Instant::now() }
    }
}

impl Machine for ThisMachine {
    fn ends_services(&mut self) -> bool {
        others_end(&ask_systemd(
            "systemctl",
            &["list-jobs", "--no-legend", "--plain"],
            SERVICES_TIMEOUT.saturating_sub(self.now()),
        ))
    }

    fn mounts(&mut self) -> Vec<PathBuf> {
        let tree = self.device.tree();
        for swap in tree.swaps() {
            let _fails_again = ask("swapoff", &[&swap.to_string_lossy()]);
        }
        mounts::own().into_iter().filter(|mount| tree.shows(mount)).map(|mount| mount.at).collect()
    }

    fn unmount(&mut self, at: &Path) -> UnmountOutcome {
        thaw(&self.device);
        let look = || progress(self.device.id);
        let mut seen = (look(), Instant::now());
        // The timeout restarts with each request that the device completes.
        let watch = |_| {
            seen = since(seen, look());
            child::check_timeout("umount", seen.1.elapsed(), PRIMARY_TIMEOUT)
        };
        let ended = child::in_memory("").and_then(|errors| {
            let mut command = Command::new("umount");
            command.arg(at).env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::null());
            let status = child::run(command.stderr(errors.try_clone()?), child::OnGivingUp::Leave, watch)?;
            Ok((status, child::read_output(errors)?))
        });
        match ended {
            Ok((status, _)) if status.success() => UnmountOutcome::Done,
            Ok((_, errors)) => UnmountOutcome::Busy(errors.trim().to_owned()),
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => UnmountOutcome::Stuck,
            Err(error) => UnmountOutcome::Busy(format!("cannot run umount: {error}")),
        }
    }

    fn users(&mut self) -> BTreeMap<u32, String> {
        let tree = self.device.tree();
        let tables = mounts::Tables::read();
        let (ours, others): (Vec<_>, Vec<_>) = tables.all().partition(|mount| tree.shows(mount));
        let ids: BTreeSet<u64> = ours.iter().map(|mount| mount.id).collect();
        let in_memory: BTreeSet<u64> = others.iter().filter(|m| m.is_in_memory()).map(|m| m.id).collect();
        let uses = |process: &Path| {
            tables.places(process).any(|mount| ids.contains(&mount.id))
                || mounts::descriptors(process).any(|(fd, mount)| {
                    ids.contains(&mount) || (in_memory.contains(&mount) && tree.is_open_as(&fd))
                })
        };
        let others = mounts::processes().filter(|(pid, _)| *pid != std::process::id() && *pid != 1);
        others.filter(|(_, process)| uses(process)).map(|(pid, p)| (pid, mounts::name_of(&p))).collect()
    }

    fn signal(&mut self, pid: u32, kind: Signal) {
        // The process may have exited meanwhile.
        let _gone = signal(pid, kind);
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn sleep(&mut self, duration: Duration) {
        std::thread::sleep(duration);
    }
}

/// Returns a device's current counters and the time at which its stall began. That time is reset to the present
/// whenever the counters change or no request is in flight.
fn since(
    before: (Option<RequestCounters>, Instant),
    now: Option<RequestCounters>,
) -> (Option<RequestCounters>, Instant) {
    let waits = now.is_none_or(|progress| progress.in_flight > 0);
    if waits && before.0 == now { before } else { (now, Instant::now()) }
}

/// Whether systemd's job list has a running stop job of another unit than blkrepl's own. Waiting jobs are ignored: they
/// wait for blkrepl's units, or for the running jobs.
fn others_end(jobs: &str) -> bool {
    jobs.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, unit, "stop", "running"] = fields[..] else { return false };
        !OWN_UNITS.iter().any(|ours| unit.starts_with(ours))
    })
}

/// A command's standard output; `None` if it cannot be run, or times out.
pub(crate) fn ask(program: &str, args: &[&str]) -> Option<String> {
    let args: Vec<&OsStr> = args.iter().map(OsStr::new).collect();
    child::ask(program, &args, COMMAND_TIMEOUT).ok().map(|said| said.out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake [`Machine`] with a simulated clock.
    #[derive(Default)]
    struct Fake {
        now: Duration,
        /// When systemd has ended its services.
        services_end: Duration,
        mounted: Vec<PathBuf>,
        /// The pids of the file system's users, each with the time that it takes to exit after SIGTERM; `None`: it
        /// ignores SIGTERM.
        users: BTreeMap<u32, Option<Duration>>,
        ends: BTreeMap<u32, Duration>,
        signals: Vec<(u32, Signal, Duration)>,
        unmounted: Vec<(PathBuf, Duration)>,
        stuck: bool,
        /// An invisible user keeps the file system busy.
        held: bool,
        /// How long it takes to ask systemd, and to try to unmount.
        cost: Duration,
        slept: Duration,
        run_dir: PathBuf,
    }

    impl Fake {
        fn shut_down(&mut self) -> Result<(), UnmountError> {
            let run_dir = tempfile::tempdir().unwrap();
            self.run_dir = run_dir.path().to_owned();
            unmount_all(self, run_dir.path())
        }

        fn keeps_others_waiting(&self) -> bool {
            let file = File::open(self.run_dir.join(LOCK_FILE)).unwrap();
            flock(file, FlockOperation::NonBlockingLockExclusive).is_err()
        }
    }

    impl Machine for Fake {
        fn ends_services(&mut self) -> bool {
            assert!(self.keeps_others_waiting(), "only one process polls systemd");
            self.now += self.cost;
            self.now < self.services_end
        }

        fn mounts(&mut self) -> Vec<PathBuf> {
            self.mounted.clone()
        }

        fn unmount(&mut self, at: &Path) -> UnmountOutcome {
            self.now += self.cost;
            if self.stuck {
                return UnmountOutcome::Stuck;
            }
            if self.held || !self.users().is_empty() {
                return UnmountOutcome::Busy("target is busy".into());
            }
            assert_eq!(self.mounted.pop().as_deref(), Some(at), "the newest first");
            self.unmounted.push((at.to_owned(), self.now));
            UnmountOutcome::Done
        }

        fn users(&mut self) -> BTreeMap<u32, String> {
            let now = self.now;
            let ends = &self.ends;
            let still = self.users.keys().filter(|pid| ends.get(pid).is_none_or(|end| *end > now));
            still.map(|pid| (*pid, "program".to_owned())).collect()
        }

        fn signal(&mut self, pid: u32, signal: Signal) {
            self.signals.push((pid, signal, self.now));
            let needs = if signal == Signal::KILL { Some(Duration::ZERO) } else { self.users[&pid] };
            if let Some(needs) = needs {
                self.ends.entry(pid).or_insert(self.now + needs);
            }
        }

        fn now(&self) -> Duration {
            self.now
        }

        fn sleep(&mut self, duration: Duration) {
            self.now += duration;
            self.slept += duration;
            assert!(self.now < Duration::from_secs(1000), "it never ends");
        }
    }

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn what_systemd_ends_is_waited_for_and_what_it_leaves_is_ended() {
        let mut machine = Fake {
            services_end: seconds(7),
            mounted: ["/srv", "/srv/inner"].map(PathBuf::from).to_vec(),
            users: [(5, Some(seconds(2)))].into(),
            ..Fake::default()
        };
        machine.shut_down().unwrap();
        let [(5, Signal::TERM, at)] = machine.signals[..] else { panic!("{:?}", machine.signals) };
        assert!(at >= seconds(7), "a service that systemd ends is left alone, asked at {at:?}");
        assert_eq!(machine.unmounted.len(), 2);
        assert!(machine.unmounted[0].1 >= at + seconds(2), "{:?}", machine.unmounted);
    }

    #[test]
    fn who_ignores_its_end_is_killed_as_late_as_by_systemd() {
        let mounted = vec![PathBuf::from("/srv")];
        // The time that was spent waiting for the lock is not taken from the process.
        let mut machine = Fake { now: seconds(100), mounted, users: [(5, None)].into(), ..Fake::default() };
        machine.shut_down().unwrap();
        let [(5, Signal::TERM, asked), (5, Signal::KILL, killed)] = machine.signals[..] else {
            panic!("{:?}", machine.signals)
        };
        assert!(killed - asked >= TERMINATE_TIMEOUT);
    }

    #[test]
    fn a_slow_machine_keeps_most_of_its_time_for_its_node() {
        let mut machine = Fake {
            services_end: seconds(30),
            mounted: vec![PathBuf::from("/srv")],
            users: [(5, Some(seconds(30)))].into(),
            cost: seconds(1),
            ..Fake::default()
        };
        machine.shut_down().unwrap();
        assert!(machine.slept > machine.now * 2 / 3, "slept {:?} of {:?}", machine.slept, machine.now);
    }

    #[test]
    fn a_shut_down_does_not_hang_on_a_device() {
        let mounted = vec![PathBuf::from("/srv")];
        let mut machine = Fake { mounted: mounted.clone(), stuck: true, ..Fake::default() };
        assert_eq!(machine.shut_down(), Err(UnmountError::NoPrimary("/srv".into())));
        let mut machine = Fake { mounted, held: true, ..Fake::default() };
        assert_eq!(machine.shut_down(), Err(UnmountError::InUse("target is busy".into())));
        assert!(machine.now >= BUSY_TIMEOUT);
    }

    /// A slow `umount` with no request in flight waits for something else, so the primary must not count as missing.
    #[test]
    fn a_device_lacks_a_primary_only_while_requests_are_in_flight() {
        let begun = Instant::now().checked_sub(PRIMARY_TIMEOUT).unwrap();
        for (done, in_flight, stands_still) in [(5, 1, true), (5, 0, false), (6, 1, false)] {
            let before = Some(RequestCounters { done: 5, in_flight });
            let (_, at) = since((before, begun), Some(RequestCounters { done, in_flight }));
            assert_eq!(at == begun, stands_still, "{done} done, {in_flight} in flight");
        }
    }

    #[test]
    fn systemd_is_asked_again_only_if_an_answer_may_come() {
        let cases = [
            ("echo stopping; exit 1", "stopping\n", 1),
            ("[ $(wc -l <\"$0\") = 3 ] && echo stopping || echo timed out >&2; exit 1", "stopping\n", 3),
            ("echo timed out >&2; exit 1", "", QUESTIONS_MAX),
            ("echo no systemctl >&2; exit 127", "", 1),
        ];
        for (script, answer, questions) in cases {
            let tally = tempfile::NamedTempFile::new().unwrap();
            let args = ["-c", &format!("echo >>\"$0\"; {script}"), tally.path().to_str().unwrap()];
            assert_eq!(ask_systemd("sh", &args, SERVICES_TIMEOUT), answer, "{script}");
            assert_eq!(std::fs::read(tally.path()).unwrap().len(), questions, "{script}");
        }
    }

    #[test]
    fn our_own_units_do_not_wait_for_each_other() {
        let table = |unit: &str, state: &str| {
            let ours =
                " 12 blkrepl-map@vol0.service stop running\n 13 blkrepl-unmap@nbd0.service stop running\n";
            format!("{ours}  7 {unit} stop {state}\n  8 poweroff.target start waiting\n")
        };
        assert!(others_end(&table("postgresql.service", "running")));
        assert!(!others_end(&table("blkrepl.service", "waiting")));
        assert!(!others_end("No jobs running."));
    }
}
