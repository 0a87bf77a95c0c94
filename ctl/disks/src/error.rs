//! Why the files of a replica cannot be used or changed.

use std::io;
use std::path::{Path, PathBuf};

use blkrepl_api::{Refusal, RefusalKind};
use thiserror::Error;

/// Why a replica's files cannot be used.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum FilesError {
    /// The files were refused. The error names the file, what was found, what was expected, and the next step.
    #[error(transparent)]
    Engine(#[from] blkrepl_storage::OpenError),
    /// A file already exists at a path where the replica is to be created.
    #[error(
        "{0} exists and may hold data; add --discard-data to remove it, or --compare to keep what is equal to the \
         volume's content"
    )]
    Exists(PathBuf),
    /// `--compare` was given, but the data file does not exist.
    #[error("{0} does not exist, so there is nothing to compare; without --compare the replica is recreated")]
    Absent(PathBuf),
    /// A disk holds content that the operator has not given up, or its content cannot be determined.
    #[error("{0}")]
    Content(String),
    /// The replica cannot use this place, for example because the device is missing or belongs to another volume.
    #[error("{0}")]
    Unfit(String),
    /// A pool or a directory cannot be used at the moment, for example because it is full, or not mounted or active.
    #[error("{0}")]
    Pool(String),
    /// DRBD's metadata, its config or blkrepl's saved copy of the metadata cannot be read or changed.
    #[error("{0}")]
    Drbd(String),
    /// A file cannot be removed.
    #[error("cannot remove {path}: {source}; remove it by hand and try again")]
    Remove {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The metadata file cannot be replaced or updated.
    #[error("cannot replace {path}: {source}")]
    Replace {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A directory cannot be made.
    #[error("cannot make the directory {path}: {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// According to the committed config, this node has no replica of the volume.
    #[error("this node holds no replica of the volume by the committed config")]
    NotHere,
}

impl FilesError {
    /// Makes [`Self::Remove`] of the cause.
    pub(crate) fn of_removal(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Remove { path: path.to_owned(), source }
    }
}

impl From<FilesError> for Refusal {
    fn from(error: FilesError) -> Self {
        let kind = match error {
            FilesError::Exists(_) | FilesError::Content(_) => RefusalKind::InUse,
            FilesError::Absent(_) | FilesError::NotHere => RefusalKind::NotFound,
            _ => RefusalKind::Failed,
        };
        kind.with(error.to_string())
    }
}
