//! `blkrepl serve`: one node, from its directory lock to its clean stop.
//!
//! Order at the start: lock the directory (a second daemon is locked out), bind every socket (a port in
//! use is found before anything has happened), start the control plane (this run gets its incarnation),
//! follow cluster state. At the stop: services handed over, no new clients, every volume flushed and marked clean,
//! then the control plane. Threads: one for tokio, one for the control plane's store, one per volume, and those of
//! tokio's pool while files are opened or made.

pub mod attachments;
pub mod boot_mounts;
pub mod client_host;
pub mod creations;
pub mod daemon;
pub mod drbd;
pub mod examine;
pub mod exports;
pub mod file_users;
pub mod files;
pub mod hashes;
pub mod http;
pub mod init;
pub mod lease_watch;
pub mod local_users;
pub mod measure;
pub mod metrics;
pub mod notices;
pub mod operate;
pub mod orphan_files;
pub mod page;
pub mod passed;
pub mod peers;
pub mod refusals;
pub mod services;
pub mod sessions;
pub mod setup;
pub mod signature;
pub mod slow_disk;
pub mod status;
pub mod strangers;
pub mod target;
pub mod tls;
pub mod uninit;
pub mod verify;

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blkrepl_engine::control::{self, Control, ControlError, ControlOptions, Founder, NodeAddrs, NodeKind};
use blkrepl_nbd::{ListenAddr, Server, ServerOptions};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::admin::access::Gate;
use crate::admin::events::{EventLog, NewEvent};
use crate::admin::server as admin;
use crate::config::NodeConfig;
use crate::config::address::Address;
use crate::process::memory;
use crate::process::node_dir::{DirLock, PID_FILE};
use daemon::Node;
use exports::NodeExports;
use operate::Ops;
use passed::Passed;
use peers::PeerGate;
use tls::Trust;
use tls::control::Secured;
use tls::enrol;

/// File descriptors that are kept from clients: connections of other nodes and operators (128 each, and 128
/// handshakes), those to up to 63 other nodes (4 each), and files.
const DESCRIPTORS_KEPT: i32 = 768;
/// How long volumes get for a clean stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a node until SIGTERM or SIGINT; NBD listens on the sockets that were passed, if any.
///
/// # Errors
/// It cannot start (directory, ports, store), or did not stop cleanly.
pub fn run(config: NodeConfig, passed: Vec<Passed>) -> anyhow::Result<()> {
    let lock = DirLock::take(&config.dir, PID_FILE, "daemon")?;
    end_with_any_panic();
    // The volume may be mapped on this very machine, and goes on only while a quorum does.
    memory::hold_for_block_io();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(16)
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(daemon(config, passed));
    runtime.shutdown_timeout(Duration::from_millis(500));
    drop(lock);
    result
}

/// From now on a panic on this thread, which runs every task of the node, ends the process. A node without
/// one of its tasks would look alive and keep its role while nobody does its part; one that is gone is replaced.
/// Volumes have threads of their own, which report how they end.
fn end_with_any_panic() {
    let node = std::thread::current().id();
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tell(panic);
        if std::thread::current().id() == node {
            std::process::abort();
        }
    }));
}

/// Logs what is wrong, and does not keep the node from running.
fn tell_doubts(config: &NodeConfig) {
    config
        .doubts()
        .iter()
        .for_each(|doubt| tracing::warn!("{doubt}; clients on other machines may not find it"));
    if config.kind == NodeKind::Data
        && let Err(error) = blkrepl_engine::reactor::probe()
    {
        // It goes on, since the others may need its vote.
        tracing::error!("this node only votes, and can hold no replica: {error}");
    }
}

