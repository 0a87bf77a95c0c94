//! The file `boot` beside the database, which counts how often the node has started. If the database itself counts
//! fewer starts, it was rolled back and may have forgotten votes [R13].

use std::io;

use blkrepl_cluster::codec;
use blkrepl_cluster::state::DatabaseId;

use crate::environment::DatabaseDir;
use crate::error::ControlError;

pub(super) const FILE: &str = "boot";

/// Reads the database id and the number of starts from the file.
pub(super) fn read(dir: &dyn DatabaseDir) -> Result<(DatabaseId, u64), ControlError> {
    let path = dir.path(FILE);
    let bytes = match dir.read(FILE) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            return Err(ControlError::Damaged {
                path,
                what: "it is missing beside the cluster state".into(),
            });
        }
        Err(e) => return Err(ControlError::io(format!("cannot read {}", path.display()))(e)),
    };
    codec::decode(&bytes).map_err(|e| ControlError::Damaged { path, what: e.to_string() })
}

/// Replaces the file durably.
pub(super) fn write(dir: &dyn DatabaseDir, database: DatabaseId, boot: u64) -> Result<(), ControlError> {
    let path = dir.path(FILE);
    let bytes = codec::encode(&(database, boot))
        .map_err(|e| ControlError::Damaged { path: path.clone(), what: e.to_string() })?;
    dir.replace(FILE, &bytes).map_err(ControlError::io(format!("cannot write {}", path.display())))
}
