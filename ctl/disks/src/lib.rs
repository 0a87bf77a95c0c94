//! Where a replica lies on this machine, and what a disk holds before blkrepl takes it. Every function here blocks.
//!
//! ```text
//! files          opens, creates and removes the files of this node's replicas
//! pool           makes, extends, removes and measures what replicas need in pools
//! store          where the snapshot space of a replica lies, and how large it can be
//! orphan_files   files that a failed creation of a volume left behind
//! inspect        whether a file or disk can take a new replica
//! size           the size of the content of a disk that is to be adopted
//! signature      file systems and other signatures on a disk
//! file_users     what has a file or disk in use
//! backup_target  the mark in the target of a backup plan
//! boot_mounts    what would mount a disk at boot
//! place          where the files of a replica lie
//! drbd           DRBD's metadata on a disk that blkrepl takes over or gives back
//! paths, error   what a path leads to; why files cannot be used
//! ```

#![forbid(unsafe_code)]

pub mod backup_target;
pub mod boot_mounts;
pub mod drbd;
mod error;
pub mod file_users;
pub mod files;
pub mod inspect;
pub mod orphan_files;
mod paths;
mod place;
pub mod pool;
pub mod signature;
pub mod size;
pub mod store;
