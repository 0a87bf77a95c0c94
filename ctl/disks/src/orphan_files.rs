//! Cleans up the files of a volume whose creation never committed. A volume is created in two steps: its first member
//! creates the files, then the cluster commits the volume. If every process that knew of the creation ends in between,
//! the files stay, and would block every later volume of that name.
//!
//! This module never removes files of a volume that exists or may still be committed, and never removes written data.
//! The metadata of a block device stays.

use std::io::ErrorKind;

use blkrepl_cluster::ClusterState;
use blkrepl_core::meta::Superblock;
use blkrepl_core::types::{ClusterId, Epoch, Member, NodeId, Reign, VolumeId};
use blkrepl_storage::{Expected, LOCK_WAIT_DEFAULT};

use crate::files::{FilesError, Place, remove_all_but_data, remove_made};

/// Removes the files that this node created at this place for a volume that can no longer be committed. Returns true if
/// it removed any. Everything else stays, and the new creation reports it as an obstacle.
///
/// # Errors
/// The files cannot be removed.
pub fn remove(
    place: &Place,
    cluster: ClusterId,
    me: NodeId,
    state: &ClusterState,
) -> Result<bool, FilesError> {
    let found =
        unborn(place, cluster, me, state).filter(|(found, maker)| is_over(state, found.volume, *maker));
    let Some((found, _)) = found else { return Ok(false) };
    if place.was_given_to(found.volume) {
        // Keep a file or disk that the operator named: it predates the failed creation, and the volume never wrote to
        // it.
        remove_all_but_data(place)?;
        return Ok(true);
    }
    let data = place.paths().data.symlink_metadata();
    if data.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        // The data file is already gone, because an earlier removal was interrupted. Remove the remaining metadata.
        blkrepl_storage::remove_lone_metadata(place.paths(), LOCK_WAIT_DEFAULT)?;
        return Ok(true);
    }
    if !blkrepl_storage::holds_nothing(&place.paths().data) {
        return Ok(false);
    }
    let made = Expected {
        cluster: None,
        volume: found.volume,
        node: me,
        geometry: found.geometry,
        other_slots: Vec::new(),
    };
    remove_made(place, &made)?;
    Ok(true)
}

/// True if a volume that is not in `state` can no longer be committed.
///
/// The command that creates a volume names the incarnation that made the files, and the cluster refuses the command
/// once a newer incarnation has registered, or the creation was given up. If `state` knows of either, it therefore also
/// knows every volume that was created before.
fn is_over(state: &ClusterState, volume: VolumeId, maker: Member) -> bool {
    state.has_restarted(maker) || state.pools.abandoned.contains(&volume)
}

/// What an operator can do about orphaned files that [`remove`] has left, and their volume if it may still be
/// committed. `None` if there are no such files, or they hold data.
pub fn next_step(
    place: &Place,
    cluster: ClusterId,
    me: Member,
    state: &ClusterState,
) -> Option<(String, Option<VolumeId>)> {
    let (found, maker) = unborn(place, cluster, me.node, state)?;
    let data = &place.paths().data;
    let meta = place.paths().meta.display();
    if place.was_given_to(found.volume) || (data.is_file() && !blkrepl_storage::holds_nothing(data)) {
        return None;
    }
    let is_over = is_over(state, found.volume, maker);
    let step = if is_over {
        format!(
            "{meta} is the metadata of a volume that does not exist; move it away, and repeat the command"
        )
    } else if maker == me {
        format!(
            "{meta} is of an earlier creation, which may still take effect; leave the files where they are. If \
             `blkrepl volume list` does not show the volume, restart node {}, which ends that creation, and repeat \
             the command",
            state.node_label(me.node)
        )
    } else {
        format!(
            "{meta} is of an earlier creation, and the cluster does not know yet that this node has restarted since; \
             repeat the command"
        )
    };
    Some((step, (!is_over).then_some(found.volume)))
}

