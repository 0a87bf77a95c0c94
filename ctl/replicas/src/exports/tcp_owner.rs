//! Finds the user at the other end of a TCP connection within this machine.
//!
//! The kernel is asked for that one socket (sock_diag(7)). Its tables in /proc are only the fallback: they grow with
//! every closed connection, so clients that time out and retry make each search slower still.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use blkrepl_host::netlink::{NetlinkMessage, messages, u32_at};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// The kernel's lists of TCP sockets. A socket for IPv6 may have an address of IPv4.
const TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
/// How many times each socket table is read at most. A table that changes while it is read may omit a socket.
const READINGS_MAX: usize = 3;
/// A kernel without the module tcp_diag runs modprobe for every question, so it is asked only this often.
const QUESTION_INTERVAL: Duration = Duration::from_secs(60);

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const IPPROTO_TCP: u8 = 6;
/// An answer without extensions has little more than 100 bytes.
const ANSWER_BYTES_MAX: usize = 4096;
/// Offsets in `inet_diag_msg`.
const PORTS_AT: usize = 4;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;

/// The address and port of a socket, and those of its peer.
type Ends = [(IpAddr, u16); 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Socket {
    OwnedBy(u32),
    /// It has no inode, and is shown as root's.
    Closed,
}

#[derive(Default)]
pub(super) struct TcpOwners {
    /// When the kernel did not even find the server's listener, and so seemed to lack tcp_diag.
    unsupported_at: Option<Instant>,
}

impl TcpOwners {
    /// The user whose socket at `client` is connected to `server`. May block.
    pub(super) fn find(&mut self, client: SocketAddr, server: SocketAddr) -> Option<u32> {
        let ends = ends_of(client, server);
        match self.ask_if_supported(ends, server).or_else(|| search_tables(ends))? {
            Socket::OwnedBy(uid) => Some(uid),
            Socket::Closed => None,
        }
    }

    fn ask_if_supported(&mut self, ends: Ends, server: SocketAddr) -> Option<Socket> {
        if self.unsupported_at.is_some_and(|at| at.elapsed() < QUESTION_INTERVAL) {
            return None;
        }
        let answer = ask(ends);
        let listener = ends_of(server, (server.ip(), 0).into());
        self.unsupported_at = answer.or_else(|| ask(listener)).is_none().then(Instant::now);
        answer
    }
}

fn ends_of(own: SocketAddr, peer: SocketAddr) -> Ends {
    [own, peer].map(|end| (end.ip().to_canonical(), end.port()))
}

/// `None` also if the kernel takes no such questions, or if the socket is bound to an interface.
fn ask(ends: Ends) -> Option<Socket> {
    let family = if ends[0].0.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = ends.map(|(_, port)| port.to_be_bytes()).concat();
    let addresses = ends.map(|(ip, _)| match ip {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    });
    let all_states = [0xff; 4];
    let no_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let inet_diag_req_v2 = [
        &[family.as_raw().try_into().ok()?, IPPROTO_TCP, 0, 0][..],
        &all_states,
        &ports,
        addresses.as_flattened(),
        &no_interface,
        &no_cookie,
    ];
    let question = NetlinkMessage { kind: SOCK_DIAG_BY_FAMILY, seq: 0, body: &inet_diag_req_v2.concat() };
    let kernel = net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )
    .ok()?;
    // The kernel answers within this call.
    net::send(&kernel, &question.to_request(0), SendFlags::empty()).ok()?;
    let mut answer = [0; ANSWER_BYTES_MAX];
    let (len, _) = net::recv(&kernel, &mut answer[..], RecvFlags::DONTWAIT).ok()?;
    let found = messages(&answer[..len]).find(|it| it.kind == SOCK_DIAG_BY_FAMILY)?.body;
    // Without such a connection, the kernel describes any listener at that address, whose peer has port 0.
    if !found.get(PORTS_AT..)?.starts_with(&ports) {
        return None;
    }
    Some(if u32_at(found, INODE_AT)? == 0 { Socket::Closed } else { Socket::OwnedBy(u32_at(found, UID_AT)?) })
}

fn search_tables(ends: Ends) -> Option<Socket> {
    TABLES.iter().cycle().take(TABLES.len() * READINGS_MAX).find_map(|table| {
        let mut lines = BufReader::new(File::open(table).ok()?).lines().map_while(Result::ok);
        lines.find_map(|line| owner_in(&line, ends))
    })
}

fn owner_in(line: &str, ends: Ends) -> Option<Socket> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, own, other, _, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
    if [address(own)?, address(other)?] != ends {
        return None;
    }
    Some(if inode == "0" { Socket::Closed } else { Socket::OwnedBy(uid.parse().ok()?) })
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
        // A machine may lack IPv6.
        let others = ["[::1]:0", "[::ffff:127.0.0.1]:0"].into_iter().flat_map(TcpListener::bind);
        for listener in others.chain([TcpListener::bind("127.0.0.1:0").unwrap()]) {
            let server = listener.local_addr().unwrap();
            let mut owners = TcpOwners::default();
            let client = TcpStream::connect(server).unwrap();
            let (_accepted, from) = listener.accept().unwrap();
            // Root's 0 would also be found at a wrong offset.
            let uid = std::os::unix::fs::fchown(&client, Some(7), None)
                .map_or(rustix::process::geteuid().as_raw(), |()| 7);
            let listed = || search_tables(ends_of(from, server));
            assert_eq!(
                (owners.find(from, server), listed()),
                (Some(uid), Some(Socket::OwnedBy(uid))),
                "{server}"
            );
            assert_eq!(ask(ends_of(from, server)), listed(), "{server}: does the kernel lack tcp_diag?");
            drop(client);
            assert_eq!((owners.find(from, server), listed()), (None, Some(Socket::Closed)), "{server}");
            assert_eq!(ask(ends_of(from, server)), listed(), "{server}");
        }
    }

    #[tokio::test]
    async fn a_client_that_is_bound_to_an_interface_sends_no_other_client_to_the_tables() {
        let ipv6 = TcpListener::bind("[::ffff:127.0.0.1]:0").into_iter();
        for listener in ipv6.chain([TcpListener::bind("127.0.0.1:0").unwrap()]) {
            let server = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            let mut owners = TcpOwners::default();
            socket.bind_device(Some(b"lo")).unwrap();
            let client = socket.connect(server).await.unwrap();
            let from = client.local_addr().unwrap();
            assert_eq!(ask(ends_of(from, server)), None, "{listener:?}");
            assert_eq!(owners.find(from, server), Some(rustix::process::geteuid().as_raw()), "{listener:?}");
            assert_eq!(owners.unsupported_at, None, "{listener:?}");
        }
    }

    #[test]
    fn a_listener_does_not_stand_in_for_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(
            TcpOwners::default().find(listener.local_addr().unwrap(), ([127, 0, 0, 1], 1).into()),
            None
        );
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
