//! The constants and fixed-size structures of the NBD protocol, under the specification's own names.
//!
//! This module only defines and encodes data. All numbers are sent in network byte order. `docs/internals/nbd-rules.md`
//! lists which parts of the specification are supported.

use std::fmt;

use blkrepl_core::replica::ClientError;

/// First 8 bytes of a server's greeting.
pub const NBDMAGIC: u64 = 0x4e42_444d_4147_4943;
/// Second 8 bytes of the server's greeting, and the first 8 bytes of every option.
pub const IHAVEOPT: u64 = 0x4948_4156_454f_5054;
/// First 8 bytes of every option reply.
pub const NBD_REP_MAGIC: u64 = 0x0003_e889_0455_65a9;
/// First 4 bytes of every request with a compact (not extended) header.
pub const NBD_REQUEST_MAGIC: u32 = 0x2560_9513;
/// First 4 bytes of every simple reply.
pub const NBD_SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
/// First 4 bytes of every chunk of a structured reply.
pub const NBD_STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;
/// First 4 bytes of every request with an extended header.
pub const NBD_EXTENDED_REQUEST_MAGIC: u32 = 0x21e4_1c71;
/// First 4 bytes of every chunk of a reply with an extended header.
pub const NBD_EXTENDED_REPLY_MAGIC: u32 = 0x6e8a_278c;

/// Handshake flag: the server supports fixed newstyle negotiation.
pub const NBD_FLAG_FIXED_NEWSTYLE: u16 = 1 << 0;
/// Handshake flag: the 124 zeroes after `NBD_OPT_EXPORT_NAME` can be left out.
pub const NBD_FLAG_NO_ZEROES: u16 = 1 << 1;
/// Client flag: the client supports fixed newstyle negotiation.
pub const NBD_FLAG_C_FIXED_NEWSTYLE: u32 = 1 << 0;
/// Client flag: the server is to omit the 124 zeroes in its answer to `NBD_OPT_EXPORT_NAME`.
pub const NBD_FLAG_C_NO_ZEROES: u32 = 1 << 1;

/// Transmission flag: always set.
pub const NBD_FLAG_HAS_FLAGS: u16 = 1 << 0;
/// Transmission flag: the export is read-only.
pub const NBD_FLAG_READ_ONLY: u16 = 1 << 1;
/// Transmission flag: `NBD_CMD_FLUSH` works.
pub const NBD_FLAG_SEND_FLUSH: u16 = 1 << 2;
/// Transmission flag: `NBD_CMD_FLAG_FUA` works.
pub const NBD_FLAG_SEND_FUA: u16 = 1 << 3;
/// Transmission flag: the export lies on a rotational disk, so the order of requests matters.
pub const NBD_FLAG_ROTATIONAL: u16 = 1 << 4;
/// Transmission flag: `NBD_CMD_TRIM` works.
pub const NBD_FLAG_SEND_TRIM: u16 = 1 << 5;
/// Transmission flag: `NBD_CMD_WRITE_ZEROES` works.
pub const NBD_FLAG_SEND_WRITE_ZEROES: u16 = 1 << 6;
/// Transmission flag: `NBD_CMD_FLAG_DF` works. Set only with structured replies or extended headers.
pub const NBD_FLAG_SEND_DF: u16 = 1 << 7;
/// Transmission flag: a flush or FUA on one connection also takes effect for the export's other connections.
pub const NBD_FLAG_CAN_MULTI_CONN: u16 = 1 << 8;
/// Transmission flag: `NBD_CMD_CACHE` works.
pub const NBD_FLAG_SEND_CACHE: u16 = 1 << 10;
/// Transmission flag: `NBD_CMD_FLAG_FAST_ZERO` is understood.
pub const NBD_FLAG_SEND_FAST_ZERO: u16 = 1 << 11;

