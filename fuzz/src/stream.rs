//! The stream of `snapshot send`, which comes from a file or a pipe.

use blkrepl_snapshots::PointId;
use blkrepl_stream::{
    BLOCK_LEN, Base, DATA_LEN_MAX, Encoder, HEADER_LEN, Header, Item, Parser, RECORD_HEAD_LEN, Run,
    StreamError,
};

use crate::Verdict;
use crate::input::{Input, put};
use crate::seeds::Seed;

/// The bit of the control byte that leaves the checksums as they are.
const AS_IT_IS: u8 = 1;
const KIND_END: u8 = 4;

/// A control byte, whose upper bits choose the size of the pieces, and a stream. Holds: the size of the pieces makes no
/// difference, and an accepted stream stays within its volume and can be made again.
pub fn snapshot_stream(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    let control = input.u8();
    let mut stream = input.rest().to_vec();
    if control & AS_IT_IS == 0 {
        make_good(&mut stream);
    }
    let parsed = parse(&stream, usize::MAX);
    assert_eq!(parse(&stream, usize::from(control / 2) + 1), parsed);
    let Ok(items) = parsed else { return Verdict::Refused };
    let [Item::Header(header), middle @ .., Item::End] = &items[..] else { panic!("no header, or no end") };
    let mut runs = Vec::new();
    let mut next = 0;
    for item in middle {
        let Item::Run(run) = item else { panic!("{item:?} among the runs") };
        assert!(run.offset() >= next && run.end() <= header.size);
        assert!(matches!(run, Run::Zeroes { .. }) || run.size() <= DATA_LEN_MAX as u64);
        next = run.end();
        runs.push(run.clone());
    }
    assert!(header.base.is_some() || runs.iter().map(Run::size).sum::<u64>() == header.size);
    assert_eq!(parse(&encode(header, &runs), usize::MAX).as_ref(), Ok(&items));
    Verdict::Accepted
}

fn parse(stream: &[u8], step: usize) -> Result<Vec<Item>, StreamError> {
    let mut parser = Parser::default();
    let mut items = Vec::new();
    for mut piece in stream.chunks(step) {
        while let Some(item) = parser.next_item(&mut piece)? {
            items.push(item);
        }
    }
    parser.finish().map(|()| items)
}

fn encode(header: &Header, runs: &[Run]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut encoder = Encoder::new(header, &mut out).expect("a valid header");
    runs.iter().for_each(|run| encoder.run(run, &mut out).expect("a valid run"));
    encoder.finish(&mut out).expect("a whole stream");
    out
}

/// Writes the right checksums and the right hash, as far as the records can be followed.
fn make_good(stream: &mut [u8]) {
    let sum = |stream: &mut [u8], of: std::ops::Range<usize>, at: usize| {
        let crc = crc32fast::hash(stream.get(of).unwrap_or_default());
        put(stream, at, &crc.to_le_bytes());
    };
    sum(stream, 0..HEADER_LEN - 4, HEADER_LEN - 4);
    let mut at = HEADER_LEN;
    while let Some(&head) = stream.get(at..).and_then(<[u8]>::first_chunk::<RECORD_HEAD_LEN>) {
        let payload = at + RECORD_HEAD_LEN;
        let end = payload + u32::from_le_bytes([head[20], head[21], head[22], head[23]]) as usize;
        if head[0] == KIND_END {
            let hash = blake3::hash(&stream[..at]);
            put(stream, payload, hash.as_bytes());
        }
        sum(stream, payload..end, at + 24);
        sum(stream, at..payload - 4, payload - 4);
        at = end;
    }
}

pub(crate) fn seeds() -> Vec<Seed> {
    let full =
        Header { id: PointId(1), name: "mon".into(), time: 1_800_000_000, size: 8 * BLOCK_LEN, base: None };
    let base = Some(Base { id: full.id, name: full.name.clone() });
    let increment = Header { id: PointId(2), name: "tue".into(), base, ..full };
    let zeroes = |block, blocks| Run::Zeroes { offset: block * BLOCK_LEN, len: blocks * BLOCK_LEN };
    let mut noise = vec![0; BLOCK_LEN as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let packed = encode(&full, &[Run::Data { offset: 0, data: vec![7; 8192] }, zeroes(2, 6)]);
    let plain = encode(&increment, &[zeroes(1, 1), Run::Data { offset: 5 * BLOCK_LEN, data: noise }]);
    let mut flipped = packed.clone();
    flipped[HEADER_LEN + RECORD_HEAD_LEN] ^= 1;
    let seed = |control: u8, stream: &[u8]| [&[control], stream].concat();
    vec![
        ("full", seed(0, &packed)),
        ("full-as-it-is", seed(AS_IT_IS, &packed)),
        ("increment", seed(200, &plain)),
        ("no-change", seed(0, &encode(&increment, &[]))),
        ("refused-cut", seed(0, &packed[..packed.len() - 1])),
        ("refused-flipped", seed(AS_IT_IS, &flipped)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users keep streams for years, so the bytes of this format never change.
    #[test]
    fn the_encoder_still_makes_the_kept_streams() {
        let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/snapshot_stream");
        for (name, bytes) in seeds() {
            assert_eq!(std::fs::read(dir.join(name)).unwrap(), bytes, "{name}");
        }
    }

    #[test]
    fn a_changed_field_is_reached_behind_its_checksums() {
        let (_, mut input) = seeds().remove(0);
        let time = 1 + 20;
        input[time] ^= 1;
        assert_eq!(snapshot_stream(&input), Verdict::Accepted);
        input[0] = AS_IT_IS;
        assert_eq!(snapshot_stream(&input), Verdict::Refused);
    }
}
