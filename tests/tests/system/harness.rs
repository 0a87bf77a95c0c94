//! The parts of the harness that need root: hosts in namespaces, and block devices that fail.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::disk::{self, Device, Sickness};
use blkrepl_tests::netns::{self, Bridge};
use blkrepl_tests::report::skipped;

/// Says "hello" from one host to another over a new connection.
fn talk(bridge: &Bridge, from: u8, to: u8) -> Result<()> {
    let listener = bridge.host(to).within(|| Ok(TcpListener::bind((Bridge::addr(to), 7000))?))?;
    listener.set_nonblocking(true)?;
    let at = SocketAddr::new(Bridge::addr(to), 7000);
    let limit = Duration::from_millis(400);
    let mut client = bridge.host(from).within(|| Ok(TcpStream::connect_timeout(&at, limit)?))?;
    let (mut server, _) = listener.accept()?;
    client.write_all(b"hello")?;
    server.set_nonblocking(false)?;
    server.set_read_timeout(Some(limit))?;
    let mut got = [0; 5];
    server.read_exact(&mut got)?;
    Ok(())
}

#[test]
fn links_between_hosts_are_cut_and_healed() {
    if let Some(reason) = netns::unavailable() {
        skipped("netns", &reason);
        return;
    }
    let outside = fs::read_link("/proc/thread-self/ns/net").unwrap();
    // The thread that makes the bridge moves; this one stays where it is.
    let tried = std::thread::spawn(|| {
        let bridge = Bridge::new(3).unwrap();
        talk(&bridge, 1, 2).unwrap();
        bridge.cut(2).unwrap();
        talk(&bridge, 1, 2).unwrap_err();
        talk(&bridge, 1, 3).unwrap();
        bridge.heal().unwrap();
        talk(&bridge, 1, 2).unwrap();
        bridge.cut_pair(1, 2).unwrap();
        talk(&bridge, 1, 2).unwrap_err();
        talk(&bridge, 1, 3).unwrap();
        talk(&bridge, 3, 2).unwrap();
        bridge.heal().unwrap();
        bridge.cut_one_way(2, 1).unwrap();
        talk(&bridge, 1, 2).unwrap_err();
        talk(&bridge, 3, 2).unwrap();
        bridge.heal().unwrap();
        talk(&bridge, 2, 1).unwrap();
    });
    tried.join().unwrap();
    assert_eq!(fs::read_link("/proc/thread-self/ns/net").unwrap(), outside);
}

#[test]
fn a_block_device_fails_as_its_disk_is_told() {
    if let Some(reason) = disk::unavailable() {
        skipped("disk::device", &reason);
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let device = Device::new(dir.path(), "d", 1 << 20, 1).unwrap();
    let file = fs::File::options().read(true).write(true).open(device.path()).unwrap();
    file.write_all_at(&[5; 8192], 0).unwrap();
    file.sync_all().unwrap();
    assert!(device.disk().counts().flushes > 0, "a flush of the device reaches its disk");
    device.disk().set(Sickness { flushes: true, ..Default::default() });
    file.write_all_at(&[6; 4096], 0).unwrap();
    assert!(file.sync_all().is_err());
    device.disk().set(Sickness::default());
    drop(file);
}