/// Option: choose an export and enter the transmission phase. It has no error reply, so a refusal closes the
/// connection.
pub const NBD_OPT_EXPORT_NAME: u32 = 1;
/// Option: end the negotiation without choosing an export.
pub const NBD_OPT_ABORT: u32 = 2;
/// Option: list the exports.
pub const NBD_OPT_LIST: u32 = 3;
/// Option: start TLS.
pub const NBD_OPT_STARTTLS: u32 = 5;
/// Option: describe an export.
pub const NBD_OPT_INFO: u32 = 6;
/// Option: describe an export and enter its transmission phase.
pub const NBD_OPT_GO: u32 = 7;
/// Option: use structured replies in the transmission phase.
pub const NBD_OPT_STRUCTURED_REPLY: u32 = 8;
/// Option: list metadata contexts.
pub const NBD_OPT_LIST_META_CONTEXT: u32 = 9;
/// Option: choose metadata contexts.
pub const NBD_OPT_SET_META_CONTEXT: u32 = 10;
/// Option: use extended headers, with 64-bit lengths, in the transmission phase.
pub const NBD_OPT_EXTENDED_HEADERS: u32 = 11;
/// Option of blkrepl: which nodes have a volume, and which of them is primary. Data: the volume's name.
pub const NBD_OPT_BLKREPL_NODES: u32 = 0x424c_0001;
/// The details of an entry in the answer to [`NBD_OPT_BLKREPL_NODES`] that is another address of the node before it.
pub const NODE_FALLBACK: u8 = 2;
/// Option of blkrepl: the connection belongs to a client session. Data: the session's id, 16 bytes, and its
/// generation, 8 bytes.
pub const NBD_OPT_BLKREPL_SESSION: u32 = 0x424c_0002;

/// Option of blkrepl: the tenure that [`NBD_INFO_BLKREPL_TENURE`] reported when the client was last admitted. Data: the
/// tenure's number, 8 bytes.
pub const NBD_OPT_BLKREPL_TENURE: u32 = 0x424c_0003;

/// Option of blkrepl: the client will only read, so it does not keep other hosts from writing. No data.
pub const NBD_OPT_BLKREPL_READER: u32 = 0x424c_0004;

/// Command of blkrepl: the client offers the queue of a ublk device. The handle is the offer's address, the offset its
/// password, and the length the device's index.
pub const NBD_CMD_BLKREPL_QUEUE: u16 = 0x4201;
/// Command of blkrepl: each later change on this connection counts as if it had [`NBD_CMD_FLAG_FUA`].
pub const NBD_CMD_BLKREPL_WRITE_THROUGH: u16 = 0x4202;
/// The flags of these two commands.
pub const BLKREPL_COMMAND_FLAGS: u16 = 0x424c;

/// Option reply: the option succeeded, and no further reply to it follows.
pub const NBD_REP_ACK: u32 = 1;
/// Option reply: one export of the list.
pub const NBD_REP_SERVER: u32 = 2;
/// Option reply: one piece of information on an export.
pub const NBD_REP_INFO: u32 = 3;
/// Option reply: one metadata context.
pub const NBD_REP_META_CONTEXT: u32 = 4;
/// Set in every reply that is an error.
pub const NBD_REP_FLAG_ERROR: u32 = 1 << 31;
/// Option reply: unknown option.
pub const NBD_REP_ERR_UNSUP: u32 = NBD_REP_FLAG_ERROR + 1;
/// Option reply: the server understands the option, but its policy forbids it.
pub const NBD_REP_ERR_POLICY: u32 = NBD_REP_FLAG_ERROR + 2;
/// Option reply: the option is malformed, or not valid at this point of the negotiation.
pub const NBD_REP_ERR_INVALID: u32 = NBD_REP_FLAG_ERROR + 3;
/// Option reply: the client must start TLS first.
pub const NBD_REP_ERR_TLS_REQD: u32 = NBD_REP_FLAG_ERROR + 5;
/// Option reply: no such export.
pub const NBD_REP_ERR_UNKNOWN: u32 = NBD_REP_FLAG_ERROR + 6;
/// Option reply: the server is stopping.
pub const NBD_REP_ERR_SHUTDOWN: u32 = NBD_REP_FLAG_ERROR + 7;
/// Option reply: request or reply too large.
pub const NBD_REP_ERR_TOO_BIG: u32 = NBD_REP_FLAG_ERROR + 9;
/// Option reply: the option is not allowed after extended headers were negotiated.
pub const NBD_REP_ERR_EXT_HEADER_REQD: u32 = NBD_REP_FLAG_ERROR + 10;

/// Option reply of blkrepl: the volume may have been written since the tenure that the client named, so the client's
/// cached data is stale. [`NBD_INFO_BLKREPL_TENURE`] defines a tenure.
pub const NBD_REP_ERR_BLKREPL_TENURE: u32 = NBD_REP_FLAG_ERROR + 0x424c;

