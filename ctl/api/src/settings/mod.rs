//! A volume's settings as operators meet them. Each is declared once, in `table.rs`.
//!
//! A row gives the flag of `volume create` and `volume set`, the field of their requests and of a status, the key of a
//! cluster file, the comparison of `--if-missing`, and what a restore inherits. There are two groups, because JSON has
//! them in two places: the *settings* that replicas follow, and the *options* that only the cluster's state has.
//!
//! ```text
//! table    the rows
//! kinds    the one parser and the one printer of each kind of value
//! derive   the macros that turn rows into types
//! ```

mod derive;
mod kinds;
mod table;
#[cfg(test)]
mod tests;

pub use kinds::{SharingWord, parse_restore_after};
pub use table::{OptionsChange, OptionsView, SettingsChange, SettingsView};
