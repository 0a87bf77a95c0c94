//! A unix socket that leads to the primary of a volume, for services that speak NBD themselves (`map = false`).
//!
//! It passes bytes on and reads none. When the primary changes it closes its connections, and the client connects
//! again. It ends with its run, so that nothing of an aborted run reaches the volume.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use blkrepl_nbd::{ClientOptions, NbdUri, Target, connect_raw, keepalive};
use tokio::io::copy_bidirectional_with_sizes as copy;
use tokio::net::{TcpStream, UnixListener, UnixSocket, UnixStream};
use tokio::task::JoinSet;

use super::TICK;
use super::job::{Job, Limit};
use crate::map::locator::target_of;

const DIR: &str = "/run/blkrepl/nbd";
/// Bytes that are passed on at once, each way.
const BUFFER: usize = 256 << 10;
/// Connections at once; further ones wait.
const CONNECTIONS_MAX: usize = 64;

fn path(volume: &str) -> String {
    format!("{DIR}/{volume}.sock")
}

/// What NBD clients call the socket.
pub(super) fn uri(volume: &str) -> String {
    format!("nbd+unix:///{volume}?socket={}", path(volume))
}

pub(super) fn remove(volume: &str) {
    let _not_there = fs::remove_file(path(volume));
}

fn primary(job: &Job, place: usize) -> Option<Target> {
    let address = job.order(|order| order.volumes.get(place)?.primary.clone())?;
    if address.starts_with('/') { Some(Target::Unix(address.into())) } else { target_of(&address) }
}

/// A relay at work. Dropping it closes its socket and its connections.
pub(super) struct Relay {
    /// The thread ends when the sender is dropped.
    thread: Option<(tokio::sync::oneshot::Sender<()>, std::thread::JoinHandle<()>)>,
}

impl Relay {
    /// Starts one for the volume at this place of the description, once this host may write to it.
    pub(super) fn start(job: &Arc<Job>, limit: Limit, place: usize) -> Result<Self> {
        let volume = job.spec().volumes[place].name.clone();
        job.retry(limit, || admits(primary(job, place).context("its primary has no NBD address")?, &volume))?;
        let path = path(&volume);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = job.unless_aborted(|| {
            let (_inside, socket) = (runtime.enter(), UnixSocket::new_stream()?);
            fs::create_dir_all(DIR)?;
            remove(&volume);
            socket.bind(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
            Ok(socket.listen(64)?)
        });
        let listener = listener.with_context(|| format!("cannot listen on {path}"))?;
        let ((stop, stopped), served) = (tokio::sync::oneshot::channel(), Arc::clone(job));
        let thread = std::thread::Builder::new().spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = serve(&served, place, listener) => {}
                    _ = stopped => remove(&volume),
                }
            });
            runtime.shutdown_background();
        })?;
        let relay = Self { thread: Some((stop, thread)) };
        job.spec().socket_owner.iter().try_for_each(|owner| job.tool(limit, &["chown", owner, &path]))?;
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

/// The primary lets this host write. Few clients try twice at their start.
fn admits(target: Target, volume: &str) -> Result<()> {
    connect_raw(&NbdUri { target, export: volume.into() }, ClientOptions::default())?;
    Ok(())
}

async fn serve(job: &Job, place: usize, listener: UnixListener) {
    let (mut connections, mut target) = (JoinSet::new(), None);
    while job.aborted().is_none() {
        let now = primary(job, place);
        if now != target {
            (connections, target) = (JoinSet::new(), now);
        }
        while connections.try_join_next().is_some() {}
        tokio::select! {
            Ok((client, _)) = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                if let Some(target) = target.clone() {
                    connections.spawn(pass(client, target));
                }
            }
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

async fn pass(mut client: UnixStream, target: Target) -> std::io::Result<(u64, u64)> {
    match target {
        Target::Unix(path) => copy(&mut client, &mut UnixStream::connect(path).await?, BUFFER, BUFFER).await,
        Target::Tcp { host, port } => {
            let mut server = TcpStream::connect((host, port)).await?;
            server.set_nodelay(true)?;
            // A client that only waits for an answer would never learn that the other end has given the connection up.
            keepalive::watch(&server, keepalive::CLIENTS)?;
            // What is unsent when the run ends must not arrive later.
            rustix::net::sockopt::set_socket_linger(&server, Some(Duration::ZERO))?;
            copy(&mut client, &mut server, BUFFER, BUFFER).await
        }
    }
}