async fn daemon(config: NodeConfig, passed: Vec<Passed>) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tell_doubts(&config);
    let events = Arc::new(EventLog::new(&config.name));
    let trust = Trust::open(&config)?;
    let exports = Arc::new(NodeExports::new(Arc::clone(&trust), &config));
    let sockets = Sockets::bind(&config, Arc::clone(&exports), passed).await?;
    let os_boot = os_boot_id()?;
    let listen = local_address("listen.control", &config.control, &config).await?;
    let (applied, applicants) = tokio::sync::mpsc::channel(enrol::APPLICANTS_MAX);
    let control = start_control(&config, listen, os_boot, Secured::new(Arc::clone(&trust), applied)).await?;
    trust.follow(control.cluster_state(), sockets.nbd_is_outside())?;
    if let Some(path) = sockets.own_nbd.as_ref().filter(|_| trust.checks_local_users()) {
        // The node itself says who is served.
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o666))
            .with_context(|| format!("cannot open {} to other users", path.display()))?;
    }
    let incarnation = control.incarnation();
    let mut failed = control.failed();
    let clients = sockets.nbd.as_ref().map(|nbd| Arc::clone(nbd.misbehaviour()));
    let node = Node::new(config, control, trust, Arc::clone(&events), os_boot, clients);
    let asked = Arc::clone(&node);
    node.control.set_admin_handler(Arc::new(move |from, call| {
        let node = Arc::clone(&asked);
        Box::pin(operate::answer(node, from, call))
    }));
    exports.set(Arc::clone(&node));
    events.record(
        None,
        NewEvent::new("started", format!("{} runs as incarnation {incarnation}", node.config.name)),
    );
    let mut tasks = tokio::task::JoinSet::new();
    if let Some(listener) = sockets.peers {
        tasks.spawn(peers::accept(listener, Arc::clone(&node.trust), Arc::clone(&node) as Arc<dyn PeerGate>));
    }
    let refusals = Arc::clone(&node.refusals);
    let gate = Gate::new(node.config.admin_access.clone(), move |text| refusals.note("admin_denied", text));
    tasks.spawn(admin::serve(sockets.admin, Arc::new(Ops(Arc::clone(&node))), Arc::clone(&events), gate));
    tasks.spawn(enrol::serve(Arc::clone(&node), applicants));
    tasks.spawn(tls::upkeep::run(Arc::clone(&node)));
    tasks.spawn(Arc::clone(&node).follow());
    tasks.spawn(Arc::clone(&node).await_room());
    tasks.spawn(Arc::clone(&node).note_writes());
    tasks.spawn(attachments::sweep(Arc::clone(&node)));
    tasks.spawn(lease_watch::watch(Arc::clone(&node)));
    tasks.spawn(slow_disk::watch(Arc::clone(&node)));
    tasks.spawn(notices::run(Arc::clone(&node)));
    tasks.spawn(operate::verify::drive::follow(Arc::clone(&node)));
    tasks.spawn(client_host::follow_names(Arc::clone(&node)));
    if let Some(listener) = sockets.http {
        let page = Arc::new(page::Page::default());
        tasks.spawn(Arc::clone(&page).follow(Arc::clone(&node)));
        tasks.spawn(http::serve(listener, Arc::clone(&node), page));
    }
    let leaving = tokio::sync::watch::Sender::new(false);
    tasks.spawn(services::follow(Arc::clone(&node), leaving.subscribe()));
    let failure = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        // The control plane keeps its sender as long as it lives; a closed channel says nothing.
        Ok(reason) = failed.wait_for(Option::is_some) => reason.clone(),
        () = node.trust.told_of_removal() => Some(control::removed(node.config.id)),
    };
    events.record(None, NewEvent::new("stopping", format!("{} stops", node.config.name)));
    leaving.send_replace(true);
    if failure.is_none() {
        services::hand_over(&node).await;
    }
    let late = node.stop_volumes(STOP_TIMEOUT).await;
    if let Some(nbd) = sockets.nbd {
        nbd.stop().await;
    }
    if failure.is_none() {
        node.note_last_writes().await;
    }
    let is_out = node.control.was_removed() || node.trust.was_removed();
    node.control.shutdown().await;
    tasks.shutdown().await;
    if is_out {
        node.trust.delete_keys();
    }
    let removed = std::fs::remove_file(&node.config.admin);
    tracing::debug!("admin socket removed: {removed:?}");
    if let Some(reason) = failure {
        anyhow::bail!("the control plane of {} cannot go on: {reason}", node.config.name);
    }
    if !late.is_empty() {
        anyhow::bail!(
            "{} did not stop within {} s and was left; nothing acknowledged is lost, its next start takes \
            longer",
            late.join(", "),
            STOP_TIMEOUT.as_secs()
        );
    }
    Ok(())
}

/// Every socket of the node but the control plane's.
struct Sockets {
    peers: Option<TcpListener>,
    nbd: Option<Server>,
    /// NBD's unix socket, unless a service manager has made it.
    own_nbd: Option<PathBuf>,
    http: Option<TcpListener>,
    admin: tokio::net::UnixListener,
}

impl Sockets {
    /// NBD listens where other machines reach it.
    fn nbd_is_outside(&self) -> bool {
        let mut addrs = self.nbd.iter().flat_map(Server::addrs);
        addrs.any(|addr| matches!(addr, ListenAddr::Tcp(addr) if !addr.ip().to_canonical().is_loopback()))
    }

