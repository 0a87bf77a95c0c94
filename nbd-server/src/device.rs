//! What the keeper of a device says on a negotiated connection, and the NBD of a relayed ublk queue.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use blkrepl_reactor::ublk::{QueueOffer, RelayCodec};
use blkrepl_reactor::{FrontOp, FrontRequest};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::proto::{self, RequestHeader, SIMPLE_REPLY_LEN};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Compact requests, and simple replies.
pub const RELAY: RelayCodec = RelayCodec {
    put_request: |request, out| out.extend_from_slice(&header_of(request).encode()),
    reply_len: SIMPLE_REPLY_LEN,
    parse_reply,
};

fn parse_reply(bytes: &[u8]) -> Option<(u64, bool)> {
    let (error, handle) = proto::decode_simple_reply(bytes.try_into().ok()?).ok()?;
    Some((handle, error.is_none()))
}

/// A request of 4 GiB or more becomes an empty one, which the server refuses.
pub(crate) fn header_of(request: &FrontRequest) -> RequestHeader {
    let flag = |is_set: bool, flag: u16| if is_set { flag } else { 0 };
    RequestHeader {
        flags: flag(request.fua, proto::NBD_CMD_FLAG_FUA)
            | flag(request.no_hole, proto::NBD_CMD_FLAG_NO_HOLE),
        command: match request.op {
            FrontOp::Read => proto::NBD_CMD_READ,
            FrontOp::Write => proto::NBD_CMD_WRITE,
            FrontOp::Flush => proto::NBD_CMD_FLUSH,
            FrontOp::Trim => proto::NBD_CMD_TRIM,
            FrontOp::WriteZeroes => proto::NBD_CMD_WRITE_ZEROES,
            FrontOp::Cache => proto::NBD_CMD_CACHE,
            FrontOp::BlockStatus => proto::NBD_CMD_BLOCK_STATUS,
        },
        handle: request.handle,
        offset: request.offset,
        len: request.len.try_into().unwrap_or(0),
    }
}

/// Sends an offer. A server that takes it has called before it replies.
///
/// # Errors
/// The connection has broken.
pub fn offer_queue(connection: &OwnedFd, offer: QueueOffer) -> io::Result<()> {
    ask(connection, proto::NBD_CMD_BLKREPL_QUEUE, (offer.address, offer.password, offer.index)).map(drop)
}

/// Asks that each write be stable before its reply. False if the server is too old for that.
///
/// # Errors
/// The connection has broken.
pub fn write_through(connection: &OwnedFd) -> io::Result<bool> {
    ask(connection, proto::NBD_CMD_BLKREPL_WRITE_THROUGH, (0, 0, 0))
}

fn ask(connection: &OwnedFd, command: u16, (handle, offset, len): (u64, u64, u32)) -> io::Result<bool> {
    let header = RequestHeader { flags: proto::BLKREPL_COMMAND_FLAGS, command, handle, offset, len };
    let mut reply = [0; SIMPLE_REPLY_LEN];
    set_socket_timeout(connection, Timeout::Recv, Some(REPLY_TIMEOUT))?;
    send(connection, &header.encode(), SendFlags::NOSIGNAL)?;
    let (got, _) = rustix::io::retry_on_intr(|| recv(connection, &mut reply, RecvFlags::WAITALL))?;
    set_socket_timeout(connection, Timeout::Recv, None)?;
    parse_reply(&reply[..got])
        .map(|(_, is_done)| is_done)
        .ok_or_else(|| io::ErrorKind::ConnectionReset.into())
}
