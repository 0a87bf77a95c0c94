//! One machine: a network namespace, a disk for the node's directory, a disk for its pool, a clock and a boot id of
//! its own, and the node's process.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::STOP_LIMIT;
use blkrepl_tests::disk::Sickness;
use blkrepl_tests::netns::{Bridge, NetNs};
use blkrepl_tests::proc::{self, Finished, Proc};
use blkrepl_tests::proxy::{Proxy, Traffic};
use blkrepl_tests::status::Status;
use blkrepl_tests::wait::wait_until;
use rustix::process::Signal;

use super::LIMIT;
use super::drive::Drive;
use crate::faults::locked;

const PORTS: [(u16, Traffic); 3] = [(7100, Traffic::Control), (7200, Traffic::Peer), (10809, Traffic::Nbd)];
/// A power cut waits for so many unflushed sectors, but no longer than this.
const WORTH_A_CUT: (usize, Duration) = (32, Duration::from_secs(2));
/// The word of `unshare` for a namespace that gets our mounts and keeps its own; not one of ours.
const RECEIVES_MOUNTS: &str = concat!("sla", "ve");
/// Gives the node the boot id in `$0`. libfaketime leaves files in /dev/shm when it is killed, so only the node's
/// own directory there lasts as long as the boot.
const ENTER: &str = r#"own=/dev/shm/blkrepl-$(id -u) kept="$0.$(cat "$0")" &&
    mount --bind "$0" /proc/sys/kernel/random/boot_id && mount -t tmpfs none /dev/shm &&
    mkdir -p -m 700 "$own" "$kept" && mount --bind "$kept" "$own" && exec "$@""#;

/// The volume of a file in a pool, such as `blkrepl-db-3fa9c2d1-1.data`.
pub(crate) fn volume_of(file: &str) -> Option<&str> {
    file.strip_prefix("blkrepl-")?.rsplitn(3, '-').nth(2)
}

/// How a node's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Stop,
    /// SIGKILL. The sentry tells the other nodes.
    Crash,
    /// SIGKILL, of the sentry too.
    Vanish,
}

pub(crate) struct Machine {
    /// Also the name of its node.
    pub(crate) name: String,
    /// Its number on the switch.
    pub(crate) number: u8,
    /// Held by the fault or the play that stops the node, or uses its disks.
    pub(crate) turn: Mutex<()>,
    /// The node may end by itself, for example because it is being removed.
    pub(crate) may_end: AtomicBool,
    // Before the disks, which cannot go while the node has them.
    process: Mutex<Option<Proc>>,
    /// If there are any, the node listens on loopback, and is reached through them.
    pub(crate) proxies: Vec<Proxy>,
    pub(crate) system: Drive,
    pub(crate) pool: Drive,
    boots: AtomicU64,
    host: Arc<NetNs>,
    dir: PathBuf,
}

impl Machine {
    /// A machine without a node. Its files lie in `dir`.
    pub(super) fn new(dir: PathBuf, name: &str, number: u8, bridge: &Bridge, seed: u64) -> Result<Self> {
        let host = bridge.host(number);
        let seed = seed << 8 | u64::from(number);
        fs::create_dir(&dir)?;
        let proxy = |(port, traffic): &(u16, Traffic)| {
            let at = SocketAddr::new(Bridge::addr(number), *port);
            let to = (Ipv4Addr::LOCALHOST, *port).into();
            Proxy::start(&format!("{traffic:?} of {name}"), *traffic, at, to, seed)
        };
        let ports = if number.is_multiple_of(2) { &PORTS[..] } else { &[] };
        let machine = Self {
            name: name.into(),
            number,
            turn: Mutex::default(),
            may_end: AtomicBool::new(false),
            process: Mutex::default(),
            proxies: host.within(|| ports.iter().map(proxy).collect())?,
            system: Drive::new(&dir, "system", dir.join("var"), 96 << 20, seed)?,
            pool: Drive::new(&dir, "pool", dir.join("srv"), 512 << 20, !seed)?,
            boots: AtomicU64::new(1),
            host,
            dir,
        };
        machine.set_clock(0).map(|()| machine)
    }

    /// The node's directory.
    pub(crate) fn home(&self) -> PathBuf {
        self.system.at.join("node")
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.home().join("node.toml")
    }

    /// A file of a volume's replica in the pool: `data` or `store`.
    pub(crate) fn file(&self, volume: &str, extension: &str) -> Option<PathBuf> {
        let mut names =
            fs::read_dir(&self.pool.at).ok()?.flatten().flat_map(|entry| entry.file_name().into_string());
        let name = names.find(|name| volume_of(name) == Some(volume) && name.ends_with(extension))?;
        Some(self.pool.at.join(name))
    }

    /// What `init` and `join` need to know of this machine.
    pub(crate) fn place(&self) -> String {
        let nat = if self.proxies.is_empty() { "" } else { "127.0.0.1 --advertise " };
        let address = Bridge::addr(self.number);
        let home = self.home();
        let config = self.config();
        format!("--listen {nat}{address} --dir {} --config {}", home.display(), config.display())
    }

    /// Where its node is reached by a client with the certificate in `keys`; without one, from this machine.
    pub(crate) fn target(&self, export: &str, keys: Option<&Path>) -> String {
        match keys {
            Some(keys) => {
                format!("nbds://{}/{export}?tls-certificates={}", Bridge::addr(self.number), keys.display())
            }
            None => format!("nbd+unix:///{export}?socket={}/nbd.sock", self.home().display()),
        }
    }

