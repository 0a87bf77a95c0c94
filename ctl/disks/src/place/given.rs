//! Records the place that an operator named for a replica when its volume was created: `VOLUME.place` in the node's
//! directory. The operator thus need not write the place into node.toml. node.toml takes precedence, but a conflict is
//! always reported.

use std::path::{Path, PathBuf};
use std::{fs, io};

use blkrepl_core::types::VolumeId;
use blkrepl_storage::durable;

/// The extension of a record's file name.
const SUFFIX: &str = "place";

/// The file that records which data file or disk the operator named for one replica.
#[derive(Clone, Debug)]
pub(crate) struct PlaceFile {
    path: PathBuf,
}

impl PlaceFile {
    /// The record of a volume in the node's directory `dir`.
    pub(crate) fn new(dir: &Path, volume: &str) -> Self {
        Self { path: dir.join(format!("{volume}.{SUFFIX}")) }
    }

    /// The recorded path of the data; `None` if there is no record, or it belongs to another volume with the same name.
    pub(crate) fn read(&self, volume: VolumeId) -> Option<PathBuf> {
        let (of, data) = self.read_any()?;
        (of == volume).then_some(data)
    }

    fn read_any(&self) -> Option<(VolumeId, PathBuf)> {
        let text = fs::read_to_string(&self.path).ok()?;
        let (of, data) = text.strip_suffix('\n')?.split_once(' ')?;
        Some((VolumeId(u128::from_str_radix(of, 16).ok()?), data.into()))
    }

    /// Durably records `data` as the file or disk that the operator named for the replica of `volume`.
    ///
    /// # Errors
    /// An error of the file system.
    pub(crate) fn write(&self, volume: VolumeId, data: &Path) -> io::Result<()> {
        let text = format!("{:032x} {}\n", volume.0, data.display());
        durable::replace(&self.path, text.as_bytes())
    }

    /// Removes the record.
    ///
    /// # Errors
    /// An error of the file system.
    pub(crate) fn forget(&self) -> io::Result<()> {
        durable::remove(&self.path)
    }

    /// The path of the record's file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// The volumes that were given a place on this node: name, id, file or disk.
pub fn all(dir: &Path) -> Vec<(String, VolumeId, PathBuf)> {
    let entries = fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
    let places = entries.filter(|path| path.extension().is_some_and(|e| e == SUFFIX));
    places
        .filter_map(|path| {
            let name = path.file_stem()?.to_str()?.to_owned();
            let (volume, data) = PlaceFile { path }.read_any()?;
            Some((name, volume, data))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_remembered_for_one_volume() {
        let dir = tempfile::tempdir().unwrap();
        let given = PlaceFile::new(dir.path(), "vol0.a");
        assert_eq!(given.read(VolumeId(7)), None);
        let data = Path::new("/dev/disk/by-id/with a blank");
        given.write(VolumeId(7), data).unwrap();
        assert_eq!(given.read(VolumeId(7)).as_deref(), Some(data));
        assert_eq!(given.read(VolumeId(8)), None, "another volume had this name");
        assert_eq!(all(dir.path()), [("vol0.a".to_owned(), VolumeId(7), data.to_owned())]);
        given.forget().unwrap();
        given.forget().unwrap();
        assert_eq!(all(dir.path()), []);
    }
}
