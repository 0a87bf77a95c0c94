//! A *mirror* keeps a copy of volumes in a second cluster, which is always whole. This crate has its protocol, and does
//! no I/O: it reaches its cluster through a [`Site`], and the far site through a [`Link`]. The node implements both,
//! and so does the simulator. docs/internals/mirrors.md has the terms, and the rules that tags such as [P17] refer to.
//!
//! ```text
//! simulator -> rounds, steward -> source, standby -> sender, intake, plan, roster, care -> errands -> blocks
//! session -> site, wire, token -> message -> trouble
//! ```
//!
//! | module | concern |
//! |---|---|
//! | `rounds` | one connection from its greeting on: the sites tell their standings, and act on them |
//! | `steward` | the steps of a change of role that need no far site |
//! | `source`, `standby` | a pass, at each of the two sites |
//! | `sender`, `intake` | the blocks of a pass, at each of the two sites |
//! | `care`, `errands` | between the passes, at each of the two sites: healing the source, and comparing the sites |
//! | `roster` | a change of the volumes, at both sites |
//! | `blocks` | reading around unreadable blocks, and comparing blocks by their hashes |
//! | `plan` | where a pass starts from |
//! | `session` | what these share: the link, and commits that only the current session may make |
//! | `site` | what the protocol needs of its cluster |
//! | `message`, `wire`, `token`, `trouble` | plain data, and its bytes |

#![forbid(unsafe_code)]

mod blocks;
mod care;
mod errands;
mod intake;
mod message;
mod plan;
mod roster;
mod rounds;
mod sender;
mod session;
#[cfg(test)]
mod simulator;
mod site;
mod source;
mod standby;
mod steward;
mod token;
mod trouble;
pub mod wire;

pub use message::{BLOCK_LEN, FarFinding, Holding, Knock, Message, Progress, Release, Standing};
pub use rounds::{accept, dial};
pub use site::{Access, Cut, HeldPoint, Keeps, Link, Points, Report, Site, Volume, VolumePoints};
pub use steward::attend;
pub use token::{Token, TokenVolume, hash_of};
pub use trouble::{Result, Trouble, TroubleKind};
