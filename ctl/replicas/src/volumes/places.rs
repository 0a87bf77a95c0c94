//! Where the replicas on this node lie. To find a place takes a read of the node's directory, so the places of open
//! replicas, which cannot change, are remembered, and can be found by their paths.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use blkrepl_cluster::{ClusterState, VolumeRecord};
use blkrepl_core::types::VolumeId;
use blkrepl_disks::files::Place;
use blkrepl_disks::inspect::{Neighbour, Neighbours};
use blkrepl_host::config::NodeConfig;
use blkrepl_host::sync::lock;
use blkrepl_membership::cluster::Cluster;

use super::Volumes;

/// A place, and the config from which it was worked out.
type Known = (&'static NodeConfig, Arc<Neighbour>);

/// The remembered place of a volume, unless the config or the volume's name has changed since.
fn current<'k>(
    entry: Option<&'k Option<Known>>,
    config: &NodeConfig,
    volume: &VolumeRecord,
) -> Option<&'k Arc<Neighbour>> {
    let (of, known) = entry?.as_ref()?;
    (std::ptr::eq(*of, config) && known.name == volume.name).then_some(known)
}

#[derive(Default)]
pub(super) struct Places(Mutex<Remembered>);

/// Invariant: each replica that `state` has on this node is `loose`, or has its paths under `config` in `by_path`.
#[derive(Default)]
struct Remembered {
    /// An entry for each open replica, which is filled when its place is first asked for.
    open: BTreeMap<VolumeId, Option<Known>>,
    by_path: BTreeSet<(PathBuf, VolumeId)>,
    loose: BTreeSet<VolumeId>,
    state: Arc<ClusterState>,
    config: Option<&'static NodeConfig>,
}

/// Keeps the place of an open replica remembered.
pub(super) struct Pinned(Arc<Places>, VolumeId);

impl Drop for Pinned {
    fn drop(&mut self) {
        let mut all = lock(&self.0.0);
        for path in all.open.remove(&self.1).flatten().iter().flat_map(|(_, known)| known.paths()) {
            all.by_path.remove(&(path, self.1));
        }
        all.loose.insert(self.1);
    }
}

impl Places {
    pub(super) fn pin(self: &Arc<Self>, volume: VolumeId) -> Pinned {
        lock(&self.0).open.insert(volume, None);
        Pinned(Arc::clone(self), volume)
    }

    fn of(&self, config: &'static NodeConfig, volume: &VolumeRecord) -> Arc<Neighbour> {
        let is_pinned = {
            let all = lock(&self.0);
            let entry = all.open.get(&volume.id);
            if let Some(known) = current(entry, config, volume) {
                return Arc::clone(known);
            }
            entry.is_some()
        };
        let found = Arc::new(Neighbour { name: volume.name.clone(), place: look_up(config, volume) });
        if let Some(entry) = lock(&self.0).open.get_mut(&volume.id)
            && is_pinned
        {
            *entry = Some((config, Arc::clone(&found)));
        }
        found
    }

    /// The volumes that may have one of these paths on this node. Costs as much as the volumes that have changed since
    /// the last call, and the replicas that are not open.
    fn suspects(
        &self,
        config: &'static NodeConfig,
        state: &Arc<ClusterState>,
        paths: [&Path; 2],
    ) -> Vec<VolumeId> {
        let local =
            |id: &VolumeId| state.volumes.get(id).filter(|volume| volume.replica(config.id).is_some());
        let mut all = lock(&self.0);
        let before = std::mem::replace(&mut all.state, Arc::clone(state));
        all.loose.extend(state.volumes_changed_since(&before));
        if all.config.replace(config).is_none_or(|old| !std::ptr::eq(old, config)) {
            all.by_path.clear();
            all.loose.extend(state.volumes.keys());
        }
        let Remembered { open, by_path, loose, .. } = &mut *all;
        loose.retain(|id| {
            let Some(volume) = local(id) else { return false };
            let Some(known) = current(open.get(id), config, volume) else { return true };
            by_path.extend(known.paths().map(|path| (path, *id)));
            false
        });
        let at = |path: &Path| by_path.range((path.into(), VolumeId(0))..=(path.into(), VolumeId(u128::MAX)));
        paths.into_iter().flat_map(at).map(|(_, id)| id).chain(&*loose).copied().collect()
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
    pub fn place(&self, volume: &VolumeRecord) -> Place {
        look_up(&self.cluster.config, volume)
    }

    /// Like [`Self::place`], for those who ask about every replica.
    pub(super) fn known_place(&self, volume: &VolumeRecord) -> Arc<Neighbour> {
        self.places.of(config_of(&self.cluster), volume)
    }

    /// The volumes with a replica here, and the paths of their files, except the volume whose files are named `home`.
    pub fn neighbours(&self, home: &str) -> Neighbours {
        let cluster = Arc::clone(&self.cluster);
        let places = Arc::clone(&self.places);
        let home = home.to_owned();
        Neighbours::new(move |paths| {
            let state = cluster.state();
            let config = config_of(&cluster);
            let volumes: Vec<_> = match paths.map(|paths| places.suspects(config, &state, paths)) {
                Some(suspects) => suspects.iter().filter_map(|id| state.volumes.get(id)).collect(),
                None => state.volumes.values().collect(),
            };
            let others =
                volumes.into_iter().filter(|v| v.file_stem() != home && v.replica(config.id).is_some());
            others.map(|volume| places.of(config, volume)).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_membership::cluster::fixture::record;

    use super::*;

    #[test]
    fn only_the_replica_at_a_path_and_those_that_are_not_open_are_suspects() {
        let dir = tempfile::tempdir().unwrap();
        let text = "[node]\nid = 1\nname = 'n'\nkind = 'data'\n[listen]\ncontrol = 'localhost:1'\npeer = 'localhost:2'";
        let config = blkrepl_host::config::parse(&dir.path().join("node.toml"), text).unwrap();
        let config: &'static NodeConfig = Box::leak(Box::new(config));
        let mut state = ClusterState::default();
        for number in 0..100 {
            let id = VolumeId(number);
            state.volumes.insert(id, VolumeRecord { id, name: format!("v{number}"), ..record() });
        }
        let state = Arc::new(state);
        let places = Arc::new(Places::default());
        let suspects = |state, name: &str| {
            let path = config.volume_paths(name).0;
            let found = places.suspects(config, state, [&path, Path::new("/nowhere")]);
            found.iter().for_each(|id| drop(places.of(config, &state.volumes[id])));
            found.iter().map(|id| id.0).collect::<Vec<_>>()
        };
        let mut open: Vec<_> = (0..99).map(|number| places.pin(VolumeId(number))).collect();
        assert_eq!(suspects(&state, "new").len(), 100);
        assert_eq!((suspects(&state, "new"), suspects(&state, "v7")), (vec![99], vec![7, 99]));
        open.pop();
        assert_eq!(suspects(&state, "new"), [98, 99]);
        let mut later = (*state).clone();
        later.volumes.remove(&VolumeId(99));
        let later = Arc::new(later);
        assert_eq!(suspects(&later, "new"), [98]);
    }
}
