//! Lets the creations of volumes take turns. The leader gives a name to one creation at a time, bounds how many run at
//! once, and chooses their nodes, so that each counts the room that the others are going to take.
//!
//! Turns are kept in memory and promise nothing: whether a volume is made, the commit decides. A node that reaches no
//! leader of this release gives out its own turns.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_api::request::VolumeCreate;
use blkrepl_cluster::Level;
use blkrepl_core::types::{Member, NodeId};
use blkrepl_host::random::random_id;
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::payload::{Granted, TurnWish};
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_membership::cluster::rpc::{CALL_TIMEOUT, CallError};

use super::placement::{Measured, Pending};
use crate::operations::{Operations, pools};

/// How many volumes the cluster creates at one time, which is fewer than it keeps reservations. Further requests wait.
const TURNS_MAX: usize = 12;
/// A turn ends after this time, if its node has not ended it.
const TURN_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a name stays taken between two steps of a creation.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// While creations follow each other, the nodes are measured again after this time.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

struct Given {
    ticket: u128,
    name: String,
    by: Member,
    until: Instant,
    volume: Pending,
}

/// The turns that this node has given out.
#[derive(Default)]
pub(crate) struct Turns {
    given: Mutex<Vec<Given>>,
    /// The last measurement, and when it began. Locked while a turn is given.
    measured: tokio::sync::Mutex<Option<(Instant, Measured)>>,
}

/// The turn of a creation, which ends when this value is dropped.
pub(super) struct Turn {
    ops: Arc<Operations>,
    from: NodeId,
    ticket: u128,
    /// The names of the volume's nodes; empty: all data nodes.
    pub(super) replicas: Vec<String>,
    /// The creation goes on with a repeated request.
    pub(super) pauses: bool,
}

impl Turn {
    /// Asks for a turn; `None` if the creation has to wait. `resumes`: it has paused on this node.
    pub(super) async fn ask(
        ops: &Arc<Operations>,
        wanted: &VolumeCreate,
        resumes: bool,
    ) -> Result<Option<Self>, Refusal> {
        let by = ops.cluster.me();
        let ticket = random_id().map_err(Refusal::failed)?;
        let call =
            calls::AskTurn { wish: Box::new(TurnWish { wanted: wanted.clone(), by, ticket, resumes }) };
        let leader = if ops.state().level >= Level::SPECS { ops.cluster.control.leader() } else { None };
        let mut from = leader.unwrap_or(by.node);
        let granted = match ops.cluster.call(from, call.clone(), 2 * CALL_TIMEOUT).await {
            Err(CallError::Unanswered(_) | CallError::Unknown(_)) => {
                from = by.node;
                ops.handle(call).await?
            }
            answer => answer?,
        };
        let Some(Granted { replicas, known }) = granted else { return Ok(None) };
        let turn = Self { ops: Arc::clone(ops), from, ticket, replicas, pauses: false };
        // An earlier turn may have made the volume.
        pools::catch_up(&ops.cluster, Some(known)).await?;
        Ok(Some(turn))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let ops = Arc::clone(&self.ops);
        let from = self.from;
        let call = calls::EndTurn { ticket: self.ticket, pauses: self.pauses };
        task::spawn(async move { ops.cluster.call(from, call, CALL_TIMEOUT).await.is_ok() });
    }
}

impl Handler<calls::AskTurn> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::AskTurn) -> Result<Option<Granted>, Refusal> {
        let TurnWish { wanted, by, ticket, resumes } = *call.wish;
        let asked = Instant::now();
        let turns = &self.reservations.turns;
        let name = wanted.volume.clone();
        let copies =
            if !resumes && self.state().volume_by_name(&name).is_none() { wanted.copies } else { None };
        // Only a choice of nodes waits for a measurement, which a node that is away delays.
        let mut measured = None;
        if copies.is_some() {
            let last = measured.insert(turns.measured.lock().await);
            let is_busy = !lock(&turns.given).is_empty();
            let is_fresh = |(begun, measured): &(Instant, Measured)| {
                let has_same_pools = measured.state.pools.by_node == self.state().pools.by_node;
                has_same_pools && (*begun >= asked || is_busy && begun.elapsed() < MEASURE_INTERVAL)
            };
            if !last.as_ref().is_some_and(is_fresh) {
                **last = Some((Instant::now(), Measured::now(self).await));
            }
        }
        let view = self.cluster.control.leader_view();
        let mut given = lock(&turns.given);
        let state = self.state();
        let is_alive = |Member { node, incarnation }| {
            view.as_ref().is_none_or(|view| {
                view.leases.iter().any(|lease| {
                    (lease.node, lease.incarnation) == (node, incarnation) && lease.until > view.now
                })
            })
        };
        let is_own = |turn: &Given| resumes && turn.by == by && turn.name == name;
        given.retain(|turn| turn.until > Instant::now() && is_alive(turn.by) && !is_own(turn));
        if given.len() >= TURNS_MAX || given.iter().any(|turn| turn.name == name) {
            return Ok(None);
        }
        let pending = given.iter().filter(|turn| state.volume_by_name(&turn.name).is_none());
        let pending = pending.map(|turn| &turn.volume);
        let replicas = match copies.zip(measured.as_ref().and_then(|last| last.as_ref())) {
            Some((copies, (_, measured))) => measured.for_copies(&state, &wanted, copies.into(), pending)?,
            None => wanted.replicas.clone(),
        };
        let nodes = replicas.iter().filter_map(|name| state.node_by_name(name));
        let volume = Pending::new(&wanted, nodes.map(|node| node.id).collect());
        given.push(Given { ticket, name, by, until: Instant::now() + TURN_TIMEOUT, volume });
        Ok(Some(Granted { replicas, known: state.applied }))
    }
}

impl Handler<calls::EndTurn> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::EndTurn) -> Result<(), Refusal> {
        let until = Instant::now() + if call.pauses { STEP_TIMEOUT } else { Duration::ZERO };
        let mut given = lock(&self.reservations.turns.given);
        given.iter_mut().filter(|turn| turn.ticket == call.ticket).for_each(|turn| turn.until = until);
        given.retain(|turn| turn.until > Instant::now());
        Ok(())
    }
}
