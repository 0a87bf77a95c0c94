//! Connects the node to its service supervisor: passes it the runs and their lease, and reports their outcome.
//!
//! The node starts and stops no program itself. A node without runs only waits for cluster state to change.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_api::events::{EventKind, wall_ms};
use blkrepl_cluster::lease::with_drift;
use blkrepl_cluster::quote::quoting;
use blkrepl_cluster::service::{Phase, Progress, Run, Service, ServiceOp, Services, lease_end};
use blkrepl_cluster::{ClusterOp, ClusterState, Level, VolumeRecord};
use blkrepl_core::types::{LogIndex, Nanos};
use blkrepl_host::config::services::ServicesConfig;
use blkrepl_host::node_dir::holder;
use blkrepl_host::task::JoinHandle;
use blkrepl_host::{sandbox, task};
use blkrepl_membership::cluster::Cluster;
use blkrepl_membership::events::{EventLog, NewEvent};
use blkrepl_raft::{SubmitError, boot_time};
use blkrepl_supervisor::exchange::{Exchange, LOCK_FILE, Order, Orders, OwnNode, RunRecord, Served};
use blkrepl_supervisor::{TICK, has_time_to_start, watchdog};
use tokio::process::{Child, Command};
use tokio::sync::{Semaphore, watch};

use crate::operations::Operations;
use crate::operations::volume::handover::move_to;

/// How long a start waits for the primary of a volume to move here. The service works with any primary.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most services whose primaries move at the same time. Each move takes a connection to another node.
const MOVES_MAX: usize = 8;
/// How long a stopping node waits to learn whether the nodes that run services are stopping as well.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Least time between two starts of a supervisor.
const SPAWN_INTERVAL: Duration = Duration::from_millis(250);
/// How often a node without runs checks whether its watchdog can be armed.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(2);
/// What a supervisor outside the sandbox would have inherited from `blkrepl.service`.
const SUPERVISOR_UNIT: [&str; 4] =
    ["Type=exec", "LimitNOFILE=65536", "LimitMEMLOCK=infinity", "OOMScoreAdjust=-900"];

/// Runs the agent that connects the cluster state with the supervisor, until the task is dropped. `leaving` turns true
/// when the node is about to stop.
pub(crate) async fn follow(
    cluster: Arc<Cluster>,
    events: Arc<EventLog>,
    operations: Arc<Operations>,
    mut leaving: watch::Receiver<bool>,
) {
    let mut agent = Agent::new(Arc::clone(&cluster), events, operations);
    let mut states = cluster.control.cluster_state();
    let mut trouble = None;
    let mut configs = cluster.config.watch();
    loop {
        states.mark_unchanged();
        agent.configure(configs.borrow_and_update().services.as_ref());
        let turn = agent.turn(*leaving.borrow_and_update()).map_err(|error| format!("{error:#}"));
        let now = turn.as_ref().err().cloned();
        if let Some(why) = now.as_ref()
            && now != trouble
        {
            tracing::error!("services cannot be supervised: {why}");
        }
        trouble = now;
        let is_busy = turn != Ok(false);
        let pause = if is_busy { TICK } else { WATCHDOG_INTERVAL };
        tokio::select! {
            () = tokio::time::sleep(pause), if is_busy || agent.own_node.watchdog.is_some() => {}
            Ok(()) = states.changed() => {}
            Ok(()) = leaving.changed() => {}
            Ok(()) = configs.changed() => {}
            else => return,
        }
    }
}

/// Waits, as long as the lease lasts, until the nodes that are leaving have stopped their services. Paused services
/// stay, and so do all services in maintenance mode.
///
/// The services of other nodes count, too: when all machines shut down together, they need this node's vote and
/// replicas.
pub(crate) async fn hand_over(cluster: &Cluster) {
    let begun = Instant::now();
    let must_stay = |services: &Services| {
        let may_stop = |run: &Run| begun.elapsed() < OTHERS_TIMEOUT || !services.hosts.contains(&run.node);
        let stays =
            |service: &Service, run: &Run| services.leaves_alone(service) && run.phase != Phase::Stopping;
        services.hosts.contains(&cluster.config.id)
            || services.runs().any(|(_, service, run)| !stays(service, run) && may_stop(run))
    };
    while cluster.has_service_lease() && must_stay(&cluster.state().services) {
        tokio::time::sleep(TICK).await;
    }
}

