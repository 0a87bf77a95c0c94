//! The keeper's part of a ublk device. The keeper may be killed between any two steps.
//!
//! No thread of the keeper may wait for a request of its own device. It could not be killed, and the queue would stay
//! with a process that no longer serves it.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use blkrepl_host::ublk::stamp;
use blkrepl_host::{child, tool};
use blkrepl_nbd::device::RELAY;
use blkrepl_nbd::proto::{NBD_FLAG_READ_ONLY, NBD_FLAG_SEND_FLUSH, NBD_FLAG_SEND_TRIM};
use blkrepl_reactor::ublk::{Control, DeviceShape, DeviceState, HolderThread, Order};
use rustix::event::{PollFd, PollFlags, poll};

use super::holder::Holder;
use crate::device::{DeviceId, DeviceIdentity};
use crate::entry::{Entry, mark_of};
use crate::front_end::{self, DeviceParameters, FrontEnd, RequestCounters, shut_down};
use crate::record::{self, RUN_DIR, Route};
use crate::stray;

/// How long the kernel may take to clean up after a holder, and how often it is asked.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_INTERVAL: Duration = Duration::from_millis(2);
/// The work that Linux 6.12 has left when it shows a device as quiesced takes microseconds.
const QUIESCE_MARGIN: Duration = Duration::from_millis(25);
const TUNE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a holder dies with all tags, Linux 6.12 notices that only after `io_timeout`. The replicas' disks have schedulers
/// of their own. The kernel does not read the partition table of this device.
const TUNE: &str = r#"cd "/sys/block/$0/queue" && echo 500 >io_timeout && echo none >scheduler
    failed=$?
    partx --add "/dev/$0"
    [ $failed = 0 ] && : >"$1/tuned""#;

/// A connection that is the queue's route.
struct Served {
    connection: OwnedFd,
    route: Route,
}

pub(crate) struct UblkDevice {
    control: Control,
    pub id: DeviceId,
    entry: Entry,
    /// Tells this device from a later one with its index.
    stamp: String,
    identity: DeviceIdentity,
    can_grow: bool,
    /// No node is offered the queue.
    only_relays: bool,
    thread: Option<HolderThread>,
    /// The last one. The connection to it outlasts its route, and the file of its socket.
    holder: Option<Holder>,
    served: Option<Served>,
}

impl UblkDevice {
    /// Makes a device, whose requests wait for [`FrontEnd::replace`].
    pub(crate) fn create(
        mut control: Control,
        index: Option<u32>,
        parameters: &DeviceParameters,
        only_relays: bool,
    ) -> Result<Self> {
        let DeviceParameters { ref identity, size, block_size, flags, .. } = *parameters;
        let info =
            control.add(index, mark_of(&identity.volume)).map_err(|error| match (index, error.kind()) {
                (Some(index), io::ErrorKind::AlreadyExists) => {
                    anyhow!(
                        "/dev/ublkb{index} is in use; name another device, or leave it out to get a free one"
                    )
                }
                (_, io::ErrorKind::PermissionDenied) => {
                    anyhow!(
                        "the kernel makes no further device; as root, raise ublks_max of the module ublk_drv"
                    )
                }
                _ => anyhow!("the kernel cannot create a ublk device: {error}; see `dmesg`"),
            })?;
        let [is_read_only, has_write_cache, trims] =
            [NBD_FLAG_READ_ONLY, NBD_FLAG_SEND_FLUSH, NBD_FLAG_SEND_TRIM].map(|flag| flags & flag != 0);
        let start = || {
            stray::set_aside(&DeviceId::ublk(info.index).node())?;
            Entry::of(info.index).create(&identity.to_string(), info.mark)?;
            let mut device = Self::take_over(control, info.index, identity.clone(), only_relays)?;
            let holder = device.start_thread()?;
            let (file, listener) = device.open_queue()?;
            holder.order(Order::Adopt, &[file.as_fd(), listener.as_fd()])??;
            device
                .control
                .start(info.index, DeviceShape { size, block_size, is_read_only, has_write_cache, trims })?;
            io::Result::Ok(device)
        };
        let started = start().inspect_err(|_| drop(super::remove_unknown(&identity.volume, true)));
        started.with_context(|| format!("cannot start /dev/ublkb{}", info.index))
    }

