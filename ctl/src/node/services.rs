//! The node's part in services: gives its runs and their lease to the supervisor, and reports what became of them.
//!
//! It starts and ends no program itself. A node without runs only waits for cluster state to change.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blkrepl_engine::control::lease::with_drift;
use blkrepl_engine::control::service::{Phase, Progress, Run, Service, ServiceOp, Services, lease_end};
use blkrepl_engine::control::{ClusterOp, ClusterState, Level, SubmitError, VolumeRecord, boot_time};
use blkrepl_engine::types::{LogIndex, Nanos};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::daemon::Node;
use super::operate;
use crate::admin::events::{NewEvent, wall_ms};
use crate::process::node_dir::holder;
use crate::process::{sandbox, task};
use crate::supervise::exchange::{Exchange, LOCK_FILE, Order, Orders, Record, Served, Site};
use crate::supervise::{TICK, has_time_to_start, watchdog};

/// How long a start waits for the primary of a volume to move here. The service works with any primary.
const MOVE_LIMIT: Duration = Duration::from_secs(5);
/// How long a node that stops waits to hear whether those with services stop as well.
const OTHERS_PATIENCE: Duration = Duration::from_secs(2);
/// Least time between two starts of a supervisor.
const SPAWN_PAUSE: Duration = Duration::from_millis(250);
/// How often a node without runs looks whether its watchdog could be armed.
const WATCHDOG_PAUSE: Duration = Duration::from_secs(2);
/// What a supervisor outside the sandbox would have inherited from `blkrepl.service`.
const SUPERVISOR_UNIT: [&str; 4] =
    ["Type=exec", "LimitNOFILE=65536", "LimitMEMLOCK=infinity", "OOMScoreAdjust=-900"];

/// The node has a service lease. So what it has applied about services is at most a few seconds old.
pub fn has_lease(node: &Node) -> bool {
    lease_end(&node.control.leases().borrow()).is_some_and(|end| boot_time() < end)
}

/// Follows cluster state until the task is dropped. `leaving` turns true when the node is about to stop.
pub async fn follow(node: Arc<Node>, mut leaving: watch::Receiver<bool>) {
    let mut agent = Agent::new(Arc::clone(&node));
    let (mut states, mut trouble) = (node.control.cluster_state(), None);
    loop {
        states.mark_unchanged();
        let turn = agent.turn(*leaving.borrow_and_update()).map_err(|error| format!("{error:#}"));
        let now = turn.as_ref().err().cloned();
        if let Some(why) = now.as_ref().filter(|_| now != trouble) {
            tracing::error!("services cannot be supervised: {why}");
        }
        trouble = now;
        tokio::select! {
            () = tokio::time::sleep(TICK), if turn != Ok(false) => {}
            () = tokio::time::sleep(WATCHDOG_PAUSE), if agent.site.watchdog.is_some() => {}
            Ok(()) = states.changed() => {}
            Ok(()) = leaving.changed() => {}
            else => return,
        }
    }
}

/// Waits, as long as the lease lasts, until the nodes that are leaving have stopped their services. Paused ones stay.
///
/// Those of other nodes count, too: when all machines shut down together, they need this node's vote and replicas.
pub async fn hand_over(node: &Node) {
    let begun = Instant::now();
    let must_stay = |services: &Services| {
        let may_stop = |run: &Run| begun.elapsed() < OTHERS_PATIENCE || !services.hosts.contains(&run.node);
        services.hosts.contains(&node.config.id)
            || services.runs().any(|(_, s, run)| !s.paused && may_stop(run))
    };
    while has_lease(node) && must_stay(&node.state().services) {
        tokio::time::sleep(TICK).await;
    }
}

struct Agent {
    node: Arc<Node>,
    exchange: Exchange,
    site: Site,
    /// Its config allows services, and it has the rights.
    is_able: bool,
    /// Why its watchdog could not be armed, when it last had no run.
    no_watchdog: Option<String>,
    written: Option<Orders>,
    /// The orders cannot be written: no service lease that the supervisor has read ends later than this.
    cut_off: Option<Nanos>,
    /// Runs that this node has reported as ended for that. They are never ordered again [R28].
    abandoned: BTreeSet<LogIndex>,
    offer: Option<JoinHandle<()>>,
    tasks: BTreeMap<LogIndex, Tasks>,
    supervisor: Option<(Child, Instant)>,
}

/// What is under way for one run.
#[derive(Default)]
struct Tasks {
    /// Moves the primaries here.
    fetch: Option<JoinHandle<()>>,
    report: Option<JoinHandle<()>>,
    /// How much of its record was given to `report`.
    reported: usize,
}

fn is_free(task: Option<&JoinHandle<()>>) -> bool {
    task.is_none_or(JoinHandle::is_finished)
}

