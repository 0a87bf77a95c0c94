//! All writing of metadata for a replica that does not run. A running replica's metadata is written by its core.
//!
//! - `superblock`: the first superblock of a replica;
//! - `create`: new files;
//! - `distrust`: metadata for a data object whose content can no longer be trusted.

mod create;
mod distrust;
mod superblock;

pub use create::{adopt, create, create_on_zeroes, fit_data, holds_nothing};
pub use distrust::{StagedMetadata, mark_for_comparison};
pub use superblock::NewReplica;
