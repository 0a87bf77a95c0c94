//! Tests of the copier alone, on a core that is only a disk which crashes.

mod damage;
mod formats;
mod mirrors;
mod random;
mod rig;
mod room;
mod rules;
mod space;
mod zeroes;
