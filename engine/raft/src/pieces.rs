//! A snapshot that is too large for one message travels in pieces. All but the last go as
//! [`RequestBody::SnapshotPiece`](crate::rpc::RequestBody::SnapshotPiece). The whole has the checksum of its envelope.

use blkrepl_cluster::Refused;
use blkrepl_cluster::codec::{HEADER_LEN, STATE_LEN_MAX};

use crate::type_config::{LogId, Vote};

/// Length of a piece, in bytes.
pub(super) const PIECE_LEN: usize = 256 << 10;

/// The snapshot that a node is receiving.
#[derive(Default)]
pub(super) struct Pieces {
    /// The leader that sends it, and its last entry.
    of: Option<(Vote, Option<LogId>)>,
    bytes: Vec<u8>,
}

impl Pieces {
    /// Adds a piece. The first piece of a snapshot drops those of any other. A piece may come twice.
    ///
    /// # Errors
    /// An earlier piece is missing, or the snapshot is too long. The leader then begins again.
    pub(super) fn add(&mut self, of: (Vote, Option<LogId>), offset: u64, data: &[u8]) -> Result<(), Refused> {
        if offset == 0 {
            *self = Self { of: Some(of), bytes: Vec::new() };
        }
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        if self.of != Some(of) || offset > self.bytes.len() {
            return Err(Refused::WrongState("an earlier piece of the snapshot is missing".into()));
        }
        if offset + data.len() > HEADER_LEN + STATE_LEN_MAX {
            *self = Self::default();
            return Err(Refused::WrongState(format!("a snapshot has at most {STATE_LEN_MAX} bytes")));
        }
        self.bytes.truncate(offset);
        self.bytes.extend_from_slice(data);
        Ok(())
    }

    /// Takes the bytes that have arrived.
    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(self).bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_one_snapshot_are_joined_and_no_others() {
        let old = (Vote::new(1, 1), None);
        let new = (Vote::new(2, 2), None);
        let mut pieces = Pieces::default();
        pieces.add(old, 2, b"cd").unwrap_err();
        pieces.add(old, 0, b"xy").unwrap();
        pieces.add(new, 2, b"cd").unwrap_err();
        pieces.add(new, 0, b"ab").unwrap();
        pieces.add(old, 2, b"zz").unwrap_err();
        (0..2).for_each(|_| pieces.add(new, 2, b"cd").unwrap());
        for gap in [5, u64::MAX] {
            pieces.add(new, gap, b"f").unwrap_err();
        }
        pieces.add(new, 4, b"e").unwrap();
        assert_eq!(pieces.take(), b"abcde");
        pieces.add(new, 4, b"e").unwrap_err();
    }
}
