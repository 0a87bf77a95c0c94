//! Watches the commands that fill volumes, and tidies up after one that was killed.

use std::time::Duration;

use super::round::Round;
use super::step::Step;
use super::verdict::Verdict;
use crate::refusal::Refusal;
use crate::state::ClusterState;
use crate::state::jobs::{Awaited, End, Import, Job};

/// A command that has not reported for so long has ended.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);
/// A longer time between two decisions counts only as this. The cluster may have had no quorum to take a report.
const GAP_MAX: Duration = Duration::from_secs(3);

/// What the planner remembers of an import.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    /// The time of the last decision, and the number of the command's reports at that time.
    seen: Option<(Duration, u64)>,
    silence: Duration,
    pub(super) is_snapshot_gone: bool,
}

impl Watch {
    /// True while the command of a job counts as running.
    pub(super) fn hears(&mut self, job: &Job, now: Duration) -> bool {
        self.silence = match self.seen.replace((now, job.reports)) {
            Some((then, reports)) if reports == job.reports => {
                self.silence + now.saturating_sub(then).min(GAP_MAX)
            }
            _ => Duration::ZERO,
        };
        self.silence < SILENCE_TIMEOUT
    }
}

impl Round<'_> {
    /// The next step of an import whose command has ended.
    pub(super) fn conclude(&mut self, job: u64, import: &Import, watch: &Watch) -> Verdict {
        let state = self.state;
        let Some(snapshot) = import.snapshot.as_ref() else { return self.await_writer(job, import) };
        let mut volumes = import.volumes.iter().filter_map(|name| state.volume_by_name(name));
        if let Some(clone) = volumes.find(|volume| volume.copy_job().is_some()) {
            let text = format!("its command has ended, and the nodes finish volume {}", clone.name);
            return Verdict::Awaits(text, Some(Awaited::Clone(clone.id)));
        }
        let mut others = state.jobs.running().filter(|other| other.id != job);
        let is_shared =
            others.any(|other| other.order.task.import().is_some_and(|it| it.snapshot == import.snapshot));
        if watch.is_snapshot_gone || is_shared {
            return Verdict::Done;
        }
        let text = format!("deletes its snapshot {}", snapshot.name);
        self.take_for(job, Step::DeleteSnapshot(job, snapshot.clone()), text)
    }

    /// A command that is suspended or hangs keeps its volume closed. Its job stays, so that health warns of it.
    fn await_writer(&self, job: u64, import: &Import) -> Verdict {
        let state = self.state;
        let later =
            || state.jobs.running().filter(|other| other.id > job).filter_map(|it| it.order.task.import());
        let is_held = |name: &&String| {
            state
                .volume_by_name(name)
                .is_some_and(|volume| volume.unfinished().is_some() && volume.holder().is_some())
                && later().all(|other| !other.volumes.contains(name))
        };
        let Some(name) = import.volumes.iter().find(is_held) else { return Verdict::Done };
        let text = format!(
            "its command is silent, and still holds the unfinished volume {name}. If that process is suspended, let it \
             go on; or else repeat the command"
        );
        Verdict::Held(Refusal::failed(text).into())
    }
}

/// How an import ends without its command. Only clones get whole by themselves.
pub(super) fn end_of(state: &ClusterState, import: &Import) -> End {
    let is_whole =
        |name: &String| state.volume_by_name(name).is_some_and(|volume| volume.unfinished().is_none());
    if import.snapshot.is_some() && import.volumes.iter().all(is_whole) {
        return End::Done;
    }
    End::Failed(Refusal::failed("its command has ended before its work was done; repeat the command"))
}
