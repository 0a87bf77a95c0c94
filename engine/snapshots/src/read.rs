//! Reads of a snapshot.
//!
//! A snapshot has a chunk in the slot whose entry spans its number, and else in the live volume. A reader locks
//! nothing, so that it never holds up a write. Instead it looks at the table again after it has read [P7].

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{ClientError, ClientOp, ClientRequest, EXTENTS_MAX};
use blkrepl_core::types::Extent;

use crate::interface::{Answer, PointId, SnapshotError};
use crate::state::{Action, Loaded, Reply, State, Work};
use crate::table::Kind;
use crate::tasks::Shared;

/// The most chunks that one answer about holes covers.
const EXTENTS_CHUNKS_MAX: u64 = 1 << 14;
/// The bytes of slots that one check covers, and how many slots it reads at a time.
const CHECK_LEN: u64 = 64 << 20;
const CHECK_READS_MAX: usize = 32;

/// Where a snapshot has some of its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Live,
    /// In the store, this many bytes further on than in the volume.
    Store(u64),
    Zeroes,
    Unreadable,
}

#[derive(Clone, Copy, Debug)]
struct Piece {
    offset: u64,
    len: u64,
    source: Source,
}

/// Where snapshot `number` has `len` bytes at `offset`.
fn pieces(state: &State, number: u32, offset: u64, len: u64) -> Vec<Piece> {
    let chunk_len = state.layout.chunk;
    let mut pieces = Vec::<Piece>::new();
    for chunk in state.layout.chunks(offset, len) {
        let source = match state.table.find(chunk, number) {
            None => Source::Live,
            Some((slot, Kind::Content)) => Source::Store(state.layout.slot(slot) - chunk * chunk_len),
            Some((_, Kind::Zeroes | Kind::Stretch)) => Source::Zeroes,
            Some(_) => Source::Unreadable,
        };
        let start = offset.max(chunk * chunk_len);
        let end = (offset + len).min((chunk + 1) * chunk_len);
        match pieces.last_mut() {
            Some(last) if last.source == source => last.len += end - start,
            _ => pieces.push(Piece { offset: start, len: end - start, source }),
        }
    }
    pieces
}

/// The number and the volume size of the point `id`, if it has the content that `request` asks for.
fn holder(state: &State, id: PointId, request: &ClientRequest) -> Option<(u32, u64)> {
    if let Some(transient) = state.transient.as_ref().filter(|transient| transient.id == id) {
        let len = if request.op == ClientOp::Read { request.len } else { 0 };
        let is_kept =
            state.layout.chunks(request.offset, len).all(|chunk| transient.keeps(chunk, state.layout.chunk));
        return is_kept.then_some((transient.number, transient.size));
    }
    let record = state.catalog.snapshots().find(|record| record.point.id == id)?;
    Some((record.number, record.point.size))
}

impl Shared {
    /// The task that answers one request of a reader of the snapshot `id`.
    pub(crate) async fn serve(self, id: PointId, request: ClientRequest) {
        let ClientRequest { conn, cookie, op, offset, len, .. } = request;
        let find = |state: &mut State| holder(state, id, &request);
        let found = self.until(|state| (state.loaded == Loaded::All).then(|| find(state))).await;
        let result = match (found, op) {
            (None, _) => Err(ClientError::Io),
            (_, ClientOp::Flush) => Ok(Reply::Done),
            (_, ClientOp::Write(_) | ClientOp::Zero) => Err(ClientError::Denied),
            (Some((_, size)), _) if len == 0 || offset.saturating_add(len) > size => {
                Err(ClientError::Invalid)
            }
            (Some((number, _)), ClientOp::Read) => {
                self.read_snapshot(number, offset, len).await.map(Reply::Bytes).ok_or(ClientError::Io)
            }
            (Some((number, _)), ClientOp::Extents { max }) => Ok(Reply::Extents(
                self.snapshot_extents(number, offset, len, max.clamp(1, EXTENTS_MAX)).await,
            )),
        };
        // A snapshot that has gone meanwhile may have lost its slots to other chunks.
        self.with(|state| {
            let has_stayed = find(state) == found || mutated(Mutation::P7);
            let result = if has_stayed { result } else { Err(ClientError::Io) };
            state.actions.push_back(Action::Reply(conn, cookie, result));
        });
    }

