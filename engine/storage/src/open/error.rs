//! Why the files of a replica cannot be used, in words for an operator.

use std::io;
use std::path::{Path, PathBuf};

use blkrepl_core::meta::SuperblockError;
use thiserror::Error;

use super::{ReplicaFile, names_device};

/// Why the files of a replica cannot be used.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The data file, device or metadata file does not exist.
    #[error("{part} {path} does not exist. {}", if names_device(path) {
        "Connect that disk again. If another one is to take its place, name it in the node config by its link below \
         /dev/disk/by-id or /dev/disk/by-path: everything is copied to it then"
    } else {
        "If it was moved, put it back. If it is lost, move the other file of this replica away too: the replica is \
         then recreated and copies everything"
    })]
    Missing {
        /// Which of the replica's files.
        part: ReplicaFile,
        /// The path of that file.
        path: PathBuf,
    },
    /// A file that was to be created already exists.
    #[error(
        "{part} {path} already exists and is not empty; it is not overwritten. Move it away if it is not \
         needed, or choose another path in the node config"
    )]
    Exists {
        /// Which of the replica's files.
        part: ReplicaFile,
        /// The path of that file.
        path: PathBuf,
    },
    /// Another process holds the file's lock [R7], or the device is mounted or otherwise open exclusively.
    #[error(
        "{part} {path} is in use by another process (a second blkrepl on the same directory, or requests of \
         a killed one that have not ended). Find it with `fuser -v {path}` and stop it, then try again"
    )]
    Locked {
        /// Which of the replica's files.
        part: ReplicaFile,
        /// The path of that file.
        path: PathBuf,
    },
    /// The path is not a regular file, nor (for the data) a block device.
    #[error("{part} {path} is not a regular file{}; correct its path in the node config",
        if *part == ReplicaFile::Data { " or block device" } else { "" })]
    NotAFile {
        /// Which of the replica's files.
        part: ReplicaFile,
        /// The path of that file.
        path: PathBuf,
    },
    /// The data file or device is smaller than the size that the metadata records.
    #[error(
        "data file {path} was truncated: it has {found} bytes, the volume {expected}. If another replica is in sync, \
         move this file and its metadata away: the replica is then recreated and copies everything"
    )]
    Truncated {
        /// The path of the data file or device.
        path: PathBuf,
        /// Actual size in bytes.
        found: u64,
        /// Required size in bytes.
        expected: u64,
    },
    /// The volume has grown beyond the size of the data device.
    #[error(
        "data device {path} has {found} bytes, and the volume has grown to {expected}. Enlarge the device, then \
         restart the node"
    )]
    TooSmall {
        /// The path of the device.
        path: PathBuf,
        /// Actual size in bytes.
        found: u64,
        /// Required size in bytes.
        expected: u64,
    },
    /// The data file is longer than the volume, and the excess is not all zeroes.
    #[error(
        "data file {path} has {found} bytes, the volume {expected}, and there is data behind that: it belongs to \
         something else or was changed. Correct the path in the node config, or restore the file's size. If it is this \
         replica's, and its metadata is old, `blkrepl volume recreate --compare` compares all of it"
    )]
    TooLong {
        /// The path of the data file.
        path: PathBuf,
        /// Actual size in bytes.
        found: u64,
        /// Required size in bytes.
        expected: u64,
    },
    /// The metadata belongs to another volume, node or cluster, or has another block size or region size.
    #[error(
        "metadata file {path} belongs to {what} {found}, expected is {expected}. Either the files are left \
         from an earlier replica, or the path in the node config is wrong; nothing was changed"
    )]
    Foreign {
        /// The path of the metadata file.
        path: PathBuf,
        /// Which property differs, in words for the message.
        what: &'static str,
        /// The value in the superblock.
        found: String,
        /// The expected value.
        expected: String,
    },
    /// The metadata file has no usable superblock.
    #[error("metadata file {path}: {source}")]
    Superblock {
        /// The path of the metadata file.
        path: PathBuf,
        /// What is wrong with the superblock.
        source: SuperblockError,
    },
    /// The configured name leads to the disk of another volume, and this replica's disk is missing.
    #[error(
        "data device {path} holds volume {volume}, not this one, whose own disk is not on this machine. Connect \
         that disk, or correct the path in the node config; nothing was changed"
    )]
    OtherVolume {
        /// The device's name in the node config.
        path: PathBuf,
        /// The name of the volume that the device holds.
        volume: String,
    },
    /// The config has a kernel name such as `/dev/sdb`, which now leads to another disk. The replica's disk is missing.
    #[error(
        "data device {path} is not the disk that this replica was on, and that disk is not on this machine. The \
         kernel may change such names at each start. Connect the right disk again. If this one is to take its \
         place, name it in the node config by its link below /dev/disk/by-id or /dev/disk/by-path: everything is \
         copied to it then. Nothing was changed"
    )]
    OtherDisk {
        /// The device's name in the node config.
        path: PathBuf,
    },
    /// Some disks may be the replica's disk, but none can be identified for certain.
    #[error(
        "the disk of this replica may be {}: {why}. Name the right one in the node config, instead of {path}, \
         by its link below /dev/disk/by-id or /dev/disk/by-path; nothing was changed",
        devices.iter().map(|device| device.display().to_string()).collect::<Vec<_>>().join(" or ")
    )]
    Alike {
        /// The device's name in the node config.
        path: PathBuf,
        /// The disks that may be the replica's disk.
        devices: Vec<PathBuf>,
        /// What matches on these disks, and why that is not enough.
        why: &'static str,
    },
    /// A temporary file cannot be removed.
    #[error("cannot remove {path}: {source}; remove it by hand and try again")]
    Remove {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A system call on a file failed.
    #[error("{action} {path}: {source}")]
    Io {
        /// What was being done.
        action: &'static str,
        /// The file on which the call failed.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

pub(crate) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { action, path: path.to_owned(), source }
}
