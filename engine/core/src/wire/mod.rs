//! The peer protocol between the replicas of a volume: its messages ([`message`]), their encoding ([`encode`],
//! [`decode_header`]), and the handshake that begins a session ([`Hello`]).
//!
//! This module only encodes and decodes, and does no I/O. No input from a peer can cause a panic or an allocation of
//! unchecked size. docs/internals/protocol.md specifies the byte layout.

#![deny(clippy::cast_possible_truncation)]

mod body;
mod config;
mod cursor;
mod error;
mod frame;
#[cfg(test)]
mod golden;
mod hello;
mod kind;
pub mod message;
#[cfg(test)]
mod proptests;
mod refusal;
#[cfg(test)]
mod rules_tests;
mod signal;
mod version;

pub use error::WireError;
pub use frame::{Body, BodyLen, FRAME_HEADER_LEN, FrameHeader, decode_header, decode_slice, encode};
pub use hello::{
    Established, HELLO_LEN, HELLO_REASON_MAX, HELLO_REPLY_LEN, Hello, HelloAnswer, HelloReply, LocalEnd,
};
pub use kind::{FAILED_REASON_MAX, FrameKind};
pub use message::{
    BLOCK_HASH_LEN, BaseContent, BlockHash, BufId, InconsistentMark, PAYLOAD_BYTES_MAX, Payload, PeerMsg,
    PeerReport, REPAIR, Run, RunsKind, STOPPING, SessionId, UNCHECKED, VERIFYING, WriteSeq,
};
pub use refusal::SessionRefusal;
pub use signal::{CARRIED_LEN_MAX, SIGNAL_LEN, SIGNAL_MAGIC, Signal};
pub use version::{
    PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, VERSION_WITH_HASHES, VERSION_WITH_LINKS, VersionRange,
    negotiate,
};
pub(crate) use version::{VERSION_WITH_ACK_RUNS, VERSION_WITH_INTEND, VERSION_WITH_STABLE_ACKS};

use crate::types::{BLOCK_SIZE_DEFAULT, VOLUME_SIZE_MAX};

/// Longest inline body of a frame in bytes.
pub const INLINE_BYTES_MAX: u32 = 2 << 20;
/// Most runs in one [`PeerMsg::Runs`]; a longer list is sent in several messages.
pub const RUNS_MAX: u32 = INLINE_BYTES_MAX / 16;
/// The most blocks in one write, copy, compare or read request. Their content fits in one payload, and so in one buffer
/// of the receiver.
pub const CONTENT_BLOCKS_MAX: u32 = PAYLOAD_BYTES_MAX / BLOCK_SIZE_DEFAULT;
/// The number of blocks in the largest volume and its store. Every block number on the wire is smaller, so converting
/// a block range to bytes cannot overflow.
pub(crate) const VOLUME_BLOCKS_MAX: u64 = 2 * VOLUME_SIZE_MAX / BLOCK_SIZE_DEFAULT as u64;
/// Regions of the largest volume and its store, with the smallest regions (64 KiB).
pub(crate) const REGIONS_MAX: u64 = 2 * VOLUME_SIZE_MAX / (64 << 10);
