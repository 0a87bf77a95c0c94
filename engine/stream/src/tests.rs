//! Tests of the format: what is encoded is parsed back, and nothing else is accepted.

use blkrepl_snapshots::PointId;
use proptest::prelude::*;

use crate::record::{Kind, RecordHead};
use crate::*;

fn header(blocks: u64, is_increment: bool) -> Header {
    let base = is_increment.then(|| Base { id: PointId(1), name: "mon".into() });
    Header { id: PointId(2), name: "tue".into(), time: 1_800_000_000, size: blocks * BLOCK_LEN, base }
}

fn noise(block: u64, blocks: u64) -> Run {
    let mut data = vec![0; (blocks * BLOCK_LEN) as usize];
    blake3::Hasher::new().update(&block.to_le_bytes()).finalize_xof().fill(&mut data);
    Run::Data { offset: block * BLOCK_LEN, data }
}

fn filled(block: u64, blocks: u64, byte: u8) -> Run {
    Run::Data { offset: block * BLOCK_LEN, data: vec![byte; (blocks * BLOCK_LEN) as usize] }
}

fn zeroes(block: u64, blocks: u64) -> Run {
    Run::Zeroes { offset: block * BLOCK_LEN, len: blocks * BLOCK_LEN }
}

fn encode(header: &Header, runs: &[Run]) -> Result<Vec<u8>, StreamError> {
    let mut out = Vec::new();
    let mut encoder = Encoder::new(header, &mut out)?;
    runs.iter().try_for_each(|run| encoder.run(run, &mut out))?;
    encoder.finish(&mut out)?;
    Ok(out)
}

/// Parses `bytes`, which arrive in pieces of `step`.
fn parse_in(step: usize, bytes: &[u8]) -> Result<Vec<Item>, StreamError> {
    let mut parser = Parser::default();
    let mut items = Vec::new();
    for mut piece in bytes.chunks(step) {
        while let Some(item) = parser.next_item(&mut piece)? {
            items.push(item);
        }
    }
    parser.finish().map(|()| items)
}

fn parse(bytes: &[u8]) -> Result<Vec<Item>, StreamError> {
    parse_in(usize::MAX, bytes)
}

fn damage(bytes: &[u8]) -> &'static str {
    match parse(bytes) {
        Err(StreamError::Damaged { what, .. }) => what,
        other => panic!("not reported as damage: {other:?}"),
    }
}

/// An increment with a record of each kind.
fn sample() -> Vec<u8> {
    encode(&header(16, true), &[zeroes(1, 2), filled(4, 3, 7), noise(9, 1)]).unwrap()
}

/// The beginning of a stream whose first record has the right checksums, whatever else it has.
fn forged(header: &Header, kind: Kind, offset: u64, len: u64, payload: &[u8]) -> Vec<u8> {
    let payload_len = payload.len() as u32;
    let payload_crc = crc32fast::hash(payload);
    let head = RecordHead { kind, offset, len, payload_len, payload_crc };
    [&header.encode().unwrap()[..], &head.encode(), payload].concat()
}

#[test]
fn every_cut_and_every_flipped_byte_is_noticed() {
    let whole = sample();
    assert_eq!(parse(&whole).unwrap().len(), 5);
    assert_eq!(parse(&[]), Err(StreamError::Empty));
    for at in 0..whole.len() {
        assert!(at == 0 || parse(&whole[..at]) == Err(StreamError::Cut(at as u64)), "cut at {at}");
        let mut flipped = whole.clone();
        flipped[at] ^= 1 << (at % 8);
        let error = parse(&flipped).unwrap_err();
        assert!(matches!(error, StreamError::Damaged { .. } | StreamError::Foreign), "byte {at}: {error}");
    }
}

#[test]
fn only_the_hash_notices_a_lost_record_of_an_increment() {
    let mut bytes = sample();
    bytes.drain(HEADER_LEN..HEADER_LEN + RECORD_HEAD_LEN);
    assert_eq!(damage(&bytes), "the hash of the whole stream is wrong");
}

#[test]
fn other_bytes_are_told_from_damage() {
    assert_eq!(parse(b"QFI\xfb"), Err(StreamError::Foreign));
    assert_eq!(parse(&[0; 4096]), Err(StreamError::Foreign));
    assert_eq!(parse(&sample().repeat(2)), Err(StreamError::Surplus(sample().len() as u64)));
    let mut later = sample();
    later[8] = 2;
    seal(&mut later[..HEADER_LEN]);
    assert_eq!(parse(&later), Err(StreamError::Version(2)));
}