/// Information: size and transmission flags.
pub const NBD_INFO_EXPORT: u16 = 0;
/// Information: canonical name.
pub const NBD_INFO_NAME: u16 = 1;
/// Information: a human-readable description of the export.
pub const NBD_INFO_DESCRIPTION: u16 = 2;
/// Information: block sizes.
pub const NBD_INFO_BLOCK_SIZE: u16 = 3;
/// Information of blkrepl: the lineage of the volume's content, 16 bytes.
pub const NBD_INFO_BLKREPL_LINEAGE: u16 = 0x424c;
/// Information of blkrepl: the number of the volume's current tenure, 8 bytes. A tenure is a period in which one client
/// host may write, or in which the volume is shared.
pub const NBD_INFO_BLKREPL_TENURE: u16 = 0x424d;

/// Request: read.
pub const NBD_CMD_READ: u16 = 0;
/// Request: write.
pub const NBD_CMD_WRITE: u16 = 1;
/// Request: no more requests will come.
pub const NBD_CMD_DISC: u16 = 2;
/// Request: flush.
pub const NBD_CMD_FLUSH: u16 = 3;
/// Request: trim.
pub const NBD_CMD_TRIM: u16 = 4;
/// Request: the range will be read soon.
pub const NBD_CMD_CACHE: u16 = 5;
/// Request: write zeroes.
pub const NBD_CMD_WRITE_ZEROES: u16 = 6;
/// Request: report the status of the range, such as its holes, for each selected metadata context.
pub const NBD_CMD_BLOCK_STATUS: u16 = 7;

/// Command flag (force unit access): the change must be on stable storage before the reply.
pub const NBD_CMD_FLAG_FUA: u16 = 1 << 0;
/// Command flag of `NBD_CMD_WRITE_ZEROES`: keep the space allocated.
pub const NBD_CMD_FLAG_NO_HOLE: u16 = 1 << 1;
/// Command flag of `NBD_CMD_READ` (don't fragment): send the data in a single chunk.
pub const NBD_CMD_FLAG_DF: u16 = 1 << 2;
/// Command flag of `NBD_CMD_BLOCK_STATUS`: report only the first extent of each metadata context.
pub const NBD_CMD_FLAG_REQ_ONE: u16 = 1 << 3;
/// Command flag of `NBD_CMD_WRITE_ZEROES`: fail unless zeroing is faster than a write. Accepted if the export has
/// `fast_zero`.
pub const NBD_CMD_FLAG_FAST_ZERO: u16 = 1 << 4;
/// Command flag with extended headers: the header's length is that of a payload which follows it.
pub const NBD_CMD_FLAG_PAYLOAD_LEN: u16 = 1 << 5;

/// Flag of a chunk: the last one of its reply.
pub const NBD_REPLY_FLAG_DONE: u16 = 1 << 0;
/// Chunk without payload, which only ends the reply.
pub const NBD_REPLY_TYPE_NONE: u16 = 0;
/// Chunk: data of a read, with its offset.
pub const NBD_REPLY_TYPE_OFFSET_DATA: u16 = 1;
/// Chunk: offset and length of a part of a read that is all zeroes.
pub const NBD_REPLY_TYPE_OFFSET_HOLE: u16 = 2;
/// Chunk: the block status for one metadata context, with 32-bit extent lengths.
pub const NBD_REPLY_TYPE_BLOCK_STATUS: u16 = 5;
/// Chunk: the block status for one metadata context, with 64-bit extent lengths.
pub const NBD_REPLY_TYPE_BLOCK_STATUS_EXT: u16 = 6;
/// Chunk: an error number and a human-readable text.
pub const NBD_REPLY_TYPE_ERROR: u16 = (1 << 15) + 1;

/// Status flag of `base:allocation`: the extent is not allocated.
pub const NBD_STATE_HOLE: u32 = 1 << 0;
/// Status flag of `base:allocation`: the extent reads as zeroes.
pub const NBD_STATE_ZERO: u32 = 1 << 1;
/// Status flag of blkrepl's own context `blkrepl:dirty`: a replica that is missing or resyncing lacks some of the
/// extent.
pub const BLKREPL_STATE_DIRTY: u32 = 1 << 0;
/// The name of a context that tells the changes since a point in time begins with this. QEMU defines these contexts.
pub const QEMU_DIRTY_BITMAP: &str = "qemu:dirty-bitmap:";
/// Status flag of `qemu:dirty-bitmap:NAME`: the extent has changed.
pub const QEMU_STATE_DIRTY: u32 = 1 << 0;

