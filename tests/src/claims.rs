//! What tests that run side by side must not share: ports, loopback addresses, numbers of loop devices, processors.
//!
//! A claim is a unix socket in the abstract name space. It holds across processes and users, and ends with its process,
//! however that ends.

use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

/// Below those that `blkrepl dev` takes and those of outgoing connections, so that a node that is started again finds
/// its port free.
const PORTS: Range<u32> = 11_000..20_000;

/// Something that is ours until this is dropped.
#[derive(Debug)]
pub struct Claim {
    _socket: UnixListener,
}

impl Claim {
    /// `None` if another test has it.
    #[must_use]
    pub fn take(what: &str) -> Option<Self> {
        let name = SocketAddr::from_abstract_name(format!("blkrepl-tests/{what}")).ok()?;
        UnixListener::bind_addr(&name).ok().map(|socket| Self { _socket: socket })
    }
}

/// A number of a kind that is ours until this process ends.
///
/// # Errors
/// If all are taken, or none is usable.
pub fn number(kind: &str, range: Range<u32>, is_usable: impl Fn(u32) -> bool) -> Result<u32> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Each process begins elsewhere: what a test has just given up may still have a late visitor.
    let start = std::process::id().wrapping_mul(389);
    let next = |_| {
        range.start + start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % (range.end - range.start)
    };
    let take = |number: u32| {
        let claim = Claim::take(&format!("{kind}/{number}"))?;
        is_usable(number).then_some((number, claim))
    };
    let (number, claim) =
        range.clone().map(next).find_map(take).with_context(|| format!("no {kind} of {range:?} is free"))?;
    std::mem::forget(claim);
    Ok(number)
}

/// Ports of 127.0.0.1 that no process listens on, and that no other test gets.
///
/// # Errors
/// If there are not so many.
pub fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let is_free = |port| u16::try_from(port).is_ok_and(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
    let mut ports = [0; N];
    for port in &mut ports {
        *port = number("port", PORTS, is_free)?.try_into()?;
    }
    Ok(ports)
}

/// The first three numbers of loopback addresses that no other test gets, such as `127.41.7`.
///
/// # Errors
/// If all are taken.
pub fn loopback_network() -> Result<String> {
    Ok(format!("127.41.{}", number("network", 0..256, |_| true)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_lie_below_those_of_outgoing_connections_and_are_not_given_twice() {
        let a = free_ports::<8>().unwrap();
        let b = free_ports::<8>().unwrap();
        assert!(a.iter().all(|port| !b.contains(port) && Claim::take(&format!("port/{port}")).is_none()));
        let outgoing = (0..8).map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let lowest = outgoing.map(|l| l.local_addr().unwrap().port()).min().unwrap();
        assert!(a.iter().chain(&b).all(|port| *port < lowest), "{a:?} {b:?} {lowest}");
    }
}
