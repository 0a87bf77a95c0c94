//! Reads runs of blocks of which some may be unreadable, and compares them by their hashes.

use blkrepl_core::wire::Run;
use blkrepl_snapshots::PointId;

use crate::message::{BLOCK_LEN, HASH_LEN, hashes_of};
use crate::site::Volume;
use crate::trouble::{Result, Trouble, TroubleKind};

/// The numbers of the blocks in `runs`.
pub(crate) fn blocks_in(runs: &[Run]) -> impl Iterator<Item = u64> + use<'_> {
    runs.iter().flat_map(|run| run.start..run.start + run.count)
}

/// Ascending blocks as runs.
pub(crate) fn runs_from(blocks: impl IntoIterator<Item = u64>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for block in blocks {
        match runs.last_mut() {
            Some(last) if last.start + last.count == block => last.count += 1,
            _ => runs.push(Run { start: block, count: 1 }),
        }
    }
    runs
}

/// The blocks of `runs` that can be read, and their content.
pub(crate) async fn read_readable(volume: &mut impl Volume, runs: &[Run]) -> Result<(Vec<Run>, Vec<u8>)> {
    let blocks = Vec::from_iter(blocks_in(runs));
    let mut open = vec![&blocks[..]];
    let mut readable = Vec::new();
    let mut bytes = Vec::new();
    while let Some(piece) = open.pop() {
        match volume.read(&runs_from(piece.iter().copied())).await {
            Ok(read) => {
                readable.extend_from_slice(piece);
                bytes.extend(read);
            }
            Err(why) if why.kind != TroubleKind::Unreadable => return Err(why),
            Err(_) if piece.len() <= 1 => {}
            Err(_) => {
                let (first, second) = piece.split_at(piece.len() / 2);
                open.extend([second, first]);
            }
        }
    }
    Ok((runs_from(readable), bytes))
}

/// Compares `runs` with the far site's `hashes`. Returns a bit for each block that differs or cannot be read, and a
/// bit for each block that cannot be read.
pub(crate) async fn compare(
    volume: &mut impl Volume,
    runs: &[Run],
    hashes: &[u8],
    key: PointId,
) -> Result<[Vec<u8>; 2]> {
    let (readable, bytes) = read_readable(volume, runs).await?;
    let own = hashes_of(&bytes, key);
    let mut own = blocks_in(&readable).zip(own.chunks(HASH_LEN)).peekable();
    let mut bits = [(); 2].map(|()| vec![0; (hashes.len() / HASH_LEN).div_ceil(8)]);
    for (at, (block, far)) in blocks_in(runs).zip(hashes.as_chunks::<HASH_LEN>().0).enumerate() {
        let hash = own.next_if(|(own, _)| *own == block).map(|(_, hash)| hash);
        bits[0][at / 8] |= u8::from(hash != Some(far.as_slice())) << (at % 8);
        bits[1][at / 8] |= u8::from(hash.is_none()) << (at % 8);
    }
    Ok(bits)
}

/// Those of `items` whose bit is set in the far site's answer, which must have a bit for each.
pub(crate) fn chosen<T>(items: Vec<T>, bits: &[u8]) -> Result<Vec<T>> {
    if bits.len() != items.len().div_ceil(8) {
        return Err(Trouble::violation("its comparison has another length"));
    }
    let set = items.into_iter().enumerate().filter(|(at, _)| bits[at / 8] >> (at % 8) & 1 == 1);
    Ok(set.map(|(_, item)| item).collect())
}

/// Each block of `runs` with its content.
pub(crate) fn with_content<'a>(runs: &[Run], bytes: &'a [u8]) -> Vec<(u64, &'a [u8])> {
    blocks_in(runs).zip(bytes.chunks(BLOCK_LEN as usize)).collect()
}
