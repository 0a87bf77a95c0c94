//! The *sentry*: a child process of a data node, which tells the other nodes when the node's process has ended. They
//! then fail its volumes over without waiting for its lease [R33]; see docs/internals/decisions/leases.md.
//!
//! The node writes a line of JSON to the sentry's standard input whenever the notice or its receivers change. Nothing
//! but speed depends on the sentry: if it is killed, hangs or reaches no node, the lease runs out.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_cluster::NodeKind;
use blkrepl_core::types::LogIndex;
use blkrepl_host::config;
use blkrepl_host::sandbox;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::task::JoinSet;
use blkrepl_raft::{EndNotice, NoticeReceiver, names};
use blkrepl_tls::Purpose;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, getppid, pidfd_open};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{ChildStdin, ChildStdout};

use crate::cluster::Cluster;
use crate::peers::tls::Trust;
use crate::peers::tls::files::Members;

/// How long a sentry tries to reach the other nodes. systemd restarts the node only when the sentry is gone.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The first and the longest pause before the node starts another sentry. The pause doubles while sentries end
/// sooner than that.
const RESTART_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// What a sentry needs when its node has ended.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Orders {
    /// The path and the text of the config that the node started with. The file may have changed since.
    config: (PathBuf, String),
    notice: EndNotice,
    /// The keys of the receivers. The list in the node's files may be out of date.
    members: Option<Members>,
}

/// The node's side: starts the sentry, and keeps its orders up to date.
#[derive(Default)]
pub struct Sentry(Option<Child>);

impl Sentry {
    /// Keeps a sentry running from the moment at which it would be of use. A witness needs none.
    pub async fn keep(&mut self, cluster: &Cluster) -> ! {
        if cluster.config.kind == NodeKind::Witness {
            std::future::pending::<()>().await;
        }
        let mut pause = RESTART_INTERVAL.0;
        loop {
            let begun = Instant::now();
            let Err(error) = self.instruct(cluster).await;
            let status = self.dismiss().map(|status| format!(" ({status})")).unwrap_or_default();
            if begun.elapsed() > pause {
                pause = RESTART_INTERVAL.0;
            }
            // One sentry that was killed is no trouble: the next one follows in a second.
            cluster.lacks_sentry.store(pause > RESTART_INTERVAL.0, Ordering::Relaxed);
            tracing::warn!(
                "{error:#}{status}; another sentry starts in {} s; until then a failover waits for the lease",
                pause.as_secs()
            );
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RESTART_INTERVAL.1);
        }
    }

    /// Starts one sentry, and gives it each change of its orders until it fails.
    async fn instruct(&mut self, cluster: &Cluster) -> Result<!> {
        let mut states = cluster.control.cluster_state();
        while cluster.control.end_notice().is_none() {
            states.changed().await?;
        }
        let child = self.0.insert(spawn().context("cannot start the sentry")?);
        let mut input = ChildStdin::from_std(child.stdin.take().context("the sentry has no input")?)?;
        // The sentry prints nothing, so a read returns when the sentry has ended.
        let mut output = ChildStdout::from_std(child.stdout.take().context("the sentry has no output")?)?;
        cluster.lacks_sentry.store(false, Ordering::Relaxed);
        let mut given = None;
        loop {
            let members =
                Members::of(&states.borrow_and_update()).map(|all| Members { index: LogIndex(0), ..all });
            let orders = cluster.control.end_notice().map(|notice| Orders {
                config: (cluster.config.file.clone(), cluster.config.first_text().into()),
                notice,
                members,
            });
            if orders != given {
                let line = serde_json::to_string(&orders)? + "\n";
                input.write_all(line.as_bytes()).await.context("the sentry has ended")?;
                given = orders;
            }
            tokio::select! {
                changed = states.changed() => changed?,
                _ = output.read_u8() => bail!("the sentry has ended"),
            }
        }
    }

    /// Ends the sentry, so that it tells no node anything.
    pub fn dismiss(&mut self) -> Option<ExitStatus> {
        let mut child = self.0.take()?;
        child.kill().and_then(|()| child.wait()).ok()
    }
}

fn spawn() -> std::io::Result<Child> {
    // This is the running program even if an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("blkrepl").arg("sentry").arg(std::process::id().to_string()).process_group(0);
    sandbox::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))
}

/// Runs the sentry of the node with the process id `node`, which has to be the parent of this process.
///
/// # Errors
/// The node's end cannot be watched, or its keys cannot be read.
pub fn run(node: i32) -> Result<()> {
    // When a node dies, systemd sends SIGTERM to the other processes of its unit.
    let _ignored = Interrupt::install()?;
    let _only_for_ps = rustix::thread::set_name(c"blkrepl-sentry");
    let node = Pid::from_raw(node).context("that is no process id")?;
    let process = pidfd_open(node, PidfdFlags::empty());
    // Checked after the descriptor is open: the id of a parent cannot have gone to another process.
    ensure!(getppid() == Some(node), "process {node} is not the parent of this sentry");
    let process = process.context("cannot watch the node")?;
    // A line that the node's death has cut off does not count.
    let lines = std::io::stdin().lock().lines().map_while(Result::ok);
    let orders =
        lines.filter_map(|line| serde_json::from_slice::<Option<Orders>>(line.as_bytes()).ok()).last();
    // The end of the input is no proof: only the kernel's word on the process is.
    wait_for_end(&process)?;
    let Some(orders) = orders.flatten() else { return Ok(()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let announced = runtime.block_on(announce(node, orders));
    // A lookup of a host name may still be running.
    runtime.shutdown_background();
    announced
}

/// Returns when every thread of the process has ended.
fn wait_for_end(process: &OwnedFd) -> Result<()> {
    let mut asked = [PollFd::new(process, PollFlags::IN)];
    rustix::io::retry_on_intr(|| poll(&mut asked, None))?;
    ensure!(asked[0].revents().contains(PollFlags::IN), "cannot watch the node any longer");
    Ok(())
}

/// Sends the notice to every address of every receiver at once.
async fn announce(node: Pid, Orders { config: (file, text), notice, members }: Orders) -> Result<()> {
    let config = &config::parse(&file, &text)?;
    let trust = Trust::open(config)?;
    let notice = Arc::new(notice);
    let mut calls = JoinSet::new();
    trust.rely_on(members);
    for to in &notice.receivers {
        for addr in to.addrs.clone() {
            let trust = Arc::clone(&trust);
            let notice = Arc::clone(&notice);
            let to = to.clone();
            calls.spawn(async move {
                let told = tokio::time::timeout(DELIVERY_TIMEOUT, tell(&trust, &notice, &to, &addr)).await;
                tracing::debug!(addr, ?told, "told {} of the end", to.node);
                matches!(told, Ok(Ok(()))).then_some(to.node)
            });
        }
    }
    let told: BTreeSet<_> = calls.join_all().await.into_iter().flatten().collect();
    let name = &config.name;
    let all = notice.receivers.len();
    tracing::info!("process {node} of {name} has ended; its sentry has told {} of {all} nodes", told.len());
    Ok(())
}

async fn tell(trust: &Trust, notice: &EndNotice, to: &NoticeReceiver, addr: &str) -> Result<()> {
    let socket = TcpStream::connect(&*names::lookup(addr).await?).await?;
    socket.set_nodelay(true)?;
    let mut link = trust.dial(socket, to.node, Purpose::Plain).await?;
    Ok(notice.deliver(to, link.stream()).await?)
}
