//! The errors of decoding bytes from a peer.
//!
//! After any of these errors the driver cannot trust the rest of the stream. It closes the session and opens a new
//! session; after a refusal it retries later or tells the operator. No error changes data or metadata.

use thiserror::Error;

use super::{FrameKind, SessionRefusal, VersionRange};
use crate::types::{GeometryError, NodeId};

/// Why bytes from a peer are not accepted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WireError {
    /// The input does not begin with the expected magic number.
    #[error(
        "{what} begins with {found:#x} instead of the blkrepl magic: the other end is no blkrepl peer port, \
         or the stream lost its place; check the peer address in the node config"
    )]
    Magic {
        /// The name of the structure that was expected, such as a frame.
        what: &'static str,
        /// The bytes found, as a little-endian number.
        found: u64,
    },
    /// A checksum does not match.
    #[error(
        "{what} carries checksum {carried:#010x} but its bytes give {computed:#010x}: damaged on the way; \
         the session is closed and opened again, look at the network if this repeats"
    )]
    Checksum {
        /// The name of the damaged structure.
        what: &'static str,
        /// The checksum that the peer sent.
        carried: u32,
        /// The checksum computed from the received bytes.
        computed: u32,
    },
    /// A frame of a kind that this version does not know.
    #[error(
        "frame of unknown kind {0}: the peer speaks a protocol that was not agreed; \
         run the same version of blkrepl on both nodes"
    )]
    UnknownKind(u8),
    /// A signal is of an unknown kind, or has an invalid field.
    #[error(
        "a signal of kind {0} is not valid: the peer is faulty or of another version; run the same version of blkrepl \
         on both nodes"
    )]
    Signal(u64),
    /// A field of a frame has an invalid value.
    #[error(
        "{field} of a {kind} frame is {value:#x}, which the protocol does not allow: \
         the peer is faulty or of another version; run the same version of blkrepl on both nodes"
    )]
    Field {
        /// Kind of the frame.
        kind: FrameKind,
        /// The field.
        field: &'static str,
        /// The invalid value.
        value: u64,
    },
    /// The body that the driver passed in differs in length or type from what the header announced.
    #[error(
        "body of a {kind} frame has {given} bytes where the header announced {declared}: \
         the reader of this stream mixed frames up; the session must be closed"
    )]
    BodyDiffers {
        /// Kind of the frame.
        kind: FrameKind,
        /// Bytes announced by the header.
        declared: u32,
        /// Bytes that the driver passed in.
        given: u64,
    },
    /// The body is shorter or longer than its content requires.
    #[error(
        "{what} of {len} bytes does not end where its content does: \
         the peer is faulty or of another version; run the same version of blkrepl on both nodes"
    )]
    BodyLength {
        /// The name of the frame kind or structure that was decoded.
        what: &'static str,
        /// Its length in bytes.
        len: usize,
    },
    /// A text is not UTF-8.
    #[error("text in {0} is not UTF-8: the peer is faulty; run the same version of blkrepl on both nodes")]
    Text(&'static str),
    /// A config announces sizes that no volume can have.
    #[error("config from a peer is refused: {0}")]
    Geometry(#[from] GeometryError),
    /// A hello or its reply has an invalid version range, or the reply chose an unexpected version.
    #[error(
        "{what} names protocol version {version} while this node speaks {own}: \
         run versions of blkrepl whose ranges overlap on both nodes"
    )]
    Version {
        /// The message that carried the version: a hello or its reply.
        what: &'static str,
        /// The version in that message.
        version: u16,
        /// The versions that this node supports.
        own: VersionRange,
    },
    /// A node other than the dialed node answered.
    #[error("reached {found} where {wanted} was meant: correct the peer address of {wanted}")]
    WrongNode {
        /// The node that was dialed.
        wanted: NodeId,
        /// The node that answered.
        found: NodeId,
    },
    /// The peer refused the session.
    #[error("{peer} refuses the session ({code}): {reason}")]
    Refused {
        /// The node that refused.
        peer: NodeId,
        /// The reason, as a code.
        code: SessionRefusal,
        /// The reason and the remedy, as text for operators.
        reason: String,
    },
}
