//! Disk operations, with and without O_DIRECT.

use std::os::fd::AsRawFd;

use blkrepl_core::meta::Part;
use blkrepl_core::replica::SumsOp;
use blkrepl_core::replica::{DiskErrorKind, EXTENTS_MAX};
use blkrepl_core::wire::Payload;
use blkrepl_storage::{OpenFile, VolumeFiles};

use super::*;
use crate::disk::Disk;
use crate::meters::Meters;
use crate::ring::{Hold, Io, RingToken};

struct Bench {
    io: Io,
    disk: Disk,
    meters: Arc<Meters>,
    done: VecDeque<DiskDone>,
    next: u64,
    /// The CRCs of the last operation that was run.
    crcs: Vec<u32>,
    /// If set, replaces the kernel's result in the next completion.
    inject: Option<i32>,
}

impl Bench {
    fn new(files: VolumeFiles) -> Self {
        let meters = Arc::default();
        Self {
            io: Io::new(16, 1 << 20).unwrap(),
            disk: Disk::new(files, Arc::new(|| ()), Arc::clone(&meters)),
            meters,
            done: [].into(),
            next: 0,
            crcs: Vec::new(),
            inject: None,
        }
    }

    fn start(&mut self, op: DiskOp) -> DiskOpId {
        self.next += 1;
        let id = DiskOpId(self.next);
        self.disk.start(&mut self.io, DiskRequest { id, op, wants: &[SumKind::Crc] });
        id
    }

    /// Runs the ring once, and returns a finished disk operation, if any.
    fn turn(&mut self, limit: Duration) -> Option<DiskDone> {
        if let Some(done) = self.poll_done() {
            return Some(done);
        }
        if self.io.in_kernel() == 0 {
            // A search for holes runs on another thread, so the ring cannot wait for it.
            std::thread::sleep(Duration::from_millis(1));
        }
        self.reap(limit);
        self.poll_done()
    }

    /// Runs the ring once, and passes its completions to the disk.
    fn reap(&mut self, limit: Duration) {
        let mut done = Vec::new();
        let limit = if self.io.in_kernel() == 0 { Duration::ZERO } else { limit };
        self.io.turn(Some(limit), &mut done).unwrap();
        for completion in done {
            if let Hold::Buffer(buf) = completion.hold {
                self.io.buffers.release(buf);
            }
            let RingToken::Disk(id) = completion.token else { panic!("only disk operations here") };
            let result = self.inject.take().unwrap_or(completion.result);
            self.done.extend(self.disk.complete(&mut self.io, id, result));
        }
    }

    fn poll_done(&mut self) -> Option<DiskDone> {
        self.done.pop_front().or_else(|| self.disk.poll_done()).or_else(|| self.disk.hash_next(&mut self.io))
    }

    fn run(&mut self, op: DiskOp) -> Result<DiskResult, DiskErrorKind> {
        let id = self.start(op);
        for _ in 0..1000 {
            if let Some(done) = self.turn(Duration::from_secs(5)) {
                assert_eq!(done.id, id);
                self.crcs = done.sums.to_vec();
                return done.result;
            }
        }
        panic!("the operation does not complete");
    }

    fn buffer(&mut self, bytes: &[u8]) -> BufId {
        let buf = self.io.buffers.alloc(bytes.len());
        self.io.buffers.bytes_mut(buf).copy_from_slice(bytes);
        buf
    }

    fn write(&mut self, start: u64, bytes: &[u8], durable: bool) {
        let buf = self.buffer(bytes);
        let blocks = BlockRange::between(start, start + bytes.len() as u64 / 4096);
        assert_eq!(self.run(DiskOp::Write { blocks, buf, durable }), Ok(DiskResult::Done));
        self.io.buffers.release(buf);
    }

