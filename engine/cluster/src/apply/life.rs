//! The commands that change what a driver records about a volume.

use blkrepl_core::types::{Member, VolumeId};

use super::clients::find;
use super::fill_jobs;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::fill::CopyJob;
use crate::state::jobs::End;
use crate::state::life::LifeOp;
use crate::state::security::ClientRole;
use crate::state::services::record::short_line;

pub(super) fn apply(state: &mut ClusterState, volume: VolumeId, op: LifeOp) -> Result<(), Refused> {
    match op {
        LifeOp::Own(owner) => {
            let role = |name: &String| state.security.as_ref()?.clients.get(name)?.role;
            if let Some(name) = owner.as_ref().filter(|name| role(name) != Some(ClientRole::Provisioner)) {
                return Err(Refused::NotFound(format!(
                    "no provisioner is named {name:?}; see `blkrepl client list`"
                )));
            }
            let life = &mut find(state, volume)?.life;
            life.owner = owner;
            life.former_owner = None;
        }
        LifeOp::Blank => find(state, volume)?.life.blank = true,
        LifeOp::Formatted(snapshots) => {
            let life = &mut find(state, volume)?.life;
            if std::mem::take(&mut life.blank) {
                life.blank_snapshots = snapshots;
            }
        }
        LifeOp::Retire => retire(state, volume)?,
        LifeOp::Copy(by, job) => note_copy(state, volume, by, job)?,
        LifeOp::StopCopy => {
            if let Some(job) = find(state, volume)?.fill.as_mut().and_then(|fill| fill.job.as_mut()) {
                job.failure.get_or_insert_with(|| "the volume was to be deleted".into());
            }
            fill_jobs::give_up_clone(
                state,
                volume,
                &End::Cancelled("because its volume was to be deleted".into()),
            );
        }
    }
    Ok(())
}

fn retire(state: &mut ClusterState, volume: VolumeId) -> Result<(), Refused> {
    let record = state.volumes.get(&volume).ok_or_else(|| Refused::NoSuchVolume(volume.to_string()))?;
    record.check_finished()?;
    state.check_users(record, |_| true)?;
    state.check_not_copied(volume, None)?;
    let old = record.name.clone();
    super::volumes::rename(state, volume, &old, format!("{old:.47}.retired-{:.8}", volume.to_string()))?;
    let record = find(state, volume)?;
    record.life.retired = Some(old);
    record.formerly = None;
    record.grants = None;
    state.backups.remove(&volume);
    state.schedules.iter_mut().for_each(|schedule| schedule.volumes.retain(|id| *id != volume));
    state.plans.by_name.values_mut().for_each(|plan| plan.volumes.retain(|id| *id != volume));
    state.follow_services();
    Ok(())
}

fn note_copy(state: &mut ClusterState, volume: VolumeId, by: Member, job: CopyJob) -> Result<(), Refused> {
    let is_source_blank = state.volumes.values().any(|it| it.life.blank && it.id.to_string() == job.volume);
    let record = find(state, volume)?;
    let old = record
        .copy_job()
        .filter(|old| record.primary == Some(by) && old.point.is_none_or(|_| old.point == job.point));
    if old
        .ok_or_else(|| Refused::Overtaken("the copy was given up, or another node makes it".into()))?
        .point
        .is_none()
    {
        // The source may have been formatted before the job has made its snapshot.
        record.life.blank &= is_source_blank;
    }
    if let Some(fill) = &mut record.fill {
        fill.job = Some(Box::new(CopyJob { failure: job.failure.as_deref().map(short_line), ..job }));
    }
    Ok(())
}