struct Agent {
    cluster: Arc<Cluster>,
    events: Arc<EventLog>,
    operations: Arc<Operations>,
    exchange: Exchange,
    own_node: OwnNode,
    /// The section `[services]` that `own_node` and `is_able` follow from.
    configured: Option<ServicesConfig>,
    /// The node's config allows services, and the node has the privileges to run them.
    is_able: bool,
    /// Why the watchdog could not be armed, as of the last check while the node had no run.
    no_watchdog: Option<String>,
    written: Option<Orders>,
    /// Set while the supervisor's orders file cannot be written: the latest possible end of any service lease that the
    /// supervisor has read. Once this time and the fence time have passed, the node reports its runs as aborted.
    cut_off: Option<Nanos>,
    /// Runs that this node has reported as ended because it could not write the supervisor's orders file. They are left
    /// out of all later orders, so that the supervisor never starts them again [R28].
    abandoned: BTreeSet<LogIndex>,
    offer: Option<JoinHandle<()>>,
    moves: Arc<Semaphore>,
    tasks: BTreeMap<LogIndex, Tasks>,
    supervisor: Option<(Child, Instant)>,
}

/// The background tasks for one run of a service.
#[derive(Default)]
struct Tasks {
    /// The task that moves the primaries of the run's volumes to this node.
    fetch: Option<JoinHandle<()>>,
    report: Option<JoinHandle<()>>,
    /// How many entries of the run's record have been handed to `report`.
    reported: usize,
}

fn is_free(task: Option<&JoinHandle<()>>) -> bool {
    task.is_none_or(JoinHandle::is_finished)
}

impl Agent {
    fn new(cluster: Arc<Cluster>, events: Arc<EventLog>, operations: Arc<Operations>) -> Self {
        let config = &cluster.config;
        let exchange = Exchange::of(&cluster.config);
        let own_node = OwnNode {
            node: config.name.clone(),
            // Read the path once, at the start: after a package upgrade, `/proc/self/exe` names the deleted file.
            program: std::env::current_exe().unwrap_or_else(|_| "blkrepl".into()),
            config: config.file.clone(),
            watchdog: None,
        };
        Self {
            cluster,
            events,
            operations,
            exchange,
            own_node,
            configured: None,
            is_able: false,
            no_watchdog: None,
            written: None,
            cut_off: None,
            abandoned: BTreeSet::new(),
            offer: None,
            moves: Arc::new(Semaphore::new(MOVES_MAX)),
            tasks: BTreeMap::new(),
            supervisor: None,
        }
    }

    /// Follows the section `[services]`, at the start and after a reload.
    fn configure(&mut self, section: Option<&ServicesConfig>) {
        if self.configured.as_ref() == section {
            return;
        }
        self.configured = section.cloned();
        // If the section is gone, keep its watchdog for a run that was assigned in the same moment.
        if let Some(section) = section {
            self.own_node.watchdog.clone_from(&section.watchdog);
        }
        let tell =
            |error: &anyhow::Error| tracing::error!("this node runs no services; they need root: {error:#}");
        self.is_able = section.is_some() && self.exchange.create().inspect_err(tell).is_ok();
    }

    /// Runs one round of the agent's work. Returns false if there is nothing to do until the cluster state changes.
    fn turn(&mut self, leaving: bool) -> Result<bool> {
        let cluster = Arc::clone(&self.cluster);
        // The lease is read before the state: a run that lapsed before the grant is then gone from the state [R28].
        let until = lease_end(&cluster.control.leases().borrow());
        let state = cluster.state();
        let is_known = state.level >= Level::SERVICES && state.is_newest(cluster.me());
        let fence_time = with_drift(state.services.fence_time(cluster.config.id));
        let is_cut_off = self.cut_off.is_some_and(|until| boot_time() >= until.after(fence_time));
        let must_offer = is_known && self.offer(&state, self.is_able && !leaving && !is_cut_off);
        let mut mine: Vec<_> = state.services.runs_on(cluster.config.id).collect();
        if !self.is_able && mine.is_empty() {
            return Ok(must_offer);
        }
        let ids: BTreeSet<_> = mine.iter().map(|(_, _, run)| run.id).collect();
        self.tasks.retain(|id, _| ids.contains(id));
        self.abandoned.retain(|id| ids.contains(id));
        if is_cut_off {
            for (name, _, run) in mine.iter() {
                self.abandon(name, run.id);
            }
        }
        mine.retain(|(_, _, run)| !self.abandoned.contains(&run.id));
        // Set `cut_off` in advance, so that an I/O error below leaves it set. It is cleared once the supervisor's
        // orders are written.
        if is_known {
            self.cut_off = self.cut_off.or(until);
        }
        let records = self.exchange.records()?;
        let mut is_needed = records.iter().any(|record| !record.has_ended());
        if let Some(until) = until
            && is_known
        {
            let runs =
                mine.iter().map(|(name, service, run)| self.order(&state, name, service, run)).collect();
            let orders = Orders { own_node: self.own_node.clone(), until, runs };
            let recorded: BTreeSet<_> = records.iter().map(|record| record.order.run).collect();
            let is_new = |order: &Order| !recorded.contains(&order.run);
            is_needed |= orders.runs.iter().any(is_new) && has_time_to_start(until);
            if self.written.as_ref() != Some(&orders) {
                self.exchange.write_orders(&orders)?;
                self.written = Some(orders);
            }
            self.cut_off = None;
            records.iter().for_each(|record| self.report(&state, record));
        }
        let is_alive =
            self.supervisor.as_mut().is_some_and(|(child, _)| matches!(child.try_wait(), Ok(None)));
        if is_needed && !is_alive {
            self.spawn()?;
        }
        Ok(must_offer || is_needed || is_alive || !mine.is_empty())
    }

