//! A directory of backups: chains of qcow2 files, and the manifest that describes them. It needs no cluster.
//!
//! A file that has its name never changes. docs/internals/backups.md has the format and its reasons.
//!
//! ```text
//! base             chooses what a new image rests on
//! write            writes a backup, and proves its files
//! read             reads the content of an image
//! check            finds out which blocks of which backups are lost
//! prune            removes backups, and the files that no backup needs
//! holding          sums up what a directory holds of a volume; pure
//! keeping          decides which backups a rule gives up; pure
//! trails           the branches that a volume has in the other directories of a plan; pure
//! history          branches: which one a volume continues, and which backup a restore takes; pure
//! subject          which images the name of a volume stands for; pure
//! listing          which backups are offered, and which are damaged; pure
//! layers           which file of a chain has each block
//! scan             reads one file alone
//! sums             the file beside each image, with the hash of each of its blocks
//! directory        the lock, and stable changes of the manifest and of file names
//! labels           the file beside each image from which a lost manifest is rebuilt
//! room             what backups leave free on their file system
//! manifest_files   replaces only the manifest that was read
//! qemu             runs qemu-img and qemu-nbd, which alone know qcow2
//! manifest         which backups there are, and which file rests on which
//! hash             the hashes of blocks, volumes and files
//! ranges           sets of bytes
//! ```

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod base;
mod check;
mod directory;
mod hash;
mod history;
mod holding;
mod keeping;
mod labels;
mod layers;
mod listing;
mod manifest;
mod manifest_files;
mod prune;
mod qemu;
mod ranges;
mod read;
mod room;
mod scan;
#[cfg(test)]
mod simulator;
mod subject;
mod sums;
#[cfg(test)]
mod tests;
mod trails;
mod write;

pub use base::{Obstacle, Plan, Wish, bookmarks};
pub use check::{Findings, check};
pub use directory::{Directory, Hold};
pub use hash::ContentHash;
pub use history::{Bookmark, Course, Evidence, History, are_kin};
pub use holding::Survey;
pub use keeping::{Pruning, Terms};
pub use listing::{Listing, Surroundings};
pub use manifest::{Backup, Format, Image, Manifest, Owner};
pub use prune::{delete, delete_unneeded, prune};
pub use qemu::check_installed;
pub use ranges::Ranges;
pub use read::{ImageReader, Loss};
pub use room::reserve;
pub use subject::Subject;
pub use trails::Visit;
pub use write::{NoRoom, Options, Source, Written, write};

/// A file of the directory is not what was written. Any other error means that a command could not look.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Damage(String);

/// Tells damage from the errors that say nothing about a file.
fn judged<T>(result: anyhow::Result<T>) -> anyhow::Result<Result<T, Damage>> {
    result.map(Ok).or_else(|error| error.downcast().map(Err))
}
