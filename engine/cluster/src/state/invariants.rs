//! Checks a whole state, and the settings of a volume.

use std::collections::BTreeSet;
use std::time::Duration;

use blkrepl_core::types::{BLOCK_SIZE_DEFAULT, CHANGE_SLOT, Epoch, SlotSet, VolumeSettings};

use super::{CLIENT_LEN_MAX, ClusterState, TIMEOUT_MAX, VolumeRecord, labels};
use crate::level::Level;
use crate::refused::{Mistake, Refused};

/// Shortest peer timeout that can be set: peers are probed once per tick of 50 ms.
const PEER_TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// Shortest disk timeout that can be set: with less, a disk that is merely busy would count as broken.
const DISK_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Smallest latency budget of resync that can be set.
const RESYNC_LATENCY_MIN: Duration = Duration::from_millis(1);
/// Largest resync window (bytes in flight) that can be set. Source and target may each hold that much memory.
pub const RESYNC_WINDOW_MAX: u32 = 64 << 20;

/// Checks that a replica can work with these settings. Values out of range would stall the replicas or overflow their
/// arithmetic, on every node at once.
///
/// # Errors
/// Names the setting that is out of range.
pub fn check_settings(s: &VolumeSettings) -> Result<(), Mistake> {
    let times = [
        (&["peer_timeout"], "peer_timeout", s.peer_timeout, PEER_TIMEOUT_MIN),
        (&["disk_timeout"], "disk_timeout", s.disk_timeout, DISK_TIMEOUT_MIN),
        (&["resync_latency"], "resync_latency_budget", s.resync_latency_budget, RESYNC_LATENCY_MIN),
    ];
    for (keys, what, given, min) in times {
        if !(min..=TIMEOUT_MAX).contains(&given) {
            return Err(Mistake::new(
                keys,
                format!("{what} {given:?} is not between {min:?} and {TIMEOUT_MAX:?}"),
            ));
        }
    }
    if s.intent_regions_max == 0 {
        let why = "intent_regions_max 0 leaves no region to write to; at least 1 is needed";
        return Err(Mistake::new(&["intent_regions"], why));
    }
    let window = s.resync_window_bytes;
    if window > RESYNC_WINDOW_MAX {
        let why = format!("resync_window_bytes {window} are more than {RESYNC_WINDOW_MAX}");
        return Err(Mistake::new(&["resync_window"], why));
    }
    if window < BLOCK_SIZE_DEFAULT {
        let why =
            format!("resync_window_bytes {window} holds no block; at least {BLOCK_SIZE_DEFAULT} are needed");
        return Err(Mistake::new(&["resync_window"], why));
    }
    Ok(())
}