    /// Tells the cluster how slow this node's watchdog is, then whether the node runs services. Returns true until the
    /// cluster state shows both.
    fn offer(&mut self, state: &ClusterState, wants: bool) -> bool {
        let by = self.cluster.me();
        let services = &state.services;
        let is_idle = services.runs_on(by.node).next().is_none();
        let path = self.own_node.watchdog.as_deref();
        if is_idle && self.is_able && holder(self.exchange.dir(), LOCK_FILE).is_none() {
            let now = path.and_then(|path| watchdog::check_free(path).err()).map(|why| format!("{why:#}"));
            if let Some(why) = now.as_ref()
                && now != self.no_watchdog
            {
                let text = quoting("this node takes no service", why);
                self.events.record(None, NewEvent::new(EventKind::ServiceFailed, text));
            }
            self.no_watchdog = now;
        }
        let offers = wants && self.no_watchdog.is_none();
        let seconds = path.map_or(0, watchdog::late_by);
        let known = services.slow_fences.get(&by.node).copied();
        // Report a longer delay at once, but a shorter one only while the node has no runs: a running supervisor may
        // still use the slower watchdog of an earlier config.
        let is_news = seconds > known.unwrap_or(0) || is_idle && seconds < known.unwrap_or(0);
        let op = if offers && is_news && state.level >= Level::REJOINING {
            ServiceOp::SlowFence { by, seconds }
        } else if services.hosts.contains(&by.node) != offers {
            ServiceOp::Offer { by, offers }
        } else {
            return false;
        };
        if is_free(self.offer.as_ref()) {
            self.offer = Some(task::spawn(commit(Arc::clone(&self.cluster), op)));
        }
        true
    }

    /// Reports a run as aborted because its orders cannot be written. This happens only after the run's lease and the
    /// fence time are over, which is as long as the leader would wait.
    fn abandon(&mut self, name: &str, run: LogIndex) {
        if self.abandoned.insert(run) {
            let why = format!("its node cannot write to {}; is /run full?", self.exchange.dir().display());
            let progress = Progress::Aborted(why);
            let by = self.cluster.me();
            let time = wall_ms() / 1000;
            self.events.record(None, event(name, &progress));
            task::spawn(commit(
                Arc::clone(&self.cluster),
                ServiceOp::Report { name: name.into(), run, by, time, progress },
            ));
        }
    }

    fn order(&mut self, state: &ClusterState, name: &str, service: &Service, run: &Run) -> Order {
        let cluster = &self.cluster;
        let incoming = service.incoming.as_ref() == Some(run);
        let tasks = self.tasks.entry(run.id).or_default();
        if tasks.fetch.is_none() && !incoming && run.phase < Phase::Running {
            let volumes = service.spec.volumes.iter().map(|used| used.name.clone()).collect();
            tasks.fetch = Some(task::spawn(fetch_primaries(
                Arc::clone(&self.operations),
                Arc::clone(&self.moves),
                cluster.config.name.clone(),
                volumes,
            )));
        }
        let target =
            service.incoming.as_ref().filter(|to| run.phase == Phase::Running && to.phase == Phase::Prepared);
        let served = |volume: &VolumeRecord| {
            let primary = volume.primary.and_then(|primary| state.nodes.get(&primary.node));
            let primary = primary.map(|primary| match primary.id == cluster.config.id {
                true => cluster.config.nbd_unix.display().to_string(),
                false => cluster.paths.nbd_address(primary.id, &primary.addrs),
            });
            Served { lineage: volume.lineage, primary }
        };
        Order {
            run: run.id,
            service: name.into(),
            spec: service.spec.clone(),
            // If this node's config or privileges do not allow services, order a stop, whatever the cluster state says.
            phase: if self.is_able { run.phase } else { Phase::Stopping },
            pause_ms: run.pause_ms,
            held: !is_free(tasks.fetch.as_ref()) || run.pause_ms > 0 && state.services.maintenance.is_some(),
            paused: state.services.leaves_alone(service),
            incoming,
            migrate_to: target.map(|to| (to.id, state.node_label(to.node))),
            volumes: state.volumes_of(service).map(served).collect(),
        }
    }

