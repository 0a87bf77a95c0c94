//! What every blkrepl process needs of its machine, whichever command it carries out.
//!
//! ```text
//! config/                node.toml
//! log/                   the log: formats, levels, suppression of repeats
//! child, tool, sandbox, unconfined
//!                        running other programs, inside and outside the unit's sandbox
//! mounts, loops, users   what is mounted, and what uses a device
//! ublk                   which ublk devices are those of `blkrepl map`
//! node_dir               the lock of a directory, and the process that holds it
//! args, errors, progress values of flags, error texts and progress lines of commands
//! remote_place           refuses a path such as s3:shop
//! first_process          the parent of a node in a container
//! hanging                gives up waiting for a call that hangs
//! console                printing that does not fail when the reader has exited
//! memory, signals, sync, task, random, kernel, netlink, system_text
//!                        small services of the kernel and the runtime
//! ```

#![deny(unsafe_code)]

pub mod activated;
pub mod args;
pub mod child;
pub mod config;
pub mod console;
pub mod errors;
pub mod first_process;
pub mod hanging;
#[allow(unsafe_code, reason = "calls of the kernel that rustix has no safe form of")]
pub mod kernel;
pub mod log;
pub mod loops;
pub mod memory;
pub mod mounts;
pub mod netlink;
pub mod node_dir;
pub mod progress;
pub mod random;
pub mod remote_place;
pub mod sandbox;
pub mod signals;
pub mod sync;
pub mod system_text;
pub mod task;
pub mod tool;
pub mod ublk;
pub mod unconfined;
pub mod users;