    fn read(&mut self, start: u64, end: u64) -> (Vec<u8>, Payload, bool, usize) {
        let blocks = BlockRange::between(start, end);
        match self.run(DiskOp::Read { blocks, digest: Digest::Hashes }).unwrap() {
            DiskResult::Read { payload, all_zero, hashes } => {
                let bytes = self.io.buffers.bytes(payload.buf)[..payload.len as usize].to_vec();
                for (block, hash) in bytes.chunks(4096).zip(&hashes) {
                    assert_eq!(hash[..], blake3::hash(block).as_bytes()[..16]);
                }
                self.io.buffers.release(payload.buf);
                (bytes, payload, all_zero, hashes.len())
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Creates and opens the files of a volume. Switches O_DIRECT off unless `direct` is set.
fn files(dir: &tempfile::TempDir, size: u64, direct: bool) -> VolumeFiles {
    let mut files = make(dir, size).files;
    if !direct {
        for file in [&mut files.data, &mut files.meta] {
            let flags = rustix::fs::fcntl_getfl(&file.fd).unwrap();
            rustix::fs::fcntl_setfl(&file.fd, flags - rustix::fs::OFlags::DIRECT).unwrap();
            file.direct = false;
        }
    }
    files
}

#[test]
fn the_wait_for_hashing_does_not_count_as_time_of_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 8 << 20, false));
    bench.start(DiskOp::Read { blocks: BlockRange::between(0, 1), digest: Digest::Hashes });
    let is_read = (0..1000).any(|_| {
        bench.reap(Duration::from_secs(5));
        bench.disk.last_unhashed().is_some()
    });
    assert!(is_read);
    let before = bench.meters.disk_reads.read();
    assert_eq!(before.count(), 1);
    assert!(bench.poll_done().unwrap().result.is_ok());
    assert_eq!(bench.meters.disk_reads.read(), before);
}

#[test]
fn operations_round_trip_with_and_without_o_direct() {
    for direct in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut bench = Bench::new(files(&dir, 8 << 20, direct));
        let big = pattern(3 << 20, 5);
        bench.write(1, &big, false);
        bench.write(1, &big[..4096], true);
        let (bytes, _, all_zero, hashes) = bench.read(0, 769);
        assert_eq!((&bytes[..4096], all_zero, hashes), (&[0; 4096][..], false, 769));
        assert_eq!(bytes[4096..], big);
        assert!(bench.read(1000, 1010).2, "never written: zeroes");
        assert_eq!(bench.run(DiskOp::Flush), Ok(DiskResult::Done));
        for durable in [false, true] {
            let blocks = BlockRange::between(2, 500);
            assert_eq!(bench.run(DiskOp::Zero { blocks, durable }), Ok(DiskResult::Done));
            assert!(bench.read(2, 500).2);
            assert_eq!(bench.read(500, 769).0, big[499 << 12..]);
        }
        let bytes = pattern(8192, 9);
        let op = DiskOp::MetaWrite { offset: 8192, bytes: bytes.clone() };
        assert_eq!(bench.run(op), Ok(DiskResult::Done));
        assert_eq!(std::fs::read(paths(&dir).meta).unwrap()[8192..16384], bytes);
        assert_eq!(bench.io.buffers.in_use(), 0, "every buffer came back");
    }
}

#[test]
fn edges_of_partial_writes_are_filled_from_disk() {
    for direct in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut bench = Bench::new(files(&dir, 1 << 20, direct));
        let old = pattern(16 << 12, 1);
        bench.write(4, &old, false);
        for count in 1..5_usize {
            for (head, tail) in [(0, 0), (0, 100), (7, 0), (7, 100), (4000, 90)] {
                let new = pattern(count << 12, 77);
                let mut given = vec![0xEE; count << 12];
                let inner = head..given.len() - tail;
                given[inner.clone()].copy_from_slice(&new[inner.clone()]);
                let buf = bench.buffer(&given);
                let blocks = BlockRange::between(6, 6 + count as u64);
                let h = u32::try_from(head).unwrap();
                let t = u32::try_from(tail).unwrap();
                let filled = bench.run(DiskOp::FillEdges { buf, blocks, head: h, tail: t }).unwrap();
                let mut want = old[2 << 12..(2 + count) << 12].to_vec();
                want[inner.clone()].copy_from_slice(&new[inner]);
                assert_eq!(bench.io.buffers.bytes(buf), want, "{count} blocks, edges {head} and {tail}");
                assert_eq!(filled, DiskResult::Done);
                bench.io.buffers.release(buf);
            }
        }
        assert_eq!(bench.io.buffers.in_use(), 0);
    }
}

