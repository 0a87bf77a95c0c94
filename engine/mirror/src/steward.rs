//! The steps of a change of role that need no far site. The cluster's leader takes them, but any node may, and two at
//! once: each step can be repeated, and a late one is refused.

use blkrepl_cluster::mirrors::{Change, Mirror, RecoveryPoint, Role};
use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_snapshots::PointId;

use crate::site::{Cut, Keeps, Site};
use crate::token::hash_of;
use crate::trouble::{Result, TroubleKind};

/// Takes the next step of the mirror's change of role, if one is due.
///
/// # Errors
/// The step has failed, and is to be tried again.
pub async fn attend(site: &impl Site) -> Result<()> {
    let record = site.record()?;
    let site = &site.with(record.volumes.clone());
    match record.role {
        Role::Leaving { is_closed: false } | Role::Yielding { is_closed: false }
            if site.is_unused().await? =>
        {
            site.commit(Change::Close).await
        }
        Role::Yielding { is_closed: true } => follow(site, &record).await,
        Role::Promoting | Role::Dissolving => return_to_recovery(site, &record).await,
        _ => Ok(()),
    }
}

/// Keeps the content that this site gives up as a snapshot, which is its recovery point until a pass has ended exact.
async fn follow(site: &impl Site, record: &Mirror) -> Result<()> {
    let era = record.era;
    let time = site.now();
    let point = PointId(hash_of(record.id ^ u128::from(era)));
    site.points().await?;
    let finished = Vec::from_iter(record.owned().filter(|id| !record.roster.unfinished.contains(id)));
    if !finished.is_empty() {
        site.with(finished).cut(Cut { id: point, time, keeps: Keeps::GivenUp(era) }).await?;
    }
    site.commit(Change::Follow { era, recovery: RecoveryPoint { point, time, is_given_up: true } }).await
}

/// Undoes what the volumes have of an unfinished or a loose pass [P21].
async fn return_to_recovery(site: &impl Site, record: &Mirror) -> Result<()> {
    let before = site.points().await?;
    let era = record.era;
    let point = record.recovery.map(|recovery| recovery.point).filter(|point| before.has_content(*point));
    match point {
        Some(_) if mutated(Mutation::P21) => {}
        Some(point) => site.roll_back(era, point).await?,
        None if record.role == Role::Dissolving => {}
        None => {
            return Err(TroubleKind::Site.with("a volume has lost the snapshot of the recovery point"));
        }
    }
    let after = site.points().await?;
    if after.lineages() != before.lineages() {
        return Err(TroubleKind::Site.with("a volume was promoted by force during the rollback"));
    }
    site.commit(Change::RolledBack { era }).await?;
    if record.role == Role::Dissolving {
        // Volumes that could not return to a whole state keep the one that they still have.
        let kept = if point.is_none() { after.oldest_snapshot() } else { None };
        let points = after.0.iter().flat_map(|volume| &volume.points);
        for point in points.filter(|point| point.is_mirrors && Some(point.id) != kept) {
            site.discard(point.id, false).await?;
        }
    } else if let Some(point) = point {
        // The bookmark stays, because the far site follows from it.
        site.discard(point, true).await?;
    }
    Ok(())
}
