//! Runs a *routine*: work that the cluster state asks for piece by piece, such as the snapshots of schedules. The
//! routine says what is wanted, and does one turn of it. All wake-ups, limits and pauses are here and in the queue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_cluster::ClusterState;
use blkrepl_host::signals::Interrupt;
use blkrepl_host::task::JoinSet;
use blkrepl_membership::cluster::Cluster;
use tokio::time::sleep;

use super::queue::{Pace, Queue, Turn, Wanted};

/// What a routine wants, and when to ask it again.
pub(super) struct Agenda<R: Routine> {
    pub(super) wanted: Vec<Wanted<R::Key, R::Situation>>,
    /// `None`: only a change of the cluster state can bring work.
    pub(super) interval: Option<Duration>,
}

pub(super) trait Routine: Sized + Send + 'static {
    type Key: Ord + Clone + Send + Sync + 'static;
    type Situation: PartialEq + Clone + Send + Sync + 'static;

    fn pace(&self) -> Pace;

    fn agenda(&mut self, state: &Arc<ClusterState>) -> Agenda<Self>;

    /// True if work in these situations must not run at the same time.
    fn collides(_one: &Self::Situation, _other: &Self::Situation) -> bool {
        false
    }

    /// Does one turn. `unwanted` is set when the agenda no longer has the work.
    fn work(
        &self,
        turn: Turn<Self::Key, Self::Situation>,
        unwanted: Interrupt,
    ) -> impl Future<Output = Result<(), Refusal>> + Send + 'static;
}

/// The time between two looks while a turn ends that is no longer wanted.
const END_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until the task is dropped.
pub(super) async fn run<R: Routine>(cluster: Arc<Cluster>, mut routine: R) {
    let started = Instant::now();
    let mut states = cluster.control.cluster_state();
    let mut queue = Queue::new(routine.pace());
    let mut turns = JoinSet::new();
    let mut interrupts = BTreeMap::<R::Key, Interrupt>::new();
    loop {
        while let Some(Ok((key, result))) = turns.try_join_next() {
            interrupts.remove(&key);
            queue.end(&key, result, started.elapsed());
        }
        let state = Arc::clone(&states.borrow_and_update());
        let Agenda { wanted, interval } = routine.agenda(&state);
        for turn in queue.next(wanted, R::collides, started.elapsed()) {
            let key = turn.key.clone();
            let work = routine.work(turn, interrupts.entry(key.clone()).or_default().clone());
            turns.spawn(async move { (key, work.await) });
        }
        interrupts.iter().filter(|(key, _)| !queue.is_wanted(key)).for_each(|(_, unwanted)| unwanted.set());
        match interval.or((!turns.is_empty()).then_some(END_INTERVAL)) {
            Some(interval) => sleep(interval).await,
            None if states.changed().await.is_err() => return,
            None => {}
        }
    }
}