#[test]
fn zeroes_are_written_where_holes_cannot_be_punched() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 8 << 20, true));
    let bytes = pattern(4 << 20, 3);
    bench.write(0, &bytes, false);
    bench.inject = Some(-libc::EOPNOTSUPP);
    // More than three chunks, the last one partial.
    let blocks = BlockRange::between(1, 900);
    assert_eq!(bench.run(DiskOp::Zero { blocks, durable: true }), Ok(DiskResult::Done));
    assert!(bench.read(1, 900).2);
    let blocks = BlockRange::between(0, 1024);
    assert_eq!(
        bench.run(DiskOp::Zero { blocks: BlockRange::between(1, 2), durable: false }),
        Ok(DiskResult::Done)
    );
    let allocated = std::os::unix::fs::MetadataExt::blocks(&std::fs::metadata(paths(&dir).data).unwrap());
    assert!(allocated * 512 >= blocks.count * 4096, "written, not punched: {allocated}");
    assert_eq!(bench.read(0, 1).0, bytes[..4096]);
    assert_eq!(bench.read(900, 1024).0, bytes[900 << 12..]);
    assert_eq!(bench.io.buffers.in_use(), 0);
}

#[test]
fn a_zero_buffer_needs_no_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 1 << 20, true));
    let dirty = bench.buffer(&pattern(8192, 1));
    bench.io.buffers.release(dirty);
    let done = bench.run(DiskOp::ZeroBuffer { len: 8192 }).unwrap();
    let DiskResult::Read { payload, all_zero, .. } = done else { panic!("{done:?}") };
    assert!(all_zero && bench.io.buffers.bytes(payload.buf) == [0; 8192]);
}

#[test]
fn a_data_file_that_is_truncated_in_use_is_an_error_and_not_zeroes() {
    for direct in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut bench = Bench::new(files(&dir, 1 << 20, direct));
        bench.write(0, &pattern(1 << 20, 3), false);
        std::fs::OpenOptions::new().write(true).open(paths(&dir).data).unwrap().set_len(10_000).unwrap();
        let blocks = BlockRange::between(0, 8);
        assert_eq!(bench.run(DiskOp::Read { blocks, digest: Digest::None }), Err(DiskErrorKind::Io));
        let data = vec![Stretch { count: 8, hole: false }];
        assert_eq!(
            bench.run(DiskOp::Extents { blocks, max: EXTENTS_MAX }),
            Ok(DiskResult::Extents(data)),
            "nor is it a hole"
        );
        let blocks = BlockRange::between(255, 256);
        let buf = bench.io.buffers.alloc(4096);
        for op in [DiskOp::Write { blocks, buf, durable: false }, DiskOp::Zero { blocks, durable: false }] {
            assert_eq!(bench.run(op), Err(DiskErrorKind::Io), "it would get its length back");
        }
        bench.io.buffers.release(buf);
        assert_eq!(std::fs::metadata(paths(&dir).data).unwrap().len(), 10_000);
        assert_eq!(bench.io.buffers.in_use(), 0);
    }
}

#[test]
fn a_failed_flush_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut files = files(&dir, 1 << 20, false);
    let (pipe, _other) = std::io::pipe().unwrap();
    files.data = OpenFile { fd: pipe.into(), path: "pipe".into(), direct: false, in_memory: false };
    let mut bench = Bench::new(files);
    assert_eq!(bench.run(DiskOp::Flush), Err(DiskErrorKind::Io));
}

/// Uses a pipe as the data file, so that a test can cause short transfers and I/O that hangs.
fn piped(dir: &tempfile::TempDir) -> (Bench, std::fs::File, std::fs::File) {
    let (read_end, write_end) = std::io::pipe().unwrap();
    let path = format!("/proc/self/fd/{}", write_end.as_raw_fd());
    let both = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut files = files(dir, 1 << 20, false);
    files.data = OpenFile { fd: OwnedFd::from(both), path: "pipe".into(), direct: false, in_memory: false };
    let ends = [OwnedFd::from(read_end), OwnedFd::from(write_end)].map(std::fs::File::from);
    let [read_end, write_end] = ends;
    (Bench::new(files), read_end, write_end)
}