    pub(crate) fn status(&self) -> Result<Status> {
        Status::of(&self.admin())
    }

    pub(crate) fn admin(&self) -> PathBuf {
        self.home().join("admin.sock")
    }

    /// Runs `blkrepl` here. The command gets each signal that `signal` returns.
    pub(crate) fn run(
        &self,
        words: &[&str],
        temp: &Path,
        signal: impl FnMut() -> Option<Signal> + Send,
    ) -> Result<Finished> {
        let mut command = Command::new(blkrepl()?);
        command.env("BLKREPL_ADMIN", self.admin()).env("TMPDIR", temp).args(words);
        self.host.within(|| proc::run_signalled(&mut command, LIMIT, signal))
    }

    /// Sets the node's wall clock so many seconds ahead, within a second.
    pub(crate) fn set_clock(&self, ahead: i64) -> Result<()> {
        let next = self.dir.join("clock.next");
        fs::write(&next, format!("{ahead:+}\n"))?;
        Ok(fs::rename(next, self.dir.join("clock"))?)
    }

    /// What its nodes have logged.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir.join("log")).unwrap_or_default()).into_owned()
    }

    pub(crate) fn start(&self) -> Result<()> {
        let boot_id = self.dir.join("boot_id");
        let boots = self.boots.load(Ordering::SeqCst);
        fs::write(&boot_id, format!("{:08x}-0000-4000-8000-{boots:012x}\n", self.number))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", RECEIVES_MOUNTS, "sh", "-c", ENTER]).arg(boot_id);
        command.arg("env").arg(format!("LD_PRELOAD={}", proc::faketime().context("no libfaketime")?));
        command.arg(blkrepl()?).args(["serve", "--config"]).arg(self.config());
        command.env("FAKETIME_TIMESTAMP_FILE", self.dir.join("clock")).env("FAKETIME_CACHE_DURATION", "1");
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        let process = self.host.within(|| Proc::spawn(&self.name, &mut command, &self.dir.join("log")))?;
        *locked(&self.process) = Some(process);
        Ok(())
    }

    /// The node's process, if one was started.
    pub(crate) fn pid(&self) -> Option<u32> {
        locked(&self.process).as_ref().map(Proc::pid)
    }

    /// Whether the node has ended by itself. Fails if it may not.
    pub(crate) fn has_ended(&self) -> Result<bool> {
        let mut process = locked(&self.process);
        let Some(process) = process.as_mut() else { return Ok(false) };
        match process.exited()? {
            Some(status) if !self.may_end.load(Ordering::SeqCst) => {
                bail!("{} has ended by itself ({status}): {}", self.name, proc::tail(&process.output()))
            }
            status => Ok(status.is_some()),
        }
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        locked(&self.process).as_mut().map_or(Ok(()), |process| process.signal(signal))
    }

    /// Makes the node end. The result waits until the process is gone.
    fn begin_end(&self, how: End) -> Result<impl FnOnce() -> Result<()>> {
        self.has_ended()?;
        let mut process = locked(&self.process).take();
        if let Some(process) = &mut process {
            if how == End::Vanish {
                proc::kill_sentry(process.pid())?;
            }
            process.signal(if how == End::Stop { Signal::TERM } else { Signal::KILL })?;
        }
        Ok(move || process.map_or(Ok(()), |mut process| process.wait(STOP_LIMIT).map(drop)))
    }

    /// Ends the node, and waits until its process is gone.
    pub(crate) fn end(&self, how: End) -> Result<()> {
        self.begin_end(how)?()
    }

    /// Ends the nodes of several machines at once.
    pub(crate) fn end_all(machines: &[&Self], how: End) -> Result<()> {
        let endings = machines.iter().map(|machine| machine.begin_end(how)).collect::<Result<Vec<_>>>()?;
        endings.into_iter().try_for_each(|wait| wait())
    }

    /// Cuts the power of these machines at one instant. Afterwards their file systems are mounted again.
    pub(crate) fn cut_power(machines: &[&Self]) -> Result<()> {
        let drives = || machines.iter().flat_map(|machine| [&machine.system, &machine.pool]);
        // A cut just after a flush loses nothing. A machine without a busy replica has no better moment.
        let has_much = |machine: &&Self| machine.pool.disk().unflushed() >= WORTH_A_CUT.0;
        let _idle = wait_until("unflushed writes", WORTH_A_CUT.1, || machines.iter().any(has_much));
        // No disk completes anything after this instant, so no node acknowledges anything that depends on it.
        drives().for_each(|drive| drive.disk().set(Sickness { hung: true, ..Sickness::default() }));
        let endings =
            machines.iter().map(|machine| machine.begin_end(End::Vanish)).collect::<Result<Vec<_>>>();
        drives().for_each(|drive| drive.disk().cut_power_and_fail());
        endings?.into_iter().try_for_each(|wait| wait())?;
        machines.iter().for_each(|machine| _ = machine.boots.fetch_add(1, Ordering::SeqCst));
        drives().try_for_each(|drive| {
            drive.unmount()?;
            drive.disk().set(Sickness::default());
            drive.mount()
        })
    }

    /// Removes all files of a node that has ended, so that the machine is like a new one.
    pub(crate) fn wipe(&self) -> Result<()> {
        for drive in [&self.system, &self.pool] {
            for entry in fs::read_dir(&drive.at)?.flatten().filter(|entry| entry.file_name() != "lost+found")
            {
                fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()))?;
            }
            drive.sync()?;
        }
        self.may_end.store(false, Ordering::SeqCst);
        Ok(())
    }
}
