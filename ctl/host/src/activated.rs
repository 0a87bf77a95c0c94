//! Which grants this machine has taken by activation. Each has a *mark* in the node's directory, which outlives a loss
//! of power: a file with the volume's name that holds the volume's id.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Has a directory for each volume that is activated now.
pub const RUN_DIR: &str = "/run/blkrepl/active";

/// The volumes and snapshots that are activated now.
pub fn exports() -> impl Iterator<Item = String> {
    let names = fs::read_dir(RUN_DIR)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter(|name| !name.starts_with('.'))
}

/// The marks of one node.
#[derive(Debug)]
pub struct Marks(PathBuf);

impl Marks {
    /// Those in this directory of a node.
    #[must_use]
    pub fn of(node_dir: &Path) -> Self {
        Self(node_dir.join("activated"))
    }

    /// # Errors
    /// The mark cannot be written.
    pub fn set(&self, volume: &str, id: &str) -> io::Result<()> {
        let mut file = fs::create_dir_all(&self.0).and_then(|()| File::create(self.0.join(volume)))?;
        file.write_all(id.as_bytes()).and_then(|()| file.sync_all())
    }

    /// The id of the volume that was activated under this name.
    #[must_use]
    pub fn id(&self, volume: &str) -> Option<String> {
        fs::read_to_string(self.0.join(volume)).ok()
    }

    /// Removes a mark, if there is one.
    pub fn clear(&self, volume: &str) {
        let _is_tried_again = fs::remove_file(self.0.join(volume));
    }

    /// The volumes with a mark that are not activated any more.
    #[must_use]
    pub fn left_over(&self) -> Vec<String> {
        let names = fs::read_dir(&self.0)
            .into_iter()
            .flatten()
            .filter_map(|it| it.ok()?.file_name().into_string().ok());
        names.filter(|name| !Path::new(RUN_DIR).join(name).exists()).collect()
    }
}