#[test]
fn short_reads_are_continued() {
    let dir = tempfile::tempdir().unwrap();
    let (mut bench, _read_end, mut write_end) = piped(&dir);
    let bytes = pattern(8192, 6);
    let blocks = BlockRange::between(0, 2);
    let id = bench.start(DiskOp::Read { blocks, digest: Digest::None });
    for piece in bytes.chunks(3000) {
        assert!(bench.turn(Duration::from_millis(20)).is_none(), "not complete yet");
        write_end.write_all(piece).unwrap();
    }
    let done = (0..10).find_map(|_| bench.turn(Duration::from_secs(1))).unwrap();
    let Ok(DiskResult::Read { payload, .. }) = done.result else { panic!("{done:?}") };
    assert_eq!((done.id, bench.io.buffers.bytes(payload.buf)), (id, &bytes[..]));
}

#[test]
fn a_hung_write_keeps_its_buffer_although_the_core_released_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut bench, mut read_end, _write_end) = piped(&dir);
    let bytes = pattern(128 << 10, 6);
    let buf = bench.buffer(&bytes);
    let blocks = BlockRange::between(0, 32);
    bench.start(DiskOp::Write { blocks, buf, durable: false });
    bench.io.buffers.release(buf);
    // The pipe holds only 64 KiB, so the rest of the write hangs.
    assert!(bench.turn(Duration::from_millis(50)).is_none());
    let other = bench.buffer(&vec![0xFF; 128 << 10]);
    assert_ne!(other, buf);
    let mut taken = vec![0; 128 << 10];
    let reader = std::thread::spawn(move || {
        read_end.read_exact(&mut taken).unwrap();
        taken
    });
    let done = (0..100).find_map(|_| bench.turn(Duration::from_secs(1))).unwrap();
    assert_eq!(done.result, Ok(DiskResult::Done));
    assert_eq!(reader.join().unwrap(), bytes, "what was written is what was given");
    assert_eq!(bench.io.buffers.in_use(), 1);
}

#[test]
fn o_direct_is_given_up_when_a_request_is_refused_for_it() {
    // /tmp is often a tmpfs, which may not support O_DIRECT.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let files = files(&dir, 1 << 20, true);
    if !files.is_direct() {
        let name = "o_direct_is_given_up_when_a_request_is_refused_for_it";
        return report::skipped(name, "no O_DIRECT in the temporary directory");
    }
    let fd = files.data.fd.try_clone().unwrap();
    let mut bench = Bench::new(files);
    bench.inject = Some(-libc::EINVAL);
    bench.write(3, &pattern(4096, 2), true);
    assert!(!rustix::fs::fcntl_getfl(&fd).unwrap().contains(rustix::fs::OFlags::DIRECT));
    assert_eq!(bench.read(3, 4).0, pattern(4096, 2));
    // Once O_DIRECT is off, EINVAL is an I/O error.
    let buf = bench.buffer(&pattern(4096, 2));
    bench.inject = Some(-libc::EINVAL);
    let blocks = BlockRange::between(0, 1);
    assert_eq!(bench.run(DiskOp::Write { blocks, buf, durable: false }), Err(DiskErrorKind::Io));
}

#[test]
fn a_full_disk_is_told_from_a_broken_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 1 << 20, true));
    let errors = [
        (libc::ENOSPC, DiskErrorKind::NoSpace),
        (libc::EFBIG, DiskErrorKind::NoSpace),
        (libc::EIO, DiskErrorKind::Io),
    ];
    for (error, kind) in errors {
        let buf = bench.buffer(&pattern(4096, 2));
        bench.inject = Some(-error);
        let blocks = BlockRange::between(0, 1);
        assert_eq!(bench.run(DiskOp::Write { blocks, buf, durable: false }), Err(kind));
        bench.io.buffers.release(buf);
        assert_eq!(bench.io.buffers.in_use(), 0);
    }
}

