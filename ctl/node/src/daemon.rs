//! `blkrepl serve`: one node, from its directory lock to its clean stop.
//!
//! Order at the start: lock the directory (a second daemon is locked out), bind every socket (a port in
//! use is found before anything has happened), start the control plane (this run gets its incarnation),
//! follow cluster state. At the stop: services handed over, no new clients, every volume flushed and marked clean,
//! then the control plane. Threads: one for the node's tasks, one for handshakes with peers, one for the control
//! plane's store, the reactors, and those of tokio's pool while files are opened or made.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blkrepl_api::events::EventKind;
use blkrepl_cluster::{ClusterState, LeaseSnapshot, NodeKind};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::config::live::LiveConfig;
use blkrepl_host::log::levels;
use blkrepl_host::memory;
use blkrepl_host::node_dir::{DirLock, PID_FILE};
use blkrepl_host::task::JoinSet;
use blkrepl_membership::access::AccessGate;
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::descriptors;
use blkrepl_membership::events::{EventLog, NewEvent};
use blkrepl_membership::listener::activation::{self, Passed};
use blkrepl_membership::listener::bind::Binding;
use blkrepl_membership::paths::{Paths, probe};
use blkrepl_membership::peers;
use blkrepl_membership::peers::dialer::Dialer;
use blkrepl_membership::peers::session::{self, PeerGate};
use blkrepl_membership::peers::tls::control::{Others, RemoteClient, Secured};
use blkrepl_membership::peers::tls::{self, Trust, enrol};
use blkrepl_membership::sentry::Sentry;
use blkrepl_membership::setup::set_back::{self, FileTimes};
use blkrepl_nbd::{ListenAddr, Misbehaviour, Server, ServerOptions};
use blkrepl_raft::{Control, ControlError, ControlOptions, Founder};
use blkrepl_replicas::exports::attachments::{Attachments, sweep};
use blkrepl_replicas::exports::{NodeExports, client_host};
use blkrepl_replicas::volumes::{Volumes, is_full};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::admin;
use crate::admin::dispatch::Dispatcher;
use crate::admin::server::AdminServer;
use crate::jobs::{self, JobRunner};
use crate::monitor::metrics::Metrics;
use crate::monitor::{http, lease, own_disk, page, slow_disk};
use crate::notify::{self, Notifier};
use crate::operations::history::Historian;
use crate::operations::mirror::runner;
use crate::operations::node::join;
use crate::operations::volume::{follow_writer, reservation, verify};
use crate::operations::{Operations, health, hosts, reload, senders};
use crate::services;

/// The most threads for blocking work. Few of them exist, unless a disk hangs and keeps one for each of its replicas.
const BLOCKING_THREADS_MAX: usize = 256;

/// Runs a node until SIGTERM or SIGINT; SIGHUP reloads its config. `passed`: the NBD listening sockets from socket
/// activation, if any.
///
/// # Errors
/// The node cannot start (directory, ports, store), or did not stop cleanly.
pub fn run(config: LiveConfig, passed: Vec<Passed>) -> anyhow::Result<()> {
    levels::configure(config.log_levels.as_deref());
    let lock = DirLock::take(&config.dir, PID_FILE, "daemon")?;
    end_with_any_panic();
    descriptors::raise_limit();
    // Lock the memory and set the I/O flusher flag, so that this process does not wait for I/O to a volume that is
    // mapped on this machine. That could deadlock: such I/O proceeds only while a quorum of nodes keeps running.
    memory::hold_for_block_io();
    blkrepl_host::mounts::unmount_last();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(daemon(Arc::new(config), passed));
    runtime.shutdown_timeout(Duration::from_millis(500));
    drop(lock);
    result
}

/// Installs a hook so that a panic on a thread that runs the node's tasks aborts the process. A node that has lost a
/// task would look alive and keep its role without doing that task's work, whereas a dead node is replaced. The
/// reactors catch the panic of a volume, and report it.
fn end_with_any_panic() {
    let node = std::thread::current().id();
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tell(panic);
        let thread = std::thread::current();
        if thread.id() == node || thread.name() == Some(peers::thread::NAME) {
            std::process::abort();
        }
    }));
}

