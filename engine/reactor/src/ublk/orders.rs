//! What a keeper says to the holder of its queue, over a unix socket. An order is one byte with file descriptors. Its
//! answer is one byte: 0, or an error number. Keeper and holder may be of different releases.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};

use crate::client::QueueOffer;

const CONTROL_LEN: usize = rustix::cmsg_space!(ScmRights(2));
pub(super) const SOCKET_FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);

/// An order. After one that names a route, all unanswered requests take it, and the old connection is shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Order {
    /// Hold a queue. Comes with /dev/ublkcN, and with a socket on which later keepers reach the holder.
    Adopt = b'a',
    /// Listen on the socket that comes with this order, because the file of the last one is lost.
    Listen = b'l',
    /// Serve the requests as those of the connection that has made the offer. Comes with the client's end of it.
    Serve = b's',
    /// Send the requests over the connection that comes with this order.
    Relay = b'r',
    /// Fail all requests for good, because the device is being removed.
    Fail = b'f',
}

impl Order {
    /// Gives the order, and returns the holder's answer.
    ///
    /// # Errors
    /// The holder has ended, or is silent: [`io::ErrorKind::WouldBlock`].
    pub fn give(
        self,
        mut holder: &UnixStream,
        fds: &[BorrowedFd<'_>],
        timeout: Duration,
    ) -> io::Result<io::Result<()>> {
        let mut space = [MaybeUninit::uninit(); CONTROL_LEN];
        let mut answer = [0];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(fds));
        net::sendmsg(holder, &[IoSlice::new(&[self as u8])], &mut control, SendFlags::NOSIGNAL)?;
        holder.set_read_timeout(Some(timeout))?;
        holder.read_exact(&mut answer)?;
        Ok(if answer == [0] { Ok(()) } else { Err(io::Error::from_raw_os_error(answer[0].into())) })
    }

    /// Reads an order from a readable socket. `None` if the keeper has gone, or the order is unknown.
    pub(super) fn take(keeper: &OwnedFd) -> Option<(Self, Vec<OwnedFd>)> {
        let mut space = [MaybeUninit::uninit(); CONTROL_LEN];
        let mut byte = [0];
        let mut fds = Vec::new();
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        net::recvmsg(keeper, &mut [IoSliceMut::new(&mut byte)], &mut control, flags).ok()?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(more) = message {
                fds.extend(more);
            }
        }
        [Self::Adopt, Self::Listen, Self::Serve, Self::Relay, Self::Fail]
            .into_iter()
            .find(|it| [*it as u8] == byte)
            .zip(Some(fds))
    }

    pub(super) fn answer(keeper: &OwnedFd, result: Result<(), Errno>) {
        let byte = result.err().map_or(0, |error| u8::try_from(error.raw_os_error()).unwrap_or(u8::MAX));
        let _may_have_gone = net::send(keeper, &[byte], SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }
}

impl QueueOffer {
    fn name(self) -> String {
        format!("blkrepl-queue/{:016x}", self.address)
    }

    /// Listens while `send` makes the offer and waits for the reply. Returns the primary's call, if it has come.
    ///
    /// # Errors
    /// That of `send`, or the socket cannot be made.
    pub fn make(self, send: impl FnOnce() -> io::Result<()>) -> io::Result<Option<UnixStream>> {
        const CALLERS_MAX: usize = 1024;
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(self.name())?)?;
        listener.set_nonblocking(true).and_then(|()| send())?;
        Ok(listener.incoming().map_while(Result::ok).take(CALLERS_MAX).find(|caller| {
            let mut said = [0; 8];
            net::recv(caller, &mut said, RecvFlags::DONTWAIT).is_ok() && said == self.password.to_be_bytes()
        }))
    }

    /// Calls the keeper, without blocking. Only root gets to hand files to a reactor.
    pub(super) fn call(self) -> Option<OwnedFd> {
        let keeper = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SOCKET_FLAGS, None).ok()?;
        net::connect(&keeper, &SocketAddrUnix::new_abstract_name(self.name().as_bytes()).ok()?).ok()?;
        is_root(&keeper).then_some(())?;
        net::send(&keeper, &self.password.to_be_bytes(), SendFlags::NOSIGNAL).ok().map(|_| keeper)
    }
}

pub(super) fn is_root(socket: &OwnedFd) -> bool {
    peer(socket).is_some_and(|(_, uid)| uid == 0)
}

/// The process and the user at the other end of a unix socket. The process is 0 if it is in another PID namespace,
/// which rustix cannot represent.
pub fn peer(socket: &impl std::os::fd::AsRawFd) -> Option<(u32, u32)> {
    let mut found = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut len = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `found`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut found).cast(),
            &raw mut len,
        )
    };
    (result == 0).then_some((found.pid.cast_unsigned(), found.uid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_caller_with_the_password_gets_orders_and_only_from_root() {
        let offer = QueueOffer { index: 0, address: std::process::id().into(), password: 7 };
        assert!(offer.call().is_none(), "a keeper on another machine");
        for (password, is_taken) in [(8, false), (7, rustix::process::geteuid().is_root())] {
            let mut call = None;
            let send = || {
                call = QueueOffer { password, ..offer }.call();
                Ok(())
            };
            assert_eq!(offer.make(send).unwrap().is_some(), is_taken);
        }
    }
}