/// Length of the greeting in bytes.
pub const GREETING_LEN: usize = 18;
/// Length of an option header in bytes.
pub const OPTION_HEADER_LEN: usize = 16;
/// Length of an option reply header in bytes.
pub const OPTION_REPLY_HEADER_LEN: usize = 20;
/// Length of a compact request header in bytes.
pub const REQUEST_LEN: usize = 28;
/// Length of a simple reply's header in bytes.
pub const SIMPLE_REPLY_LEN: usize = 16;
/// Length of a structured reply chunk's header in bytes.
pub const STRUCTURED_REPLY_LEN: usize = 20;
/// Length of an extended request header in bytes.
pub const EXTENDED_REQUEST_LEN: usize = 32;
/// Length of an extended reply chunk's header in bytes.
pub const EXTENDED_REPLY_LEN: usize = 32;
/// Zeroes that follow the answer to `NBD_OPT_EXPORT_NAME` unless both sides agreed to leave them out.
pub const EXPORT_NAME_ZEROES: usize = 124;
/// Longest string that the protocol allows, in bytes.
pub const STRING_BYTES_MAX: usize = 4096;
/// Largest payload of one request that a client may assume every server to accept, in bytes: 32 MiB.
pub const PAYLOAD_MAX_DEFAULT: u32 = 32 << 20;

/// The error number in a reply. NBD defines these numbers itself, independently of the platform's errno values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum NbdErrno {
    /// `NBD_EPERM`: not allowed (a write to a read-only export).
    Perm,
    /// `NBD_EIO`: the request failed with an I/O error.
    Io,
    /// `NBD_ENOMEM`: the server is out of memory.
    NoMem,
    /// `NBD_EINVAL`: the request is malformed or unknown, or reads or trims outside the export.
    Inval,
    /// `NBD_ENOSPC`: the disk is full, or the request writes past the end of the export.
    NoSpc,
    /// `NBD_EOVERFLOW`: a read with `NBD_CMD_FLAG_DF` is too long for one chunk.
    Overflow,
    /// `NBD_ENOTSUP`: the operation is not supported, for example fast zeroing.
    NotSup,
    /// `NBD_ESHUTDOWN`: the server is stopping.
    Shutdown,
    /// A number that the specification does not know; to be treated like `NBD_EINVAL`.
    Other(u32),
}

impl NbdErrno {
    /// The error's number on the wire.
    #[must_use]
    pub fn code(self) -> u32 {
        match self {
            Self::Perm => 1,
            Self::Io => 5,
            Self::NoMem => 12,
            Self::Inval => 22,
            Self::NoSpc => 28,
            Self::Overflow => 75,
            Self::NotSup => 95,
            Self::Shutdown => 108,
            Self::Other(code) => code,
        }
    }

    /// Reads a number from the wire; `None` for 0, which is success.
    #[must_use]
    pub fn from_code(code: u32) -> Option<Self> {
        Some(match code {
            0 => return None,
            1 => Self::Perm,
            5 => Self::Io,
            12 => Self::NoMem,
            22 => Self::Inval,
            28 => Self::NoSpc,
            75 => Self::Overflow,
            95 => Self::NotSup,
            108 => Self::Shutdown,
            other => Self::Other(other),
        })
    }

    /// Maps an error of the core to its NBD error.
    #[must_use]
    pub fn of(error: ClientError) -> Self {
        match error {
            ClientError::Invalid => Self::Inval,
            ClientError::NoSpace => Self::NoSpc,
            ClientError::Shutdown => Self::Shutdown,
            ClientError::Unsupported => Self::NotSup,
            ClientError::Denied => Self::Perm,
            // Any other `ClientError`, including a future variant, is reported as an I/O error.
            _ => Self::Io,
        }
    }
}

impl fmt::Display for NbdErrno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Perm => "NBD_EPERM (operation not permitted)",
            Self::Io => "NBD_EIO (input/output error)",
            Self::NoMem => "NBD_ENOMEM (out of memory)",
            Self::Inval => "NBD_EINVAL (invalid request)",
            Self::NoSpc => "NBD_ENOSPC (no space left, or past the end of the export)",
            Self::Overflow => "NBD_EOVERFLOW (value too large)",
            Self::NotSup => "NBD_ENOTSUP (not supported)",
            Self::Shutdown => "NBD_ESHUTDOWN (server is stopping)",
            Self::Other(code) => return write!(f, "error number {code} that NBD does not define"),
        })
    }
}

