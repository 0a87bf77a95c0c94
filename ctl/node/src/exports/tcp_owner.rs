//! Finds the user at the other end of a TCP connection within this machine.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

/// The kernel's lists of TCP sockets. A socket for IPv6 may have an address of IPv4.
const TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
/// How many times each socket table is read at most. A table that changes while it is read may omit a socket.
const READINGS_MAX: usize = 3;

/// The user whose socket at `client` is connected to `server`.
pub(super) fn owner(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let ends = [client, server].map(|end| (end.ip().to_canonical(), end.port()));
    TABLES.iter().cycle().take(TABLES.len() * READINGS_MAX).find_map(|table| {
        let mut lines = BufReader::new(File::open(table).ok()?).lines().map_while(Result::ok);
        lines.find_map(|line| owner_in(&line, ends))
    })
}

fn owner_in(line: &str, ends: [(IpAddr, u16); 2]) -> Option<u32> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, own, other, _, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
    // A socket that was closed has no inode, and is listed as root's.
    if [address(own)?, address(other)?] == ends && inode != "0" { uid.parse().ok() } else { None }
}

/// Parses an address of `/proc/net/tcp`, such as `0100007F:2A39`: 32-bit words in native byte order, then the port.
fn address(text: &str) -> Option<(IpAddr, u16)> {
    let (words, port) = text.split_once(':')?;
    let word = |at: usize| u32::from_str_radix(words.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let bytes = (0..words.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_owner_of_a_connection_is_found_until_it_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let (_accepted, from) = listener.accept().unwrap();
        assert_eq!(owner(from, server), Some(rustix::process::geteuid().as_raw()));
        let closed = "1: 0100007F:0001 0100007F:0002 05 00000000:00000000 03:00000F9F 00000000 0 0 0 3 0";
        let ends = ["0100007F:0001", "0100007F:0002"].map(|text| address(text).unwrap());
        assert_eq!(owner_in(closed, ends), None);
        assert_eq!(owner_in(&closed.replace("0 0 0 3", "7 0 99 3"), ends), Some(7));
        drop(client);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn an_address_of_ipv4_is_the_same_in_both_lists() {
        let loopback = Some((IpAddr::from([127, 0, 0, 1]), 10809));
        assert_eq!(address("0100007F:2A39"), loopback);
        assert_eq!(address("0000000000000000FFFF00000100007F:2A39"), loopback);
    }

    proptest! {
        #[test]
        fn a_line_of_other_connections_names_nobody(line in "([0-9A-F\u{e4}]{0,34}(:[1-9]{0,5})? ){0,12}") {
            prop_assert_eq!(owner_in(&line, [(IpAddr::from([127, 0, 0, 1]), 0); 2]), None);
        }
    }
}