    pub(crate) fn take_over(
        mut control: Control,
        index: u32,
        identity: DeviceIdentity,
        only_relays: bool,
    ) -> io::Result<Self> {
        let id = DeviceId::ublk(index);
        let entry = Entry::of(index);
        let can_grow = control.info(index)?.can_grow;
        let stamp = stamp(index)?;
        entry.save_command();
        Ok(Self {
            control,
            id,
            entry,
            stamp,
            identity,
            can_grow,
            only_relays,
            thread: None,
            holder: None,
            served: None,
        })
    }

    fn start_thread(&mut self) -> io::Result<Holder> {
        let (thread, orders) = HolderThread::start(self.id.index, RELAY)?;
        self.thread = Some(thread);
        Ok(Holder(orders))
    }

    /// What a new holder needs.
    fn open_queue(&self) -> io::Result<(File, UnixListener)> {
        let file = File::options().read(true).write(true).open(format!("/dev/ublkc{}", self.id.index))?;
        // While the file is open, the index cannot pass to another device.
        self.is_there()?.then_some(()).ok_or(io::ErrorKind::NotFound)?;
        self.remake_files();
        let _may_be_the_first = fs::remove_file(self.entry.socket());
        Ok((file, UnixListener::bind(self.entry.socket())?))
    }

    /// Replaces a lost socket, if `holder` has the queue.
    fn remake_socket(&self, holder: &Holder) {
        let path = self.entry.socket();
        if !path.exists()
            && let Ok(listener) = UnixListener::bind(&path)
            && !matches!(holder.order(Order::Listen, &[listener.as_fd()]), Ok(Ok(())))
        {
            let _is_lost_again = fs::remove_file(path);
        }
    }

    /// Linux 6.12 quiesces a device under a lock, and only then cancels the old holder's commands. A recovery that has
    /// waited for that lock clears these commands meanwhile, and the kernel oopses. Reading the state takes no lock.
    /// `margin` is the time still to wait after the device is quiesced.
    fn start_recovery(&mut self, margin: &mut Duration) -> io::Result<()> {
        if self.control.info(self.id.index)?.state == DeviceState::Live {
            *margin = QUIESCE_MARGIN;
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        std::thread::sleep(std::mem::take(margin));
        self.control.start_recovery(self.id.index)
    }

    /// Gives the queue to `holder`, after the end of the last one.
    fn recover(&mut self, holder: &Holder) -> io::Result<()> {
        let index = self.id.index;
        let begun = Instant::now();
        let mut margin = QUIESCE_MARGIN;
        let (file, listener) = loop {
            match self.start_recovery(&mut margin).and_then(|()| self.open_queue()) {
                Err(error) if error.kind() != io::ErrorKind::ResourceBusy => return Err(error),
                Err(_) if begun.elapsed() < RELEASE_TIMEOUT && self.is_there()? => {
                    std::thread::sleep(RELEASE_INTERVAL.max(begun.elapsed() / 10))
                }
                Err(_) if !self.entry.socket().exists() => {
                    return Err(io::Error::other(format!(
                        "{} is lost; restart this machine's node, which has the device's requests",
                        self.entry.socket().display()
                    )));
                }
                Err(_) => {
                    return Err(io::Error::other(
                        "the process that served the device before has not ended yet",
                    ));
                }
                Ok(opened) => break opened,
            }
        };
        self.control.end_recovery(index, std::process::id(), || {
            holder
                .order(Order::Adopt, &[file.as_fd(), listener.as_fd()])?
                .inspect_err(|_| self.only_relays = true)
        })
    }

    fn connect(&mut self, connection: &OwnedFd) -> io::Result<(Holder, Route)> {
        let index = self.id.index;
        let fds = [connection.as_fd()];
        let primary = if self.only_relays { None } else { Holder::behind(connection, index)? };
        if let Some(primary) = primary {
            self.thread = None;
            self.remake_socket(&primary);
            if Holder::of(index).is_none() {
                self.recover(&primary)?;
            }
            // It refuses if another reactor has the queue.
            if primary.order(Order::Serve, &fds)?.is_ok() {
                return Ok((primary, Route::Direct));
            }
        }
        let holder = match Holder::of(index) {
            Some(holder) => holder,
            None => self.start_thread().and_then(|holder| self.recover(&holder).map(|()| holder))?,
        };
        holder.order(Order::Relay, &fds)??;
        Ok((holder, if self.thread.is_some() { Route::Keeper } else { Route::Node }))
    }

    /// Does what an earlier keeper may not have lived to do.
    fn finish(&mut self, holder: &Holder) -> io::Result<()> {
        if self.control.info(self.id.index)?.state == DeviceState::Quiesced {
            match self.control.end_recovery(self.id.index, std::process::id(), || Ok(())) {
                // A newer kernel takes this command only from the keeper that has begun the recovery.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    return Err(holder.kill("has got it from a dying keeper"));
                }
                result => result?,
            }
        }
        if self.entry.read("tuned").is_err() {
            let mut tune = tool::apart("sh");
            tune.args(["-c", TUNE, &self.id.to_string()])
                .arg(&self.entry.dir)
                .stdout(std::process::Stdio::null())
                .stderr(std::process::Stdio::null());
            let ended = child::run(&mut tune, child::OnGivingUp::Leave, |age| {
                child::check_timeout("sh", age, TUNE_TIMEOUT)
            });
            if ended.is_ok_and(|status| !status.success()) {
                tracing::warn!(
                    "/sys/block/{}/queue is not set up, so a failover may take 30 s. Is /sys read-only?",
                    self.id
                );
            }
        }
        Ok(())
    }
}

