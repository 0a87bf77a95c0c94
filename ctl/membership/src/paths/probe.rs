//! Probes both paths to each node that has a second address, and publishes which path is used.
//!
//! A probe is a TCP handshake with the listener, which the other kernel answers however busy its node is. Each round
//! asks this kernel which handshakes have ended, so a stall of this process loses no answer either. A probe carries no
//! data and proves no identity: it only chooses the address, and every connection is authenticated as usual.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_api::events::EventKind;
use blkrepl_api::paths::{Carries, PathState, PathView, RouteView};
use blkrepl_api::word;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::NodeId;
use blkrepl_host::task;
use blkrepl_raft::{Control, names};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use super::Paths;
use super::judge::Judge;
use crate::events::{EventLog, NewEvent};

/// Time between two rounds. A dead path is given up before a follower misses its leader.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// Routes that carry neither Raft nor replication are probed only in every so many rounds.
const ROUNDS_PER_SLOW_PROBE: u64 = 10;
/// Unanswered probes per path. An answer counts however late it is, until its probe has to make room.
const PENDING_MAX: usize = 8;
/// The most addresses of one host name that are probed.
const ADDRESSES_MAX: usize = 2;

/// The probes of one path.
struct Probes {
    address: String,
    pending: VecDeque<OwnedFd>,
    /// The path was reported as down, and not yet as up.
    is_reported: bool,
}

impl Probes {
    fn new(address: String) -> Self {
        let name = address.clone();
        // Rounds use only addresses that are known already, so that they never wait for a name server.
        task::spawn(async move { names::lookup(&name).await.is_ok() });
        Self { address, pending: VecDeque::new(), is_reported: false }
    }

    /// Sends a new probe. True if an earlier one has been answered since the last round.
    fn round(&mut self) -> bool {
        let answered = self.pending.iter().rposition(|probe| net::getpeername(probe).is_ok());
        self.pending.drain(..answered.map_or(0, |last| last + 1));
        // A probe that cannot be sent, because there is no route or no such address, is not answered.
        let addresses = names::known(&self.address).into_iter().take(ADDRESSES_MAX);
        self.pending.extend(addresses.filter_map(|address| send(address).ok()));
        self.pending.drain(..self.pending.len().saturating_sub(PENDING_MAX));
        answered.is_some()
    }
}

/// Begins a handshake. Closing the socket resets the connection, which leaves no state behind on either side.
fn send(address: SocketAddr) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = net::socket_with(family, SocketType::STREAM, flags, None)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    match net::connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error),
    }
}

struct Route {
    to: String,
    /// The preferred path first.
    probes: [Probes; 2],
    judge: Judge,
    /// Raft or replication depends on this route.
    is_urgent: bool,
}

impl Route {
    /// Runs a round. True if the verdict has changed.
    fn round(&mut self) -> bool {
        let before = (self.judge.states(), self.judge.uses_fallback());
        self.judge.round(self.probes.each_mut().map(Probes::round));
        before != (self.judge.states(), self.judge.uses_fallback())
    }

    /// Records an event for each path that has gone down, or is up again.
    fn report(&mut self, carries: Carries, events: &EventLog) {
        for (path, state) in self.probes.iter_mut().zip(self.judge.states()) {
            let (kind, what) = match (state, path.is_reported) {
                (PathState::Down, false) => (EventKind::PathDown, "is down; the other path is used"),
                (PathState::Up, true) => (EventKind::PathUp, "is up again"),
                _ => continue,
            };
            path.is_reported = !path.is_reported;
            let text = format!("the {} path to {} at {} {what}", word(carries), self.to, path.address);
            events.record(None, NewEvent::new(kind, text));
        }
    }

    fn view(&self, carries: Carries) -> RouteView {
        let states = self.judge.states();
        let [preferred, fallback] =
            [0, 1].map(|path| PathView { address: self.probes[path].address.clone(), state: states[path] });
        RouteView {
            to: self.to.clone(),
            carries,
            preferred,
            fallback,
            uses_fallback: self.judge.uses_fallback(),
        }
    }
}

type Probed = BTreeMap<(NodeId, Carries), Route>;

/// The routes that the node `me` needs. A route of `old` with the same addresses keeps its verdict.
fn needed(mut old: Probed, me: NodeId, state: &ClusterState, control: &Control) -> Probed {
    let mut routes = Probed::new();
    for node in state.nodes.values().filter(|node| node.id != me && !node.addrs.second.is_empty()) {
        let shares = state.volumes.values().any(|v| v.replica(node.id).is_some() && v.replica(me).is_some());
        let voters = control.voters();
        // Until the voters are known, any node may be one.
        let is_urgent = shares || voters.is_empty() || voters.contains(&me) || voters.contains(&node.id);
        // Of two replicas, the one with the lower node id dials.
        let replication = (shares && node.id > me).then_some((Carries::Replication, &node.addrs.peer));
        for (carries, preferred) in [(Carries::Control, &node.addrs.control)].into_iter().chain(replication) {
            let Some(other) = node.addrs.other(preferred) else { continue };
            let addresses = [preferred.clone(), other];
            let is_same = |route: &Route| route.probes.iter().map(|path| &path.address).eq(&addresses);
            let route = match old.remove(&(node.id, carries)).filter(is_same) {
                Some(route) => Route { is_urgent, ..route },
                None => {
                    let probes = addresses.map(Probes::new);
                    Route { to: node.name.clone(), probes, judge: Judge::default(), is_urgent }
                }
            };
            routes.insert((node.id, carries), route);
        }
    }
    routes
}

/// Keeps `paths` up to date until the task is dropped. While no other node has a second address, it wakes only when the
/// cluster state changes.
pub async fn run(paths: Paths, me: NodeId, control: Control, events: Arc<EventLog>) {
    let mut states = control.cluster_state();
    let mut routes = Probed::new();
    states.mark_changed();
    for round in 0u64.. {
        let mut has_news = states.has_changed().unwrap_or(false);
        if has_news {
            let state = Arc::clone(&states.borrow_and_update());
            routes = needed(routes, me, &state, &control);
        }
        for ((_, carries), route) in &mut routes {
            if (route.is_urgent || round.is_multiple_of(ROUNDS_PER_SLOW_PROBE)) && route.round() {
                route.report(*carries, &events);
                has_news = true;
            }
        }
        if has_news {
            let now: BTreeMap<_, _> = routes.iter().map(|(key, route)| (*key, route.view(key.1))).collect();
            paths.0.send_if_modified(|known| std::mem::replace(known, now) != *known);
        }
        if !routes.is_empty() {
            // Count from now, so that the rounds that a stall has skipped are not made up.
            tokio::time::sleep(ROUND_INTERVAL).await;
        } else if states.changed().await.is_ok() {
            states.mark_changed();
        } else {
            return;
        }
    }
}