/// Logs problems that do not keep the node from running.
fn tell_doubts(config: &NodeConfig) {
    config
        .doubts()
        .iter()
        .for_each(|doubt| tracing::warn!("{doubt}; clients on other machines may not find it"));
    if config.kind == NodeKind::Data
        && let Err(error) = blkrepl_reactor::probe()
    {
        // Keep running, because the other nodes may need this node's vote.
        tracing::error!("this node only votes, and can hold no replica: {error}");
    }
}

async fn daemon(config: Arc<LiveConfig>, passed: Vec<Passed>) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let hangup = signal(SignalKind::hangup())?;
    tell_doubts(&config);
    let events = Arc::new(EventLog::new(&config.name));
    let trust = Trust::open(&config)?;
    let exports = Arc::new(NodeExports::new(Arc::clone(&trust), &config));
    let sockets = Sockets::bind(&config, Arc::clone(&exports), passed).await?;
    let os_boot = os_boot_id()?;
    let dialer = Dialer::new(peers::thread::start().context("cannot start a thread")?);
    let listen = Binding::of("listen.control", &config.control, &config).await?;
    let (applied, applicants) = tokio::sync::mpsc::channel(enrol::APPLICANTS_MAX);
    let (clients, remote) = tokio::sync::mpsc::channel(enrol::APPLICANTS_MAX);
    let paths = Paths::default();
    let env = Secured::new(Arc::clone(&trust), paths.clone(), listen, Others { nodes: applied, clients });
    let files = FileTimes::of(&config.dir);
    let control = start_control(&config, listen.own, os_boot, env).await?;
    let first_state = control.cluster_state().borrow().clone();
    trust.follow(control.cluster_state(), sockets.nbd_is_outside())?;
    if let Some(path) = sockets.own_nbd.as_ref()
        && trust.checks_local_users()
    {
        // The node checks local users itself, so the socket is open to all users.
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o666))
            .with_context(|| format!("cannot open {} to other users", path.display()))?;
    }
    let incarnation = control.incarnation();
    let mut failed = control.failed();
    let clients = sockets.nbd.as_ref().map(|nbd| Arc::clone(nbd.misbehaviour()));
    let cluster = Cluster::new(Arc::clone(&config), control, paths);
    let parts = Parts::assemble(cluster, trust, Arc::clone(&events), dialer, os_boot, clients);
    let Parts { cluster, trust, volumes, attachments, operations, .. } = &parts;
    exports.start(Arc::clone(cluster), Arc::clone(volumes), Arc::clone(attachments));
    events.record(
        None,
        NewEvent::new(
            EventKind::Started,
            format!("{} has started (start number {})", config.name, incarnation.boot),
        ),
    );
    let mut tasks = start_tasks(&parts, sockets.peers, sockets.admin, sockets.http, applicants, remote);
    tasks.spawn(exports.follow_rights(Arc::clone(attachments)));
    tasks.spawn(set_back::tell_if_restored(Arc::clone(cluster), Arc::clone(&events), files, first_state));
    tasks.spawn(reload::at_each(hangup, Arc::clone(operations)));
    let leaving = tokio::sync::watch::Sender::new(false);
    tasks.spawn(services::follow(
        Arc::clone(cluster),
        Arc::clone(&events),
        Arc::clone(operations),
        leaving.subscribe(),
    ));
    let mut sentry = Sentry::default();
    let failure = tokio::select! {
        never = sentry.keep(cluster) => match never {},
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        never = follow_limits(&config, sockets.nbd.as_ref()) => match never {},
        // The pattern ignores a closed channel: only an explicit reason counts as a failure of the control plane.
        Ok(reason) = failed.wait_for(Option::is_some) => reason.clone(),
        () = trust.told_of_removal() => Some(blkrepl_raft::removed(config.id)),
    };
    events.record(None, NewEvent::new(EventKind::Stopping, format!("{} stops", config.name)));
    if failure.is_none() {
        health::tell_what_stops(operations).await;
    }
    leaving.send_replace(true);
    if failure.is_none() {
        services::hand_over(cluster).await;
        sweep::end_left(attachments).await;
    }
    let stopped = volumes.stop().await;
    if let Some(nbd) = sockets.nbd {
        nbd.stop().await;
    }
    if failure.is_none() {
        volumes.note_last_writes().await;
        parts.historian.catch_up().await;
    }
    let is_out = cluster.control.was_removed() || trust.was_removed();
    cluster.control.shutdown().await;
    tasks.shutdown().await;
    if is_out {
        trust.delete_keys();
    }
    let removed = std::fs::remove_file(&config.admin);
    tracing::debug!("admin socket removed: {removed:?}");
    if let Some(reason) = failure {
        anyhow::bail!("the control plane of {} cannot go on: {reason}", config.name);
    }
    stopped?;
    // The volumes are closed, and their roles were handed over where that was possible.
    sentry.dismiss();
    Ok(())
}

