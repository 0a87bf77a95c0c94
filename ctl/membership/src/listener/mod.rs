//! Accepts connections on the node's sockets, and limits the number of connections that are not yet authenticated.

pub mod activation;
pub mod bind;

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use blkrepl_host::log::Throttle;
use blkrepl_host::task::JoinSet;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

/// Limit of concurrent handshakes on one port. Further connections wait in the listen queue.
pub(crate) const HANDSHAKES_MAX: usize = 64;
/// How long a handshake may take while [`HANDSHAKES_MAX`] is reached, so that unknown peers that connect and send
/// nothing do not lock the nodes out.
const CROWDED_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause after a failed accept. The usual cause, a lack of descriptors, lasts a while.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Shortest time between two log lines about failed accepts on one socket.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Accepts on one socket and retries after errors. Each server decides itself which connection to drop for a new one.
pub struct Acceptor {
    /// What is accepted, as the log names it after "cannot accept".
    what: &'static str,
    log: Throttle,
}

impl Acceptor {
    /// `what` names the connections in the log.
    pub fn new(what: &'static str) -> Self {
        Self { what, log: Throttle::new(LOG_INTERVAL) }
    }

    /// Repeats `accept` until it gives a connection. No connection is lost if the future is dropped.
    pub async fn next<T, F: Future<Output = io::Result<T>>>(&mut self, accept: impl Fn() -> F) -> T {
        loop {
            match accept().await {
                Ok(connection) => return connection,
                Err(error) if self.log.allows() => tracing::warn!("cannot accept {}: {error}", self.what),
                Err(_) => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Waits for the first byte of a connection. True if it ends without one, as a probe of a path does.
pub async fn is_probe(socket: &TcpStream) -> bool {
    !matches!(socket.peek(&mut [0]).await, Ok(1..))
}

/// Accepts connections and runs the handshake `greet` for each, until the task is dropped. `greet` must have its own
/// timeout.
pub async fn accept<F>(listener: TcpListener, greet: impl Fn(TcpStream, SocketAddr) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut acceptor = Acceptor::new("a connection of another node");
    let mut handshakes = JoinSet::new();
    let mut by_age: VecDeque<(Instant, AbortHandle)> = VecDeque::new();
    loop {
        by_age.retain(|(_, handshake)| !handshake.is_finished());
        let room = by_age.len() < HANDSHAKES_MAX;
        let oldest = by_age.front().map_or_else(Instant::now, |(since, _)| *since);
        let (stream, from) = tokio::select! {
            Some(_) = handshakes.join_next(), if !handshakes.is_empty() => continue,
            () = sleep_until(oldest + CROWDED_TIMEOUT), if !room => {
                if let Some((_, handshake)) = by_age.pop_front() {
                    handshake.abort();
                }
                continue;
            }
            accepted = acceptor.next(|| listener.accept()), if room => accepted,
        };
        by_age.push_back((Instant::now(), handshakes.spawn(greet(stream, from))));
    }
}
