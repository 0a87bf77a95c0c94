//! Where the replicas on this node lie. To find a place takes a read of the node's directory, so the places of open
//! replicas, which cannot change, are remembered.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use blkrepl_cluster::VolumeRecord;
use blkrepl_core::types::VolumeId;
use blkrepl_disks::files::Place;
use blkrepl_disks::inspect::{Neighbour, Neighbours};
use blkrepl_host::config::NodeConfig;

use super::Volumes;
use crate::cluster::Cluster;
use crate::lock;

/// A place, and the config from which it was worked out.
type Known = (&'static NodeConfig, Arc<Neighbour>);

/// An entry for each open replica, which is filled when its place is first asked for.
#[derive(Default)]
pub(super) struct Places(Mutex<BTreeMap<VolumeId, Option<Known>>>);

/// Keeps the place of an open replica remembered.
pub(super) struct Pinned(Arc<Places>, VolumeId);

impl Drop for Pinned {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

impl Places {
    pub(super) fn pin(self: &Arc<Self>, volume: VolumeId) -> Pinned {
        lock(&self.0).insert(volume, None);
        Pinned(Arc::clone(self), volume)
    }

    fn of(&self, config: &'static NodeConfig, volume: &VolumeRecord) -> Arc<Neighbour> {
        let is_pinned = match lock(&self.0).get(&volume.id) {
            Some(Some((of, known))) if std::ptr::eq(*of, config) && known.name == volume.name => {
                return Arc::clone(known);
            }
            entry => entry.is_some(),
        };
        let found = Arc::new(Neighbour { name: volume.name.clone(), place: look_up(config, volume) });
        if let Some(entry) = lock(&self.0).get_mut(&volume.id).filter(|_| is_pinned) {
            *entry = Some((config, Arc::clone(&found)));
        }
        found
    }
}

fn look_up(config: &NodeConfig, volume: &VolumeRecord) -> Place {
    Place::of(config, volume.file_stem(), volume.id).called(config, &volume.name)
}

fn config_of(cluster: &Cluster) -> &'static NodeConfig {
    *cluster.config.watch().borrow()
}

impl Volumes {
    /// Where the files of a volume's replica lie on this node.
    pub(crate) fn place(&self, volume: &VolumeRecord) -> Place {
        look_up(&self.cluster.config, volume)
    }

    /// Like [`Self::place`], for those who ask about every replica.
    pub(super) fn known_place(&self, volume: &VolumeRecord) -> Arc<Neighbour> {
        self.places.of(config_of(&self.cluster), volume)
    }

    /// The volumes with a replica here, and the paths of their files, except the volume whose files are named `home`.
    pub(crate) fn neighbours(&self, home: &str) -> Neighbours {
        let (cluster, places, home) = (Arc::clone(&self.cluster), Arc::clone(&self.places), home.to_owned());
        Neighbours::new(move || {
            let (state, config) = (cluster.state(), config_of(&cluster));
            let others =
                state.volumes.values().filter(|v| v.file_stem() != home && v.replica(config.id).is_some());
            others.map(|volume| places.of(config, volume)).collect()
        })
    }
}
