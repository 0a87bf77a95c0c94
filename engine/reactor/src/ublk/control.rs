//! The commands of /dev/ublk-control (`linux/ublk_cmd.h`). They block, so no reactor calls them; each has a timeout.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use io_uring::opcode::UringCmd80;
use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, squeue};

use super::{DEPTH, REQUEST_LEN_MAX, SECTOR_SHIFT, opcode};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Longest trim, or request for zeroes.
const ZEROES_LEN_MAX: u32 = 1 << 30;

const GET_DEV_INFO: u32 = 0x02;
const ADD_DEV: u32 = 0x04;
const START_DEV: u32 = 0x06;
const STOP_DEV: u32 = 0x07;
const SET_PARAMS: u32 = 0x08;
const START_USER_RECOVERY: u32 = 0x10;
const END_USER_RECOVERY: u32 = 0x11;
const DEL_DEV_ASYNC: u32 = 0x14;
const UPDATE_SIZE: u32 = 0x15;

const F_USER_RECOVERY: u64 = 1 << 3;
const F_USER_RECOVERY_REISSUE: u64 = 1 << 4;
const F_USER_COPY: u64 = 1 << 7;
const F_UPDATE_SIZE: u64 = 1 << 10;

const ATTR_READ_ONLY: u32 = 1;
const ATTR_CACHE_WITH_FUA: u32 = 1 << 2 | 1 << 3;
const TYPES_BASIC_AND_DISCARD: u32 = 3;

/// A `ublksrv_ctrl_dev_info`, or the first two parts of a `ublk_params`.
type Argument = [u8; 64];

/// What a new device is like.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names say it")]
pub struct DeviceShape {
    pub size: u64,
    pub block_size: u32,
    pub is_read_only: bool,
    pub has_write_cache: bool,
    pub trims: bool,
}

/// Whether a device has a disk and a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceState {
    /// It has no disk yet, or none any more.
    Dead,
    /// Requests reach its holder.
    Live,
    /// Requests wait in the kernel for a new holder.
    Quiesced,
}

/// What the kernel knows of a device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceInfo {
    /// N in /dev/ublkbN.
    pub index: u32,
    /// Whether it is served.
    pub state: DeviceState,
    /// The number that its maker has given it.
    pub mark: u64,
    /// The kernel can change its size.
    pub can_grow: bool,
}

/// A struct of the kernel, from its fields with their offsets.
fn encode<const N: usize>(fields: &[(usize, &[u8])]) -> [u8; N] {
    let mut bytes = [0; N];
    fields.iter().for_each(|(at, field)| bytes[*at..][..field.len()].copy_from_slice(field));
    bytes
}

fn field<const N: usize>(bytes: &Argument, at: usize) -> [u8; N] {
    std::array::from_fn(|step| bytes[at + step])
}

impl DeviceInfo {
    fn decode(bytes: &Argument) -> Self {
        Self {
            state: match u16::from_ne_bytes(field(bytes, 4)) {
                0 => DeviceState::Dead,
                1 => DeviceState::Live,
                _ => DeviceState::Quiesced,
            },
            index: u32::from_ne_bytes(field(bytes, 12)),
            can_grow: u64::from_ne_bytes(field(bytes, 24)) & F_UPDATE_SIZE != 0,
            mark: u64::from_ne_bytes(field(bytes, 32)),
        }
    }
}

/// The driver. Each method fails with the kernel's error, or with [`io::ErrorKind::TimedOut`].
pub struct Control {
    file: File,
    ring: IoUring<squeue::Entry128, cqueue::Entry>,
    submitted: u64,
    /// Results that have come while another one was awaited.
    results: Vec<(u64, i32)>,
}

#[allow(clippy::missing_errors_doc, reason = "the same for all")]
impl Control {
    /// Needs root, and the module `ublk_drv`.
    pub fn open() -> io::Result<Self> {
        let file = File::options().read(true).write(true).open("/dev/ublk-control")?;
        Ok(Self { file, ring: IoUring::builder().dontfork().build(4)?, submitted: 0, results: Vec::new() })
    }

    /// Makes a device without a disk, with the given or a free index.
    pub fn add(&mut self, index: Option<u32>, mark: u64) -> io::Result<DeviceInfo> {
        let index = index.unwrap_or(u32::MAX);
        let queues = 1_u16;
        let flags = F_USER_RECOVERY | F_USER_RECOVERY_REISSUE | F_USER_COPY | F_UPDATE_SIZE;
        let info = encode(&[
            (0, &queues.to_ne_bytes()),
            (2, &DEPTH.to_ne_bytes()),
            (8, &REQUEST_LEN_MAX.to_ne_bytes()),
            (12, &index.to_ne_bytes()),
            (24, &flags.to_ne_bytes()),
            (32, &mark.to_ne_bytes()),
        ]);
        self.exchange(ADD_DEV, index, info).map(|info| DeviceInfo::decode(&info))
    }

