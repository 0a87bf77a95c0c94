//! Which file of a chain has each block of the content.

use std::ops::Range;

use crate::ranges::Ranges;
use crate::sums::Extent;

/// Data that lies in one extent of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) range: Range<u64>,
    /// The place of that file in the chain; 0 is the full image.
    pub(crate) layer: usize,
}

/// The data of a chain, in ascending order. All other blocks are zeroes.
#[derive(Default)]
pub(crate) struct Layers {
    pub(crate) pieces: Vec<Piece>,
    count: usize,
}

impl Layers {
    /// Lays the next file of the chain on top.
    pub(crate) fn push(&mut self, extents: &[Extent]) {
        let covered = Ranges::from_iter(extents.iter().map(|extent| extent.range.clone()));
        let showing = |piece: &Piece| {
            let layer = piece.layer;
            covered.gaps(piece.range.clone()).map(move |range| Piece { range, layer })
        };
        let data = extents.iter().filter(|extent| extent.first.is_some());
        let own = data.map(|extent| Piece { range: extent.range.clone(), layer: self.count });
        self.pieces = self.pieces.iter().flat_map(showing).chain(own).collect();
        // The two parts are sorted, so this only merges them.
        self.pieces.sort_by_key(|piece| piece.range.start);
        self.count += 1;
    }

    /// The data that lies within `bounds`.
    pub(crate) fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Piece> + '_ {
        let Range { start, end } = bounds;
        let from = self.pieces[self.pieces.partition_point(|piece| piece.range.end <= start)..].iter();
        from.take_while(move |piece| piece.range.start < end).map(move |Piece { range, layer }| Piece {
            range: range.start.max(start)..range.end.min(end),
            layer: *layer,
        })
    }
}
