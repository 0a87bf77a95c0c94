//! Tests of the counters and latency histograms of a running volume.

use super::*;

#[test]
fn requests_are_counted_with_their_bytes_and_their_disk_operations() {
    let rig = Rig::new(1 << 20);
    let mut client = rig.client();
    let meters = rig.volume.meters();
    let before = boot_time();
    client.write(0, &[1; 8192]);
    client.write(8192, &[2; 4096]);
    client.read(0, 4096);
    let took = boot_time().since(before);
    let writes = meters.writes.read();
    let disk_writes = meters.disk_writes.read();
    assert_eq!([writes.count(), disk_writes.count(), meters.written_bytes.get()], [2, 2, 12288]);
    assert_eq!(
        [meters.reads.read().count(), meters.read_bytes.get(), meters.flushes.read().count()],
        [1, 4096, 0]
    );
    assert!(0 < disk_writes.sum_ns && disk_writes.sum_ns <= writes.sum_ns);
    assert!(Duration::from_nanos(writes.sum_ns) <= took);
}

#[test]
fn held_requests_show_until_they_are_answered() {
    let rig = Rig::new(1 << 20);
    let mut client = rig.client();
    let meters = rig.volume.meters();
    rig.hold();
    let before = boot_time();
    (0..3).for_each(|n| client.send(WRITE, n, n * 4096, 4096, &[1; 4096]));
    eventually("three are held", || meters.held_requests.get() == 3 && meters.held_since.get() >= before.0);
    rig.let_go();
    eventually("none is held", || meters.held_requests.get() == 0 && meters.held_since.get() == 0);
    assert_eq!(meters.writes.read().count(), 3);
}
