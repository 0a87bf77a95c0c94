//! Takes the steps of a decision.

use std::sync::Arc;

use blkrepl_api::events::EventKind;
use blkrepl_api::{NodePath, Refusal, RefusalKind, StatusView, VolumeView};
use blkrepl_cluster::planner::{Addition, Decision, Failure, Obstacle, Purpose, Step};
use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::NodeId;
use blkrepl_membership::events::NewEvent;
use blkrepl_replicas::crowd;

use super::JobRunner;
use crate::operations::status::status_of_members;
use crate::operations::volume::locations::Named;
use crate::operations::volume::removal;
use crate::operations::volume::replicas::{self, Placing};

/// What the steps of one decision share.
struct Steps {
    runner: Arc<JobRunner>,
    /// The state in which the decision was made.
    state: Arc<ClusterState>,
    decision: Arc<Decision>,
    /// The present status of the volumes that have a step.
    status: StatusView,
}

impl JobRunner {
    /// Takes all steps, some at a time. Returns their results in order.
    pub(super) async fn take_steps(
        self: &Arc<Self>,
        state: &Arc<ClusterState>,
        decision: &Arc<Decision>,
    ) -> Vec<Result<(), Failure>> {
        if decision.steps.is_empty() {
            return Vec::new();
        }
        let volumes =
            Vec::from_iter(decision.steps.iter().filter_map(|step| state.volumes.get(&step.volume()?)));
        let status = status_of_members(&self.ops, &volumes).await;
        let steps = Arc::new(Steps {
            runner: Arc::clone(self),
            state: Arc::clone(state),
            decision: Arc::clone(decision),
            status,
        });
        let take = |at: usize| {
            let steps = Arc::clone(&steps);
            async move { steps.take(&steps.decision.steps[at]).await }
        };
        crowd::run((0..decision.steps.len()).map(take).collect()).await
    }
}

fn failed(refusal: Refusal) -> Failure {
    Failure::Other(refusal.into())
}

impl Steps {
    fn holds(&self, step: &Step) -> bool {
        self.decision.holds(step, &self.state, &self.runner.cluster.state())
    }

    async fn take(&self, step: &Step) -> Result<(), Failure> {
        let JobRunner { ops, cluster, .. } = &*self.runner;
        if !self.holds(step) {
            return Ok(());
        }
        let record = |id| &self.state.volumes[id];
        match step {
            Step::Commit(_, op) => {
                replicas::is_overtaken(cluster, (**op).clone()).await.map(drop).map_err(failed)
            }
            Step::DeleteSnapshot(_, own) => self.runner.delete_snapshot(own).await.map_err(failed),
            Step::Add(new) => self.add(step, record(&new.volume), new).await,
            Step::HandOver { volume, to } => {
                let Some(primary) = record(volume).primary else { return Ok(()) };
                replicas::hand_over(ops, record(volume), primary, *to).await.map(drop).map_err(failed)
            }
            Step::Remove { volume, node, discards_differing } => {
                self.check_served(record(volume), Some(*node))?;
                if !discards_differing {
                    self.check_sound(record(volume), *node).await?;
                }
                replicas::remove_from(ops, record(volume), *node).await.map(drop).map_err(failed)
            }
        }
    }

    fn view(&self, record: &VolumeRecord) -> Option<&VolumeView> {
        let id = record.id.to_string();
        self.status.volumes.iter().find(|view| view.id == id)
    }

    /// Fails unless a volume is served. Otherwise its replica on the node that it is `leaving` may be the last one.
    fn check_served(&self, record: &VolumeRecord, leaving: Option<NodeId>) -> Result<(), Failure> {
        let state = &self.state;
        let view = self.view(record);
        if view.is_some_and(|view| view.serving) {
            return Ok(());
        }
        let what = leaving.map_or("get a replica".into(), |node| format!("leave {}", state.node_label(node)));
        let mut text = format!("volume {} cannot {what} while no node serves it", record.name);
        text.extend(view.and_then(|view| view.note.as_ref()).map(|note| format!(": {note}")));
        let removal = state.jobs.removals().map(|(_, removal)| removal).find(|it| Some(it.node) == leaving);
        if let Some(removal) = removal.filter(|it| it.is_lost && state.successors(record, it.node).is_empty())
        {
            text += &format!(". {}", state.advice_after_loss(record, removal.node));
        }
        let kind = if removal.is_some() { RefusalKind::Failed } else { RefusalKind::NotInSync };
        Err(Failure::Other(Obstacle { refusal: kind.with(text), may_pass: !record.demoted }))
    }

    /// Fails if the replica on `node` may be the only right copy.
    async fn check_sound(&self, record: &VolumeRecord, node: NodeId) -> Result<(), Failure> {
        let on = self.state.node_label(node);
        let views = Vec::from_iter(self.view(record).cloned());
        let Some(why) = removal::why_needed(&self.runner.ops, views, &on).await else { return Ok(()) };
        let refusal = RefusalKind::NotInSync.with(format!("volume {} stays on {on}: {why}", record.name));
        Err(Failure::Other(Obstacle { refusal, may_pass: false }))
    }

    async fn add(&self, step: &Step, record: &VolumeRecord, new: &Addition) -> Result<(), Failure> {
        let JobRunner { cluster, events, .. } = &*self.runner;
        let state = &self.state;
        let Addition { node, purpose, as_file, .. } = *new;
        self.check_served(record, purpose.replaces())?;
        // A copy can only help a replica whose file is gone, even if the other files are gone too.
        if let Purpose::Move(from) = purpose
            && !state.has_lost_file(record.id, from)
        {
            self.check_sound(record, from).await?;
        }
        let on = state.node_label(node);
        let disk = new.disk.as_ref().map(|path| NodePath { node: on.clone(), path: path.into() });
        // In a repair, a path in the node's config takes precedence over its only pool.
        let is_repair = matches!(purpose, Purpose::Missing | Purpose::Rebuild(_));
        let pool = if is_repair && state.pools.of(node).count() == 1 { None } else { new.pool.as_deref() };
        let placing = Placing {
            overwrite: false,
            as_file,
            named: Named { disk: disk.as_ref(), pool },
            is_own_work: !matches!(purpose, Purpose::Inherit(_)),
            leaves_pool: purpose.replaces().is_some_and(|from| state.pool_of(record, from).is_some()),
        };
        let of_node = |refusal: Refusal| Failure::OfNode(refusal.into());
        let (location, warning) =
            replicas::examine(cluster, state, record, node, placing).await.map_err(of_node)?;
        let command = purpose.command(state, record, node, location);
        if !self.holds(step) || replicas::is_overtaken(cluster, command).await.map_err(of_node)? {
            return Ok(());
        }
        let why = match purpose {
            Purpose::Missing => ", because it lacks a copy".into(),
            Purpose::Rebuild(lost) => format!(", because the one on {} is lost", state.node_label(lost)),
            Purpose::Move(from) | Purpose::Inherit(from) => {
                format!(", in place of the one on {}", state.node_label(from))
            }
        };
        let mut text = format!("volume {} gets a replica on {on}{why}", record.name);
        text.extend(warning.map(|warning| format!(". {warning}")));
        events.record(Some(&record.name), NewEvent::new(EventKind::ReplicaAdded, text));
        Ok(())
    }
}