/// The fields of a compact (not extended) request header, except its magic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    /// Command flags, `NBD_CMD_FLAG_*`.
    pub flags: u16,
    /// Command, `NBD_CMD_*`.
    pub command: u16,
    /// The client's id for the request, which the reply repeats. The specification calls it "cookie".
    pub handle: u64,
    /// Byte offset in the export.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
}

impl RequestHeader {
    /// The header as it goes over the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; REQUEST_LEN] {
        let mut out = [0; REQUEST_LEN];
        put_head(&mut out, NBD_REQUEST_MAGIC, self.flags, self.command, self.handle);
        out[16..24].copy_from_slice(&self.offset.to_be_bytes());
        out[24..28].copy_from_slice(&self.len.to_be_bytes());
        out
    }

    /// Decodes a compact request header.
    ///
    /// # Errors
    /// The header does not begin with `NBD_REQUEST_MAGIC`. The error is the magic that was found.
    pub fn decode(bytes: &[u8; REQUEST_LEN]) -> Result<Self, u32> {
        let magic = be32(bytes, 0);
        if magic != NBD_REQUEST_MAGIC {
            return Err(magic);
        }
        Ok(Self {
            flags: be16(bytes, 4),
            command: be16(bytes, 6),
            handle: be64(bytes, 8),
            offset: be64(bytes, 16),
            len: be32(bytes, 24),
        })
    }
}

/// The fields of an extended request header, except its magic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtendedRequestHeader {
    /// Command flags, `NBD_CMD_FLAG_*`.
    pub flags: u16,
    /// Command, `NBD_CMD_*`.
    pub command: u16,
    /// The client's id for the request, which the reply repeats.
    pub handle: u64,
    /// Byte offset in the export.
    pub offset: u64,
    /// Length in bytes: of the payload after the header if `NBD_CMD_FLAG_PAYLOAD_LEN` is set, otherwise of the affected
    /// range.
    pub len: u64,
}

impl ExtendedRequestHeader {
    /// The header as it goes over the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; EXTENDED_REQUEST_LEN] {
        let mut out = [0; EXTENDED_REQUEST_LEN];
        put_head(&mut out, NBD_EXTENDED_REQUEST_MAGIC, self.flags, self.command, self.handle);
        out[16..24].copy_from_slice(&self.offset.to_be_bytes());
        out[24..32].copy_from_slice(&self.len.to_be_bytes());
        out
    }

    /// Decodes an extended request header.
    ///
    /// # Errors
    /// The header does not begin with `NBD_EXTENDED_REQUEST_MAGIC`. The error is the magic that was found.
    pub fn decode(bytes: &[u8; EXTENDED_REQUEST_LEN]) -> Result<Self, u32> {
        let magic = be32(bytes, 0);
        if magic != NBD_EXTENDED_REQUEST_MAGIC {
            return Err(magic);
        }
        Ok(Self {
            flags: be16(bytes, 4),
            command: be16(bytes, 6),
            handle: be64(bytes, 8),
            offset: be64(bytes, 16),
            len: be64(bytes, 24),
        })
    }
}

/// Writes the first 16 bytes of a header, which have the same layout in requests and reply chunks, compact or extended.
fn put_head(out: &mut [u8], magic: u32, flags: u16, kind: u16, handle: u64) {
    out[0..4].copy_from_slice(&magic.to_be_bytes());
    out[4..6].copy_from_slice(&flags.to_be_bytes());
    out[6..8].copy_from_slice(&kind.to_be_bytes());
    out[8..16].copy_from_slice(&handle.to_be_bytes());
}

impl From<RequestHeader> for ExtendedRequestHeader {
    fn from(header: RequestHeader) -> Self {
        let RequestHeader { flags, command, handle, offset, len } = header;
        Self { flags, command, handle, offset, len: u64::from(len) }
    }
}

