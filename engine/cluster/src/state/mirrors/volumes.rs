//! The rules by which the volumes of a mirror change.
//!
//! A source takes its new list at once. A standby keeps the list of its recovery point, and has the source's list
//! beside it until a pass has brought a recovery point of that.

use std::collections::BTreeSet;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::VolumeId;
use blkrepl_snapshots::PointId;

use super::record::{Mirror, Role};
use super::roster::{Keyed, MIRRORED_MAX, OFFER_LABEL, VolumeKey};
use crate::level::Level;
use crate::refused::{Refused, User};
use crate::state::fill::Fill;
use crate::state::{ClusterState, VolumeRecord};

impl Mirror {
    /// [`Self::volumes`] with their keys.
    #[must_use]
    pub fn keyed(&self) -> Keyed {
        let key = |at: usize| self.roster.keys.get(at).copied().unwrap_or(at as VolumeKey);
        self.volumes.iter().enumerate().map(|(at, id)| (key(at), *id)).collect()
    }

    /// The volumes that the passes carry.
    #[must_use]
    pub fn carried(&self) -> Keyed {
        if self.roster.next.is_empty() { self.keyed() } else { self.roster.next.clone() }
    }

    /// The volumes of a standby that take passes, and are not in its recovery point yet.
    pub fn joining(&self) -> impl Iterator<Item = VolumeId> {
        self.roster.next.iter().map(|(_, id)| *id).filter(|id| !self.volumes.contains(id))
    }

    /// The volumes of a standby that its next recovery point will not have.
    pub fn leaving(&self) -> impl Iterator<Item = VolumeId> {
        let next = &self.roster.next;
        self.volumes.iter().copied().filter(|id| !next.is_empty() && next.iter().all(|(_, kept)| kept != id))
    }

    /// All volumes that belong to the mirror.
    pub fn owned(&self) -> impl Iterator<Item = VolumeId> {
        self.volumes.iter().copied().chain(self.joining())
    }

    /// Those volumes with their keys. One may be listed twice.
    #[must_use]
    pub fn all_keyed(&self) -> Keyed {
        [self.keyed(), self.roster.next.clone()].concat()
    }

    /// True if the volume belongs to the mirror.
    #[must_use]
    pub fn owns(&self, volume: VolumeId) -> bool {
        self.owned().any(|id| id == volume)
    }

    /// True if the volume is to return to `point`, because it leaves the mirror [P39].
    #[must_use]
    pub fn lets_go(&self, volume: VolumeId, point: PointId) -> bool {
        self.leaving().any(|id| id == volume) && self.recovery.is_some_and(|recovery| recovery.point == point)
    }

    /// The mark of a volume that was made for `key` in the mirror `name`, and has no whole state.
    #[must_use]
    pub fn fill_for(&self, name: &str, key: VolumeKey) -> Fill {
        Fill::new(PointId(self.id ^ u128::from(key)), format!("a copy for mirror {name}"))
    }

    /// The value of [`OFFER_LABEL`] that gives a volume to this mirror, for `key`.
    #[must_use]
    pub fn offer_for(&self, key: VolumeKey) -> String {
        format!("{:016x}", self.id as VolumeKey ^ key)
    }

    /// True if a standby may overwrite the volume with that of the source which has `key`.
    #[must_use]
    pub fn may_take(&self, name: &str, key: VolumeKey, volume: &VolumeRecord) -> bool {
        match volume.unfinished() {
            Some(fill) => fill.source == self.fill_for(name, key).source,
            None => volume.labels.get(OFFER_LABEL).is_some_and(|value| *value == self.offer_for(key)),
        }
    }

    /// Notes the volumes that a command is overwriting. Each new one ends the session [P40].
    pub fn note_unfinished(&mut self, volumes: Vec<VolumeId>) {
        if volumes.iter().any(|id| !self.roster.unfinished.contains(id)) {
            self.end_session();
        }
        self.roster.unfinished = volumes;
    }

    pub(super) fn end_session(&mut self) {
        self.session = self.session.saturating_add(1);
    }

