//! A directory of backups: chains of qcow2 files, and the manifest that describes them. It needs no cluster.
//!
//! ```text
//! manifest    which backups there are, and which file rests on which
//! directory   the lock, and stable changes of the manifest and of file names
//! hash        the hash of a volume's content
//! qemu        runs qemu-img and qemu-nbd, which alone know the format
//! write       writes one new file
//! read        reads the content of a file, and checks it
//! prune       removes files, and merges them into those that rest on them
//! ```

#![allow(missing_docs)]

mod directory;
mod hash;
mod manifest;
mod prune;
pub mod qemu;
pub mod read;
mod write;

pub use directory::Directory;
pub use hash::ContentHash;
pub use manifest::{Backup, Image, Manifest};
pub use prune::{delete_unneeded, prune};
pub use write::ImageWriter;

/// The most bytes in one request to qemu-nbd.
const PIECE_BYTES_MAX: u64 = 1 << 20;
/// The most bytes, and the most requests, that are sent to qemu-nbd before its answers are awaited.
const BATCH_BYTES_MAX: u64 = 8 << 20;
const BATCH_PIECES_MAX: usize = 256;