#[test]
fn a_parser_that_has_failed_takes_nothing_more() {
    let mut parser = Parser::default();
    assert_eq!(parser.next_item(&mut &[0; HEADER_LEN][..]), Err(StreamError::Foreign));
    assert_eq!(parser.next_item(&mut &sample()[..]), Err(StreamError::Foreign));
    assert_eq!(parser.finish(), Err(StreamError::Foreign));
}

#[test]
fn a_header_with_impossible_fields_is_refused() {
    for (at, bytes, what) in [
        (12, &[1][..], "no volume has that size"),
        (19, &[1], "no volume has that size"),
        (27, &[1], "the time is out of range"),
        (28, &[1], "the snapshot is its own base"),
        (44, b"\x1b", "a name is not valid"),
        (45, &[0], "a name is not valid"),
        (124, &[0, 0, 0], "a name is not valid"),
    ] {
        let mut stream = sample();
        stream[at..at + bytes.len()].copy_from_slice(bytes);
        seal(&mut stream[..HEADER_LEN]);
        assert_eq!(damage(&stream), what, "byte {at}");
    }
}

#[test]
fn a_record_with_right_checksums_is_still_bounded() {
    let large = header(1 << 20, true);
    let misfit = "the lengths of a record do not fit its kind";
    let bomb = zstd::bulk::compress(&vec![0; 4 * DATA_LEN_MAX], 1).unwrap();
    let short = zstd::bulk::compress(&[0; 100], 1).unwrap();
    for (kind, offset, len, payload, what) in [
        (Kind::Compressed, 0, 4 << 20, &bomb[..], misfit),
        (Kind::Compressed, 0, 4096, &bomb, "a record cannot be decompressed"),
        (Kind::Compressed, 0, 4096, &short, "a record cannot be decompressed"),
        (Kind::Plain, 0, 4096, &short, misfit),
        (Kind::Zeroes, 0, 0, &[], misfit),
        (Kind::Zeroes, 512, 4096, &[], "a record does not consist of whole blocks"),
        (Kind::Zeroes, large.size, 4096, &[], "a record lies beyond the end of the volume"),
        (Kind::Zeroes, u64::MAX - 4095, 4096, &[], "a record lies beyond the end of the volume"),
        (Kind::End, 0, 0, &[0; 32], misfit),
    ] {
        assert_eq!(damage(&forged(&large, kind, offset, len, payload)), what, "{kind:?} {offset} {len}");
    }
    let gap = forged(&header(2, false), Kind::Zeroes, 4096, 4096, &[]);
    assert_eq!(damage(&gap), "a part of the volume is missing");
}

#[test]
fn the_encoder_makes_no_stream_that_the_parser_would_refuse() {
    let unfit = |what| Err(StreamError::Unfit(what));
    assert_eq!(encode(&header(4, false), &[zeroes(0, 3)]), unfit("a part of the volume is missing"));
    assert_eq!(
        encode(&header(4, true), &[zeroes(1, 2), zeroes(2, 1)]),
        unfit("the records are out of order")
    );
    assert_eq!(
        encode(&Header { name: "n".repeat(65), ..header(4, true) }, &[]),
        unfit("a name is not valid")
    );
    assert!(encode(&header(257, false), &[filled(0, 257, 1)]).is_err());
}

#[test]
fn data_is_compressed_only_where_that_helps() {
    let len = |run| encode(&header(256, false), &[run]).unwrap().len();
    assert!(len(filled(0, 256, 1)) < 1024);
    assert_eq!(len(noise(0, 256)), HEADER_LEN + 2 * RECORD_HEAD_LEN + DATA_LEN_MAX + 32);
}

proptest! {
    #[test]
    fn a_stream_is_parsed_back_in_pieces_of_any_size(
        shapes in proptest::collection::vec((0..3_u64, 1..4_u64, 0..4_u8), 0..8),
        is_increment in any::<bool>(),
        name in "[!-~]{1,64}",
        step in 1..9000_usize,
    ) {
        let mut runs = vec![zeroes(0, 1)];
        let mut block = 1;
        for (gap, blocks, kind) in shapes {
            block += if is_increment { gap } else { 0 };
            runs.push(match kind {
                0 => zeroes(block, blocks),
                1 => noise(block, blocks),
                byte => filled(block, blocks, byte),
            });
            block += blocks;
        }
        let header = Header { name, ..header(block + u64::from(is_increment), is_increment) };
        let parsed = parse_in(step, &encode(&header, &runs).unwrap()).unwrap();
        let items = [Item::Header(header)].into_iter().chain(runs.into_iter().map(Item::Run)).chain([Item::End]);
        prop_assert_eq!(parsed, items.collect::<Vec<_>>());
    }
}