    /// Gives a source other volumes. One that the standby may still have gets its key back, and is not copied again.
    pub(super) fn set_volumes(&mut self, name: &str, volumes: &[VolumeId]) -> Result<(), Refused> {
        if volumes == self.volumes {
            return Ok(());
        }
        if self.roster.far.is_none() && !self.far.nodes.is_empty() {
            return Err(Refused::WrongState(format!(
                "the far site of mirror {name} cannot change its volumes, because it was below feature level {} at \
                 the last contact; upgrade it first",
                Level::MIRROR_CARE
            )));
        }
        let old = self.keyed();
        let former = &mut self.roster.former;
        former.extend(Vec::from_iter(old.iter().filter(|one| !former.contains(one))));
        // Ids are random, and the session tells two stays of one volume apart.
        let new_key = |id: VolumeId| id.0 as VolumeKey ^ self.session.wrapping_add(1).rotate_left(32);
        let keyed =
            |id: &VolumeId| former.iter().copied().find(|one| one.1 == *id).unwrap_or((new_key(*id), *id));
        let new = volumes.iter().map(keyed).collect();
        former.truncate(2 * MIRRORED_MAX);
        if let Some(comparison) = &mut self.comparison {
            comparison
                .rearrange(|at| volumes.iter().position(|id| old.get(at).is_some_and(|one| one.1 == *id)));
        }
        self.take_volumes(new);
        self.end_session();
        Ok(())
    }

    /// Lets the passes of a standby carry these volumes. A position counts volumes by their places [P37].
    pub(super) fn expect(&mut self, volumes: Keyed) {
        if mutated(Mutation::P36) {
            self.take_volumes(volumes.clone());
        }
        self.roster.next = if volumes == self.keyed() { Keyed::new() } else { volumes };
        self.position.take_if(|_| !mutated(Mutation::P37));
        self.end_session();
    }

    pub(super) fn take_volumes(&mut self, volumes: Keyed) {
        (self.roster.keys, self.volumes) = volumes.into_iter().unzip();
        self.roster.next.clear();
    }
}

impl ClusterState {
    /// Fails unless these volumes exist, and are in no other mirror.
    pub(crate) fn check_free_for(&self, mirror: &Mirror, volumes: &[VolumeId]) -> Result<(), Refused> {
        volumes.iter().filter(|id| !mirror.owns(**id)).try_for_each(|id| {
            let volume = self.volumes.get(id).ok_or_else(|| Refused::NoSuchVolume(id.to_string()))?;
            self.check_users(volume, User::is_mirror)
        })
    }

    /// Brings the mirrors' records in line with the services and the volumes, after a command that has changed one.
    pub(crate) fn settle_mirrors(&mut self) {
        if self.level < Level::MIRROR_CARE {
            return;
        }
        for name in Vec::from_iter(self.mirrors.keys().cloned()) {
            let old = &self.mirrors[&name];
            let mut mirror = self.with_volumes_of_service(&name, old).unwrap_or_else(|| old.clone());
            if mirror.volumes != old.volumes {
                self.miss_mirror(&name, &old.volumes.clone(), &mirror.volumes);
            }
            if mirror.role.is_standby() {
                (mirror.roster.follows, mirror.roster.served) = Default::default();
            } else if mirror.role.keeps_writers() {
                let bound =
                    self.services_bound_to(&mirror).into_iter().filter(|(_, service)| service.enabled);
                let bound = Vec::from_iter(bound.map(|(name, _)| name.clone()));
                mirror.roster.follows &=
                    mirror.roster.service.iter().all(|name| self.services.named(name).is_some());
                mirror.roster.served.retain(|name| self.services.named(name).is_some());
                mirror.roster.served.extend(bound);
                let is_unfinished =
                    |id: &VolumeId| self.volumes.get(id).is_some_and(|v| v.unfinished().is_some());
                mirror.note_unfinished(mirror.owned().filter(is_unfinished).collect());
            }
            self.mirrors.insert(name, mirror);
        }
    }

    /// The record of a source with the volumes of its service; `None` if it has no service, or cannot follow it.
    fn with_volumes_of_service(&self, name: &str, mirror: &Mirror) -> Option<Mirror> {
        if mirror.role != Role::Source {
            return None;
        }
        let service = mirror.roster.service.as_ref()?;
        let wanted = Vec::from_iter(self.volumes_of(self.services.named(service)?.1).map(|volume| volume.id));
        let mut next = mirror.clone();
        if BTreeSet::from_iter(&wanted) == BTreeSet::from_iter(&mirror.volumes) {
            next.roster.follows = true;
        } else if mirror.roster.follows {
            self.check_free_for(mirror, &wanted).and_then(|()| next.set_volumes(name, &wanted)).ok()?;
        }
        next.check().ok().map(|()| next)
    }
}