/// The parts of a running node. Only the daemon holds them all, and gives each task the parts that the task uses.
struct Parts {
    cluster: Arc<Cluster>,
    trust: Arc<Trust>,
    events: Arc<EventLog>,
    volumes: Arc<Volumes>,
    attachments: Arc<Attachments>,
    notifier: Arc<Notifier>,
    operations: Arc<Operations>,
    historian: Arc<Historian>,
}

impl Parts {
    fn assemble(
        cluster: Arc<Cluster>,
        trust: Arc<Trust>,
        events: Arc<EventLog>,
        dialer: Arc<Dialer>,
        os_boot: u128,
        clients: Option<Arc<Misbehaviour>>,
    ) -> Self {
        let volumes =
            Volumes::new(Arc::clone(&cluster), Arc::clone(&trust), Arc::clone(&events), dialer, os_boot);
        let attachments = Attachments::new(Arc::clone(&cluster), Arc::clone(&volumes), Arc::clone(&events));
        let notifier = Arc::new(Notifier { cluster: Arc::clone(&cluster), events: Arc::clone(&events) });
        let operations =
            Operations::new(&cluster, &trust, &events, &volumes, &attachments, &notifier, clients);
        cluster.set_responder(&operations);
        let called = (Arc::clone(&cluster), Arc::clone(&trust));
        cluster.control.set_admin_handler(Arc::new(move |from, call: Vec<u8>| {
            let (cluster, trust) = called.clone();
            Box::pin(async move { cluster.answer(from, trust.only_votes(from), &call).await })
        }));
        let historian = Historian::new(&cluster, &events);
        Self { cluster, trust, events, volumes, attachments, notifier, operations, historian }
    }
}