    /// Gives a device its disk. A thread of this process must hold the queue.
    pub fn start(&mut self, index: u32, shape: DeviceShape) -> io::Result<()> {
        let when = |holds: bool, value: u32| if holds { value } else { 0 };
        let attributes =
            when(shape.is_read_only, ATTR_READ_ONLY) | when(shape.has_write_cache, ATTR_CACHE_WITH_FUA);
        let zeroes_max = ZEROES_LEN_MAX >> SECTOR_SHIFT;
        let trim_granularity = 4096_u32;
        let trim_segments = 1_u16;
        let parameters = encode(&[
            (0, &(size_of::<Argument>() as u32).to_ne_bytes()),
            (4, &TYPES_BASIC_AND_DISCARD.to_ne_bytes()),
            (8, &attributes.to_ne_bytes()),
            // The logical, physical, best and smallest size of a request.
            (12, &[shape.block_size.ilog2() as u8; 4]),
            (16, &(REQUEST_LEN_MAX >> SECTOR_SHIFT).to_ne_bytes()),
            (24, &(shape.size >> SECTOR_SHIFT).to_ne_bytes()),
            (44, &trim_granularity.to_ne_bytes()),
            (48, &when(shape.trims, zeroes_max).to_ne_bytes()),
            (52, &zeroes_max.to_ne_bytes()),
            (56, &trim_segments.to_ne_bytes()),
        ]);
        self.exchange(SET_PARAMS, index, parameters)?;
        self.run(START_DEV, index, std::process::id().into(), TIMEOUT)
    }

    /// Also answers for a removed device, as long as something has it open.
    pub fn info(&mut self, index: u32) -> io::Result<DeviceInfo> {
        self.exchange(GET_DEV_INFO, index, [0; _]).map(|info| DeviceInfo::decode(&info))
    }

    /// Gets a device ready for a new holder. Busy until the kernel has cleaned up after the last one.
    pub fn start_recovery(&mut self, index: u32) -> io::Result<()> {
        match self.run(START_USER_RECOVERY, index, 0, TIMEOUT) {
            // Linux 6.12 says so if an earlier keeper has got this far.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            result => result,
        }
    }

    /// Lets requests go on as soon as `adopt` has given the queue a holder. `opener` has opened /dev/ublkcN.
    ///
    /// The command waits in the kernel before `adopt` runs. If it came after the death of the new holder, Linux 6.12
    /// would take the device for served, and refuse every further recovery.
    pub fn end_recovery(
        &mut self,
        index: u32,
        opener: u32,
        adopt: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let id = self.submit(END_USER_RECOVERY, index, opener.into(), None)?;
        // The kernel's workers take commands in their order.
        let ended = self.info(index).and_then(|_| adopt()).and_then(|()| self.wait(id, TIMEOUT));
        if ended.is_err() {
            let _has_ended =
                self.ring.submitter().register_sync_cancel(Some(TIMEOUT.into()), CancelBuilder::any());
        }
        ended
    }

    /// Needs [`DeviceInfo::can_grow`].
    pub fn resize(&mut self, index: u32, size: u64) -> io::Result<()> {
        self.run(UPDATE_SIZE, index, size >> SECTOR_SHIFT, TIMEOUT)
    }

    /// Takes the disk away, once the holder has answered its requests or has ended.
    pub fn stop(&mut self, index: u32, timeout: Duration) -> io::Result<()> {
        self.run(STOP_DEV, index, 0, timeout)
    }

    /// Stop the device first: while this command waits, no other device can be made or removed.
    pub fn remove(&mut self, index: u32) -> io::Result<()> {
        self.run(DEL_DEV_ASYNC, index, 0, TIMEOUT)
    }

    fn run(&mut self, command: u32, index: u32, data: u64, timeout: Duration) -> io::Result<()> {
        self.submit(command, index, data, None).and_then(|id| self.wait(id, timeout))
    }

    fn exchange(&mut self, command: u32, index: u32, argument: Argument) -> io::Result<Argument> {
        let lent = Box::into_raw(Box::new(argument));
        let result = self.submit(command, index, 0, Some(lent)).and_then(|id| self.result_of(id, TIMEOUT))?;
        // SAFETY: the command has completed. Otherwise the memory is leaked above.
        let argument = unsafe { Box::from_raw(lent) };
        result.map(|()| *argument)
    }

    fn submit(
        &mut self,
        command: u32,
        index: u32,
        data: u64,
        argument: Option<*mut Argument>,
    ) -> io::Result<u64> {
        let (len, address) = argument.map_or((0, 0), |at| (size_of::<Argument>() as u16, at as u64));
        let no_queue = u16::MAX;
        let header = encode(&[
            (0, &index.to_ne_bytes()),
            (4, &no_queue.to_ne_bytes()),
            (6, &len.to_ne_bytes()),
            (8, &address.to_ne_bytes()),
            (16, &data.to_ne_bytes()),
        ]);
        self.submitted += 1;
        let entry = UringCmd80::new(Fd(self.file.as_raw_fd()), opcode(command, 32)).cmd(header).build();
        // With this flag, the kernel copies the entry at once.
        let entry = entry.flags(squeue::Flags::ASYNC).user_data(self.submitted);
        // SAFETY: the entry points at `argument` at most, which `exchange` keeps until the completion.
        unsafe { self.ring.submission().push(&entry) }.map_err(io::Error::other)?;
        self.ring.submit().map(|_| self.submitted)
    }

    fn wait(&mut self, id: u64, timeout: Duration) -> io::Result<()> {
        self.result_of(id, timeout)?
    }

    /// The outer error says that the command has not completed.
    fn result_of(&mut self, id: u64, timeout: Duration) -> io::Result<io::Result<()>> {
        let end = Instant::now() + timeout;
        loop {
            self.results.extend(self.ring.completion().map(|entry| (entry.user_data(), entry.result())));
            if let Some(at) = self.results.iter().position(|(of, _)| *of == id) {
                let (_, result) = self.results.swap_remove(at);
                return Ok(if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(()) });
            }
            let left =
                Timespec::from(end.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?);
            match self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&left)) {
                Err(error) if !matches!(error.raw_os_error(), Some(libc::ETIME | libc::EINTR)) => {
                    return Err(error);
                }
                _ => {}
            }
        }
    }
}
