//! The framing of netlink messages, as in `linux/netlink.h`. Everything is in the machine's byte order.

const HEADER_LEN: usize = 16;
const NLM_F_REQUEST: u16 = 1;

/// One message to or from the kernel.
pub struct NetlinkMessage<'a> {
    /// `nlmsg_type`.
    pub kind: u16,
    /// An answer has the number of its request.
    pub seq: u32,
    /// What follows the header.
    pub body: &'a [u8],
}

impl NetlinkMessage<'_> {
    /// Encodes this message as a request, with these further `flags`.
    pub fn to_request(&self, flags: u16) -> Vec<u8> {
        let len = u32::try_from(HEADER_LEN + self.body.len()).expect("a request of a few bytes");
        let kind = self.kind.to_ne_bytes();
        let flags = (NLM_F_REQUEST | flags).to_ne_bytes();
        // The kernel knows the sender from the socket.
        let sender = [0; 4];
        [&len.to_ne_bytes()[..], &kind, &flags, &self.seq.to_ne_bytes(), &sender, self.body].concat()
    }
}

/// Iterates over the messages of a datagram. Stops at the first malformed message.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = NetlinkMessage<'_>> {
    std::iter::from_fn(move || {
        let len = usize::try_from(u32_at(bytes, 0)?).ok()?;
        let kind = u16_at(bytes, 4)?;
        let seq = u32_at(bytes, 8)?;
        let body = bytes.get(HEADER_LEN..len)?;
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(NetlinkMessage { kind, seq, body })
    })
}

/// The field at an offset, unless `bytes` is too short.
pub fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes))
}

/// As [`u16_at`].
pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}
