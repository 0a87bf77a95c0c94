//! TCP keepalive settings, by which the kernel detects that a client's machine is gone.
//!
//! A machine that loses power, or its network, does not close its connections. Without these socket options, such a
//! connection would stay open forever if the server waits for a request, and for about 15 minutes if the server has
//! replies to send. With these options the kernel ends the connection within [`GONE_AFTER`] in both cases, which frees
//! the connection's resources.
//!
//! Never does: timing out a live client, whose kernel answers probes whatever the program does. The exception is a
//! client that leaves its receive window full for [`GONE_AFTER`] while replies wait.

use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;

/// Idle time before the kernel sends the first keepalive probe (`TCP_KEEPIDLE`).
pub const PROBE_IDLE: Duration = Duration::from_secs(30);
/// Time between two keepalive probes (`TCP_KEEPINTVL`).
pub const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of unanswered keepalive probes after which the kernel ends the connection (`TCP_KEEPCNT`).
pub const PROBES: u32 = 3;
/// How long sent data may stay unacknowledged before the kernel ends the connection (`TCP_USER_TIMEOUT`).
pub const GONE_AFTER: Duration = Duration::from_secs(60);

// The two limits must agree: with TCP_USER_TIMEOUT set, the kernel uses it instead of the number of probes.
const _: () =
    assert!(PROBE_IDLE.as_secs() + PROBE_INTERVAL.as_secs() * PROBES as u64 == GONE_AFTER.as_secs());

/// The TCP keepalive and timeout settings by which the kernel declares the other end of a connection dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeepaliveTimeouts {
    /// Idle time before the first keepalive probe.
    pub probe_idle: Duration,
    /// Time between two keepalive probes.
    pub probe_interval: Duration,
    /// The number of unanswered keepalive probes after which the kernel ends the connection.
    pub probes: u32,
    /// How long sent data may stay unacknowledged before the kernel ends the connection. At most 24 days, because
    /// `TCP_USER_TIMEOUT` is an `int` of milliseconds.
    pub gone_after: Duration,
}

/// The settings that the NBD server uses for its client connections.
pub const CLIENTS: KeepaliveTimeouts = KeepaliveTimeouts {
    probe_idle: PROBE_IDLE,
    probe_interval: PROBE_INTERVAL,
    probes: PROBES,
    gone_after: GONE_AFTER,
};

/// Enables keepalive on a connected TCP socket, with the given timeouts.
///
/// # Errors
/// The kernel refuses an option: the socket is not a TCP socket, or a value is out of range.
pub fn watch<S: AsFd>(socket: S, timeouts: KeepaliveTimeouts) -> rustix::io::Result<()> {
    let socket = socket.as_fd();
    sockopt::set_tcp_keepidle(socket, timeouts.probe_idle)?;
    sockopt::set_tcp_keepintvl(socket, timeouts.probe_interval)?;
    sockopt::set_tcp_keepcnt(socket, timeouts.probes)?;
    sockopt::set_tcp_user_timeout(socket, timeouts.gone_after.as_millis() as u32)?;
    sockopt::set_socket_keepalive(socket, true)
}
