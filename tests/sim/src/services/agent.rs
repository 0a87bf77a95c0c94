//! What a node's process does for services: turns its state and lease into orders, and records into reports.
//!
//! It says a thing again until its state shows it. So reports also arrive twice, and late.

use std::sync::Arc;

use blkrepl_cluster::ClusterState;
use blkrepl_cluster::service::{Phase, Progress, Run, Service, ServiceOp};
use blkrepl_core::types::{Member, Nanos};

use super::supervisor::{Order, Orders, Supervisor};
use super::{Env, Output};
use crate::clock::{S, Time};

/// After this a command is sent again.
const RESEND_INTERVAL: Time = 2 * S;

pub(super) struct Agent {
    me: Member,
    state: Arc<ClusterState>,
    until: Nanos,
    sent: Vec<(Time, ServiceOp)>,
    /// Until then it offers to run nothing, as a node that is being stopped.
    pub(super) withdrawn_until: Time,
}

impl Agent {
    pub(super) fn new(me: Member) -> Self {
        Self { me, state: Arc::default(), until: Nanos(0), sent: Vec::new(), withdrawn_until: 0 }
    }

    /// The orders that follow, if anything is new.
    pub(super) fn hear(&mut self, state: &Arc<ClusterState>, until: Nanos) -> Option<Orders> {
        if (state.applied, until) == (self.state.applied, self.until) {
            return None;
        }
        self.state = Arc::clone(state);
        self.until = until;
        let runs = state.services.runs_on(self.me.node).map(|(name, service, run)| {
            let incoming = service.incoming.as_ref();
            let target = incoming.filter(|to| to.phase == Phase::Prepared && run.phase == Phase::Running);
            let order = Order {
                service: name.clone(),
                phase: run.phase,
                pause_ms: run.pause_ms,
                paused: state.services.leaves_alone(service),
                incoming: incoming == Some(run),
                migrate_to: target.map(|to| (to.id, to.node)),
            };
            (run.id, order)
        });
        Some(Orders { until, runs: runs.collect() })
    }

    pub(super) fn report(&mut self, supervisor: &Supervisor, env: &mut Env) {
        let by = self.me;
        let services = &self.state.services;
        let offers = env.now >= self.withdrawn_until;
        let offer = (services.hosts.contains(&by.node) != offers).then_some(ServiceOp::Offer { by, offers });
        let reports = services.runs_on(by.node).filter_map(|(name, service, run)| {
            let record = &supervisor.jobs.get(&run.id)?.record;
            let (at, progress) = record.iter().find(|(_, progress)| !shows(service, run, progress))?.clone();
            Some(ServiceOp::Report { name: name.clone(), run: run.id, by, time: at / S, progress })
        });
        self.sent.retain(|(at, _)| env.now < at + RESEND_INTERVAL);
        for op in offer.into_iter().chain(reports) {
            if self.sent.iter().all(|(_, sent)| *sent != op) {
                self.sent.push((env.now, op.clone()));
                env.out.push(Output::Submit(by.node, op));
            }
        }
    }
}

/// True if the cluster need not hear of this any more.
fn shows(service: &Service, run: &Run, progress: &Progress) -> bool {
    match progress {
        Progress::Prepared => run.phase >= Phase::Prepared,
        Progress::Started => run.phase >= Phase::Running,
        Progress::Failed(_) => run.ending.is_some(),
        Progress::NotMigrated(to, _) => service.runs().all(|run| run.id != *to || run.ending.is_some()),
        Progress::Migrated | Progress::Stopped | Progress::Unstarted | Progress::Aborted(_) => false,
    }
}
