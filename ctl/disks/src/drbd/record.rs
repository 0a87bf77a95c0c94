//! A node's record of the DRBD metadata that a replica's disk had: `VOLUME.drbd` in the node's directory. With this
//! record the metadata can be restored, and DRBD cannot take the disk back unnoticed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use blkrepl_core::types::{NodeId, Reign, VolumeId};
use blkrepl_storage::durable;
use serde::{Deserialize, Serialize};

use super::disk::DiskMetadata;
use super::superblock::{DrbdSuperblock, LEN};
use crate::error::FilesError;

/// The extension of a record's file name.
const SUFFIX: &str = "drbd";

/// The record of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrbdRecord {
    /// The volume.
    pub volume: VolumeId,
    /// Whether the disk belongs to the volume or to DRBD, or is passing from one to the other.
    pub stage: DiskOwner,
    /// DRBD's metadata; none if the disk was never DRBD's.
    pub kept: Option<SavedMetadata>,
}

/// Which system owns a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskOwner {
    /// Taken from DRBD for a volume whose creation may still fail.
    Taken,
    /// The disk belongs to the volume.
    InUse,
    /// The disk goes to DRBD as soon as the volume is deleted.
    Leaving(Parting),
    /// The disk belongs to DRBD again.
    Returned(Parting),
}

/// The values shared by all replicas of a volume that goes back to DRBD.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parting {
    /// The DRBD generation (current UUID) that is written to all replicas, so that DRBD finds them equal.
    pub generation: u64,
    /// The last reign in which the volume was written to.
    pub reign: Reign,
    /// The nodes that hold a replica.
    pub nodes: Vec<NodeId>,
}

/// DRBD's metadata as it was found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMetadata {
    /// The path that the replica's disk had when the metadata was saved.
    pub data: PathBuf,
    /// The device that holds the metadata, if the metadata is external.
    elsewhere: Option<PathBuf>,
    /// The superblock's byte offset on the device that holds the metadata.
    pub at: u64,
    /// The superblock without the zeroes at its end, in hexadecimal digits.
    superblock: String,
    /// The volume's size in bytes when it was deleted; `None` if no deletion has been recorded.
    #[serde(default)]
    pub deleted: Option<u64>,
}

impl SavedMetadata {
    /// Saves the metadata that was found for the disk `data`.
    pub fn new(data: &Path, found: &DiskMetadata) -> Self {
        let elsewhere = Some(found.device.clone()).filter(|device| device != data);
        let bytes = found.superblock.bytes();
        let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let superblock = bytes[..len].iter().map(|byte| format!("{byte:02x}")).collect();
        Self { data: data.to_owned(), elsewhere, at: found.at, superblock, deleted: None }
    }

    /// The superblock; `None` if the record was damaged.
    pub fn superblock(&self) -> Option<DrbdSuperblock> {
        let digits = self.superblock.as_bytes().chunks(2);
        let byte = |digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
        let mut bytes = digits.take(LEN).map(byte).collect::<Option<Vec<u8>>>()?;
        bytes.resize(LEN, 0);
        DrbdSuperblock::decode(&bytes).ok().flatten()
    }

    /// The device that holds the metadata. `data`: the current path of the replica's disk.
    pub fn device<'a>(&'a self, data: &'a Path) -> &'a Path {
        self.elsewhere.as_deref().unwrap_or(data)
    }
}

/// Where the record of one replica is.
#[derive(Clone, Debug)]
pub struct RecordFile {
    path: PathBuf,
}

impl RecordFile {
    /// The record of a volume in the node's directory `dir`.
    pub fn new(dir: &Path, volume: &str) -> Self {
        Self { path: dir.join(format!("{volume}.{SUFFIX}")) }
    }

    /// The path of the record's file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Every record in the node's directory.
    pub fn all(dir: &Path) -> Vec<Self> {
        let entries = fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
        entries
            .filter(|path| path.extension().is_some_and(|e| e == SUFFIX))
            .map(|path| Self { path })
            .collect()
    }

    /// Reads the record, which may belong to any volume that had this name.
    ///
    /// # Errors
    /// The file cannot be read. The message says what to do.
    pub fn read(&self) -> Result<Option<DrbdRecord>, FilesError> {
        let unreadable = |why: &dyn std::fmt::Display| {
            let path = self.path.display();
            FilesError::Drbd(format!(
                "{path} cannot be read, and says what DRBD had on the replica's disk: {why}; restore it, or remove it"
            ))
        };
        match fs::read(&self.path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| unreadable(&error)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unreadable(&error)),
        }
    }

    /// Reads the record, if it belongs to `volume`.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn of(&self, volume: VolumeId) -> Result<Option<DrbdRecord>, FilesError> {
        Ok(self.read()?.filter(|record| record.volume == volume))
    }

    /// True if the disk of this deleted volume is going back to DRBD, or has gone back. `reign`: the last reign that
    /// the replica knew. A volume that was promoted after its release began does not go back.
    pub(crate) fn is_leaving(&self, volume: VolumeId, reign: Option<Reign>) -> bool {
        match self.of(volume).ok().flatten().map(|record| record.stage) {
            Some(DiskOwner::Leaving(parting)) => reign == Some(parting.reign),
            Some(DiskOwner::Returned(_)) => true,
            _ => false,
        }
    }

    /// Writes the record durably.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn write(&self, record: &DrbdRecord) -> Result<(), FilesError> {
        let text = serde_json::to_vec(record).map_err(|error| FilesError::Drbd(error.to_string()))?;
        let written = durable::replace(&self.path, &text);
        written.map_err(|error| FilesError::Drbd(format!("cannot write {}: {error}", self.path.display())))
    }

    /// Removes the record.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn forget(&self) -> Result<(), FilesError> {
        durable::remove(&self.path)
            .map_err(|error| FilesError::Drbd(format!("cannot remove {}: {error}", self.path.display())))
    }
}