    async fn bind(
        config: &NodeConfig,
        exports: Arc<NodeExports>,
        passed: Vec<Passed>,
    ) -> anyhow::Result<Self> {
        let admin = admin::listen(&config.admin)?;
        let mut http = None;
        if let Some(address) = &config.http {
            let bound = TcpListener::bind(local_address("listen.http", address, config).await?).await;
            let file = config.file.display();
            http = Some(
                bound.with_context(|| format!("cannot listen on {address}; change listen.http in {file}"))?,
            );
        }
        if config.kind == NodeKind::Witness {
            anyhow::ensure!(passed.is_empty(), "a witness serves no clients; let no socket unit start it");
            return Ok(Self { peers: None, nbd: None, own_nbd: None, http, admin });
        }
        let address = local_address("listen.peer", &config.peer, config).await?;
        let peers = TcpListener::bind(address).await.with_context(|| {
            format!(
                "cannot listen for peers on {} (listen.peer in {}); if the port is in use, end who uses it \
                (`ss -ltnp` shows it) or choose another on every node",
                config.peer,
                config.file.display()
            )
        })?;
        let mut listen = vec![ListenAddr::Unix(config.nbd_unix.clone())];
        if let Some(tcp) = &config.nbd_tcp {
            listen.push(ListenAddr::Tcp(local_address("listen.nbd_tcp", tcp, config).await?));
        }
        let options = ServerOptions {
            descriptor_max: descriptors_for_clients(),
            connections: config.nbd.connections,
            negotiation_timeout: config.nbd.handshake_timeout,
            ..ServerOptions::default()
        };
        let (sockets, listen) = passed::for_nbd(passed, listen)?;
        let own_nbd =
            Some(config.nbd_unix.clone()).filter(|path| listen.contains(&ListenAddr::Unix(path.clone())));
        let nbd = Server::start_on(sockets, &listen, exports, options).await?;
        Ok(Self { peers: Some(peers), nbd: Some(nbd), own_nbd, http, admin })
    }
}

/// Raises the limit of open files as far as it goes, and returns the highest descriptor that a client's
/// connection may have. The rest is for files, peers, the control plane and the operator: clients must not be
/// able to cut a node off from its cluster.
fn descriptors_for_clients() -> i32 {
    let mut limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit = raised,
        Err(error) => tracing::debug!("the limit of open files stays at {:?}: {error}", limit.current),
    }
    let Some(most) = limit.current.and_then(|most| i32::try_from(most).ok()) else { return i32::MAX };
    most - DESCRIPTORS_KEPT.min(most / 2)
}

/// The address to listen on; a name is one of this machine's, and looked up once.
async fn local_address(key: &str, address: &Address, config: &NodeConfig) -> anyhow::Result<SocketAddr> {
    let found = control::names::lookup(address.as_str()).await.with_context(|| {
        let file = config.file.display();
        format!(
            "cannot listen on {address} ({key} in {file}); put the name into /etc/hosts, or use its address"
        )
    })?;
    address.to_listen(&found).with_context(|| format!("{address} ({key}) stands for no address"))
}

fn control_options(config: &NodeConfig, listen: SocketAddr, os_boot: u128) -> ControlOptions {
    let mut options = ControlOptions::new(&config.dir, config.id, listen);
    options.founders = config
        .founders
        .iter()
        .map(|f| Founder {
            id: f.id,
            name: f.name.clone(),
            kind: f.kind,
            addrs: NodeAddrs { control: f.control.to_string(), peer: f.peer.to_string(), nbd: f.nbd.clone() },
        })
        .collect();
    options.os_boot = os_boot;
    options.lease = config.timing.lease;
    options.renew = config.timing.renew;
    options.heartbeat = config.timing.heartbeat;
    options.election = config.timing.election;
    options
}

/// Starts the control plane; an error says what to do next.
async fn start_control(
    config: &NodeConfig,
    listen: SocketAddr,
    os_boot: u128,
    env: Secured,
) -> anyhow::Result<Control> {
    let started = control::start_in(control_options(config, listen, os_boot), Arc::new(env)).await;
    started.map_err(|error| match error {
        ControlError::Io { ref source, .. } if is_full(source) => anyhow::Error::new(error).context(format!(
            "cannot start the control plane of {}: free some space in {} and start it again",
            config.name,
            config.dir.display()
        )),
        ControlError::Missing(_) => anyhow::Error::new(error).context(format!(
            "{} has no store (config {})",
            config.name,
            config.file.display()
        )),
        _ => anyhow::Error::new(error).context(format!("cannot start the control plane of {}", config.name)),
    })
}

/// Room is what is missing.
fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

/// The boot id of the operating system: the same until the machine restarts.
fn os_boot_id() -> anyhow::Result<u128> {
    let path = "/proc/sys/kernel/random/boot_id";
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    u128::from_str_radix(&text.trim().replace('-', ""), 16)
        .with_context(|| format!("{path} holds no boot id"))
}