impl ClusterState {
    /// Checks the invariants that the head of `state.rs` lists. For states that arrive from outside (snapshots, disk)
    /// and for tests.
    ///
    /// # Errors
    /// Names the first invariant that is broken.
    pub fn check(&self) -> Result<(), Refused> {
        for (id, node) in &self.nodes {
            if *id != node.id {
                return Err(Refused::Invalid(format!("record of {} stands under {id}", node.id)));
            }
        }
        if let Some(id) = self.duties.keys().find(|id| !self.nodes.contains_key(id)) {
            return Err(Refused::Invalid(format!("{id} has a duty and is no node")));
        }
        let invited_again = self.invitations.keys().find(|id| self.nodes.contains_key(id));
        if let Some(id) = invited_again
            && self.level < Level::REJOINING
        {
            return Err(Refused::Invalid(format!("{id} is invited, and a node")));
        }
        for (name, service) in self.services.by_name.iter().chain(&self.services.every_node) {
            service.spec.validate().map_err(|what| Refused::Invalid(format!("service {name}: {what}")))?;
            if service.runs().any(|run| !self.nodes.contains_key(&run.node)) {
                return Err(Refused::Invalid(format!("service {name} runs on a node that does not exist")));
            }
        }
        if let Some(outbox) = &self.outbox {
            outbox.settings.validate().map_err(|what| Refused::Invalid(format!("notifications: {what}")))?;
        }
        self.security.as_ref().map_or(Ok(()), |security| security.check(self))?;
        self.history.check()?;
        self.check_schedules()?;
        self.check_mirrors()?;
        self.pools.check()?;
        let mut homes = BTreeSet::new();
        if let Some(twin) = self.volumes.values().find(|volume| !homes.insert(volume.file_stem())) {
            return Err(Refused::Invalid(format!(
                "two volumes have their files under the name {}",
                twin.file_stem()
            )));
        }
        self.volumes.iter().try_for_each(|(id, volume)| {
            let broken = Self::check_volume(volume);
            let broken = if *id == volume.id { broken } else { Some("it stands under another id") };
            let tenures = self.level >= Level::TENURES;
            let broken = broken.or((volume.tenure.is_some() != tenures)
                .then_some("its attachment number does not fit the level"));
            let reuses = volume.replicas.iter().any(|r| r.since > Epoch(0));
            let broken = broken.or((reuses && self.level < Level::REPLACING)
                .then_some("a slot was given out again, which does not fit the level"));
            let was_renamed = volume.home.is_some() || volume.formerly.is_some();
            let broken = broken.or((was_renamed && self.level < Level::REPLACING)
                .then_some("it was renamed, which does not fit the level"));
            broken.map_or(Ok(()), |what| Err(Refused::Invalid(format!("volume {id}: {what}"))))
        })
    }

    fn check_volume(v: &VolumeRecord) -> Option<&'static str> {
        // Deserializing a geometry bypasses the checks of its constructor, so repeat them.
        if v.geometry.check().is_err() {
            return Some("its geometry breaks the rules");
        }
        if check_settings(&v.settings).is_err() {
            return Some("a setting is out of range");
        }
        if labels::check(&v.labels).is_err() {
            return Some("its labels break the rules");
        }
        let mut slots = SlotSet::default();
        for slot in v.replicas.iter().map(|r| r.slot) {
            if usize::from(slot.0) >= blkrepl_core::types::REPLICAS_MAX || slots.contains(slot) {
                return Some("a replica slot is out of range, or doubled");
            }
            slots.insert(slot);
        }
        if v.geometry.store().is_some() && slots.contains(CHANGE_SLOT) {
            return Some("a replica has the slot of the change map");
        }
        if v.replicas.iter().any(|r| r.since > v.epoch) {
            return Some("a replica slot was given out after the last change");
        }
        if v.in_sync.is_empty() {
            return Some("the in-sync set is empty");
        }
        if !v.in_sync.is_sorted_by(|a, b| a.node < b.node) || !v.replicas.is_sorted_by(|a, b| a.node < b.node)
        {
            return Some("members or replicas are not sorted by node, or doubled");
        }
        if v.in_sync.iter().any(|m| v.replica(m.node).is_none()) {
            return Some("a member is not a replica");
        }
        if v.primary.is_some_and(|p| !v.in_sync.contains(&p)) {
            return Some("the primary is not in the in-sync set");
        }
        if v.primary.is_none() != v.demoted {
            return Some("a volume has no primary exactly if it is demoted");
        }
        if v.reign.0 > v.epoch.0 {
            return Some("the primary term is above the epoch");
        }
        if v.shared && v.attached.is_some() {
            return Some("it is shared, and attached to one client");
        }
        if v.shared && v.tenure.as_ref().is_some_and(|tenure| tenure.client.is_some()) {
            return Some("it is shared, and its attachment number belongs to one client");
        }
        if v.clients().any(|client| client.is_empty() || client.len() > CLIENT_LEN_MAX) {
            return Some("the name of its client is empty or too long");
        }
        if v.relocation.is_some_and(|it| v.replica(it.from).and(v.replica(it.to)).is_none()) {
            return Some("a replica of its relocation is gone");
        }
        if v.wish.as_ref().is_some_and(|wish| wish.check().is_err()) {
            return Some("it wishes for too few or too many copies");
        }
        v.check_grants()
    }
}
