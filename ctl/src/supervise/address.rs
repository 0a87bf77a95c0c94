//! The addresses of a service: added with `ip`, and announced so that neighbours forget the old node at once.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_engine::control::service::ServiceSpec;
use serde::Deserialize;

use super::job::{Job, Limit, ask};
use super::kernel::send_frame;

/// Pauses before the announcements: one may be lost, and Linux keeps a fresh neighbour for a second.
const ANNOUNCE_AFTER_MS: [u64; 4] = [0, 200, 1000, 2000];

type Mac = [u8; 6];

/// What `ip -json` says of an interface or a route.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Shown {
    dev: String,
    ifindex: i32,
    ifname: String,
    link_type: String,
    address: String,
}

fn show(args: &[&str]) -> Result<Vec<Shown>> {
    serde_json::from_str(&ask("ip", &[&["-json"], args].concat())?)
        .context("cannot read what `ip -json` says")
}

/// The interface that has an address.
fn holder(ip: IpAddr) -> Result<Option<String>> {
    let shown = show(&["address", "show", "to", &ip.to_string()])?;
    Ok(shown.into_iter().map(|interface| interface.ifname).find(|name| !name.is_empty()))
}

pub(super) fn check_free(spec: &ServiceSpec) -> Result<()> {
    for address in &spec.addresses {
        ensure!(
            holder(address.ip)?.is_none(),
            "this node has {address} already; a service needs an address of its own"
        );
    }
    Ok(())
}

pub(super) fn add(job: &Arc<Job>, limit: Limit) -> Result<()> {
    for address in &job.spec().addresses {
        let (ip, text) = (address.ip, address.to_string());
        let routed = || Some(show(&["route", "get", &ip.to_string()]).ok()?.pop()?.dev);
        let name = job.spec().interface.clone().or_else(routed);
        let name = name.with_context(|| format!("no route leads to {address}; name an `interface`"))?;
        // Usable at once, and never the source of the node's own connections, by which the cluster knows this host.
        let flags: &[&str] = if ip.is_ipv6() { &["nodad", "preferred_lft", "0"] } else { &[] };
        // Else the first address of a subnet takes those of other services with it.
        let _read_only = std::fs::write(format!("/proc/sys/net/ipv4/conf/{name}/promote_secondaries"), "1");
        job.tool(limit, &[&["ip", "address", "add", &text, "dev", &name], flags].concat())?;
        let link = show(&["link", "show", "dev", &name])?.pop().filter(|link| link.link_type == "ether");
        if let Some((index, mac)) = link.and_then(|link| Some((link.ifindex, parse_mac(&link.address)?))) {
            let job = Arc::clone(job);
            std::thread::Builder::new().spawn(move || announce(&job, index, mac, ip))?;
        }
    }
    Ok(())
}

pub(super) fn check(spec: &ServiceSpec) -> Result<()> {
    for address in &spec.addresses {
        ensure!(holder(address.ip)?.is_some(), "address {address} was removed");
    }
    Ok(())
}

pub(super) fn remove(spec: &ServiceSpec) -> Result<()> {
    for address in spec.addresses.iter().rev() {
        if let Some(name) = holder(address.ip)? {
            ask("ip", &["address", "delete", &address.to_string(), "dev", &name])?;
        }
    }
    Ok(())
}

fn parse_mac(text: &str) -> Option<Mac> {
    text.split(':').map(|byte| u8::from_str_radix(byte, 16).ok()).collect::<Option<Vec<_>>>()?.try_into().ok()
}

fn announce(job: &Job, interface: i32, mac: Mac, ip: IpAddr) {
    for pause in ANNOUNCE_AFTER_MS {
        std::thread::sleep(Duration::from_millis(pause));
        if job.is_ending() {
            return;
        }
        let sent = match ip {
            IpAddr::V4(ip) => send_frame(interface, [0xff; 6], 0x0806, &arp_announcement(mac, ip)),
            IpAddr::V6(ip) => {
                send_frame(interface, [0x33, 0x33, 0, 0, 0, 1], 0x86dd, &advertisement(mac, ip))
            }
        };
        if let Err(error) = sent {
            tracing::warn!(service = job.name(), "cannot announce {ip}: {error}");
        }
    }
}

/// A gratuitous ARP request: sender and target are the same address.
fn arp_announcement(mac: Mac, ip: Ipv4Addr) -> Vec<u8> {
    let ethernet_ipv4_request = [0, 1, 8, 0, 6, 4, 0, 1];
    [&ethernet_ipv4_request[..], &mac, &ip.octets(), &[0; 6], &ip.octets()].concat()
}

/// An unsolicited neighbour advertisement to all nodes, with its IPv6 header.
fn advertisement(mac: Mac, ip: Ipv6Addr) -> Vec<u8> {
    const ICMP: u8 = 58;
    const LEN: u8 = 32;
    let ends = [ip.octets(), Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).octets()].concat();
    let (advertisement_that_overrides, target_link_address) = ([136, 0, 0, 0, 0x20, 0, 0, 0], [2, 1]);
    let mut message = [&advertisement_that_overrides[..], &ip.octets(), &target_link_address, &mac].concat();
    let summed = [&ends[..], &[0, LEN, 0, ICMP], &message].concat();
    let sum = summed.as_chunks().0.iter().fold(0u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    message[2..4].copy_from_slice(&(!sum).to_be_bytes());
    [&[0x60, 0, 0, 0, 0, LEN, ICMP, 255][..], &ends, &message].concat()
}
