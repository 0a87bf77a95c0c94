//! Fairness between client connections: how much one connection may use while others compete with it.
//!
//! Connections compete for the volume's *client bytes* (memory for client requests), and for the time of its reactor
//! and its disk. The rules are:
//!
//! - When several connections are busy, each has a smaller window of requests, so that a request waits behind at most
//!   one window of each other connection.
//! - A connection that holds client bytes may take more only if that leaves at least as many free as it then holds. So
//!   a single connection gets at most half, and the rest stays free for others.
//! - A small request of a connection that holds no client bytes is always admitted.
//! - Read-only clients leave a reserve for the client that writes, however many connections they open.
//!
//! Pure functions, without state or I/O.

use crate::buffers::BUFFER_BYTES_MAX;

/// Limit on the client bytes (memory for requests) of one read-only client, over all its connections.
const READER_BYTES_MAX: u64 = BUFFER_BYTES_MAX * 3 / 8;
/// Most client bytes of all read-only clients together.
const READERS_BYTES_MAX: u64 = BUFFER_BYTES_MAX * 5 / 8;

/// Most requests of one connection whose reply has not been sent yet. At this limit the connection is not read.
pub(super) const REQUESTS_MAX: u32 = 256;
/// The limit instead of [`REQUESTS_MAX`] while another connection has unanswered requests. Enough to keep a disk busy.
pub(super) const REQUESTS_SHARED_MAX: u32 = 64;

/// A request of up to this many bytes is admitted at once if its connection holds no client bytes, regardless of how
/// many bytes the other connections hold. Greedy connections therefore cannot block a client that sends one small
/// request at a time. The volume's limit is exceeded by at most this much per connection, 64 MiB in all.
pub(super) const FIRST_LEN_MAX: u64 = 64 << 10;

/// Most unanswered requests per connection, when `busy` connections have unanswered requests.
pub(super) fn window(busy: usize) -> u32 {
    if busy > 1 { REQUESTS_SHARED_MAX } else { REQUESTS_MAX }
}

/// True if a connection that holds `held` client bytes stays within its share when it takes `len` more of the `free`
/// bytes: at least as many bytes must remain free as it then holds. Always true for a connection that holds none.
pub(super) fn within_share(held: u64, len: u64, free: u64) -> bool {
    // Neither sum can overflow: each number is at most the volume's bound, or one request's length.
    held == 0 || held + len + len <= free
}

/// Whether a read-only client may take `len` more client bytes. The client holds `own` bytes, and all read-only clients
/// together hold `all` bytes.
pub(super) fn reader_may_take(own: u64, all: u64, len: u64) -> bool {
    own + len <= READER_BYTES_MAX && all + len <= READERS_BYTES_MAX
}

/// True if a request of `len` bytes is small and its connection holds no buffer memory (`held` is 0). Such a request is
/// admitted even beyond the volume's limit on buffer memory.
pub(super) fn is_first_and_small(held: u64, len: u64) -> bool {
    held == 0 && len <= FIRST_LEN_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The bytes that each connection ends up with, when all take turns in reserving `len` bytes until none may take
    /// more.
    fn shares(connections: usize, len: u64, mut free: u64) -> Vec<u64> {
        let mut held = vec![0; connections];
        loop {
            let before = free;
            for held in &mut held {
                if len <= free && within_share(*held, len, free) {
                    *held += len;
                    free -= len;
                }
            }
            if free == before {
                return held;
            }
        }
    }

    #[test]
    fn one_alone_has_half_and_each_more_leaves_as_much_as_it_has() {
        assert_eq!(shares(1, MIB, 256 * MIB), [128 * MIB]);
        for connections in 2..20 {
            let held = shares(connections, MIB / 16, 256 * MIB);
            let left = 256 * MIB - held.iter().sum::<u64>();
            assert!(held.iter().all(|held| *held <= left), "{held:?} of {left}");
            assert!(left <= 2 * 256 * MIB / connections as u64, "nothing is kept for nobody: {left}");
        }
    }

    #[test]
    fn what_is_left_takes_one_more_request_of_a_connection_that_has_nothing() {
        let free = 256 * MIB - shares(6, 32 * MIB, 256 * MIB).iter().sum::<u64>();
        assert!(free >= 32 * MIB, "{free}");
    }

    #[test]
    fn a_window_is_whole_for_one_alone() {
        assert_eq!((window(0), window(1), window(2), window(1000)), (256, 256, 64, 64));
    }
}