impl Agent {
    fn new(node: Arc<Node>) -> Self {
        let (config, exchange) = (&node.config, Exchange::of(&node.config));
        let site = Site {
            node: config.name.clone(),
            // Asked now: after an upgrade the kernel names the file that was deleted.
            program: std::env::current_exe().unwrap_or_else(|_| "blkrepl".into()),
            config: config.file.clone(),
            watchdog: config.services.as_ref().and_then(|services| services.watchdog.clone()),
        };
        let tell =
            |error: &anyhow::Error| tracing::error!("this node runs no services; they need root: {error:#}");
        let is_able = config.services.is_some() && exchange.create().inspect_err(tell).is_ok();
        Self {
            node,
            exchange,
            site,
            is_able,
            no_watchdog: None,
            written: None,
            cut_off: None,
            abandoned: BTreeSet::new(),
            offer: None,
            tasks: BTreeMap::new(),
            supervisor: None,
        }
    }

    /// One look at everything. False if there is nothing to do until cluster state changes.
    fn turn(&mut self, leaving: bool) -> Result<bool> {
        let node = Arc::clone(&self.node);
        // The lease is read before the state: a run that lapsed before the grant is then gone from the state [R28].
        let until = lease_end(&node.control.leases().borrow());
        let state = node.state();
        let is_known = state.level >= Level::SERVICES && state.is_newest(node.me());
        let fence_time = with_drift(state.services.fence_time(node.config.id));
        let is_cut_off = self.cut_off.is_some_and(|until| boot_time() >= until.after(fence_time));
        let must_offer = is_known && self.offer(&state, self.is_able && !leaving && !is_cut_off);
        let mut mine: Vec<_> = state.services.runs_on(node.config.id).collect();
        if !self.is_able && mine.is_empty() {
            return Ok(must_offer);
        }
        self.tasks.retain(|id, _| mine.iter().any(|(_, _, run)| run.id == *id));
        self.abandoned.retain(|id| mine.iter().any(|(_, _, run)| run.id == *id));
        for (name, _, run) in mine.iter().filter(|_| is_cut_off) {
            self.abandon(name, run.id);
        }
        mine.retain(|(_, _, run)| !self.abandoned.contains(&run.id));
        // Until the orders below are written.
        self.cut_off = self.cut_off.or(until.filter(|_| is_known));
        let records = self.exchange.records()?;
        let mut is_needed = records.iter().any(|record| !record.has_ended());
        if let Some(until) = until.filter(|_| is_known) {
            let runs =
                mine.iter().map(|(name, service, run)| self.order(&state, name, service, run)).collect();
            let orders = Orders { site: self.site.clone(), until, runs };
            let is_new = |order: &Order| records.iter().all(|record| record.order.run != order.run);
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

    /// Tells the cluster how slow this node's watchdog is, then whether the node runs services. True until it knows.
    fn offer(&mut self, state: &ClusterState, wants: bool) -> bool {
        let (by, services) = (self.node.me(), &state.services);
        let is_idle = services.runs_on(by.node).next().is_none();
        let path = self.site.watchdog.as_deref();
        if is_idle && self.is_able && holder(self.exchange.dir(), LOCK_FILE).is_none() {
            let now = path.and_then(|path| watchdog::check_free(path).err()).map(|why| format!("{why:#}"));
            if let Some(why) = now.as_ref().filter(|_| now != self.no_watchdog) {
                let text = format!("this node takes no service: {why}");
                self.node.events.record(None, NewEvent::new("service_failed", text));
            }
            self.no_watchdog = now;
        }
        let offers = wants && self.no_watchdog.is_none();
        let (seconds, known) =
            (path.map_or(0, watchdog::late_by), services.slow_fences.get(&by.node).copied());
        // A supervisor that runs may have the watchdog of an earlier config.
        let is_news = seconds > known.unwrap_or(0) || is_idle && seconds < known.unwrap_or(0);
        let op = if offers && is_news && state.level >= Level::REJOINING {
            ServiceOp::SlowFence { by, seconds }
        } else if services.hosts.contains(&by.node) != offers {
            ServiceOp::Offer { by, offers }
        } else {
            return false;
        };
        if is_free(self.offer.as_ref()) {
            self.offer = Some(task::spawn(commit(Arc::clone(&self.node), op)));
        }
        true
    }

    /// Reports the end of a run whose supervisor has had no lease for as long as the leader would wait.
    fn abandon(&mut self, name: &str, run: LogIndex) {
        if self.abandoned.insert(run) {
            let why = format!("its node cannot write to {}; is /run full?", self.exchange.dir().display());
            let (progress, by, time) = (Progress::Aborted(why), self.node.me(), wall_ms() / 1000);
            self.node.events.record(None, event(name, &progress));
            task::spawn(commit(
                Arc::clone(&self.node),
                ServiceOp::Report { name: name.into(), run, by, time, progress },
            ));
        }
    }

    fn order(&mut self, state: &ClusterState, name: &str, service: &Service, run: &Run) -> Order {
        let node = &self.node;
        let incoming = service.incoming.as_ref() == Some(run);
        let tasks = self.tasks.entry(run.id).or_default();
        if tasks.fetch.is_none() && !incoming && run.phase < Phase::Running {
            let volumes = service.spec.volumes.iter().map(|used| used.name.clone()).collect();
            tasks.fetch = Some(task::spawn(fetch_primaries(Arc::clone(node), volumes)));
        }
        let target =
            service.incoming.as_ref().filter(|to| run.phase == Phase::Running && to.phase == Phase::Prepared);
        let served = |volume: &VolumeRecord| {
            let primary = volume.primary.and_then(|primary| state.nodes.get(&primary.node));
            let primary = primary.map(|primary| match primary.id == node.config.id {
                true => node.config.nbd_unix.display().to_string(),
                false => primary.addrs.nbd.clone(),
            });
            Served { lineage: volume.lineage, primary }
        };
        Order {
            run: run.id,
            service: name.into(),
            spec: service.spec.clone(),
            // Whatever the cluster says, only this machine's own config lets programs run.
            phase: if self.is_able { run.phase } else { Phase::Stopping },
            pause_ms: run.pause_ms,
            held: !is_free(tasks.fetch.as_ref()),
            paused: service.paused,
            incoming,
            migrate_to: target.map(|to| (to.id, state.node_label(to.node))),
            volumes: state.volumes_of(service).map(served).collect(),
        }
    }

    /// Reports the next entry of a record, once the one before it is committed.
    fn report(&mut self, state: &ClusterState, record: &Record) {
        let (name, run) = (&record.order.service, record.order.run);
        let Some(tasks) = self.tasks.get_mut(&run).filter(|tasks| is_free(tasks.report.as_ref())) else {
            return;
        };
        let Some(progress) = record.progress.get(tasks.reported).cloned() else { return };
        tasks.reported += 1;
        let is_running = state.services.runs().any(|(_, _, r)| r.id == run && r.phase >= Phase::Running);
        if is_running && matches!(progress, Progress::Prepared | Progress::Started) {
            // An earlier incarnation has said so.
            return;
        }
        self.node.events.record(None, event(name, &progress));
        let op = ServiceOp::Report {
            name: name.clone(),
            run,
            by: self.node.me(),
            time: wall_ms() / 1000,
            progress,
        };
        tasks.report = Some(task::spawn(commit(Arc::clone(&self.node), op)));
    }

    /// Starts a supervisor, unless that of an earlier incarnation is at work.
    fn spawn(&mut self) -> Result<()> {
        let is_early = self.supervisor.as_ref().is_some_and(|(_, at)| at.elapsed() < SPAWN_PAUSE);
        if is_early || holder(self.exchange.dir(), LOCK_FILE).is_some() {
            return Ok(());
        }
        let mut command = std::process::Command::new(&self.site.program);
        command.arg("supervise").arg(self.exchange.dir());
        if sandbox::needs_systemd() {
            // The child ends once the supervisor runs. From then on the lock shows that it does.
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

/// Submits until the cluster has answered. A refusal says that the command is out of date.
async fn commit(node: Arc<Node>, op: ServiceOp) {
    while let Err(error) = node.control.submit(ClusterOp::Service(op.clone())).await {
        tracing::debug!(?op, %error, "not committed");
        tokio::time::sleep(TICK).await;
        if matches!(error, SubmitError::Refused(_)) {
            return;
        }
    }
}

/// Reads are quickest on the primary, and a service there depends on one machine less.
async fn fetch_primaries(node: Arc<Node>, volumes: Vec<String>) {
    for volume in volumes {
        let moved =
            tokio::time::timeout(MOVE_LIMIT, operate::move_to(&node, &volume, &node.config.name)).await;
        tracing::debug!(volume, ?moved, "asked for the primary role");
    }
}

fn event(name: &str, progress: &Progress) -> NewEvent {
    let (kind, what) = match progress {
        Progress::Prepared => ("service_migration", "can migrate to this node".into()),
        Progress::NotMigrated(_, why) => ("service_migration", format!("stays here: {why}")),
        Progress::Migrated => ("service_migration", "has migrated to another node".into()),
        Progress::Started => ("service_started", "runs here".into()),
        Progress::Failed(why) => ("service_failed", format!("has failed: {why}")),
        Progress::Stopped | Progress::Unstarted => ("service_stopped", "has stopped".into()),
        Progress::Aborted(why) => ("service_stopped", format!("was ended: {why}")),
    };
    let mut event = NewEvent::new(kind, format!("service {name} {what}"));
    event.data.insert("service".into(), name.into());
    event
}