    /// Reads the slots of a snapshot from the slot `from` on, for a short while.
    pub(crate) async fn check(&self, id: PointId, from: u32) -> Result<Answer, SnapshotError> {
        let (layout, entries, next) = self
            .until(|state| {
                (state.loaded == Loaded::All).then(|| {
                    let number = state.catalog.snapshots().find(|record| record.point.id == id)?.number;
                    let until =
                        state.table.end().min(from.saturating_add((CHECK_LEN / state.layout.chunk) as u32));
                    let entries = (from..until).map(|slot| (slot, state.table.entry(slot)));
                    let entries = Vec::from_iter(
                        entries.filter(|(_, entry)| (entry.first..=entry.last).contains(&number)),
                    );
                    Some((state.layout, entries, (until < state.table.end()).then_some(until)))
                })
            })
            .await
            .ok_or(SnapshotError::NotFound)?;
        let of_kind =
            |kind| entries.iter().filter(move |(_, entry)| entry.kind == kind).map(|(slot, _)| *slot);
        let mut lost = of_kind(Kind::Unreadable).count() as u64;
        for slots in Vec::from_iter(of_kind(Kind::Content)).chunks(CHECK_READS_MAX) {
            let ask = |slot: &u32| self.ask(layout.slot(*slot), Work::Read(layout.chunk));
            for asked in Vec::from_iter(slots.iter().map(ask)) {
                lost += u64::from(self.bytes(asked).await.is_none());
            }
        }
        Ok(Answer::Checked(lost * layout.chunk, next))
    }

    /// The bytes of a snapshot, if it still exists afterwards; `None` if some cannot be read.
    pub(crate) async fn read_snapshot(&self, number: u32, offset: u64, len: u64) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        let first = self.with(|state| pieces(state, number, offset, len));
        self.read_pieces(&first, offset, &mut bytes).await?;
        // A write may have overtaken a read of the live volume. The chunk is in the store then, and stays there.
        let live = first.iter().filter(|piece| piece.source == Source::Live && !mutated(Mutation::P7));
        let again = live.flat_map(|piece| self.with(|state| pieces(state, number, piece.offset, piece.len)));
        let moved: Vec<Piece> = again.filter(|piece| piece.source != Source::Live).collect();
        self.read_pieces(&moved, offset, &mut bytes).await?;
        Some(bytes)
    }

    /// Reads pieces into `bytes`, which begin at `offset` of the volume.
    async fn read_pieces(&self, pieces: &[Piece], offset: u64, bytes: &mut [u8]) -> Option<()> {
        let ask = |piece: &Piece| match piece.source {
            Source::Live => Some(self.ask(piece.offset, Work::Read(piece.len))),
            Source::Store(further) => Some(self.ask(piece.offset + further, Work::Read(piece.len))),
            Source::Zeroes | Source::Unreadable => None,
        };
        let mut is_whole = true;
        for (piece, asked) in pieces.iter().zip(pieces.iter().map(ask).collect::<Vec<_>>()) {
            let place = &mut bytes[(piece.offset - offset) as usize..][..piece.len as usize];
            let content = if let Some(asked) = asked { self.bytes(asked).await } else { None };
            match content {
                Some(content) => place.copy_from_slice(&content),
                None if piece.source == Source::Zeroes => place.fill(0),
                None => is_whole = false,
            }
        }
        is_whole.then_some(())
    }

    /// The holes of a snapshot: the chunks that were kept as zeroes, and the live volume's holes where none was kept.
    async fn snapshot_extents(&self, number: u32, offset: u64, len: u64, max: usize) -> Vec<Extent> {
        let len = len.min(self.with(|state| state.layout.chunk) * EXTENTS_CHUNKS_MAX);
        let mut at = offset;
        let mut extents = Vec::<Extent>::new();
        for live in self.extents(offset, len, EXTENTS_MAX).await {
            for piece in self.with(|state| pieces(state, number, at, live.len)) {
                let hole = piece.source == Source::Zeroes || piece.source == Source::Live && live.hole;
                match extents.last_mut() {
                    Some(last) if last.hole == hole => last.len += piece.len,
                    _ => extents.push(Extent { len: piece.len, hole, dirty: false }),
                }
            }
            at += live.len;
        }
        extents.truncate(max);
        extents
    }
}