/// Depends on the file system of the temporary directory, which must report holes with a granularity of 4 KiB.
#[test]
fn holes_are_found_between_what_was_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 8 << 20, true));
    let all = BlockRange::between(0, 2048);
    let stretch = |count, hole| Stretch { count, hole };
    let found = |found| Ok(DiskResult::Extents(found));
    assert_eq!(
        bench.run(DiskOp::Extents { blocks: all, max: EXTENTS_MAX }),
        found(vec![stretch(2048, true)])
    );
    bench.write(16, &pattern(64 << 10, 1), false);
    bench.write(1024, &pattern(64 << 10, 2), false);
    let holes = vec![
        stretch(16, true),
        stretch(16, false),
        stretch(992, true),
        stretch(16, false),
        stretch(1008, true),
    ];
    assert_eq!(bench.run(DiskOp::Extents { blocks: all, max: EXTENTS_MAX }), found(holes));
    let part = BlockRange::between(20, 40);
    assert_eq!(
        bench.run(DiskOp::Extents { blocks: part, max: EXTENTS_MAX }),
        found(vec![stretch(12, false), stretch(8, true)])
    );
    assert_eq!(bench.run(DiskOp::Zero { blocks: part, durable: false }), Ok(DiskResult::Done));
    let whole = BlockRange::between(0, 1024);
    let left = vec![stretch(16, true), stretch(4, false), stretch(1004, true)];
    assert_eq!(bench.run(DiskOp::Extents { blocks: whole, max: EXTENTS_MAX }), found(left));
    let few = DiskOp::Extents { blocks: whole, max: 2 };
    assert_eq!(bench.run(few), found(vec![stretch(16, true), stretch(4, false)]));
}

#[test]
fn a_search_for_holes_ends_after_a_bounded_number() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 8 << 20, true));
    for n in 0..200 {
        bench.write(n * 8 + 4, &pattern(4096, 3), false);
    }
    let all = BlockRange::between(0, 2048);
    let Ok(DiskResult::Extents(found)) = bench.run(DiskOp::Extents { blocks: all, max: EXTENTS_MAX }) else {
        panic!("extents")
    };
    assert_eq!(found.len(), EXTENTS_MAX);
    assert!(found.iter().enumerate().all(|(n, s)| s.hole == (n % 2 == 0)));
    assert!(found.iter().skip(1).step_by(2).all(|s| s.count == 1));
}

#[test]
fn completions_carry_the_crcs_of_the_blocks_as_the_disk_has_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 8 << 20, true));
    let bytes: Vec<u8> = (1..=3).flat_map(|fill| [fill; 4096]).collect();
    let crcs: Vec<u32> = bytes.chunks(4096).map(crc32fast::hash).collect();
    bench.write(0, &bytes, false);
    assert_eq!(bench.crcs, crcs);
    bench.read(1, 3);
    assert_eq!(bench.crcs, crcs[1..]);
    for (count, head, tail) in (1..=3).flat_map(|count| [(count, 9, 0), (count, 0, 9), (count, 9, 9)]) {
        let buf = bench.buffer(&vec![7; count * 4096]);
        let blocks = BlockRange::between(0, count as u64);
        bench.run(DiskOp::FillEdges { buf, blocks, head, tail }).unwrap();
        let edges = [(head > 0).then_some(crcs[0]), (tail > 0).then_some(crcs[count - 1])];
        assert_eq!(bench.crcs, edges.into_iter().flatten().collect::<Vec<_>>(), "{count} {head} {tail}");
        bench.io.buffers.release(buf);
    }
}

#[test]
fn a_file_of_sums_is_made_extended_written_read_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut bench = Bench::new(files(&dir, 8 << 20, true));
    let mut run = |op| bench.run(DiskOp::Sums { part: Part::Store, op });
    let before = std::fs::read_dir(dir.path()).unwrap().count();
    let fill = blkrepl_core::meta::SumsFill::new(VolumeId(1), 5, 0);
    let start = 64 << 10;
    assert_eq!(run(SumsOp::Create { len: 1 << 60, head: vec![], fill }), Err(DiskErrorKind::NoSpace));
    run(SumsOp::Create { len: start + 4096, head: vec![1; 4096], fill }).unwrap();
    run(SumsOp::Extend { from: start + 4096, len: start + 12_288, fill }).unwrap();
    run(SumsOp::Write { offset: start + 8192, bytes: vec![2; 4096], durable: false }).unwrap();
    run(SumsOp::Flush).unwrap();
    let expected = [fill.bytes(start, start + 8192), vec![2; 4096]].concat();
    assert_eq!(run(SumsOp::Read { offset: 0, len: 4096 }), Ok(DiskResult::Bytes(vec![1; 4096])));
    assert_eq!(run(SumsOp::Read { offset: start, len: 12_288 }), Ok(DiskResult::Bytes(expected)));
    run(SumsOp::Remove).unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), before);
}