/// Starts the tasks that run until the control plane has stopped.
fn start_tasks(
    parts: &Parts,
    peers: Vec<TcpListener>,
    admin: tokio::net::UnixListener,
    http: Option<TcpListener>,
    applicants: tokio::sync::mpsc::Receiver<enrol::EnrollingNode>,
    remote: tokio::sync::mpsc::Receiver<RemoteClient>,
) -> JoinSet<()> {
    let Parts { cluster, trust, events, volumes, attachments, notifier, operations, historian } = parts;
    let mut tasks = JoinSet::new();
    let control = cluster.control.clone();
    tasks.spawn(probe::run(cluster.paths.clone(), cluster.config.id, control, Arc::clone(events)));
    for listener in peers {
        let gate = Arc::clone(volumes) as Arc<dyn PeerGate>;
        tasks.spawn_on(session::accept(listener, Arc::clone(trust), gate), &volumes.dialer.runtime);
    }
    let refusals = Arc::clone(&trust.refusals);
    let config = Arc::clone(&cluster.config);
    let gate =
        AccessGate::new(move || config.admin_access.clone(), move |text| refusals.note("admin_denied", text));
    let job_runner = JobRunner::new(operations, cluster, events);
    let dispatcher = Dispatcher {
        jobs: Arc::clone(&job_runner),
        cluster: Arc::clone(cluster),
        trust: Arc::clone(trust),
        operations: Arc::clone(operations),
        historian: Arc::clone(historian),
    };
    let server = AdminServer::new(Arc::new(dispatcher), Arc::clone(events), gate);
    tasks.spawn(admin::remote::serve(remote, Arc::clone(&server), Arc::clone(cluster), Arc::clone(trust)));
    tasks.spawn(admin::server::serve(admin, server));
    let admitting = Arc::clone(operations);
    let admit = move |newcomer| async move { join::admit(&admitting, newcomer).await };
    let (far_sites, callers) = tokio::sync::mpsc::channel(enrol::APPLICANTS_MAX);
    tasks.spawn(enrol::serve(Arc::clone(cluster), Arc::clone(trust), applicants, far_sites, admit));
    tasks.spawn(runner::serve(Arc::clone(operations), callers));
    tasks.spawn(runner::follow(Arc::clone(operations)));
    tasks.spawn(tls::upkeep::run(Arc::clone(cluster), Arc::clone(trust)));
    tasks.spawn(Arc::clone(volumes).follow_ends());
    tasks.spawn(follow(Arc::clone(cluster), Arc::clone(volumes), Arc::clone(attachments)));
    tasks.spawn(Arc::clone(volumes).await_room());
    tasks.spawn(Arc::clone(volumes).await_stores());
    tasks.spawn(Arc::clone(volumes).follow_locations());
    tasks.spawn(Arc::clone(volumes).follow_capacity());
    tasks.spawn(Arc::clone(volumes).follow_disks());
    tasks.spawn(Arc::clone(&volumes.resyncs).run(Arc::clone(cluster)));
    tasks.spawn(reservation::sweep(Arc::clone(operations)));
    tasks.spawn(crate::operations::volume::snapshot_space::grow_on_wish(Arc::clone(operations)));
    tasks.spawn(crate::operations::volume::vacate::tidy(Arc::clone(operations)));
    tasks.spawn(crate::monitor::devices::watch(Arc::clone(cluster)));
    jobs::routines::start(&job_runner, &mut tasks);
    tasks.spawn(jobs::runner::run(job_runner));
    tasks.spawn(follow_writer::follow(Arc::clone(operations)));
    tasks.spawn(Arc::clone(volumes).note_writes());
    tasks.spawn(Arc::clone(volumes).record_writes());
    tasks.spawn(sweep::sweep(Arc::clone(attachments)));
    tasks.spawn(sweep::note_pauses(Arc::clone(attachments)));
    tasks.spawn(lease::watch(Arc::clone(cluster), Arc::clone(events)));
    tasks.spawn(own_disk::watch(Arc::clone(cluster)));
    tasks.spawn(slow_disk::watch(Arc::clone(cluster), Arc::clone(events)));
    tasks.spawn(notify::run(Arc::clone(notifier), Arc::clone(volumes)));
    tasks.spawn(hosts::pass_on(Arc::clone(operations)));
    tasks.spawn(senders::pass_on(Arc::clone(operations)));
    tasks.spawn(health::record(Arc::clone(operations)));
    tasks.spawn(Arc::clone(historian).report());
    tasks.spawn(verify::drive::follow(Arc::clone(operations)));
    tasks.spawn(client_host::follow_names(Arc::clone(cluster)));
    if let Some(listener) = http {
        let page = Arc::new(page::Page::default());
        tasks.spawn(Arc::clone(&page).follow(
            Arc::clone(cluster),
            Arc::clone(operations),
            Arc::clone(events),
        ));
        let metrics = Metrics::new(
            Arc::clone(cluster),
            Arc::clone(volumes),
            Arc::clone(events),
            Arc::clone(operations),
        );
        tasks.spawn(http::serve(listener, Arc::clone(cluster), page, Arc::new(metrics)));
    }
    tasks
}

/// Gives each change of the cluster state or the lease to the replicas, and then to the attachments.
async fn follow(cluster: Arc<Cluster>, volumes: Arc<Volumes>, attachments: Arc<Attachments>) {
    let mut before = Arc::new(ClusterState::default());
    let act = |state: &Arc<ClusterState>, lease: &LeaseSnapshot| {
        let changed = state.volumes_changed_since(&before);
        before = Arc::clone(state);
        volumes.follow(state, &changed, lease);
        attachments.follow_all(state, &changed);
    };
    cluster.at_each_change(act).await;
}

/// Gives the NBD server its limits after each reload.
async fn follow_limits(config: &LiveConfig, server: Option<&Server>) -> ! {
    let mut configs = config.watch();
    loop {
        let limits = configs.borrow_and_update().nbd;
        if let Some(server) = server {
            server.set_limits(limits.connections, limits.handshake_timeout);
        }
        configs.changed().await.expect("the config outlives its reference");
    }
}

/// Every socket of the node but the control plane's.
struct Sockets {
    peers: Vec<TcpListener>,
    nbd: Option<Server>,
    /// NBD's unix socket, unless a service manager has made it.
    own_nbd: Option<PathBuf>,
    http: Option<TcpListener>,
    admin: tokio::net::UnixListener,
}

