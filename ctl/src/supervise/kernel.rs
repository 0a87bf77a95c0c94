//! The calls of the kernel that need `unsafe`: those of a watchdog (linux/watchdog.h), and a packet socket's address.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// `struct watchdog_info`: options, firmware version, and 32 bytes of name.
type WatchdogInfo = [u32; 10];
const WDIOC_GETSUPPORT: Opcode = opcode::read::<WatchdogInfo>(b'W', 0);
const WDIOC_SETTIMEOUT: Opcode = opcode::read_write::<u32>(b'W', 6);
const WDIOF_MAGICCLOSE: u32 = 0x100;

/// True if the watchdog runs on when the process that has it open dies.
pub(super) fn watchdog_outlives_us(device: &File) -> io::Result<bool> {
    let mut info = WatchdogInfo::default();
    // SAFETY: the opcode writes one `struct watchdog_info`, and `info` has its size and alignment.
    unsafe { ioctl(device, Updater::<WDIOC_GETSUPPORT, _>::new(&mut info)) }?;
    Ok(info[0] & WDIOF_MAGICCLOSE != 0)
}

/// Asks for a time-out, and returns the one that the hardware has taken.
pub(super) fn set_watchdog_timeout(device: &File, mut seconds: u32) -> io::Result<u32> {
    // SAFETY: the opcode reads and writes one `int`.
    unsafe { ioctl(device, Updater::<WDIOC_SETTIMEOUT, _>::new(&mut seconds)) }?;
    Ok(seconds)
}

/// Sends one Ethernet frame from the interface with this index. The kernel adds the header.
pub(super) fn send_frame(interface: i32, to: [u8; 6], ether_type: u16, payload: &[u8]) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::PACKET, SocketType::DGRAM, flags, None)?;
    let address = libc::sockaddr_ll {
        sll_family: AddressFamily::PACKET.as_raw(),
        sll_protocol: ether_type.to_be(),
        sll_ifindex: interface,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [to[0], to[1], to[2], to[3], to[4], to[5], 0, 0],
    };
    let (at, len) = ((&raw const address).cast(), size_of_val(&address) as libc::socklen_t);
    // SAFETY: both pointers are valid for the lengths beside them, and the kernel only reads through them.
    let sent =
        unsafe { libc::sendto(socket.as_raw_fd(), payload.as_ptr().cast(), payload.len(), 0, at, len) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
