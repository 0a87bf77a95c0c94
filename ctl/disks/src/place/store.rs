//! The path of a replica's snapshot space (its *store*), and whose store a file or disk holds.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use blkrepl_core::meta::DataIdentity;
use blkrepl_storage::{STORE_MAGIC, VolumePaths, durable};

use super::Place;
use crate::paths::is_block_device;

impl Place {
    /// The file or disk of the store, unless that is a logical volume in a pool.
    pub fn store_path(&self) -> PathBuf {
        self.store.clone().unwrap_or_else(|| self.usual_store_path())
    }

    /// Where the store is if node.toml names no place: beside the data file, or else beside the metadata.
    pub(crate) fn usual_store_path(&self) -> PathBuf {
        let VolumePaths { data, meta } = &self.paths;
        let is_device = blkrepl_storage::names_device(data) || is_block_device(data);
        let (file, ending) = if is_device { (meta, "meta") } else { (data, "data") };
        if file.extension().is_some_and(|found| found == ending) {
            file.with_extension("store")
        } else {
            durable::with_suffix(file, ".store")
        }
    }

    /// True if `path` leads to the store that this replica's metadata names.
    pub(crate) fn has_store_at(&self, path: &Path) -> bool {
        identity_at(path).is_some_and(|identity| {
            let found = blkrepl_storage::superblock_of(&self.paths);
            found.is_ok_and(|found| found.geometry.store().is_some() && found.store_mark.identity == identity)
        })
    }
}

/// True if a file or disk holds the store of any replica.
pub(crate) fn is_store(path: &Path) -> bool {
    identity_at(path).is_some()
}

/// The identity in the header of a store.
fn identity_at(path: &Path) -> Option<DataIdentity> {
    // Opening anything else, such as a pipe, might block.
    let mut file = (path.is_file() || is_block_device(path)).then(|| File::open(path).ok())??;
    let mut magic = [0; STORE_MAGIC.len()];
    let mut identity = DataIdentity::default();
    file.read_exact(&mut magic).and_then(|()| file.read_exact(&mut identity.0)).ok()?;
    (magic == STORE_MAGIC).then_some(identity)
}
