//! The primary's side of the calls about snapshots: passes them to the volume's thread.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_cluster::mirrors::RecoveryPoint;
use blkrepl_core::types::{BLOCK_SIZE_DEFAULT, BlockIndex, VolumeId};
use blkrepl_host::sync::lock;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::calls::{self, Handler};
use blkrepl_replicas::exports::attachments::rollback;
use blkrepl_snapshots::{Answer, Command, Inventory, Origin, PointId, SnapshotError};
use tokio::sync::oneshot;

use super::standby::mirror_point_name;
use crate::operations::Operations;

/// How long the volume's thread may take for a command. Shorter than the timeout of the call.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(9);

/// For each volume whose writes were held here: the attempt that holds them.
///
/// All attempts of one request use one point id. A late cut of an earlier attempt must not end the present hold,
/// because the other volumes may not be held yet.
#[derive(Default)]
pub(crate) struct Holds(Mutex<BTreeMap<VolumeId, u128>>);

impl Holds {
    /// Forgets the hold of `attempt`; false if the volume's last hold is not that attempt's.
    fn end(&self, volume: VolumeId, attempt: u128) -> bool {
        let mut holds = lock(&self.0);
        holds.get(&volume) == Some(&attempt) && holds.remove(&volume).is_some()
    }
}

impl Handler<calls::SnapshotInventory> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::SnapshotInventory) -> Result<Inventory, Refusal> {
        list(self, call.volume).await.map(Arc::unwrap_or_clone)
    }
}

impl Handler<calls::SnapshotChanges> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::SnapshotChanges) -> Result<u64, Refusal> {
        let asked = Command::Changes { since: call.since, until: None };
        let Answer::Changes(changes) = command(self, call.volume, asked).await? else {
            return Err(Refusal::failed("the volume has not answered with its changes"));
        };
        // The set of a large volume is long, and this thread renews the leases.
        let blocks = task::spawn_blocking(move || changes.runs(0).map(|run| run.count).sum::<u64>());
        Ok(blocks.await.map_err(Refusal::failed)? * u64::from(BLOCK_SIZE_DEFAULT))
    }
}

impl Handler<calls::SnapshotCheck> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::SnapshotCheck) -> Result<(u64, Option<u32>), Refusal> {
        match command(self, call.volume, Command::Check { id: call.id, from: call.from }).await? {
            Answer::Checked(lost, next) => Ok((lost, next)),
            _ => Err(Refusal::failed("the volume has not answered with its check")),
        }
    }
}

impl Handler<calls::SnapshotChange> for Operations {
    async fn handle(self: &Arc<Self>, call: calls::SnapshotChange) -> Result<(), Refusal> {
        let volume = call.volume;
        let asked = match call.step {
            SnapshotStep::Settle => Command::Settle,
            SnapshotStep::Create(point) => Command::Create(point),
            SnapshotStep::Hold { point, attempt } => {
                let id = point.id;
                command(self, volume, Command::Hold(point)).await?;
                // If an earlier attempt has made the point after all, the command has succeeded without a hold.
                let inventory = self.volumes.handle(volume).and_then(|handle| handle.inventory());
                if inventory.is_none_or(|now| now.points.iter().any(|listed| listed.point.id == id)) {
                    return Err(refusal(self, volume, &SnapshotError::Lapsed));
                }
                lock(&self.holds.0).insert(volume, attempt);
                return Ok(());
            }
            SnapshotStep::Cut { id, attempt } if self.holds.end(volume, attempt) => Command::Cut(id),
            SnapshotStep::Cut { .. } => return Err(refusal(self, volume, &SnapshotError::Lapsed)),
            SnapshotStep::Release { id, attempt } if self.holds.end(volume, attempt) => Command::Release(id),
            SnapshotStep::Release { .. } => return Ok(()),
            SnapshotStep::Delete { id, keep_bookmark } => {
                match recovery_of(self, volume).filter(|at| at.point == id && !at.is_given_up) {
                    // A snapshot that is also the last whole state of the source goes back to the mirror.
                    Some(at) => {
                        Command::Rename { id, name: mirror_point_name(id, at.time), origin: Origin::Mirror }
                    }
                    None => Command::Delete { id, keep_bookmark },
                }
            }
            SnapshotStep::Discard { id, keep_bookmark } => Command::Discard { id, keep_bookmark },
            SnapshotStep::Rename { id, name, origin } => Command::Rename { id, name, origin },
            SnapshotStep::Pin { id, is_pinned } => Command::Pin { id, is_pinned },
            SnapshotStep::Mark(runs) => Command::Mark(runs),
            SnapshotStep::Offer { start, content } => {
                let bytes = BASE64_STANDARD.decode(content).map_err(Refusal::invalid)?;
                let handle = self.volumes.handle(volume);
                for (at, block) in (0..).zip(bytes.as_chunks::<{ BLOCK_SIZE_DEFAULT as usize }>().0) {
                    handle.iter().for_each(|handle| {
                        handle.offer(BlockIndex(start.saturating_add(at)), block.to_vec())
                    });
                }
                // The answer to any later command shows that the volume has taken the offers.
                Command::List
            }
            SnapshotStep::CheckUnused => return rollback::check_unused(&self.attachments, volume).await,
            SnapshotStep::Rollback(id) => return begin_rollback(self, volume, id, None).await,
            SnapshotStep::Recover { id, era } => return begin_rollback(self, volume, id, Some(era)).await,
        };
        command(self, volume, asked).await.map(drop)
    }
}

