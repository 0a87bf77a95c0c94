//! Finds a volume by its name or its file stem without a search through all volumes.

use std::fmt;

use blkrepl_core::types::VolumeId;

use super::{ClusterState, FIRST_VOLUMES_MAX, VolumeRecord};
use crate::shared_map::SharedMap;

/// An index of the volumes. It is no part of the state's value: it is neither encoded nor compared, and a look-up gives
/// the same result with an outdated index, only later.
#[derive(Clone, Default)]
pub struct Names {
    /// The volumes that the index describes.
    of: SharedMap<VolumeId, VolumeRecord>,
    by_name: SharedMap<String, VolumeId>,
    by_stem: SharedMap<String, VolumeId>,
}

impl PartialEq for Names {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Names {}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

/// The name or the file stem of a volume.
type Key = fn(&VolumeRecord) -> &str;

fn name(volume: &VolumeRecord) -> &str {
    &volume.name
}

impl ClusterState {
    /// The volume with this name.
    #[must_use]
    pub fn volume_by_name(&self, wanted: &str) -> Option<&VolumeRecord> {
        self.look_up(&self.names.by_name, name, wanted)
    }

    /// The volume with this [file stem](VolumeRecord::file_stem()).
    #[must_use]
    pub fn volume_by_stem(&self, wanted: &str) -> Option<&VolumeRecord> {
        self.look_up(&self.names.by_stem, VolumeRecord::file_stem, wanted)
    }

    fn look_up(&self, index: &SharedMap<String, VolumeId>, key: Key, wanted: &str) -> Option<&VolumeRecord> {
        let found = index.get(wanted).and_then(|id| self.volumes.get(id)).filter(|v| key(v) == wanted);
        if found.is_some() || self.names.of.is_copy_of(&self.volumes) {
            return found;
        }
        self.volumes.values().find(|v| key(v) == wanted)
    }

    /// Brings the index of names up to date. `apply` does so; call it for a state that was decoded.
    pub fn index_names(&mut self) {
        if self.volumes.len() <= FIRST_VOLUMES_MAX && self.names.of.is_empty() {
            return;
        }
        let Names { of, by_name, by_stem } = &mut self.names;
        for (id, old, new) in self.volumes.differences(of) {
            for (index, key) in [(&mut *by_name, name as Key), (&mut *by_stem, VolumeRecord::file_stem)] {
                let old = old.map(key);
                let new = new.map(key);
                if old == new {
                    continue;
                }
                if let Some(old) = old.filter(|old| index.get(*old) == Some(id)) {
                    index.remove(old);
                }
                index.extend(new.map(|new| (new.to_owned(), *id)));
            }
        }
        *of = self.volumes.clone();
    }
}
