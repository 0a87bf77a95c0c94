//! Tests of a volume's event loop: the time that it gives the core, its stop, and the status and replies of its handle.

use std::sync::mpsc;

use blkrepl_core::replica::CommandError;
use blkrepl_core::wire::{Established, PROTOCOL_VERSION_MAX};
use blkrepl_storage::Expected;

use super::*;

/// [R27]: the `now` that the core gets with an input is never earlier than the arrival of that input.
#[test]
fn r27_now_is_read_after_the_completion_was_reaped() {
    let rig = Rig::new(1 << 20);
    let mut client = rig.client();
    client.write(0, &[1; 4096]);
    for n in 0..20 {
        // Let the reactor wait in the kernel. A `now` that it read before this wait would be earlier than
        // `sent`.
        std::thread::sleep(Duration::from_millis(5));
        let sent = boot_time();
        client.write(n * 4096, &[2; 4096]);
        let answered = boot_time();
        for what in ["request", "disk"] {
            let now = *rig.shared.times(what).last().unwrap();
            assert!(sent <= now && now <= answered, "{what}: {sent:?} <= {now:?} <= {answered:?}");
        }
    }
    let times = rig.shared.times("");
    assert!(times.is_sorted(), "time never runs backwards");
}

/// [R27]: a disk completion comes with a `now` that was read after the I/O. So the core notices a lease that expired
/// while the I/O was in flight.
#[test]
fn r27_each_completion_comes_with_a_time_of_its_own() {
    let rig = Rig::new(64 << 20);
    let mut client = rig.client();
    client.send(WRITE, 1, 0, 32 << 20, &pattern(32 << 20, 1));
    assert_eq!(client.reply(), (1, 0));
    let request = rig.shared.times("request")[0];
    let disk = rig.shared.times("disk")[0];
    assert!(disk.since(request) > Duration::from_micros(500), "a write of 32 MiB takes time");
}

#[test]
fn the_tick_comes_when_it_is_due() {
    let rig = Rig::new(1 << 20);
    let due = boot_time().after(Duration::from_millis(80));
    rig.volume.lease(Lease { until: due });
    eventually("tick", || rig.shared.count("tick") == 1);
    let late = rig.shared.times("tick")[0].since(due);
    assert!(rig.shared.times("tick")[0] >= due, "not early");
    assert!(late < Duration::from_secs(2), "{late:?}");
}

#[test]
fn a_stop_flushes_answers_and_unlocks() {
    let rig = Rig::new(1 << 20);
    let mut client = rig.client();
    client.write(0, &pattern(5000, 1));
    assert!(!rig.volume.is_stopped());
    assert!(!rig.volume.wait_stopped(Duration::from_millis(1)));
    rig.stop();
    assert!(client.is_closed());
    let expected = Expected {
        cluster: None,
        volume: VolumeId(2),
        node: NodeId(1),
        geometry: geometry(1 << 20),
        other_slots: vec![],
    };
    blkrepl_storage::open(&paths(&rig.dir), &expected, Duration::from_secs(1)).expect("the locks are free");
    // After the stop, commands are refused and new connections are closed, so that no caller waits forever.
    let (tx, rx) = mpsc::channel();
    rig.volume.begin_demote(move |result| tx.send(result).unwrap());
    assert!(rx.recv().unwrap().unwrap_err().to_string().contains("stopped"));
    assert!(rig.client().is_closed());
}

#[test]
fn operators_commands_are_answered() {
    let rig = Rig::new(1 << 20);
    let (tx, rx) = mpsc::channel();
    let other = tx.clone();
    rig.volume.begin_move(NodeId(3), move |result| tx.send(result).unwrap());
    assert_eq!(rx.recv().unwrap(), Err(CommandError::SuccessorNotInSync(NodeId(3))));
    rig.volume.begin_demote(move |result| other.send(result).unwrap());
    assert_eq!(rx.recv().unwrap(), Ok(()));
    let (tx, rx) = mpsc::channel();
    rig.volume.begin_removal(NodeId(3), move |result| tx.send(result).unwrap());
    assert_eq!(rx.recv().unwrap(), Err(CommandError::RemovesPrimary(NodeId(3))));
    let (tx, rx) = mpsc::channel();
    let other = tx.clone();
    rig.volume.begin_force(true, move |result| tx.send(result).unwrap());
    assert_eq!(rx.recv().unwrap().unwrap().epoch, Epoch(1));
    rig.volume.begin_force(false, move |result| other.send(result).unwrap());
    assert_eq!(rx.recv().unwrap().unwrap_err(), CommandError::Inconsistent);
    rig.volume.end_force();
    eventually("the end of the force is told", || rig.shared.count("end of force") == 1);
}