/// Encodes the header of a simple reply. An `error` of `None` means success.
#[must_use]
pub fn encode_simple_reply(error: Option<NbdErrno>, handle: u64) -> [u8; SIMPLE_REPLY_LEN] {
    let mut out = [0; SIMPLE_REPLY_LEN];
    out[0..4].copy_from_slice(&NBD_SIMPLE_REPLY_MAGIC.to_be_bytes());
    out[4..8].copy_from_slice(&error.map_or(0, NbdErrno::code).to_be_bytes());
    out[8..16].copy_from_slice(&handle.to_be_bytes());
    out
}

/// Decodes the header of a simple reply into its error, if any, and its handle.
///
/// # Errors
/// The header does not begin with `NBD_SIMPLE_REPLY_MAGIC`. The error is the magic that was found.
pub fn decode_simple_reply(bytes: &[u8; SIMPLE_REPLY_LEN]) -> Result<(Option<NbdErrno>, u64), u32> {
    let magic = be32(bytes, 0);
    if magic != NBD_SIMPLE_REPLY_MAGIC {
        return Err(magic);
    }
    Ok((NbdErrno::from_code(be32(bytes, 4)), be64(bytes, 8)))
}

/// Encodes the header of a structured reply's chunk. `len` is the length of the chunk's payload in bytes.
#[must_use]
pub(crate) fn encode_chunk(flags: u16, kind: u16, handle: u64, len: u32) -> [u8; STRUCTURED_REPLY_LEN] {
    let mut out = [0; STRUCTURED_REPLY_LEN];
    put_head(&mut out, NBD_STRUCTURED_REPLY_MAGIC, flags, kind, handle);
    out[16..20].copy_from_slice(&len.to_be_bytes());
    out
}

/// Encodes the header of an extended reply's chunk. `offset` is the request's offset, and `len` the length of the
/// chunk's payload in bytes.
#[must_use]
pub(crate) fn encode_extended_chunk(
    flags: u16,
    kind: u16,
    handle: u64,
    offset: u64,
    len: u64,
) -> [u8; EXTENDED_REPLY_LEN] {
    let mut out = [0; EXTENDED_REPLY_LEN];
    put_head(&mut out, NBD_EXTENDED_REPLY_MAGIC, flags, kind, handle);
    out[16..24].copy_from_slice(&offset.to_be_bytes());
    out[24..32].copy_from_slice(&len.to_be_bytes());
    out
}

/// A string as the specification defines it: UTF-8, no NUL, at most 4096 bytes.
pub(crate) fn parse_string(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    (text.len() <= STRING_BYTES_MAX && !text.contains('\0')).then_some(text)
}

/// Reads a big-endian `u16` at offset `at`. Panics if `bytes` is too short.
pub(crate) fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes(fixed(bytes, at))
}

/// Reads a big-endian `u32` at offset `at`. Panics if `bytes` is too short.
pub(crate) fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(fixed(bytes, at))
}

/// Reads a big-endian `u64` at offset `at`. Panics if `bytes` is too short.
pub(crate) fn be64(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(fixed(bytes, at))
}