impl Sockets {
    /// True if NBD listens on an address that other machines can reach.
    fn nbd_is_outside(&self) -> bool {
        let mut addrs = self.nbd.iter().flat_map(Server::addrs);
        addrs.any(|addr| matches!(addr, ListenAddr::Tcp(addr) if !addr.ip().to_canonical().is_loopback()))
    }

    async fn bind(
        config: &NodeConfig,
        exports: Arc<NodeExports>,
        passed: Vec<Passed>,
    ) -> anyhow::Result<Self> {
        let admin = admin::server::listen(&config.admin)?;
        let mut http = None;
        if let Some(address) = &config.http {
            let bound = Binding::of("listen.http", address, config).await?.bind_own().await;
            let file = config.file.display();
            http = Some(
                bound.with_context(|| format!("cannot listen on {address}; change listen.http in {file}"))?,
            );
        }
        if config.kind == NodeKind::Witness {
            anyhow::ensure!(passed.is_empty(), "a witness serves no clients; let no socket unit start it");
            return Ok(Self { peers: Vec::new(), nbd: None, own_nbd: None, http, admin });
        }
        let peers = Binding::of("listen.peer", &config.peer, config).await?.bind().await.with_context(|| {
            format!(
                "cannot listen for peers on {} (listen.peer in {}); if the port is in use, end who uses it \
                (`ss -ltnp` shows it) or choose another on every node",
                config.peer,
                config.file.display()
            )
        })?;
        let mut listen = vec![ListenAddr::Unix(config.nbd_unix.clone())];
        let tcp = match &config.nbd_tcp {
            Some(address) => Some(Binding::of("listen.nbd_tcp", address, config).await?),
            None => None,
        };
        listen.extend(tcp.map(|tcp| ListenAddr::Tcp(tcp.own)));
        let options = ServerOptions {
            descriptor_max: descriptors::highest_for_clients(),
            connections: config.nbd.connections,
            negotiation_timeout: config.nbd.handshake_timeout,
            ..ServerOptions::default()
        };
        let (mut sockets, mut listen) = activation::for_nbd(passed, listen)?;
        // A service manager that passes a TCP socket decides alone where NBD listens.
        if let Some(tcp) =
            tcp.filter(|tcp| config.second.is_some() && listen.contains(&ListenAddr::Tcp(tcp.own)))
        {
            listen.retain(|address| !matches!(address, ListenAddr::Tcp(_)));
            let failed = || {
                format!("cannot listen for NBD on {} (listen.nbd_tcp in {})", tcp.own, config.file.display())
            };
            for listener in tcp.bind().await.with_context(failed)? {
                sockets.push(listener.into_std()?.into());
            }
        }
        let own_nbd =
            Some(config.nbd_unix.clone()).filter(|path| listen.contains(&ListenAddr::Unix(path.clone())));
        let nbd = Server::start_on(sockets, &listen, exports, options).await?;
        Ok(Self { peers, nbd: Some(nbd), own_nbd, http, admin })
    }
}

fn control_options(config: &NodeConfig, listen: SocketAddr, os_boot: u128) -> ControlOptions {
    let mut options = ControlOptions::new(&config.dir, config.id, listen);
    options.founders = config
        .founders
        .iter()
        .map(|f| Founder { id: f.id, name: f.name.clone(), kind: f.kind, addrs: config.addrs_of(f) })
        .collect();
    options.os_boot = os_boot;
    options.level_max = config.feature_level_max;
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
    let started = blkrepl_raft::start_in(control_options(config, listen, os_boot), Arc::new(env)).await;
    started.map_err(|error| match error {
        ControlError::Io { ref source, .. } if is_full(source) => anyhow::Error::new(error).context(format!(
            "cannot start the control plane of {}: free some space in {} and start it again",
            config.name,
            config.dir.display()
        )),
        ControlError::Missing(_) => anyhow::Error::new(error).context(format!(
            "{} has no cluster state (config {})",
            config.name,
            config.file.display()
        )),
        _ => anyhow::Error::new(error).context(format!("cannot start the control plane of {}", config.name)),
    })
}

/// The boot id of the operating system: the same until the machine restarts.
fn os_boot_id() -> anyhow::Result<u128> {
    let path = "/proc/sys/kernel/random/boot_id";
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    u128::from_str_radix(&text.trim().replace('-', ""), 16)
        .with_context(|| format!("{path} holds no boot id"))
}
