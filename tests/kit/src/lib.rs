//! Test code that the tests of several crates share. It depends on no other crate of blkrepl.
//!
//! - `exhaust`: explores every state of a model;
//! - [`report`]: reports skipped tests and measurements;
//! - [`qemu`]: finds the installed versions of qemu's NBD clients.

#![forbid(unsafe_code)]

#[cfg(feature = "exhaust")]
pub mod exhaust;
pub mod qemu;
pub mod report;
