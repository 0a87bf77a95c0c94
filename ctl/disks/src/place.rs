//! Where the files of a replica lie, and the node's own small records about them.

pub mod given;
mod neighbours;
pub(crate) mod store;
pub(crate) mod write_count;

use std::io;
use std::path::{Path, PathBuf};

use blkrepl_core::types::VolumeId;
use blkrepl_host::config::NodeConfig;
use blkrepl_storage::{VolumePaths, durable};

use self::given::PlaceFile;
pub use self::neighbours::{Neighbour, Neighbours};
use self::write_count::WriteCountFile;
use crate::drbd;
use crate::error::FilesError;
use crate::paths::is_same;

/// Where the files of one replica are.
#[derive(Clone, Debug)]
pub struct Place {
    /// The volume's present name.
    pub(crate) name: String,
    /// The name by which this node knows the replica's files.
    pub(crate) home: String,
    /// node.toml has a section under the volume's present name, but none under `home`.
    is_misnamed: bool,
    pub(crate) paths: VolumePaths,
    /// The file or disk that node.toml names for the snapshot space.
    pub(crate) store: Option<PathBuf>,
    /// The node's record of how often the metadata was written.
    pub(crate) write_count: WriteCountFile,
    /// The node's record of the DRBD metadata that the disk had.
    pub(crate) drbd: drbd::RecordFile,
    /// The node's record of the path that the operator named when the volume was created.
    pub(crate) given: PlaceFile,
    /// Whether the data is the file or disk that the operator named when the volume was created.
    pub(crate) is_given: bool,
    /// The path that the operator named at the creation, if node.toml names another.
    contradicted: Option<PathBuf>,
}

impl Place {
    /// The place of a volume's replica on this node: as node.toml has it, else where the operator put it when the
    /// volume was created, else in the node's directory. `home`: the name by which nodes know the volume's files.
    pub fn of(config: &NodeConfig, home: &str, id: VolumeId) -> Self {
        let given = PlaceFile::new(&config.dir, home).read(id);
        let configured = config.volumes.get(home).and_then(|paths| paths.data.as_ref());
        let is_other = |given: &PathBuf| configured.is_some_and(|data| !is_same(data, given));
        let contradicted = given.clone().filter(is_other);
        let data = if configured.is_none() { given.as_deref() } else { None };
        let mut place = Self::at(config, home, data);
        place.is_given = given.is_some() && contradicted.is_none();
        place.contradicted = contradicted;
        place
    }

    /// The place of a volume that is about to be created, with its data at `data` if the operator has named a path.
    pub fn at(config: &NodeConfig, home: &str, data: Option<&Path>) -> Self {
        let (configured, meta) = config.volume_paths(home);
        Self {
            name: home.to_string(),
            home: home.to_string(),
            is_misnamed: false,
            paths: VolumePaths { data: data.map_or(configured, Path::to_owned), meta },
            store: config.volumes.get(home).and_then(|paths| paths.store.clone()),
            write_count: WriteCountFile::new(&config.dir, home),
            drbd: drbd::RecordFile::new(&config.dir, home),
            given: PlaceFile::new(&config.dir, home),
            is_given: data.is_some(),
            contradicted: None,
        }
    }

    /// Sets the volume's present name, which may differ from the name of its files.
    #[must_use]
    pub fn called(self, config: &NodeConfig, name: &str) -> Self {
        let has = |name: &str| config.volumes.contains_key(name);
        let is_misnamed = name != self.home && has(name) && !has(&self.home) && !self.is_given;
        Self { name: name.to_owned(), is_misnamed, ..self }
    }

    /// The paths of the replica's data and metadata.
    pub fn paths(&self) -> &VolumePaths {
        &self.paths
    }

    /// Whether the data exists but the metadata does not.
    pub fn lacks_metadata(&self) -> bool {
        self.paths.data.exists() && self.paths.meta.symlink_metadata().is_err()
    }

    /// The node's record of the DRBD metadata that the disk had.
    pub fn drbd(&self) -> &drbd::RecordFile {
        &self.drbd
    }

