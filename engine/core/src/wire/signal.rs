//! The signals with which sessions share a *link*: one connection that carries the small frames of many volumes.
//!
//! A signal has a fixed length and a magic of its own, so it can stand wherever a frame can begin. Signals are between
//! the drivers of two nodes; no replica sees them. A *channel* is the number that a node gives its end of a session.

use super::WireError;
use super::cursor::Cursor;

/// Length of an encoded [`Signal`] in bytes.
pub const SIGNAL_LEN: usize = 32;
/// The first four bytes of every signal.
pub const SIGNAL_MAGIC: [u8; 4] = *b"BRsg";
/// Most bytes that follow one [`Signal::Frames`].
pub const CARRIED_LEN_MAX: usize = 32 << 10;

const CRC_AT: usize = SIGNAL_LEN - 4;

/// One signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// On a session's own connection, from the answering node: this session would profit from a link.
    Offer {
        /// The sender's channel.
        channel: u64,
        /// The sender's reactor. A link serves only the sessions of one reactor on each node.
        reactor: u64,
    },
    /// On a session's own connection: the sender's next frames come over the link [R34].
    Detour,
    /// Among a session's frames on the link: the sender's next frames come over the session's own connection [R34].
    Return,
    /// On a link: this link serves a session. The dialing node sends it first, and the other node answers in kind.
    Bind {
        /// The receiver's channel.
        channel: u64,
        /// The sender's channel.
        own: u64,
    },
    /// On a link: whole frames of one session follow.
    Frames {
        /// The receiver's channel.
        channel: u64,
        /// The number of bytes that follow, at most [`CARRIED_LEN_MAX`].
        len: usize,
    },
    /// On a link: the link still works.
    Alive,
}

impl Signal {
    /// Appends the signal to `out`.
    pub fn encode(self, out: &mut Vec<u8>) {
        let (kind, first, second) = match self {
            Self::Offer { channel, reactor } => (1_u64, channel, reactor),
            Self::Detour => (2, 0, 0),
            Self::Return => (3, 0, 0),
            Self::Bind { channel, own } => (4, channel, own),
            Self::Frames { channel, len } => (5, channel, len as u64),
            Self::Alive => (6, 0, 0),
        };
        let start = out.len();
        out.extend_from_slice(&SIGNAL_MAGIC);
        [kind, first, second].iter().for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        let crc = crc32fast::hash(&out[start..]);
        out.extend_from_slice(&crc.to_le_bytes());
    }

    /// Decodes a signal.
    ///
    /// # Errors
    /// [`WireError`] if the magic, the checksum, the kind or a field is invalid.
    pub fn decode(bytes: &[u8; SIGNAL_LEN]) -> Result<Self, WireError> {
        const WHAT: &str = "a signal";
        let mut c = Cursor::new(WHAT, bytes);
        let found = c.array::<4>()?;
        if found != SIGNAL_MAGIC {
            return Err(WireError::Magic { what: WHAT, found: u32::from_le_bytes(found).into() });
        }
        let kind = c.u64()?;
        let first = c.u64()?;
        let second = c.u64()?;
        let carried = c.u32()?;
        let computed = crc32fast::hash(&bytes[..CRC_AT]);
        if carried != computed {
            return Err(WireError::Checksum { what: WHAT, carried, computed });
        }
        let len = usize::try_from(second).unwrap_or(usize::MAX);
        match (kind, first, second) {
            (1, channel, reactor) => Ok(Self::Offer { channel, reactor }),
            (2, 0, 0) => Ok(Self::Detour),
            (3, 0, 0) => Ok(Self::Return),
            (4, channel, own) => Ok(Self::Bind { channel, own }),
            (5, channel, _) if len <= CARRIED_LEN_MAX => Ok(Self::Frames { channel, len }),
            (6, 0, 0) => Ok(Self::Alive),
            _ => Err(WireError::Signal(kind)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_of(signal: Signal) -> [u8; SIGNAL_LEN] {
        let mut out = Vec::new();
        signal.encode(&mut out);
        out.try_into().unwrap()
    }

    #[test]
    fn every_signal_survives_the_wire_and_no_flipped_bit_goes_unnoticed() {
        let signals = [
            Signal::Offer { channel: 7, reactor: u64::MAX },
            Signal::Detour,
            Signal::Return,
            Signal::Bind { channel: 1, own: 2 },
            Signal::Frames { channel: 3, len: CARRIED_LEN_MAX },
            Signal::Alive,
        ];
        for (kind, signal) in (1..).zip(signals) {
            let bytes = bytes_of(signal);
            assert_eq!((Signal::decode(&bytes), bytes[4]), (Ok(signal), kind));
            for bit in 0..8 * SIGNAL_LEN {
                let mut damaged = bytes;
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(Signal::decode(&damaged).is_err(), "{signal:?}, bit {bit}");
            }
        }
    }

    #[test]
    fn frames_that_are_too_long_are_refused() {
        let bytes = bytes_of(Signal::Frames { channel: 3, len: CARRIED_LEN_MAX + 1 });
        assert_eq!(Signal::decode(&bytes), Err(WireError::Signal(5)));
    }
}