/// Detects files that this node created as the first member of a volume that is not in `state`. Returns their
/// superblock and the incarnation that created them.
fn unborn(
    place: &Place,
    cluster: ClusterId,
    me: NodeId,
    state: &ClusterState,
) -> Option<(Superblock, Member)> {
    // Missing or unreadable metadata does not count as orphaned.
    let found = blkrepl_storage::superblock_of(place.paths()).ok()?;
    let maker = Member { node: me, incarnation: found.member? };
    let is_first = (found.epoch, found.reign) == (Epoch(1), Reign(1));
    let is_ours = found.cluster == cluster && found.node == me;
    (is_first && is_ours && !state.volumes.contains_key(&found.volume)).then_some((found, maker))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use crate::files::NewVolume;
    use blkrepl_cluster::fixture::Cluster;
    use blkrepl_cluster::{DatabaseId, NodeAddrs, NodeKind, NodeRecord};
    use blkrepl_core::types::{Geometry, Incarnation, LineageId};
    use blkrepl_host::config;

    use super::*;
    use crate::files::{self, create_first};
    use crate::place::Neighbours;

    const CLUSTER: ClusterId = ClusterId(5);

    fn run(boot: u64) -> Member {
        Member { node: NodeId(1), incarnation: Incarnation { boot, nonce: boot } }
    }

    fn new_volume() -> NewVolume {
        NewVolume {
            id: VolumeId(7),
            name: "vol0".into(),
            geometry: Geometry::new(1 << 20, 4096, 1 << 20).unwrap(),
            replicas: vec![NodeId(1), NodeId(2)],
            lineage: LineageId(9),
            adopted: false,
            home: None,
            locations: Default::default(),
            known: None,
        }
    }

    fn place(dir: &Path) -> Place {
        let text = format!(
            "[node]\nid = 1\nname = \"n1\"\nkind = \"data\"\ndir = \"{}\"\n[listen]\ncontrol = \
             \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n[[cluster]]\nid = 1\nname = \"n1\"\nkind = \"data\"\n\
             control = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n",
            dir.display()
        );
        Place::of(&config::parse(&dir.join("node.toml"), &text).unwrap(), "vol0", new_volume().id)
    }

    /// A cluster state in which `newest` is the registered incarnation of its node.
    fn state(newest: Member) -> ClusterState {
        let node = NodeRecord {
            id: newest.node,
            name: "n1".into(),
            kind: NodeKind::Data,
            addrs: NodeAddrs::default(),
            database: DatabaseId(1),
            incarnation: Some(newest.incarnation),
            os_boot: 0,
        };
        ClusterState { nodes: [(newest.node, node)].into(), ..ClusterState::default() }
    }

    #[test]
    fn files_of_an_older_run_that_nobody_wrote_to_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(dir.path());
        let remove = |newest: Member, cluster| remove(&place, cluster, NodeId(1), &state(newest)).unwrap();
        assert!(!remove(run(2), CLUSTER), "there are none");
        create_first(&place, &new_volume(), CLUSTER, run(1), 0).unwrap();
        assert!(!remove(run(1), CLUSTER), "its maker still runs");
        assert!(!remove(run(2), ClusterId(6)), "they are of another cluster");
        assert!(remove(run(2), CLUSTER));
        assert!(!place.paths().data.exists() && !place.paths().meta.exists());
        create_first(&place, &new_volume(), CLUSTER, run(2), 0).unwrap();
        let mut known = state(run(2));
        known.pools.abandoned.push_back(VolumeId(7));
        assert!(super::remove(&place, CLUSTER, NodeId(1), &known).unwrap(), "the creation was given up");
    }

    #[test]
    fn content_and_files_of_what_may_be_a_volume_stay() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(dir.path());
        create_first(&place, &new_volume(), CLUSTER, run(1), 0).unwrap();
        let mut known = state(run(2));
        known.volumes.insert(VolumeId(7), Cluster::pair().vol().clone());
        assert!(!remove(&place, CLUSTER, NodeId(1), &known).unwrap(), "the volume exists");
        assert!(!remove(&place, CLUSTER, NodeId(2), &state(run(2))).unwrap(), "they are another node's");
        let data = std::fs::OpenOptions::new().write(true).open(&place.paths().data).unwrap();
        data.write_all_at(&[1; 4096], 0).unwrap();
        data.sync_all().unwrap();
        assert!(!remove(&place, CLUSTER, NodeId(1), &state(run(2))).unwrap(), "there is content");
        // Replace the data file, as another creation of a volume would.
        std::fs::remove_file(&place.paths().data).unwrap();
        File::create(&place.paths().data).unwrap().set_len(1 << 20).unwrap();
        remove(&place, CLUSTER, NodeId(1), &state(run(2))).unwrap_err();
        assert!(place.paths().meta.exists() && place.paths().data.exists());
    }

    #[test]
    fn the_files_of_a_deleted_volume_are_cleared_once_they_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(dir.path());
        let aside = dir.path().join("aside");
        create_first(&place, &new_volume(), CLUSTER, run(1), 0).unwrap();
        let clear = || files::clear(&place, new_volume().id, &Neighbours::default());
        for file in [&place.paths().meta, &place.paths().data] {
            // Even root gets an error from a link to itself.
            std::fs::rename(file, &aside).unwrap();
            std::os::unix::fs::symlink(file, file).unwrap();
            clear().unwrap_err();
            std::fs::rename(&aside, file).unwrap();
        }
        assert_eq!(clear().unwrap(), "its files are removed");
        assert!(!place.paths().data.exists() && !place.paths().meta.exists());
    }

    #[test]
    fn the_next_step_is_to_move_files_away_only_when_their_volume_cannot_come_to_be() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(dir.path());
        let step = |me, known: &ClusterState| next_step(&place, CLUSTER, me, known);
        assert_eq!(step(run(1), &state(run(1))), None, "there are none");
        create_first(&place, &new_volume(), CLUSTER, run(1), 0).unwrap();
        for (me, known, words) in [(1, 1, "restart node n1"), (2, 1, "not know yet"), (2, 2, "move it away")]
        {
            let (told, earlier) = step(run(me), &state(run(known))).unwrap();
            assert_eq!(earlier, (known == 1).then_some(VolumeId(7)));
            assert!(told.contains(words) && told.contains("move it") == (known == 2), "{told}");
        }
        let mut known = state(run(2));
        known.volumes.insert(VolumeId(7), Cluster::pair().vol().clone());
        assert_eq!(step(run(2), &known), None, "the volume exists");
        std::fs::write(&place.paths().data, [1; 4096]).unwrap();
        assert_eq!(step(run(1), &state(run(1))), None, "a restart does not remove content");
    }

    #[test]
    fn a_removal_that_was_cut_short_is_ended() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(dir.path());
        create_first(&place, &new_volume(), CLUSTER, run(1), 0).unwrap();
        std::fs::remove_file(&place.paths().data).unwrap();
        assert!(remove(&place, CLUSTER, NodeId(1), &state(run(2))).unwrap());
        assert!(!place.paths().meta.exists());
    }

    #[test]
    fn files_of_a_replica_that_is_no_first_member_stay() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(dir.path());
        create_first(&place, &new_volume(), CLUSTER, run(1), 0).unwrap();
        let found = blkrepl_storage::superblock_of(place.paths()).unwrap();
        for other in [
            Superblock { member: None, ..found.clone() },
            Superblock { epoch: Epoch(2), ..found.clone() },
            Superblock { reign: Reign(2), ..found },
        ] {
            let mut superblock = other;
            let meta = std::fs::OpenOptions::new().write(true).open(&place.paths().meta).unwrap();
            superblock.advance().iter().for_each(|(at, bytes)| meta.write_all_at(bytes, *at).unwrap());
            assert!(!remove(&place, CLUSTER, NodeId(1), &state(run(2))).unwrap());
        }
    }
}
