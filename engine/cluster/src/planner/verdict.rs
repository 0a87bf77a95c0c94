//! What becomes of a job in one round.

use super::members::first_of;
use super::memory::Obstacle;
use super::round::{Round, Stand};
use crate::state::VolumeRecord;
use crate::state::jobs::Awaited;

/// What a job does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Its task is achieved.
    Done,
    /// It takes steps, or asks for facts.
    Acts(String),
    /// It waits for something that is under way.
    Awaits(String, Option<Awaited>),
    /// It cannot go on.
    Held(Obstacle),
}

impl Round<'_> {
    /// Sums the volumes of a job up. A volume that is held up does not hold up the others. `None` without volumes.
    pub(super) fn sum_up(&self, stands: &[(&VolumeRecord, Stand)]) -> Option<Verdict> {
        if let Some((volume, stand)) = stands.iter().find(|(_, stand)| matches!(stand, Stand::Acts(_))) {
            return Some(Verdict::Acts(self.words(volume, stand)));
        }
        let awaited = stands.iter().filter_map(|(volume, stand)| match stand {
            Stand::Awaits(node) => Some((*volume, stand, *node)),
            _ => None,
        });
        if let Some((volume, stand, node)) =
            awaited.min_by_key(|(volume, _, node)| self.memory.is_stalled(volume.id, *node))
        {
            return Some(Verdict::Awaits(self.words(volume, stand), Some(Awaited::Replica(volume.id, node))));
        }
        let held = Vec::from_iter(stands.iter().filter_map(|(volume, stand)| match stand {
            Stand::Held(obstacle) => Some((*volume, obstacle)),
            _ => None,
        }));
        let may_pass = held.iter().any(|(_, obstacle)| obstacle.may_pass);
        let refusal = first_of(held.into_iter().map(|(volume, it)| (volume, it.refusal.clone())).collect())?;
        Some(Verdict::Held(Obstacle { refusal, may_pass }))
    }
}
