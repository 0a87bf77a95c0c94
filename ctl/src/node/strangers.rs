//! Takes connections from other machines, and bounds what they cost until it is known whose they are.

use std::collections::VecDeque;
use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Handshakes at once on one port; further ones wait in the listen queue.
pub const HANDSHAKES_MAX: usize = 64;
/// How long a handshake may take while others wait, so that strangers who connect and say nothing do not
/// keep the nodes out.
const CROWDED_TIMEOUT: Duration = Duration::from_millis(250);

/// Runs `greet` for each connection until the task is dropped. `greet` bounds its own time.
pub async fn accept<F>(listener: TcpListener, greet: impl Fn(TcpStream, SocketAddr) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut handshakes = JoinSet::new();
    let mut by_age: VecDeque<(Instant, AbortHandle)> = VecDeque::new();
    loop {
        by_age.retain(|(_, handshake)| !handshake.is_finished());
        let room = by_age.len() < HANDSHAKES_MAX;
        let oldest = by_age.front().map_or_else(Instant::now, |(since, _)| *since);
        let accepted = tokio::select! {
            Some(_) = handshakes.join_next(), if !handshakes.is_empty() => continue,
            () = sleep_until(oldest + CROWDED_TIMEOUT), if !room => {
                if let Some((_, handshake)) = by_age.pop_front() {
                    handshake.abort();
                }
                continue;
            }
            accepted = listener.accept(), if room => accepted,
        };
        match accepted {
            Ok((stream, from)) => by_age.push_back((Instant::now(), handshakes.spawn(greet(stream, from)))),
            Err(error) => {
                tracing::warn!("cannot accept a connection of another node: {error}");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}
