//! The volume as a block device of this machine, for the time of the command.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_device::child::{KeeperChild, Said};
use blkrepl_device::device::{self, Mapped};
use blkrepl_host::child;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::tool;

/// How long the volume may be without a primary: before it is mapped, and later until its requests fail.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait for other users to let go of the device. udev opens it after each change.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long loading the kernel's modules may take.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two looks at the device.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the search for data stays silent.
const PROGRESS_DELAY: Duration = Duration::from_secs(3);

/// Fails unless this process can map a volume.
pub(super) fn check_machine() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(RefusalKind::Denied.with("--fs and --from-dir need root. Nothing was changed").into());
    }
    for program in ["setpriv", "blkid", "mount"] {
        tool::check_installed(program, "util-linux")?;
    }
    // `tls` is for a primary on another node. A driver may be built in, so only the result counts.
    let _see_below = child::ask("modprobe", &["-qa".as_ref(), "nbd".as_ref(), "tls".as_ref()], LOAD_TIMEOUT);
    ensure!(
        Path::new("/sys/module/nbd").exists(),
        "--fs and --from-dir need the kernel module nbd, and `modprobe nbd` fails. Nothing was changed"
    );
    Ok(())
}

fn find(volume: &str) -> Result<Option<Mapped>> {
    Ok(device::all()?.into_iter().find(|mapped| mapped.identity.volume == volume))
}

/// Repeats `attempt` until it succeeds, and returns its last error after [`BUSY_TIMEOUT`].
fn patiently<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < BUSY_TIMEOUT => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// A mapped volume that nothing else uses. Dropping it unmaps the volume.
///
/// If this process is killed, the keeper ends with it. The device then stays, and the next run takes it over.
pub(super) struct Device {
    /// `None` once the volume is unmapped.
    mapped: Option<Mapped>,
    node: PathBuf,
    size: u64,
    _keeper: KeeperChild,
}

impl Device {
    /// Maps a volume through the node with this config file.
    pub(super) fn map(volume: &str, config: &Path) -> Result<Self> {
        if let Some(left) = find(volume)? {
            patiently(|| blkrepl_device::claim(&left)).context("it is mapped on this machine, and in use")?;
        }
        let mut command = tool::tied(std::env::current_exe()?);
        command.env("BLKREPL_LOG", "warn").env_remove("NOTIFY_SOCKET");
        let options = [
            format!("--give-up-after={}", PRIMARY_TIMEOUT.as_secs()),
            format!("--config={}", config.display()),
        ];
        let (keeper, said) = KeeperChild::start(command, volume, &options).context("cannot run setpriv")?;
        let deadline = Instant::now() + PRIMARY_TIMEOUT;
        let mut last_words = String::new();
        // Wait for this keeper's own word: a device that has another keeper is not ours.
        loop {
            match said.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Said::Device(_)) => break,
                Ok(Said::Log(text) | Said::Failure(Refusal { text, .. })) => last_words = text,
                Err(_) => bail!("it cannot be mapped: {last_words}"),
            }
        }
        let mapped = patiently(|| {
            let ready = find(volume)?.filter(|it| it.size > 0 && it.node().exists());
            ready.context("it cannot be mapped: its device does not appear")
        })?;
        Ok(Self { node: mapped.node(), size: mapped.size, mapped: Some(mapped), _keeper: keeper })
    }

    pub(super) fn node(&self) -> &Path {
        &self.node
    }

    /// Waits until nothing has the device open or mounted.
    pub(super) fn wait_unused(&self) -> Result<()> {
        blkrepl_device::wait_for_udev();
        let claim = |mapped| patiently(|| blkrepl_device::claim(mapped)).map(drop);
        self.mapped.iter().try_for_each(claim).with_context(|| format!("{} is in use", self.node.display()))
    }

    /// Whether the whole volume holds only zeroes.
    pub(super) fn is_zeroed(&self, interrupt: &Interrupt) -> Result<bool> {
        let unread = || format!("cannot read {}", self.node.display());
        let mut file = File::open(&self.node).with_context(unread)?;
        let zeroes = vec![0; 1 << 20];
        let mut chunk = zeroes.clone();
        let mut seen = 0;
        let mut progress = ProgressLine::default();
        let begun = Instant::now();
        loop {
            ensure!(!interrupt.is_set(), "interrupted; nothing was changed");
            let len = file.read(&mut chunk).with_context(unread)?;
            if len == 0 || chunk[..len] != zeroes[..len] {
                return Ok(seen == self.size);
            }
            seen += len as u64;
            if begun.elapsed() > PROGRESS_DELAY {
                progress.tell(&format!(
                    "the volume exists; searching it for data: {}%",
                    seen * 10 / self.size * 10
                ));
            }
        }
    }

    /// Makes all writes to the device durable.
    pub(super) fn flush(&self) -> Result<()> {
        File::open(&self.node).and_then(|file| file.sync_all()).context("the volume cannot be flushed")
    }

    /// Unmaps the volume, and waits until the device is gone, so that a service can map the volume at once.
    pub(super) fn unmap(mut self) -> Result<()> {
        self.end()
    }

    fn end(&mut self) -> Result<()> {
        let Some(mapped) = self.mapped.take() else { return Ok(()) };
        // Otherwise udev may read the device while it is disconnected, and the kernel logs I/O errors.
        blkrepl_device::wait_for_udev();
        let claim = patiently(|| blkrepl_device::claim(&mapped))?;
        blkrepl_device::end(&mapped)?;
        drop(claim);
        patiently(|| {
            ensure!(find(&mapped.identity.volume)?.is_none(), "{} does not go away", self.node.display());
            Ok(())
        })
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let _the_next_run_takes_it_over = self.end();
    }
}
