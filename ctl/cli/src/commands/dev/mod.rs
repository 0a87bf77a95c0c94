//! `blkrepl dev`: two data nodes and a witness on loopback until interrupted, and an up-to-date cluster.json.
//!
//! A directory that exists is reused. A node that dies stays dead until the user starts it again with `blkrepl serve`;
//! cluster.json follows within [`POLL_INTERVAL`]. Ctrl-C ends every node cleanly, also a node that was started by hand.

mod cluster_json;
mod supervisor;
mod timing;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use blkrepl_api::client::{self, ClientError};
use blkrepl_api::size::parse_volume_size;
use blkrepl_api::{Durability, Refusal, StatusView, request};
use blkrepl_cluster::Level;
use blkrepl_host::args::{durability, path};
use blkrepl_host::node_dir::DirLock;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::{console, log};
use blkrepl_storage::durable;
use clap::{Args, ValueHint};

use crate::help::examples;
use cluster_json::ClusterJson;
use supervisor::{DEV_LOCK, NodeProcesses};
pub(super) use timing::TimingArgs;

/// How often nodes are polled.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the cluster may take to form and the volume to be created on a first start.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);

/// Run a test cluster on this machine until Ctrl-C.
///
/// The cluster has the data nodes n1 and n2, the witness n3 and one volume. It listens on loopback and needs no root.
///
/// A node that dies is not restarted: run `blkrepl serve --config DIR/n1/node.toml`. Its log is `DIR/n1/log`. Ctrl-C
/// also stops nodes that were already running in DIR.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Run a cluster with a volume of 4 GiB in the directory cluster",
        "blkrepl dev --dir cluster --size 4GiB",
    ),
]))]
pub(crate) struct DevArgs {
    /// Directory of the nodes. If it exists, the cluster in it is started again.
    #[arg(long, value_parser = path())]
    dir: PathBuf,
    /// Size of the volume, when `dev` creates it.
    #[arg(long, default_value = "1GiB", value_parser = parse_volume_size)]
    size: u64,
    /// Name of the volume.
    #[arg(long, default_value = "vol0", value_hint = ValueHint::Other)]
    volume: String,
    /// When a write is on stable storage. This applies only when `dev` creates the volume.
    #[arg(long, value_parser = durability(), ignore_case = true, default_value = "flush")]
    durability: Durability,
    /// Create a cluster whose nodes use no TLS with each other. An existing cluster stays as it is.
    #[arg(long)]
    no_tls: bool,
    #[command(flatten)]
    timing: TimingArgs,
}

impl DevArgs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        log::set_up("warn");
        run_until_interrupted(self)
    }
}

/// A running cluster of three on loopback, with its cluster.json.
pub(crate) struct DevCluster {
    /// The nodes.
    pub(crate) supervisor: NodeProcesses,
    shown: Option<ClusterJson>,
    /// Bytes of the volume, as last seen.
    size: Arc<AtomicU64>,
    _lock: DirLock,
}

impl DevCluster {
    /// Locks the directory, sets it up if it is new, starts the nodes that do not run, and writes cluster.json. For a
    /// new cluster, also waits until the cluster is formed, and creates the volume.
    ///
    /// # Errors
    /// The cluster cannot be started. The nodes that this call started are stopped again.
    pub(crate) fn start(
        dir: &Path,
        volume: &str,
        size: u64,
        durability: Durability,
        tls: bool,
        timing: &TimingArgs,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Self> {
        blkrepl_reactor::probe()?;
        durable::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let lock = DirLock::take(&dir, DEV_LOCK, "dev")?;
        let known = cluster_json::read(&dir).filter(|known| known.volume == volume);
        let mut dev = Self {
            supervisor: NodeProcesses::open(&dir, volume, tls, timing)?,
            shown: None,
            size: Arc::new(known.as_ref().map_or(size, |known| known.size).into()),
            _lock: lock,
        };
        let started = dev.supervisor.start_all().and_then(|()| match known {
            // An existing cluster: write cluster.json at once, so that tools can read it even if not all nodes start.
            Some(_) => {
                dev.try_refresh(&mut None);
                Ok(())
            }
            None => dev.form(size, durability, interrupt),
        });
        if let Err(error) = started.and_then(|()| dev.set_lease(timing, interrupt)) {
            // Ctrl-C stops every node. Any other error leaves alone the nodes that were already running.
            if interrupt.is_set() {
                dev.supervisor.stop_all();
            } else {
                dev.supervisor.stop_started();
            }
            return Err(error);
        }
        Ok(dev)
    }

    /// Index of the node with this name.
    pub(crate) fn index(&self, name: &str) -> Option<usize> {
        self.supervisor.nodes.iter().position(|n| n.config.name == name)
    }

    /// The status from a node that answers. A node that knows the Raft leader is preferred, since the state of another
    /// node may be outdated.
    ///
    /// # Errors
    /// No node answers; the error is that of the last node.
    pub(crate) fn status(&self) -> Result<StatusView, ClientError> {
        best_status(&self.admins(), client::status)
    }

    fn admins(&self) -> Vec<PathBuf> {
        self.supervisor.nodes.iter().map(|node| node.config.admin.clone()).collect()
    }

    /// Brings cluster.json up to date.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn refresh(&mut self) -> anyhow::Result<()> {
        let now = self.supervisor.cluster_json(self.size.load(Ordering::Relaxed));
        if self.shown.as_ref() != Some(&now) {
            cluster_json::write(&self.supervisor.dir, &now).with_context(|| {
                format!("cannot write {}", self.supervisor.dir.join(cluster_json::FILE_NAME).display())
            })?;
            self.shown = Some(now);
        }
        Ok(())
    }

