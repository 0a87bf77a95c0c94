//! Tells whether the files of a running replica are still whole, and are still those that their paths lead to. The
//! replica goes on with a file that was deleted or replaced, and would lose it only at its next start.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;

use crate::open::VolumeFiles;
use crate::store::StorePlace;

/// What another program has done to a file of a running replica. The worse comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// The file is whole, but its path leads to nothing, or to another file.
    Unlinked,
    /// The file has lost its end.
    Truncated,
}

/// A regular file that is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HeldFile {
    path: PathBuf,
    /// Its device and its inode.
    id: (u64, u64),
    /// A length that it has had. No file of a replica shrinks.
    pub(crate) len: u64,
}

impl HeldFile {
    /// `None` for a device, whose name may change while it is open.
    pub(crate) fn of(file: impl AsFd, path: &Path) -> Option<Self> {
        let found = rustix::fs::fstat(file).ok()?;
        let len = u64::try_from(found.st_size).ok()?;
        let held = Self { path: path.into(), id: (found.st_dev, found.st_ino), len };
        FileType::from_raw_mode(found.st_mode).is_file().then_some(held)
    }

    /// `len_min`: a length to which the file is known to have grown.
    fn harm(&self, len_min: u64) -> Option<Harm> {
        match fs::metadata(&self.path) {
            Ok(found) if (found.dev(), found.ino()) != self.id => Some(Harm::Unlinked),
            Ok(found) => (found.len() < self.len.max(len_min)).then_some(Harm::Truncated),
            // Any other error may pass, and the probes of the disk see to it.
            Err(why) => (why.kind() == ErrorKind::NotFound).then_some(Harm::Unlinked),
        }
    }
}

/// The files without which a replica cannot start again as it is.
#[derive(Debug)]
pub struct HeldFiles {
    data: Option<HeldFile>,
    meta: Option<HeldFile>,
    store: StorePlace,
}

impl HeldFiles {
    /// Notes which files are open. It also follows a store that the replica makes later.
    #[must_use]
    pub fn of(files: &VolumeFiles) -> Self {
        let [data, meta] = [&files.data, &files.meta].map(|file| HeldFile::of(&file.fd, &file.path));
        Self { data, meta, store: files.store_place.clone() }
    }

    /// The worst harm to any of the files. `size` is a size of the volume for which the replica has made room.
    #[must_use]
    pub fn harm(&self, size: u64) -> Option<Harm> {
        let store = self.store.held();
        let mut of_store = store.as_ref().and_then(|file| file.harm(0));
        // The replica itself may have removed its store meanwhile.
        if self.store.held() != store {
            of_store = None;
        }
        let of_data = self.data.as_ref().and_then(|file| file.harm(size));
        of_data.max(self.meta.as_ref().and_then(|file| file.harm(0))).max(of_store)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use blkrepl_core::types::{STORE_UNIT, Store};

    use super::*;
    use crate::fixture::{SIZE, geometry, make, paths};

    const STORE: Store = Store { id: 1, size: STORE_UNIT };

    fn truncate(path: &Path) {
        let file = File::options().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    }

    /// Makes a store as the reactor does, and returns its object and its metadata file.
    fn make_store(place: &StorePlace) -> [File; 2] {
        let open = place.create(STORE).unwrap();
        let [object, meta] = [open.object.fd, open.meta.fd].map(File::from);
        place.extend(&object, &meta, &geometry(SIZE), STORE).unwrap();
        [object, meta]
    }

    #[test]
    fn each_file_is_known_by_its_identity_and_its_length() {
        for which in 0..3 {
            let dir = tempfile::tempdir().unwrap();
            let files = make(&dir, SIZE).files;
            let held = HeldFiles::of(&files);
            let _open = make_store(&files.store_place);
            let path = &[paths(&dir).data, paths(&dir).meta, files.store_place.path()][which];
            let aside = dir.path().join("aside");
            assert_eq!(held.harm(SIZE), None);
            fs::rename(path, &aside).unwrap();
            assert_eq!(held.harm(SIZE), Some(Harm::Unlinked));
            fs::copy(&aside, path).unwrap();
            assert_eq!(held.harm(SIZE), Some(Harm::Unlinked), "a copy is another file");
            fs::rename(&aside, path).unwrap();
            assert_eq!(held.harm(SIZE), None);
            truncate(path);
            assert_eq!(held.harm(SIZE), Some(Harm::Truncated));
        }
    }

    #[test]
    fn a_store_that_the_replica_replaces_is_unharmed_and_no_growth_hides_a_truncation() {
        let dir = tempfile::tempdir().unwrap();
        let files = make(&dir, SIZE).files;
        let held = HeldFiles::of(&files);
        let place = &files.store_place;
        let _first = make_store(place);
        place.remove().unwrap();
        assert_eq!(held.harm(SIZE), None);
        let [object, meta] = make_store(place);
        assert_eq!(held.harm(SIZE), None);
        truncate(&place.path());
        let larger = Store { size: 2 * STORE_UNIT, ..STORE };
        assert!(place.extend(&object, &meta, &geometry(SIZE), larger).is_err());
        assert_eq!(held.harm(SIZE), Some(Harm::Truncated));
    }
}