fn fixed<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("a slice of N bytes fits an array of N bytes")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// A request header is encoded as the specification's fields, in their order and in network byte order.
        #[test]
        fn any_request_header_is_its_fields_in_order(
            flags in any::<u16>(), command in any::<u16>(), handle in any::<u64>(), offset in any::<u64>(),
            len in any::<u32>(), at in 0..4usize, flip in 1u8..,
        ) {
            let header = RequestHeader { flags, command, handle, offset, len };
            let mut bytes = header.encode();
            let expected = [
                &[0x25, 0x60, 0x95, 0x13][..], &flags.to_be_bytes(), &command.to_be_bytes(), &handle.to_be_bytes(),
                &offset.to_be_bytes(), &len.to_be_bytes(),
            ];
            prop_assert_eq!(&bytes[..], expected.concat());
            prop_assert_eq!(RequestHeader::decode(&bytes), Ok(header));
            bytes[at] ^= flip;
            prop_assert_eq!(RequestHeader::decode(&bytes), Err(be32(&bytes, 0)));
        }

        /// The extended headers of requests and replies are encoded as their fields, in order and in network byte
        /// order.
        #[test]
        fn any_extended_header_is_its_fields_in_order(
            flags in any::<u16>(), command in any::<u16>(), handle in any::<u64>(), offset in any::<u64>(),
            len in any::<u64>(), at in 0..4usize, flip in 1u8..,
        ) {
            let header = ExtendedRequestHeader { flags, command, handle, offset, len };
            let mut bytes = header.encode();
            let fields = [
                &flags.to_be_bytes()[..], &command.to_be_bytes(), &handle.to_be_bytes(), &offset.to_be_bytes(),
                &len.to_be_bytes(),
            ].concat();
            prop_assert_eq!(&bytes[..], [&[0x21, 0xe4, 0x1c, 0x71][..], &fields].concat());
            prop_assert_eq!(ExtendedRequestHeader::decode(&bytes), Ok(header));
            let chunk = encode_extended_chunk(flags, command, handle, offset, len);
            prop_assert_eq!(&chunk[..], [&[0x6e, 0x8a, 0x27, 0x8c][..], &fields].concat());
            bytes[at] ^= flip;
            prop_assert_eq!(ExtendedRequestHeader::decode(&bytes), Err(be32(&bytes, 0)));
        }

        /// A simple reply's header is encoded as its fields in order. Any error number, known or not, survives decoding
        /// and encoding.
        #[test]
        fn any_reply_header_is_its_fields_in_order(
            code in prop_oneof![0u32..120, any::<u32>()], handle in any::<u64>(), at in 0..4usize, flip in 1u8..,
        ) {
            let error = NbdErrno::from_code(code);
            prop_assert_eq!(error.map_or(0, NbdErrno::code), code);
            let mut bytes = encode_simple_reply(error, handle);
            let expected = [&[0x67, 0x44, 0x66, 0x98][..], &code.to_be_bytes(), &handle.to_be_bytes()];
            prop_assert_eq!(&bytes[..], expected.concat());
            prop_assert_eq!(decode_simple_reply(&bytes), Ok((error, handle)));
            bytes[at] ^= flip;
            prop_assert_eq!(decode_simple_reply(&bytes), Err(be32(&bytes, 0)));
        }
    }

    #[test]
    fn magics_are_the_letters_of_the_specification() {
        assert_eq!(&NBDMAGIC.to_be_bytes(), b"NBDMAGIC");
        assert_eq!(&IHAVEOPT.to_be_bytes(), b"IHAVEOPT");
    }

    #[test]
    fn request_and_reply_headers_survive_the_wire() {
        let request = RequestHeader {
            flags: NBD_CMD_FLAG_FUA,
            command: NBD_CMD_WRITE,
            handle: 0x0102_0304_0506_0708,
            offset: u64::MAX - 1,
            len: 4096,
        };
        assert_eq!(RequestHeader::decode(&request.encode()), Ok(request));
        let mut damaged = request.encode();
        damaged[0] ^= 1;
        assert_eq!(RequestHeader::decode(&damaged), Err(NBD_REQUEST_MAGIC ^ 0x0100_0000));

        let reply = encode_simple_reply(Some(NbdErrno::NoSpc), 7);
        assert_eq!(decode_simple_reply(&reply), Ok((Some(NbdErrno::NoSpc), 7)));
        assert_eq!(decode_simple_reply(&encode_simple_reply(None, 9)), Ok((None, 9)));
    }

    #[test]
    fn error_numbers_are_those_of_the_specification() {
        let table = [(1, NbdErrno::Perm), (5, NbdErrno::Io), (12, NbdErrno::NoMem), (22, NbdErrno::Inval)];
        let more = [(28, NbdErrno::NoSpc), (75, NbdErrno::Overflow), (95, NbdErrno::NotSup)];
        for (code, errno) in table.into_iter().chain(more).chain([(108, NbdErrno::Shutdown)]) {
            assert_eq!(errno.code(), code);
            assert_eq!(NbdErrno::from_code(code), Some(errno));
        }
        assert_eq!(NbdErrno::from_code(0), None);
        assert_eq!(NbdErrno::from_code(13), Some(NbdErrno::Other(13)));
    }

    #[test]
    fn every_error_of_the_core_has_a_number() {
        assert_eq!(NbdErrno::of(ClientError::Invalid), NbdErrno::Inval);
        assert_eq!(NbdErrno::of(ClientError::Io), NbdErrno::Io);
        assert_eq!(NbdErrno::of(ClientError::NoSpace), NbdErrno::NoSpc);
        assert_eq!(NbdErrno::of(ClientError::Shutdown), NbdErrno::Shutdown);
        assert_eq!(NbdErrno::of(ClientError::Unsupported), NbdErrno::NotSup);
        assert_eq!(NbdErrno::of(ClientError::Denied), NbdErrno::Perm);
    }
}
