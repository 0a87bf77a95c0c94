//! Tests of several volumes in one reactor: where they run, and that none holds up another.

use std::collections::HashSet;
use std::num::NonZero;

use rustix::fs::{FileType, Mode};

use super::*;

/// Options for volumes that share `reactors`. Each test has its own `kind`, so that it shares nothing with other tests.
pub(super) fn sharing(reactors: usize, kind: u32) -> ReactorOptions {
    ReactorOptions {
        reactors_max: NonZero::new(reactors),
        ring_entries: 64 + kind,
        ..ReactorOptions::new("test")
    }
}

fn threads(rigs: &[Rig]) -> HashSet<ThreadId> {
    rigs.iter().map(|rig| *rig.shared.thread.get().unwrap()).collect()
}

#[test]
fn volumes_are_spread_over_the_reactors_and_keep_their_data_apart() {
    let rigs: Vec<Rig> = (0..9).map(|_| Rig::with(1 << 20, sharing(3, 1))).collect();
    assert_eq!((threads(&rigs[..3]).len(), threads(&rigs).len()), (3, 3));
    let mut clients: Vec<_> = rigs.iter().map(Rig::client).collect();
    for (seed, client) in (0..).zip(&mut clients) {
        client.send(WRITE, 1, 100, 70_000, &pattern(70_000, seed));
    }
    for (seed, client) in (0..).zip(&mut clients) {
        assert_eq!(client.reply(), (1, 0));
        assert_eq!(client.read(100, 70_000), pattern(70_000, seed));
    }
    rigs.iter().for_each(Rig::stop);
}

#[test]
fn a_volume_on_another_file_system_has_another_reactor() {
    let in_memory = |files: &mut VolumeFiles| {
        files.data.fd = rustix::fs::memfd_create("data", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    };
    let rigs = [
        Rig::with(1 << 20, sharing(1, 2)),
        Rig::with(1 << 20, sharing(1, 2)),
        Rig::changed(1 << 20, sharing(1, 2), in_memory),
    ];
    assert_eq!((threads(&rigs[..2]).len(), threads(&rigs).len()), (1, 2));
}

#[test]
fn an_idle_volume_gets_no_turn_while_its_neighbour_works() {
    let [idle, busy] = [(); 2].map(|()| Rig::with(1 << 20, sharing(1, 3)));
    idle.shared.is_idle.store(true, Ordering::SeqCst);
    let mut own = idle.client();
    let mut other = busy.client();
    own.read(0, 1);
    let before = idle.shared.turns.load(Ordering::SeqCst);
    for n in 0..200 {
        other.write(n * 4096, &[1; 4096]);
    }
    // Its last reply and its last timers may still have been under way.
    let turns = idle.shared.turns.load(Ordering::SeqCst) - before;
    assert!(turns < 10, "{turns}");
}

#[test]
fn an_idle_volume_gets_the_tick_for_its_ping() {
    let rig = Rig::with(1 << 20, sharing(1, 33));
    rig.shared.is_idle.store(true, Ordering::SeqCst);
    rig.volume.lease(Lease { until: boot_time().after(Duration::from_millis(30)) });
    // A lease alone does not wake an idle volume.
    rig.volume.end_force();
    eventually("the tick", || rig.shared.count("tick") == 1);
}

#[test]
fn a_volume_that_hangs_or_stops_does_not_hold_up_its_neighbour() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("fifo");
    rustix::fs::mknodat(rustix::fs::CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let mut fifo = std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
    let hangs = |files: &mut VolumeFiles| files.data.fd = fifo.try_clone().unwrap().into();
    let rigs = [Rig::changed(1 << 20, sharing(1, 4), hangs), Rig::with(1 << 20, sharing(1, 4))];
    assert_eq!(threads(&rigs).len(), 1);
    let [hung, sound] = &rigs;
    let mut waiting = hung.client();
    let mut served = sound.client();
    waiting.send(READ, 1, 0, 4096, &[]);
    eventually("the read has begun", || hung.shared.count("request") == 1);
    served.write(0, &pattern(4096, 1));
    hung.volume.stop();
    assert!(waiting.is_closed());
    assert_eq!(served.read(0, 4096), pattern(4096, 1));
    // The next volume may not get the memory into which the kernel still reads.
    let next = Rig::with(1 << 20, sharing(1, 4));
    let mut late = next.client();
    next.hold();
    late.send(WRITE, 1, 0, 4096, &pattern(4096, 2));
    eventually("the write has arrived", || next.shared.count("request") == 1);
    fifo.write_all(&[9; 4096]).unwrap();
    assert!(hung.volume.wait_stopped(Duration::from_secs(10)));
    next.let_go();
    assert_eq!((late.reply(), late.read(0, 4096)), ((1, 0), pattern(4096, 2)));
}

#[test]
fn a_broken_invariant_leaves_the_neighbour_running() {
    let [broken, sound] = [(); 2].map(|()| Rig::with(1 << 20, sharing(1, 5)));
    let mut client = sound.client();
    client.write(0, &pattern(4096, 1));
    broken.volume.begin_demote(|_| panic!("asked to"));
    assert!(broken.volume.wait_stopped(Duration::from_secs(10)));
    assert_eq!(broken.volume.status().state, ReplicaState::Failed);
    assert_eq!(client.read(0, 4096), pattern(4096, 1));
}

#[test]
fn a_reactor_ends_with_its_last_volume_and_a_later_volume_starts_another() {
    let first = Rig::with(1 << 20, sharing(1, 6));
    first.stop();
    eventually("another thread", || {
        let next = Rig::with(1 << 20, sharing(1, 6));
        next.client().write(0, &[1; 4096]);
        next.stop();
        std::thread::sleep(Duration::from_millis(10));
        next.shared.thread != first.shared.thread
    });
}