    /// Brings cluster.json up to date, and reports a failure once. A failure, such as a full disk, is not fatal: the
    /// nodes keep running, so the supervisor does too, and retries.
    fn try_refresh(&mut self, told: &mut Option<String>) {
        let error = self.refresh().err().map(|error| format!("{error:#}"));
        let news = if error == *told { None } else { error.as_ref() };
        if let Some(error) = news {
            console::err(format_args!("blkrepl dev: {error}"));
        }
        *told = error;
    }

    fn form(&mut self, size: u64, durability: Durability, interrupt: &Interrupt) -> anyhow::Result<()> {
        let give_up = Instant::now() + FORM_TIMEOUT;
        let mut reason = "no node has answered yet".to_string();
        while Instant::now() < give_up {
            self.check_children(interrupt)?;
            match self.try_form(size, durability) {
                Ok(size) => {
                    self.size.store(size, Ordering::Relaxed);
                    return self.refresh();
                }
                Err(error) => reason = error.to_string(),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        bail!(
            "the cluster did not come up within {} s: {reason}; see the file `log` in each node's \
            directory under {}",
            FORM_TIMEOUT.as_secs(),
            self.supervisor.dir.display()
        )
    }

    /// Makes one attempt to create the volume, unless it exists. Returns the volume's size.
    fn try_form(&self, size: u64, durability: Durability) -> anyhow::Result<u64> {
        let view = self.status()?;
        if view.cluster.is_none() {
            bail!("the cluster is not formed yet");
        }
        if let Some(volume) = view.volumes.iter().find(|v| v.name == self.supervisor.volume) {
            return Ok(volume.size);
        }
        if let Some(missing) = view.nodes.iter().find(|n| n.boot == 0) {
            bail!("{} has not registered yet", missing.name);
        }
        // Below that level, the volume would get no checksums.
        if view.feature_level < Level::HASHES.into() {
            bail!("the feature level has not risen yet");
        }
        let request = request::VolumeCreate {
            volume: self.supervisor.volume.clone(),
            size,
            durability,
            ..Default::default()
        };
        let admin = &self.supervisor.nodes[0].config.admin;
        let done = client::ask(admin, &request, client::STATUS_TIMEOUT)?;
        tracing::debug!("{}", done.text);
        Ok(size)
    }

    /// Applies `--leases`. The lease length is part of the cluster state, so an existing cluster needs a request to
    /// change it.
    fn set_lease(&mut self, timing: &TimingArgs, interrupt: &Interrupt) -> anyhow::Result<()> {
        let Some(ms) = timing.leases else { return Ok(()) };
        let give_up = Instant::now() + FORM_TIMEOUT;
        loop {
            self.check_children(interrupt)?;
            let admin = &self.supervisor.nodes[0].config.admin;
            let result = client::ask(admin, &request::SetLease { ms }, client::STATUS_TIMEOUT);
            match result {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= give_up => {
                    return Err(anyhow::Error::new(error).context("cannot set the lease length"));
                }
                Err(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn check_children(&mut self, interrupt: &Interrupt) -> anyhow::Result<()> {
        if interrupt.is_set() {
            bail!("interrupted");
        }
        let Some(ended) = self.supervisor.reap().into_iter().next() else { return Ok(()) };
        let index = self.index(&ended.name).unwrap_or(0);
        bail!(
            "{} {} at its start; its log ends with:\n{}",
            ended.name,
            ended.how,
            self.supervisor.log_tail(index)
        )
    }
}

fn run_until_interrupted(args: &DevArgs) -> anyhow::Result<()> {
    let interrupt = Interrupt::install().context("cannot install signal handlers")?;
    let durability = args.durability;
    let mut dev = DevCluster::start(
        &args.dir,
        &args.volume,
        args.size,
        durability,
        !args.no_tls,
        &args.timing,
        &interrupt,
    )?;
    console::out(usage(&dev));
    watch_service(dev.admins(), args.volume.clone(), Arc::clone(&dev.size), interrupt.clone());
    let mut told = None;
    while !interrupt.is_set() {
        for ended in dev.supervisor.reap() {
            console::out(format_args!(
                "{} (process {}) {}; start it again with: blkrepl serve --config {}",
                ended.name,
                ended.pid,
                ended.how,
                ended.config.display()
            ));
        }
        dev.try_refresh(&mut told);
        std::thread::sleep(POLL_INTERVAL);
    }
    console::out("stopping");
    let killed = dev.supervisor.stop_all();
    let refreshed = dev.refresh();
    if !killed.is_empty() {
        bail!(
            "{} did not stop in time and had to be killed; see the log in its directory",
            killed.join(", ")
        );
    }
    refreshed
}

/// Prints which node serves the volume whenever that changes, and tracks the volume's size, until interrupted. Runs on
/// its own thread: a request to a stopped node (SIGSTOP) blocks, and cluster.json must stay current meanwhile.
fn watch_service(admins: Vec<PathBuf>, volume: String, size: Arc<AtomicU64>, interrupt: Interrupt) {
    std::thread::spawn(move || {
        let mut served_by: Option<String> = None;
        while !interrupt.is_set() {
            let view = best_status(&admins, |admin| {
                client::partial_status(admin, &[&volume], client::STATUS_TIMEOUT)
            })
            .ok();
            let view = view.and_then(|view| view.volumes.into_iter().find(|v| v.name == volume));
            // Keep the largest size seen: a volume only grows, and the answering node may be behind.
            size.fetch_max(view.as_ref().map_or(0, |v| v.size), Ordering::Relaxed);
            let now = view.and_then(|v| if v.serving { v.primary } else { None });
            if now != served_by && !interrupt.is_set() {
                match &now {
                    Some(node) => console::out(format_args!("{node} serves {volume}")),
                    None => console::out(format_args!("no node serves {volume}")),
                }
                served_by = now;
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    });
}

fn best_status(
    admins: &[PathBuf],
    ask: impl Fn(&Path) -> Result<StatusView, ClientError>,
) -> Result<StatusView, ClientError> {
    let mut error = ClientError::Refused(Refusal::failed("there is no node").into());
    let mut second_best: Option<StatusView> = None;
    for admin in admins {
        match ask(admin) {
            Ok(view) if view.leader.is_some() => return Ok(view),
            Ok(view) if second_best.as_ref().is_none_or(|b| b.cluster.is_none()) => {
                second_best = Some(view);
            }
            Ok(_) => {}
            Err(e) => error = e,
        }
    }
    second_best.ok_or(error)
}

/// The instructions for using the running cluster, which `dev` and `demo --keep` print.
pub(crate) fn usage(dev: &DevCluster) -> String {
    let nodes = &dev.supervisor.nodes;
    let volume = &dev.supervisor.volume;
    let admin = nodes[0].config.admin.display();
    let mut text = format!(
        "cluster in {} (cluster.json there names processes and sockets)\n  status    blkrepl --admin \
        {admin} status\n  attach    to the node that status calls primary:\n",
        dev.supervisor.dir.display(),
    );
    for node in nodes.iter().filter(|n| n.config.nbd_tcp.is_some()) {
        let name = &node.config.name;
        let socket = node.config.nbd_unix.display();
        text.push_str(&format!(
            "    {name}: nbd-client -unix {socket} -N {volume} /dev/nbd0\n        nbdfuse DIR/disk \
            'nbd+unix:///{volume}?socket={socket}'\n        qemu-system-x86_64 -drive \
            'file=nbd+unix:///{volume}?socket={socket},format=raw'\n"
        ));
        if let Some(addr) = &node.config.nbd_tcp {
            text.push_str(&format!("        nbdinfo nbd://{addr}/{volume}\n"));
        }
    }
    text.push_str(&format!("  move      blkrepl --admin {admin} move {volume} --to n2\n  stop      Ctrl-C"));
    text
}
