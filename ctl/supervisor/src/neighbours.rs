//! Neighbour discovery for a service's address on an Ethernet: probes whether another machine has the address (RFC
//! 5227, RFC 4862), and announces it, so that neighbours forget the old node at once.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use crate::job::Job;
use crate::kernel::PacketSocket;

/// Pauses before the announcements: an announcement may be lost, and Linux does not update a neighbour entry in its
/// first second.
const ANNOUNCE_AFTER_MS: [u64; 4] = [0, 200, 1000, 2000];
/// The number of probes, and the timeout of each. The RFC's waits of several seconds would lengthen every failover.
const PROBES: (u32, Duration) = (3, Duration::from_millis(100));
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
const ICMP: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

type Mac = [u8; 6];

/// An Ethernet interface.
#[derive(Clone, Copy)]
pub(super) struct EthernetInterface {
    index: i32,
    mac: Mac,
}

impl EthernetInterface {
    pub(super) fn new(index: i32, mac: &str) -> Option<Self> {
        let bytes: Option<Vec<u8>> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
        Some(Self { index, mac: bytes?.try_into().ok()? })
    }

    /// Probes for `ip` on this link, and returns the MAC address of another machine that answers for it.
    pub(super) fn probe(self, ip: IpAddr) -> io::Result<Option<String>> {
        let (frames, to, question) = match ip {
            IpAddr::V4(ip) => {
                (PacketSocket::open(self.index, ARP)?, [0xff; 6], self.arp(Ipv4Addr::UNSPECIFIED, ip))
            }
            IpAddr::V6(ip) => {
                let [.., a, b, c] = ip.octets();
                let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
                let message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &ip.octets()].concat();
                let packet = icmp(Ipv6Addr::UNSPECIFIED, group, message);
                (PacketSocket::open(self.index, IPV6)?, [0x33, 0x33, 0xff, a, b, c], packet)
            }
        };
        for _ in 0..PROBES.0 {
            frames.send(to, &question)?;
            let end = Instant::now() + PROBES.1;
            while let Some((from, packet)) = frames.receive(end)? {
                if from != self.mac && claims(&packet, ip) {
                    return Ok(Some(from.map(|byte| format!("{byte:02x}")).join(":")));
                }
            }
        }
        Ok(None)
    }

    pub(super) fn announce(self, job: &Job, ip: IpAddr) {
        let (kind, to, packet) = match ip {
            IpAddr::V4(ip) => (ARP, [0xff; 6], self.arp(ip, ip)),
            IpAddr::V6(ip) => {
                let overrides = [ADVERTISEMENT, 0, 0, 0, 0x20, 0, 0, 0];
                let target_link_address = [2, 1];
                let message = [&overrides[..], &ip.octets(), &target_link_address, &self.mac].concat();
                (
                    IPV6,
                    [0x33, 0x33, 0, 0, 0, 1],
                    icmp(ip, Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), message),
                )
            }
        };
        for pause in ANNOUNCE_AFTER_MS {
            std::thread::sleep(Duration::from_millis(pause));
            if job.is_ending() {
                return;
            }
            if let Err(error) =
                PacketSocket::open(self.index, kind).and_then(|frames| frames.send(to, &packet))
            {
                tracing::warn!(service = job.name(), "cannot announce {ip}: {error}");
            }
        }
    }

    /// An ARP request. With an unspecified `from` it is a probe; with `from` equal to `wanted` it is an announcement.
    fn arp(self, from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
        let ethernet_ipv4_request = [0, 1, 8, 0, 6, 4, 0, 1];
        [&ethernet_ipv4_request[..], &self.mac, &from.octets(), &[0; 6], &wanted.octets()].concat()
    }
}

/// True if the sender of a packet says that it has `ip`.
fn claims(packet: &[u8], ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => packet.get(14..18) == Some(&ip.octets()),
        IpAddr::V6(ip) => {
            let kind = (packet.get(6).copied(), packet.get(40).copied());
            kind == (Some(ICMP), Some(ADVERTISEMENT)) && packet.get(48..64) == Some(&ip.octets())
        }
    }
}

/// A short message of ICMPv6 with its checksum, behind its IPv6 header.
fn icmp(from: Ipv6Addr, to: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let ends = [from.octets(), to.octets()].concat();
    let len = message.len() as u8;
    let summed = [&ends[..], &[0, len, 0, ICMP], &message].concat();
    let sum = summed.as_chunks().0.iter().fold(0u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    message[2..4].copy_from_slice(&(!sum).to_be_bytes());
    [&[0x60, 0, 0, 0, 0, len, ICMP, 255][..], &ends, &message].concat()
}
