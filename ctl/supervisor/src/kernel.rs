//! The system calls that need `unsafe`: the ioctls of the watchdog (linux/watchdog.h) and of a freeze (linux/fs.h),
//! and the calls on a packet socket.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// `struct watchdog_info`: options, firmware version, and 32 bytes of name.
type WatchdogInfo = [u32; 10];
const WDIOC_GETSUPPORT: Opcode = opcode::read::<WatchdogInfo>(b'W', 0);
const WDIOC_SETTIMEOUT: Opcode = opcode::read_write::<u32>(b'W', 6);
const FIFREEZE: Opcode = opcode::read_write::<i32>(b'X', 119);
const FITHAW: Opcode = opcode::read_write::<i32>(b'X', 120);
const WDIOF_MAGICCLOSE: u32 = 0x100;
const WDIOF_ALARMONLY: u32 = 0x400;

/// Checks the `WDIOF_*` options that the watchdog's driver reports. Returns why the watchdog cannot fence the machine,
/// or `None` if it can.
pub(super) fn watchdog_flaw(device: &File) -> io::Result<Option<&'static str>> {
    let mut info = WatchdogInfo::default();
    // SAFETY: the opcode writes one `struct watchdog_info`, and `info` has its size and alignment.
    unsafe { ioctl(device, Updater::<WDIOC_GETSUPPORT, _>::new(&mut info)) }?;
    // ipmi_watchdog supports magic close too, but its driver claims no options at all.
    let is_ipmi = info[2].to_ne_bytes() == *b"IPMI" && info[3] == 0;
    if info[0] & WDIOF_ALARMONLY != 0 {
        return Ok(Some("it only raises an alarm, and never resets the machine"));
    }
    Ok((info[0] & WDIOF_MAGICCLOSE == 0 && !is_ipmi).then_some("it stops when its process dies"))
}

/// Sets the watchdog's timeout, and returns the value that the driver has actually chosen, in seconds.
pub(super) fn set_watchdog_timeout(device: &File, mut seconds: u32) -> io::Result<u32> {
    // SAFETY: the opcode reads and writes one `int`.
    unsafe { ioctl(device, Updater::<WDIOC_SETTIMEOUT, _>::new(&mut seconds)) }?;
    Ok(seconds)
}

/// Writes out the file system of `file`, and blocks all changes to it until [`thaw`], even if this process ends.
pub(super) fn freeze(file: &File) -> io::Result<()> {
    // SAFETY: the opcode is declared with one `int`, and ignores it.
    Ok(unsafe { ioctl(file, Updater::<FIFREEZE, _>::new(&mut 0i32)) }?)
}

/// Ends a [`freeze`]. Fails if the file system is not frozen.
pub(super) fn thaw(file: &File) -> io::Result<()> {
    // SAFETY: the opcode is declared with one `int`, and ignores it.
    Ok(unsafe { ioctl(file, Updater::<FITHAW, _>::new(&mut 0i32)) }?)
}

/// An `AF_PACKET` socket for the frames of one EtherType on one interface. The kernel adds and removes the Ethernet
/// headers.
pub(super) struct PacketSocket {
    socket: OwnedFd,
    address: libc::sockaddr_ll,
}

const ADDRESS_LEN: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

impl PacketSocket {
    pub(super) fn open(interface: i32, ether_type: u16) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::DGRAM, flags, None)?;
        let address = libc::sockaddr_ll {
            sll_family: AddressFamily::PACKET.as_raw(),
            sll_protocol: ether_type.to_be(),
            sll_ifindex: interface,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0; 8],
        };
        // SAFETY: the pointer is valid for the length beside it, and the kernel only reads through it.
        let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), ADDRESS_LEN) };
        if bound < 0 { Err(io::Error::last_os_error()) } else { Ok(Self { socket, address }) }
    }

    pub(super) fn send(&self, to: [u8; 6], payload: &[u8]) -> io::Result<()> {
        let mut address = self.address;
        address.sll_addr[..6].copy_from_slice(&to);
        let fd = self.socket.as_raw_fd();
        let at = (&raw const address).cast();
        // SAFETY: both pointers are valid for the lengths beside them, and the kernel only reads through them.
        let sent = unsafe { libc::sendto(fd, payload.as_ptr().cast(), payload.len(), 0, at, ADDRESS_LEN) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// The sender and the beginning of the next frame, if one comes before `end`.
    pub(super) fn receive(&self, end: Instant) -> io::Result<Option<([u8; 6], Vec<u8>)>> {
        let Some(left) = end.checked_duration_since(Instant::now()) else { return Ok(None) };
        let left = Timespec::try_from(left).map_err(io::Error::other)?;
        let ready = retry_on_intr(|| poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], Some(&left)))?;
        if ready == 0 {
            return Ok(None);
        }
        let mut bytes = [0u8; 128];
        let mut from = self.address;
        let mut from_len = ADDRESS_LEN;
        let fd = self.socket.as_raw_fd();
        let at = (&raw mut from).cast();
        // SAFETY: both pointers are valid for writes of the lengths beside them, and any bytes form a valid
        // `sockaddr_ll`.
        let got =
            unsafe { libc::recvfrom(fd, bytes.as_mut_ptr().cast(), bytes.len(), 0, at, &raw mut from_len) };
        let got = usize::try_from(got).map_err(|_| io::Error::last_os_error())?;
        let [a, b, c, d, e, f, ..] = from.sll_addr;
        Ok(Some(([a, b, c, d, e, f], bytes[..got].to_vec())))
    }
}