impl FrontEnd for UblkDevice {
    fn identity(&self) -> &DeviceIdentity {
        &self.identity
    }

    fn is_there(&self) -> io::Result<bool> {
        let exists = match stamp(self.id.index) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            now => now? == self.stamp,
        };
        Ok(exists && !record::has_ended(RUN_DIR.as_ref(), &self.identity))
    }

    fn remake_files(&self) {
        let DeviceIdentity { volume, .. } = &self.identity;
        if self.entry.identity().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            && stamp(self.id.index).is_ok_and(|now| now == self.stamp)
            && self.entry.create(&self.identity.to_string(), mark_of(volume)).is_ok()
        {
            tracing::warn!("{} was lost, and is made again", self.entry.dir.display());
            self.entry.save_command();
        }
        self.holder.iter().for_each(|holder| self.remake_socket(holder));
    }

    fn progress(&self) -> Option<RequestCounters> {
        front_end::progress(self.id)
    }

    fn size(&self) -> Option<(u64, u32)> {
        front_end::size(self.id)
    }

    fn can_grow(&self) -> bool {
        self.can_grow
    }

    fn route(&self) -> Option<Route> {
        self.served.as_ref().map(|served| served.route)
    }

    fn replace(&mut self, resize: Option<(u64, u32)>, connection: &OwnedFd) -> io::Result<()> {
        let inode = |socket| rustix::fs::fstat(socket).map(|it| it.st_ino);
        if self.served.as_ref().is_some_and(|served| inode(&served.connection) == inode(connection)) {
            return self.wait_dead(Duration::ZERO).map(drop);
        }
        self.served.take().inspect(|old| shut_down(&old.connection));
        let mut steps = || {
            let (holder, route) = self.connect(connection)?;
            self.finish(&holder)?;
            self.holder = Some(holder);
            self.served = Some(Served { connection: connection.try_clone()?, route });
            resize.map_or(Ok(()), |(size, _)| self.control.resize(self.id.index, size))
        };
        // A late holder must not use the connection.
        steps().inspect_err(|_| shut_down(connection))
    }

    fn wait_dead(&mut self, timeout: Duration) -> io::Result<bool> {
        let (Some(Served { connection, .. }), Some(holder)) = (&self.served, &self.holder) else {
            return Ok(true);
        };
        let mut ends = [PollFd::new(connection, PollFlags::RDHUP), PollFd::new(&holder.0, PollFlags::RDHUP)];
        let is_dead = poll(&mut ends, timeout.try_into().ok().as_ref()).is_ok_and(|ended| ended > 0);
        if is_dead {
            shut_down(connection);
        }
        Ok(is_dead)
    }
}
