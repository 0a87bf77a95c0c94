//! Remembers which volumes a periodic task is about, so that an idle node does not look at all volumes each time.

use blkrepl_cluster::{ClusterState, SharedMap, VolumeRecord};
use blkrepl_core::types::VolumeId;

/// The volumes that meet a condition.
#[derive(Default)]
pub struct Selection {
    /// The volumes from which `ids` were chosen.
    all: SharedMap<VolumeId, VolumeRecord>,
    ids: Vec<VolumeId>,
}

impl Selection {
    /// The volumes of `state` that are wanted. Each call has to give the same condition, which may depend only on the
    /// volume's record.
    pub fn of(&mut self, state: &ClusterState, is_wanted: impl Fn(&VolumeRecord) -> bool) -> &[VolumeId] {
        if !self.all.is_copy_of(&state.volumes) {
            self.all = state.volumes.clone();
            self.ids = self.all.values().filter(|volume| is_wanted(volume)).map(|volume| volume.id).collect();
        }
        &self.ids
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::{cluster, record};

    use super::*;

    #[test]
    fn volumes_are_chosen_again_only_after_a_change() {
        let mut state = cluster(&[1, 2]);
        let mut selection = Selection::default();
        assert_eq!(selection.of(&state, |volume| volume.shared), []);
        assert_eq!(selection.of(&state.clone(), |_| panic!("no volume has changed")), []);
        state.volumes.values_mut().for_each(|volume| volume.shared = true);
        assert_eq!(selection.of(&state, |volume| volume.shared), [record().id]);
    }
}