fn recovery_of(ops: &Operations, volume: VolumeId) -> Option<RecoveryPoint> {
    ops.state().mirror_of(volume)?.1.recovery
}

/// Records a rollback for an operator or, with `era`, for a mirror's promotion. The new tenure is committed first, so
/// the mirror's role is known as it is now, and no client is admitted in between.
async fn begin_rollback(
    ops: &Operations,
    volume: VolumeId,
    id: PointId,
    era: Option<u64>,
) -> Result<(), Refusal> {
    let check = || {
        let state = ops.state();
        let is_due = |era| {
            state
                .mirror_of(volume)
                .is_some_and(|(_, mirror)| mirror.awaits_rollback(era, id) || mirror.lets_go(volume, id))
        };
        match era {
            None => state.mirror_bars(volume).map_or(Ok(()), |why| Err(RefusalKind::InUse.with(why))),
            Some(era) if is_due(era) => Ok(()),
            Some(_) => Err(Refusal::failed("the mirror's role has changed")),
        }
    };
    check()?;
    let begin = async {
        check()?;
        command(ops, volume, Command::Rollback(id)).await.map(drop)
    };
    // A rollback that is under way admits no client, and has its tenure.
    if list(ops, volume).await?.rollback.is_some() {
        return begin.await;
    }
    rollback::in_new_tenure(&ops.attachments, volume, begin).await
}

pub(crate) async fn list(ops: &Operations, volume: VolumeId) -> Result<Arc<Inventory>, Refusal> {
    match command(ops, volume, Command::List).await? {
        Answer::Inventory(inventory) => Ok(inventory),
        _ => Err(Refusal::failed("the volume has not answered with its snapshots")),
    }
}

pub(crate) async fn command(ops: &Operations, volume: VolumeId, command: Command) -> Result<Answer, Refusal> {
    let Some(handle) = ops.volumes.handle(volume).filter(|handle| handle.status().serving) else {
        return Err(refusal(ops, volume, &SnapshotError::NoStore));
    };
    let (reply, answer) = oneshot::channel();
    handle.snapshots(command, move |result| drop(reply.send(result)));
    match tokio::time::timeout(COMMAND_TIMEOUT, answer).await {
        Ok(answer) => {
            answer.unwrap_or(Err(SnapshotError::Interrupted)).map_err(|error| refusal(ops, volume, &error))
        }
        Err(_) => {
            let name = name_of(ops, volume);
            Err(RefusalKind::Uncertain.with(format!(
                "volume {name} has not answered within {} s; see `blkrepl why {name}`",
                COMMAND_TIMEOUT.as_secs()
            )))
        }
    }
}

fn name_of(ops: &Operations, volume: VolumeId) -> String {
    ops.state().volumes.get(&volume).map_or_else(|| volume.to_string(), |record| record.name.clone())
}

/// The refusal for an error of the volume's thread. Its kind tells the caller whether another try may succeed.
fn refusal(ops: &Operations, volume: VolumeId, error: &SnapshotError) -> Refusal {
    let name = name_of(ops, volume);
    let kind = match error {
        SnapshotError::NoStore => {
            let text =
                format!("{} does not serve volume {name} now; see `blkrepl why {name}`", ops.config.name);
            return RefusalKind::Unreachable.with(text);
        }
        SnapshotError::Lapsed => RefusalKind::Unreachable,
        SnapshotError::Interrupted => RefusalKind::Uncertain,
        SnapshotError::Busy => RefusalKind::NotInSync,
        SnapshotError::Exists(_) => RefusalKind::Exists,
        SnapshotError::BadName | SnapshotError::WrongOrder => RefusalKind::Invalid,
        SnapshotError::NotFound | SnapshotError::Bookmark(_) => RefusalKind::NotFound,
        SnapshotError::RollingBack(_) | SnapshotError::InUse => RefusalKind::InUse,
        SnapshotError::TooMany => RefusalKind::Failed,
    };
    kind.with(format!("volume {name}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_attempt_that_holds_a_volume_ends_the_hold() {
        let holds = Holds::default();
        let volume = VolumeId(1);
        lock(&holds.0).insert(volume, 2);
        assert_eq!([1, 2, 2].map(|attempt| holds.end(volume, attempt)), [false, true, false]);
    }
}
