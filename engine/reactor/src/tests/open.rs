//! Tests of what `blkrepl-storage` relies on in the reactor: the file lock lasts as long as I/O is in flight, and
//! metadata writes are counted.

use std::os::unix::fs::FileExt;

use blkrepl_storage::fixture::{expected, made, reopen};
use blkrepl_storage::{NodeKnowledge, open_knowing};

use super::*;
use crate::disk::MetaWrites;

/// [R7]: an flock belongs to the open file description. The kernel keeps that description until its last I/O request
/// has completed, even if the process has closed its descriptors.
#[test]
fn r7_the_lock_is_held_while_a_request_is_in_the_kernel() {
    use crate::ring::{Io, RingToken, Span};
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("fifo");
    rustix::fs::mknodat(rustix::fs::CWD, &path, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0)
        .unwrap();
    let open = || std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
    let try_lock =
        |file: &std::fs::File| rustix::fs::flock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    let file = open();
    let second = open();
    try_lock(&file).unwrap();
    let mut io = Io::new(8, 0).unwrap();
    let buf = io.buffers.alloc(4096);
    let fd = std::rc::Rc::new(OwnedFd::from(file));
    io.read(&fd, Span { buf, start: 0, len: 4096 }, 0, RingToken::Wake);
    drop(fd);
    let mut done = Vec::new();
    io.turn(Some(Duration::from_millis(20)), &mut done).unwrap();
    assert!(try_lock(&second).is_err(), "the request is in the kernel");
    (&second).write_all(b"x").unwrap();
    io.turn(Some(Duration::from_secs(5)), &mut done).unwrap();
    assert_eq!(done.len(), 1);
    // The kernel drops its own reference right after the completion.
    eventually("the lock is free", || try_lock(&second).is_ok());
}

/// [R15]: data and metadata that were rolled back together look consistent. Only the count of metadata writes that is
/// kept outside the replica reveals the rollback. That count is never ahead of the disk, so it raises no false alarm.
#[test]
fn r15_a_replica_that_was_set_back_to_an_earlier_state_is_compared_whole() {
    let dir = made();
    let meta = paths(&dir).meta;
    let earlier = dir.path().join("earlier");
    let mut opened = reopen(&dir).unwrap();
    let boot = opened.image.superblock.current.boot;
    let newest = opened.files.writes();
    let mut counted = MetaWrites::new(opened.image.layout(), opened.files.writes());
    let file = std::fs::OpenOptions::new().write(true).open(&meta).unwrap();
    let mut write = |(offset, bytes): (u64, Vec<u8>)| {
        file.write_all_at(&bytes, offset).unwrap();
        counted.count(offset, bytes.len());
    };
    let reopen = |writes, boot| {
        let known = NodeKnowledge {
            written: vec![Written { writes, boot, epoch: Epoch(u64::MAX) }],
            ..NodeKnowledge::default()
        };
        open_knowing(&paths(&dir), &expected(), &known, Duration::ZERO).unwrap()
    };
    for round in 0..6 {
        std::fs::copy(&meta, &earlier).unwrap();
        let before = newest.load(Ordering::Relaxed);
        let [first, second] = opened.image.superblock.advance();
        let intents = opened.image.intent.encode_group(0);
        let writes = if round % 2 == 0 { [first, second, intents] } else { [first, intents, second] };
        writes.into_iter().for_each(&mut write);
        drop(opened);
        let now = newest.load(Ordering::Relaxed);
        assert_eq!(now, before + 2);
        opened = reopen(now, boot);
        assert!(!opened.reverted, "as it was left");
        assert_eq!(opened.image.writes(), now);
    }
    drop(opened);
    std::fs::copy(&earlier, &meta).unwrap();
    let now = newest.load(Ordering::Relaxed);
    let opened = reopen(now, boot);
    assert!(opened.reverted && !opened.identity_changed);
    let superblock = &opened.image.superblock;
    assert_eq!((superblock.base, superblock.member, superblock.clean), (BaseContent::Unknown, None, None));
    assert!(
        opened.image.notes.iter().any(|note| note.contains("v.meta was set back")),
        "{:?}",
        opened.image.notes
    );
    drop(opened);
    assert!(!reopen(now, boot - 1).reverted, "a later run made it anew");
}
