//! A unix socket that leads to the primary of a volume, for services that speak NBD themselves (`map = false`).
//!
//! The relay starts TLS for its clients if the primary is on another machine. After that it forwards bytes without
//! parsing them. When the primary changes, the relay closes its connections, and the client connects again. The relay
//! ends with its run, so that nothing of an aborted run reaches the volume.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_device::access::NbdAccess;
use blkrepl_device::locator::target_of;
use blkrepl_host::config;
use blkrepl_host::task::JoinSet;
use blkrepl_nbd::{ClientOptions, Membership, ServerAddress, WithoutTls, is_local, keepalive, proto};
use blkrepl_tls::{Expect, Purpose, TlsError};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes as copy};
use tokio::net::{TcpStream, UnixListener, UnixSocket, UnixStream};

use crate::TICK;
use crate::job::{Job, Timeout};
use crate::paths::{RELAY_DIR, relay_socket};

/// The size of the copy buffer for each direction, in bytes.
const BUFFER_BYTES: usize = 256 << 10;
/// The most connections that are relayed at once; further clients wait.
const CONNECTIONS_MAX: usize = 64;
/// Longest time from the server's greeting to the end of the handshake of TLS.
const TLS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum payload, in bytes, of the server's reply to `NBD_OPT_STARTTLS`. The payload is the text of a refusal.
const REFUSAL_BYTES_MAX: usize = 16 << 10;

pub(super) fn remove(volume: &str) {
    let _not_there = fs::remove_file(relay_socket(volume));
}

fn primary(job: &Job, place: usize) -> Option<ServerAddress> {
    let address = job.order(|order| order.volumes.get(place)?.primary.clone())?;
    if address.starts_with('/') { Some(ServerAddress::Unix(address.into())) } else { target_of(&address) }
}

/// A running relay. Dropping it closes its socket and its connections.
pub(super) struct Relay {
    /// The thread ends when the sender is dropped.
    thread: Option<(tokio::sync::oneshot::Sender<()>, std::thread::JoinHandle<()>)>,
}

impl Relay {
    /// Starts a relay for the volume at index `place` in the service's description, once this host may write to the
    /// volume.
    pub(super) fn start(job: &Arc<Job>, timeout: Timeout, place: usize) -> Result<Self> {
        let volume = job.spec().volumes[place].name.clone();
        let access = NbdAccess::of_node(&config::load(&job.own_node.config)?);
        let target = || primary(job, place).context("its primary has no NBD address");
        job.retry(timeout, || admits(&access, &target()?, &volume))?;
        let path = relay_socket(&volume);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = job.unless_aborted(|| {
            let _inside = runtime.enter();
            let socket = UnixSocket::new_stream()?;
            fs::create_dir_all(RELAY_DIR)?;
            remove(&volume);
            socket.bind(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
            Ok(socket.listen(64)?)
        });
        let listener = listener.with_context(|| format!("cannot listen on {path}"))?;
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let served = Arc::clone(job);
        let thread = std::thread::Builder::new().spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = serve(&served, &access, place, listener) => {}
                    _ = stopped => remove(&volume),
                }
            });
            runtime.shutdown_background();
        })?;
        let relay = Self { thread: Some((stop, thread)) };
        job.spec().socket_owner.iter().try_for_each(|owner| job.tool(timeout, &["chown", owner, &path]))?;
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

/// Checks that the primary lets this host write. The relay starts only after this check has passed, because few clients
/// retry their first connection.
fn admits(access: &NbdAccess, target: &ServerAddress, volume: &str) -> Result<()> {
    let server = access.open(target, ClientOptions::default(), Purpose::Plain, || true)?;
    server.hand_over(volume, Membership::default())?;
    Ok(())
}

async fn serve(job: &Job, access: &NbdAccess, place: usize, listener: UnixListener) {
    let mut connections = JoinSet::new();
    let mut target = None;
    while job.aborted().is_none() {
        let now = primary(job, place);
        if now != target {
            connections = JoinSet::new();
            target = now;
        }
        while connections.try_join_next().is_some() {}
        tokio::select! {
            Ok((client, _)) = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                if let Some(target) = target.clone() {
                    let access = access.clone();
                    connections.spawn(async move {
                        if let Err(error) = pass(client, &access, &target).await {
                            report(&target, &error);
                        }
                    });
                }
            }
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

/// Logs the end of a connection. I/O errors are normal at each failover. A TLS error is a warning: it needs an
/// operator, and the client sees only a closed connection.
fn report(target: &ServerAddress, error: &anyhow::Error) {
    if error.is::<std::io::Error>() || matches!(error.downcast_ref(), Some(TlsError::Io(_))) {
        tracing::debug!("a connection to {target} ends: {error:#}");
    } else {
        tracing::warn!("no TLS with {target}: {error:#}");
    }
}

async fn pass(mut client: UnixStream, access: &NbdAccess, target: &ServerAddress) -> Result<()> {
    let mut server = match target {
        ServerAddress::Unix(path) => {
            copy(&mut client, &mut UnixStream::connect(path).await?, BUFFER_BYTES, BUFFER_BYTES).await?;
            return Ok(());
        }
        ServerAddress::Tcp { host, port } => TcpStream::connect((host.as_str(), *port)).await?,
    };
    server.set_nodelay(true)?;
    // Enable TCP keepalive. Without it, a client that only waits for a reply would never learn that the server has
    // dropped the connection.
    keepalive::watch(&server, keepalive::CLIENTS)?;
    // Discard unsent data on close: it must not reach the volume after the run has ended.
    rustix::net::sockopt::set_socket_linger(&server, Some(Duration::ZERO))?;
    if let Some((identity, without)) = access.choose(is_local(&server), || true)? {
        let end = tokio::time::Instant::now() + TLS_TIMEOUT;
        if tokio::time::timeout_at(end, ask_for_tls(&mut client, &mut server)).await?? {
            let handshake =
                blkrepl_tls::connect(server, &identity, Purpose::Plain, Expect::Host(target.host()));
            let mut server = tokio::time::timeout_at(end, handshake).await??;
            server.read_ahead();
            copy(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await?;
            return Ok(());
        }
        ensure!(without == WithoutTls::GoOn, "the server does not offer TLS");
    }
    copy(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}

/// Relays the server's NBD greeting and the client's flags, then sends `NBD_OPT_STARTTLS` ahead of the client's first
/// option. Returns true if the server agrees to TLS. The client sees neither that option nor its reply.
async fn ask_for_tls(client: &mut UnixStream, server: &mut TcpStream) -> Result<bool> {
    let mut greeting = [0; proto::GREETING_LEN];
    let mut flags = [0; 4];
    server.read_exact(&mut greeting).await?;
    client.write_all(&greeting).await?;
    client.read_exact(&mut flags).await?;
    let option = proto::NBD_OPT_STARTTLS.to_be_bytes();
    server.write_all(&[&flags[..], &proto::IHAVEOPT.to_be_bytes(), &option, &[0; 4]].concat()).await?;
    let answers = (server.read_u64().await?, server.read_u32().await?);
    let reply = server.read_u32().await?;
    let len = server.read_u32().await? as usize;
    let is_answer = answers == (proto::NBD_REP_MAGIC, proto::NBD_OPT_STARTTLS) && len <= REFUSAL_BYTES_MAX;
    ensure!(is_answer, "the server breaks the protocol");
    server.read_exact(&mut vec![0; len]).await?;
    Ok(reply == proto::NBD_REP_ACK)
}