#[test]
fn the_status_is_published_at_once_where_it_matters_and_seldom_where_not() {
    let rig = Rig::new(4 << 20);
    assert_eq!(rig.volume.status().writes_acked, 0);
    let mut client = rig.client();
    let start = Instant::now();
    for n in 0..500 {
        client.write(n * 4096, &[1; 4096]);
    }
    let took = start.elapsed();
    eventually("the last count is published", || rig.volume.status().writes_acked == 500);
    let published = rig.hooks.statuses.lock().unwrap().len();
    let most = took.as_millis() as usize / 50 + 4;
    assert!(published <= most, "{published} in {took:?}");
    assert!(!rig.volume.status().serving);
    rig.volume.lease(Lease { until: Nanos(2) });
    eventually("ticked", || rig.shared.count("tick") == 1);
    eventually("serving", || rig.volume.status().serving);
}

#[test]
fn a_volume_at_rest_takes_its_lease_with_the_next_request_and_is_not_said_to_serve_without_one() {
    let rig = Rig::new(1 << 20);
    let mut client = rig.client();
    rig.volume.lease(Lease { until: Nanos(2) });
    eventually("serving", || rig.volume.status().serving);
    rig.shared.is_idle.store(true, Ordering::SeqCst);
    client.read(0, 1);
    eventually("the lease is over", || !rig.volume.status().serving);
    let until = boot_time().after(Duration::from_secs(3600));
    (0..100).for_each(|n| rig.volume.lease(Lease { until: Nanos(until.0 - 99 + n) }));
    assert!(rig.volume.status().serving);
    client.read(0, 1);
    let log = rig.shared.log();
    let at = |of: &str| log.iter().rposition(|line| line.starts_with(of)).unwrap();
    assert!(at(&format!("lease {}", until.0)) < at("request"), "{log:?}");
    assert!(rig.shared.count("lease") < 50, "leases wake it: {log:?}");
}

#[test]
fn a_broken_invariant_stops_this_volume_and_says_so() {
    use std::net::{TcpListener, TcpStream};
    let rig = Rig::new(1 << 20);
    let mut client = rig.client();
    client.write(0, &[1; 1]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let incarnation = Incarnation { boot: 1, nonce: 1 };
    rig.volume.peer_connected(
        Established { version: PROTOCOL_VERSION_MAX, node: NodeId(2), incarnation },
        listener.accept().unwrap().0,
    );
    let mut bytes = Vec::new();
    blkrepl_core::wire::encode(&PeerMsg::Failed { reign: Reign(1), reason: "panic".into() }, &mut bytes);
    peer.write_all(&bytes).unwrap();
    assert!(rig.volume.wait_stopped(Duration::from_secs(10)));
    assert!(client.is_closed(), "clients go elsewhere");
    let status = rig.volume.status();
    assert!(!status.serving);
    assert_eq!(status.state, ReplicaState::Failed);
    let Health::Unhealthy(reason) = &status.health else { panic!("unhealthy") };
    assert!(reason.contains("asked to"), "{reason}");
    assert_eq!(rig.hooks.statuses.lock().unwrap().last(), Some(&status));
}

#[test]
fn without_registered_buffers_everything_works_as_well() {
    let mut options = ReactorOptions::new("test");
    options.registered_bytes = 0;
    options.ring_entries = 4;
    let rig = Rig::with(4 << 20, options);
    let mut client = rig.client();
    let bytes = pattern(300_001, 4);
    client.write(1234, &bytes);
    assert_eq!(client.read(1234, 300_001), bytes);
    rig.stop();
}
