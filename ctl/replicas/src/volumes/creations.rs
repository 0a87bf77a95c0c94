//! Volume creations that this run of the node takes part in. Another node leads each creation and may still commit the
//! volume, so only the leading node may undo it meanwhile. A creation that was undone does not continue here, however
//! late its next step arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blkrepl_api::Refusal;
use blkrepl_cluster::ClusterState;
use blkrepl_core::types::VolumeId;
use blkrepl_host::sync::lock;

/// The time within which the node that coordinates a volume creation is assumed to commit or abandon it.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The creations that are in progress or were undone on this node.
#[derive(Debug, Default)]
pub struct Creations(Mutex<CreationRecords>);

#[derive(Debug, Default)]
struct CreationRecords {
    /// For each creation in progress: the volume's name, and since when its disk is reserved here.
    under_way: BTreeMap<VolumeId, (String, Instant)>,
    undone: BTreeSet<VolumeId>,
}

impl Creations {
    fn lock(&self) -> MutexGuard<'_, CreationRecords> {
        lock(&self.0)
    }

    /// Records a volume creation as in progress, before it reserves its disk on this node.
    ///
    /// # Errors
    /// The creation was undone, or another creation with this name is in progress.
    pub fn begin(&self, volume: VolumeId, name: &str) -> Result<(), Refusal> {
        let mut known = self.lock();
        if known.undone.contains(&volume) {
            return Err(Refusal::failed(given_up(name)));
        }
        if known.under_way.iter().any(|(other, (taken, _))| *other != volume && taken == name) {
            return Err(Refusal::failed(busy(name)));
        }
        known.under_way.insert(volume, (name.to_owned(), Instant::now()));
        Ok(())
    }

    /// Marks a creation as undone. Call this before undoing it, so that a concurrent step of the creation finds out
    /// afterwards.
    pub fn undo(&self, volume: VolumeId) {
        let mut known = self.lock();
        known.under_way.remove(&volume);
        known.undone.insert(volume);
    }

    /// Fails if a creation was undone; the caller then has to remove what its step has made.
    ///
    /// # Errors
    /// The creation was given up.
    pub fn check_wanted(&self, volume: VolumeId, name: &str) -> Result<(), Refusal> {
        if self.lock().undone.contains(&volume) { Err(Refusal::failed(given_up(name))) } else { Ok(()) }
    }

    /// Fails if a creation is still in progress.
    ///
    /// # Errors
    /// A message that tells the operator what to do.
    pub fn check_idle(&self, volume: VolumeId) -> Result<(), Refusal> {
        self.lock().under_way.get(&volume).map_or(Ok(()), |(name, _)| Err(Refusal::failed(busy(name))))
    }

    /// Fails if the volume's creation began here less than [`CREATION_TIMEOUT`] ago, so that the coordinating node may
    /// still commit it.
    ///
    /// # Errors
    /// A message that says how long the creation may still go on.
    pub fn check_over(&self, volume: VolumeId) -> Result<(), Refusal> {
        let known = self.lock();
        let Some((name, since)) = known.under_way.get(&volume) else { return Ok(()) };
        match CREATION_TIMEOUT.checked_sub(since.elapsed()) {
            Some(left) if !left.is_zero() => {
                let left = left.as_secs() + 1;
                Err(Refusal::failed(format!("volume {name} may still be created in the next {left} s")))
            }
            _ => Ok(()),
        }
    }

    /// Forgets the creations whose volumes exist: they have succeeded.
    pub fn follow(&self, state: &ClusterState) {
        self.lock().under_way.retain(|volume, _| !state.volumes.contains_key(volume));
    }
}

fn given_up(name: &str) -> String {
    format!("this creation of volume {name} was given up")
}

fn busy(name: &str) -> String {
    format!(
        "a creation of volume {name} is under way here; wait until that command has ended. If it was cut short, \
         restart this node"
    )
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    #[test]
    fn a_creation_is_left_alone_until_it_is_undone_or_committed() {
        let creations = Creations::default();
        let one = VolumeId(7);
        let two = VolumeId(8);
        assert_eq!(creations.begin(one, "db"), Ok(()));
        assert_eq!(creations.begin(one, "db"), Ok(()), "asked again");
        assert!(creations.check_idle(one).unwrap_err().to_string().contains("under way"));
        assert!(creations.check_over(one).unwrap_err().to_string().contains("may still be created"));
        assert!(creations.begin(two, "db").is_err() && creations.check_idle(two).is_ok());
        let state = ClusterState { volumes: [(one, record())].into(), ..ClusterState::default() };
        creations.follow(&state);
        assert_eq!((creations.check_idle(one), creations.begin(two, "db")), (Ok(()), Ok(())));
    }

    #[test]
    fn a_late_step_of_a_creation_that_was_undone_finds_out() {
        let creations = Creations::default();
        let one = VolumeId(7);
        creations.begin(one, "db").unwrap();
        assert_eq!(creations.check_wanted(one, "db"), Ok(()));
        creations.undo(one);
        assert!(creations.check_wanted(one, "db").is_err() && creations.begin(one, "db").is_err());
        assert_eq!([creations.check_idle(one), creations.check_over(one)], [Ok(()), Ok(())]);
    }
}
