//! Clones, and the commands that fill volumes. Such a command may be killed at any time.

use blkrepl_cluster::ClusterOp;
use blkrepl_cluster::fill::{CopyJob, Fill};
use blkrepl_cluster::jobs::{End, Import, JobOp, OwnSnapshot, Task};
use blkrepl_cluster::life::LifeOp;
use blkrepl_core::types::VolumeId;
use blkrepl_snapshots::PointId;

use super::machines::MIB;
use super::world::{Checked, Violation, World};

/// The bytes that a clone or a command writes in one tick.
const COPY_BYTES: u64 = MIB;

/// A command that works on an import.
#[derive(Clone, Copy, Debug)]
pub(super) struct Importer {
    job: u64,
    volume: VolumeId,
    /// The nodes copy, and the command only waits for them, as in `mirror test`.
    is_rehearsal: bool,
    /// The ticks that it works at least.
    ticks: u64,
}

/// The snapshot that an import has made for its clone.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    job: u64,
    clone: VolumeId,
}

fn fill(job: Option<CopyJob>) -> Fill {
    Fill { job: job.map(Box::new), ..Fill::new(PointId(1), "a copy".into()) }
}

impl World {
    /// Types a command that fills a new volume, or kills such a command.
    pub(super) fn fill_command(&mut self) -> Checked {
        let kind = self.rng.below(4);
        if kind == 0 {
            let at = self.rng.below(self.importers.len() as u64 + 1) as usize;
            if at < self.importers.len() {
                let killed = self.importers.remove(at);
                self.tell(format_args!("{killed:?} is killed"));
            }
            return Ok(());
        }
        let Some(volume) = self.create()? else { return Ok(()) };
        let is_clone = kind != 1;
        let fill = Some(fill(is_clone.then(CopyJob::default)));
        self.commit(ClusterOp::SetFill { volume, unfinished: None, fill });
        if kind != 2 {
            self.begin_import(volume, is_clone);
        }
        if is_clone {
            self.begin(Task::Clone(volume));
        }
        Ok(())
    }

    fn begin_import(&mut self, volume: VolumeId, is_rehearsal: bool) {
        let job = self.state.jobs.last_id + 1;
        let snapshot = is_rehearsal.then(|| OwnSnapshot { volumes: Vec::new(), name: format!("of-{job}") });
        let volumes = vec![self.state.volumes[&volume].name.clone()];
        if self.begin(Task::Import(Import { volumes, stopped: [].into(), snapshot, node: None })) {
            let ticks = self.rng.between(1, 60);
            self.importers.push(Importer { job, volume, is_rehearsal, ticks });
            self.snapshots.extend(is_rehearsal.then_some(Held { job, clone: volume }));
        }
    }

    /// One second of the clones and of the commands.
    pub(super) fn go_on_filling(&mut self) -> Checked {
        for volume in Vec::from_iter(self.state.jobs.clones.keys().copied()) {
            self.copy(volume);
        }
        for importer in std::mem::take(&mut self.importers) {
            self.is_busy = true;
            let goes_on = self.import(importer)?;
            self.importers
                .extend(goes_on.then_some(Importer { ticks: importer.ticks.saturating_sub(1), ..importer }));
        }
        Ok(())
    }

    /// The primary of a clone copies a piece. It gives the clone up if a disk is full.
    fn copy(&mut self, id: VolumeId) {
        let volume = self.state.volumes[&id].clone();
        let (Some(job), Some(by), true) = (volume.copy_job(), volume.primary, self.is_served(&volume)) else {
            return;
        };
        if job.done_bytes >= volume.geometry.size() / 2 {
            return self.finish_fill(id);
        }
        let mut job = CopyJob { point: Some(PointId(1)), ..job.clone() };
        if volume.in_sync.iter().all(|it| self.free(&self.place_of(&volume, it.node)) >= COPY_BYTES) {
            job.done_bytes += COPY_BYTES;
            self.data.insert(id, job.done_bytes);
        } else {
            job.failure = Some("no space left".into());
        }
        self.commit(ClusterOp::Life(id, LifeOp::Copy(by, job)));
    }

    fn finish_fill(&mut self, volume: VolumeId) {
        let fill = Fill { is_finished: true, ..fill(None) };
        if self.commit(ClusterOp::SetFill { volume, unfinished: Some(fill.source), fill: Some(fill) }) {
            self.count("filled");
        }
    }

    /// False if the command has ended. The planner never ends the job of a command that reports [L3].
    fn import(&mut self, Importer { job, volume, is_rehearsal, ticks }: Importer) -> Result<bool, Violation> {
        let end = self.state.jobs.get(job).and_then(|job| job.end.clone());
        let is_cancelled = matches!(end, Some(End::Cancelled(_)));
        self.demand(end.is_none() || is_cancelled, "L3", format_args!("job {job} ends before its command"))?;
        let awaits_clone = self.is_copied(volume) && self.is_served(&self.state.volumes[&volume]);
        if !is_cancelled && (ticks > 0 || awaits_clone) {
            self.commit(ClusterOp::Job(JobOp::Beat(job, Box::default())));
            return Ok(true);
        }
        if !is_cancelled && !is_rehearsal {
            self.finish_fill(volume);
        }
        // It gives a clone up that no node serves.
        let end = if self.is_copied(volume) { End::Cancelled("by its command".into()) } else { End::Done };
        self.commit(ClusterOp::Job(JobOp::End(job, end)));
        self.snapshots.retain(|held| held.job != job);
        Ok(false)
    }

    fn is_copied(&self, clone: VolumeId) -> bool {
        self.state.volumes.get(&clone).is_some_and(|volume| volume.copy_job().is_some())
    }

    /// The planner deletes a snapshot only after its command has ended, and its clone needs it no longer [L1].
    pub(super) fn delete_snapshot(&mut self, job: u64) -> Checked {
        let is_needed = self.snapshots.iter().any(|held| held.job == job && self.is_copied(held.clone))
            || self.importers.iter().any(|importer| importer.job == job);
        self.snapshots.retain(|held| held.job != job);
        self.count("snapshot deleted");
        self.demand(!is_needed, "L1", format_args!("job {job} loses a snapshot that is in use"))
    }

    /// A job that is done or has failed leaves no snapshot behind [L3].
    pub(super) fn check_snapshot_is_gone(&self, job: u64) -> Checked {
        let stays = self.snapshots.iter().any(|held| held.job == job);
        self.demand(!stays, "L3", format_args!("job {job} leaves its snapshot behind"))
    }

    /// A volume has the job of a clone exactly while it is copied, and that job says how far it is [L6].
    pub(super) fn check_clones(&self) -> Checked {
        let copied = self.state.volumes.values().filter(|volume| volume.copy_job().is_some());
        let jobs = &self.state.jobs.clones;
        self.demand(
            copied.map(|volume| &volume.id).eq(jobs.keys())
                && jobs.values().all(|job| !job.progress.text.is_empty()),
            "L6",
            format_args!("the clones have the jobs {jobs:?}"),
        )
    }
}
