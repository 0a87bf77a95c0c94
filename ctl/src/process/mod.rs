//! What any process needs, whichever command it carries out: errors and sizes as people read them, signals, locks.

pub mod args;
pub mod errors;
#[allow(unsafe_code, reason = "calls of the kernel that rustix has no safe form of")]
pub mod kernel;
pub mod log;
pub mod memory;
pub mod node_dir;
pub mod random;
pub mod sandbox;
pub mod signals;
pub mod size;
pub mod system_text;
pub mod table;
pub mod task;
pub mod tool;