    /// Reports the next progress entry of a run to the cluster, once the previous entry is committed.
    fn report(&mut self, state: &ClusterState, record: &RunRecord) {
        let name = &record.order.service;
        let run = record.order.run;
        let Some(tasks) = self.tasks.get_mut(&run).filter(|tasks| is_free(tasks.report.as_ref())) else {
            return;
        };
        let Some(progress) = record.progress.get(tasks.reported).cloned() else { return };
        tasks.reported += 1;
        let is_running = state.services.runs().any(|(_, _, r)| r.id == run && r.phase >= Phase::Running);
        if is_running && matches!(progress, Progress::Prepared | Progress::Started) {
            // An earlier incarnation has reported this already.
            return;
        }
        self.events.record(None, event(name, &progress));
        let op = ServiceOp::Report {
            name: name.clone(),
            run,
            by: self.cluster.me(),
            time: wall_ms() / 1000,
            progress,
        };
        tasks.report = Some(task::spawn(commit(Arc::clone(&self.cluster), op)));
    }

    /// Starts a supervisor, unless the supervisor of an earlier incarnation is still running.
    fn spawn(&mut self) -> Result<()> {
        let is_early = self.supervisor.as_ref().is_some_and(|(_, at)| at.elapsed() < SPAWN_INTERVAL);
        if is_early || holder(self.exchange.dir(), LOCK_FILE).is_some() {
            return Ok(());
        }
        let mut command = std::process::Command::new(&self.own_node.program);
        command.arg("supervise").arg(self.exchange.dir());
        if sandbox::needs_systemd() {
            // The child exits once the supervisor runs. From then on the supervisor's lock shows that it is alive.
            let unit = format!("blkrepl-supervise-{}.service", self.exchange.name());
            let script = sandbox::script("exec", &command, b"");
            command = sandbox::outside(&unit, &SUPERVISOR_UNIT, self.exchange.dir(), &script)?;
        }
        let program = command.get_program().display().to_string();
        let mut command = Command::from(command);
        command.process_group(0).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.spawn().with_context(|| format!("cannot start {program}"))?;
        self.supervisor = Some((child, Instant::now()));
        Ok(())
    }
}

/// Submits a service command until it is applied or refused. A refusal only means that the command is out of date.
async fn commit(cluster: Arc<Cluster>, op: ServiceOp) {
    while let Err(error) = cluster.control.submit(ClusterOp::Service(op.clone())).await {
        tracing::debug!(?op, %error, "not committed");
        tokio::time::sleep(TICK).await;
        if matches!(error, SubmitError::Refused(_)) {
            return;
        }
    }
}

/// Moves the primaries of a service's volumes to this node. Reads are fastest on the primary, and the service then
/// depends on one machine less.
async fn fetch_primaries(
    operations: Arc<Operations>,
    moves: Arc<Semaphore>,
    me: String,
    volumes: Vec<String>,
) {
    for volume in volumes {
        let moving = async {
            let _turn = moves.acquire().await;
            move_to(&operations, &volume, &me).await
        };
        let moved = tokio::time::timeout(MOVE_TIMEOUT, moving).await;
        tracing::debug!(volume, ?moved, "asked for the primary role");
    }
}

fn event(name: &str, progress: &Progress) -> NewEvent {
    let (kind, what) = match progress {
        Progress::Prepared => (EventKind::ServiceMigration, "can migrate to this node".into()),
        Progress::NotMigrated(_, why) => (EventKind::ServiceMigration, quoting("stays here", why)),
        Progress::Migrated => (EventKind::ServiceMigration, "has migrated to another node".into()),
        Progress::Started => (EventKind::ServiceStarted, "runs here".into()),
        Progress::Failed(why) => (EventKind::ServiceFailed, quoting("has failed", why)),
        Progress::Stopped | Progress::Unstarted => (EventKind::ServiceStopped, "has stopped".into()),
        Progress::Aborted(why) => (EventKind::ServiceStopped, quoting("was ended", why)),
    };
    let mut event = NewEvent::new(kind, format!("service {name} {what}"));
    event.data.insert("service".into(), name.into());
    event
}