    /// Records that the operator named this place for the replica of `volume`. If the operator named no place, removes
    /// any old record.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn give_to(&self, volume: VolumeId) -> io::Result<()> {
        if self.is_given { self.given.write(volume, &self.paths.data) } else { self.given.forget() }
    }

    /// Removes the record that the operator named this place for `volume`. Another volume's record stays.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn take_from(&self, volume: VolumeId) -> Result<(), FilesError> {
        let path = self.given.path();
        let taken = if self.was_given_to(volume) { self.given.forget() } else { durable::sync_removal(path) };
        taken.map_err(FilesError::of_removal(path))
    }

    /// True if the operator named a place for this node's replica of `volume`, wherever the replica is now.
    pub(crate) fn was_given_to(&self, volume: VolumeId) -> bool {
        self.given.read(volume).is_some()
    }

    /// Fails if the data is missing, and node.toml has a section under the volume's present name instead of the name of
    /// its files.
    ///
    /// # Errors
    /// A message that says how to correct node.toml.
    pub(crate) fn check_section(&self, neighbours: &Neighbours) -> Result<(), FilesError> {
        let Self { name, home, .. } = self;
        // The section may belong to another volume, which was created under this name and then renamed.
        let is_anothers = || neighbours.all().iter().any(|other| other.place.home == *name);
        if !self.is_misnamed || self.paths.data.symlink_metadata().is_ok() || is_anothers() {
            return Ok(());
        }
        Err(FilesError::Unfit(format!(
            "there is no {}, since the files of volume {name} are named {home} on every node. Change the section \
             [volume.{name}] of node.toml to [volume.{home}], and restart the node",
            self.paths.data.display()
        )))
    }

    /// Fails if node.toml names another disk than the operator did when the volume was created.
    pub(crate) fn check_agreed(&self) -> Result<(), FilesError> {
        let Some(given) = &self.contradicted else { return Ok(()) };
        let name = &self.name;
        let home = &self.home;
        let data = self.paths.data.display();
        Err(FilesError::Unfit(format!(
            "node.toml puts {name} on {data}, but it was created on {}, as {} says. Remove `data` of [volume.{home}] \
             from node.toml and restart the node. To have everything copied to {data} instead, name that disk by a \
             link below /dev/disk, and type `blkrepl volume recreate {name} --discard-data`",
            given.display(),
            self.given.path().display()
        )))
    }

    /// Removes the recorded place if node.toml contradicts it, so that node.toml alone says where the replica is.
    pub(crate) fn agree(&self) -> Result<(), FilesError> {
        let forgotten = if self.contradicted.is_some() { self.given.forget() } else { Ok(()) };
        forgotten.map_err(|source| FilesError::Remove { path: self.given.path().to_owned(), source })
    }

    /// Removes the recorded count of metadata writes, because the metadata is about to be removed or recreated.
    pub(crate) fn forget(&self) -> Result<(), FilesError> {
        self.write_count.forget().map_err(FilesError::of_removal(&self.paths.meta))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use blkrepl_host::config;

    use super::*;

    #[test]
    fn the_files_of_a_renamed_volume_stay_and_node_toml_has_to_know_their_name() {
        let dir = tempfile::tempdir().unwrap();
        let own = "id = 1\nname = \"n1\"\nkind = \"data\"\n";
        let at = "control = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n";
        let text =
            format!("[node]\n{own}[listen]\n{at}[[cluster]]\n{own}{at}[volume.shop]\ndata = \"disk\"\n");
        let config = config::parse(&dir.path().join("node.toml"), &text).unwrap();
        let place = |home: &str, name: &str| Place::of(&config, home, VolumeId(7)).called(&config, name);
        let data = dir.path().join("db.data");
        assert_eq!(place("db", "shop").paths().data, data);
        let why = place("db", "shop").check_section(&Neighbours::default()).unwrap_err();
        assert!(why.to_string().contains("[volume.shop] of node.toml to [volume.db]"), "{why}");
        place("db", "db").check_section(&Neighbours::default()).unwrap();
        place("shop", "db").check_section(&Neighbours::default()).expect("it was created with that name");
        let other = Neighbour { name: "db".into(), place: place("shop", "db") };
        place("db", "shop").check_section(&other.into()).expect("the section is the other's");
        File::create(data).unwrap();
        place("db", "shop").check_section(&Neighbours::default()).expect("it is not needed");
    }
}
