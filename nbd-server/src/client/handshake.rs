//! The client's side of the fixed newstyle negotiation.
//!
//! Chooses the export only with `NBD_OPT_GO`, and does not fall back to `NBD_OPT_EXPORT_NAME` for a server that lacks
//! it. Lengths from the server are checked before any memory is allocated for them.

use std::time::Instant;

use blkrepl_reactor::ClientSession;
use blkrepl_tls::{Channel, Identity, Purpose};

use super::chunks::ContextIds;
use super::error::{NbdError, OptionErrorKind};
use super::sock::{Sock, is_local};
use super::{ClientOptions, NbdClient};
use crate::context::MetaContext;
use crate::export::ReplicaAddress;
use crate::proto::{self, be16, be32, be64};
use crate::uri::{NbdUri, ServerAddress};

/// Longest option reply that the client accepts, in bytes.
const REPLY_BYTES_MAX: u32 = 16 << 10;
/// Most replies to one option; a server that gives more is broken.
const REPLIES_MAX: u32 = 65536;
/// Most nodes that the client accepts in the answer to `NBD_OPT_BLKREPL_NODES`.
const PLACES_MAX: u32 = 64;

/// What a client tells the server about itself, in NBD options that only a blkrepl server understands.
#[derive(Clone, Copy, Debug, Default)]
pub struct Membership {
    /// The client session: the successive connections of one client for one device. Once the server accepts this
    /// connection, it starts no more requests from the session's connections with a lower generation number.
    pub session: Option<ClientSession>,
    /// The tenure (a numbered period in which one client host may write) that the server reported when it last admitted
    /// this client. The server refuses the client if the volume may have been written in a later tenure.
    pub tenure: Option<u64>,
    /// The client will only read.
    pub only_reads: bool,
}

/// The properties of an export, as the server reported them in the negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportFacts {
    /// Size of the export in bytes.
    pub size: u64,
    /// Transmission flags, `NBD_FLAG_*`.
    pub flags: u16,
    /// Minimum block size, preferred block size and maximum payload, in bytes. `None` if the server did not report
    /// them.
    pub block_sizes: Option<[u32; 3]>,
    /// The lineage of the volume's content, or the id of a snapshot. Only a blkrepl server reports it, and only to a
    /// client that has a session or only reads.
    pub lineage: Option<u128>,
    /// The volume's current tenure, which the client passes in [`Membership::tenure`] when it reconnects. Only a
    /// blkrepl server reports it, only for a client session, and only if the cluster's feature level includes tenures.
    pub tenure: Option<u64>,
}

/// A client connection in the negotiation phase, after the greeting. The caller may start TLS before it chooses an
/// export. One deadline covers the whole negotiation.
#[derive(Debug)]
pub struct ClientNegotiation {
    sock: Sock,
    deadline: Instant,
}

/// What a client does if the server refuses to start TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutTls {
    /// Fail with an error.
    Fail,
    /// Continue without TLS.
    GoOn,
}

impl ClientNegotiation {
    /// Connects and exchanges the greetings, without starting TLS.
    ///
    /// # Errors
    /// The connection or the greeting failed.
    pub fn open(target: &ServerAddress, options: ClientOptions) -> Result<Self, NbdError> {
        let deadline = super::deadline_after(options.connect_timeout);
        let mut sock = Sock::connect(target, deadline)?;
        greet(&mut sock, deadline)?;
        Ok(Self { sock, deadline })
    }

    /// Connects to the server of `uri`. If the URI asks for TLS, reads its certificate directory and starts TLS.
    ///
    /// # Errors
    /// As [`Self::open`] and [`Self::start_tls`].
    pub fn to(uri: &NbdUri, options: ClientOptions) -> Result<Self, NbdError> {
        let Some(tls) = &uri.tls else { return Self::open(&uri.target, options) };
        let identity = Identity::from_dir(&tls.certificates)?;
        let host = tls.hostname.as_deref().unwrap_or(uri.target.host());
        Self::open(&uri.target, options)?.start_tls(&identity, Purpose::Plain, host, WithoutTls::Fail)
    }

    /// Lets the process at the other end of `local` go on with this connection, without TLS. Blocks until a side ends.
    ///
    /// # Errors
    /// A connection has broken.
    pub fn relay(mut self, local: std::os::fd::OwnedFd) -> std::io::Result<()> {
        self.sock.settle();
        super::relay::relay([self.sock, local.into()])
    }

    /// As [`Self::hand_over`], but returns a unix socket without TLS. A new thread passes its bytes on, until a side
    /// ends or the server is silent for longer than `timeouts` allow.
    ///
    /// # Errors
    /// As [`Self::hand_over`].
    pub fn hand_over_relayed(
        self,
        export: &str,
        membership: Membership,
        timeouts: crate::keepalive::KeepaliveTimeouts,
    ) -> Result<(std::os::fd::OwnedFd, ExportFacts), NbdError> {
        let (mut sock, facts) = self.go(export, membership)?;
        sock.settle();
        let start = || {
            crate::keepalive::watch(&sock, timeouts)?;
            let (near, far) = std::os::unix::net::UnixStream::pair()?;
            let socks = [sock, std::os::fd::OwnedFd::from(far).into()];
            std::thread::Builder::new().name("relay".into()).spawn(|| super::relay::relay(socks))?;
            std::io::Result::Ok((near.into(), facts))
        };
        start().map_err(|error| NbdError::Disconnected(error.to_string()))
    }

    /// Goes on with a connection that another process has opened, and [relays](Self::relay) to `socket`.
    #[must_use]
    pub fn relayed(socket: std::os::fd::OwnedFd, options: ClientOptions) -> Self {
        Self { sock: socket.into(), deadline: super::deadline_after(options.connect_timeout) }
    }

    /// True once TLS has started.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.sock.has_tls()
    }

    /// True if the server is on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        is_local(&self.sock)
    }

    /// Starts TLS. The server's certificate must come from an authority that `identity` trusts, and be valid for `host`
    /// or be that of a node. `without` says what happens if the server does not offer TLS.
    ///
    /// # Errors
    /// [`NbdError::Tls`] if the server is not the expected one, or has no TLS.
    pub fn start_tls(
        self,
        identity: &Identity,
        purpose: Purpose,
        host: &str,
        without: WithoutTls,
    ) -> Result<Self, NbdError> {
        let Self { mut sock, deadline } = self;
        match tell(&mut sock, proto::NBD_OPT_STARTTLS, &[], deadline) {
            Ok(()) => sock = sock.secure(identity, purpose, host, deadline)?,
            Err(error @ NbdError::Refused { kind: OptionErrorKind::Shutdown, .. }) => return Err(error),
            Err(NbdError::Refused { .. }) if without == WithoutTls::GoOn => {}
            Err(NbdError::Refused { kind, message }) => {
                return Err(NbdError::Tls(format!("the server does not offer it ({kind}): {message}")));
            }
            Err(error) => return Err(error),
        }
        Ok(Self { sock, deadline })
    }

    /// Asks a blkrepl node for the NBD addresses of the nodes that have a replica of `volume`.
    ///
    /// # Errors
    /// The connection or the negotiation failed, or the server is not a blkrepl node.
    pub fn places(self, volume: &str) -> Result<Vec<ReplicaAddress>, NbdError> {
        let listed = self.ask_list(proto::NBD_OPT_BLKREPL_NODES, volume.as_bytes(), PLACES_MAX)?;
        let mut places: Vec<ReplicaAddress> = Vec::new();
        for (address, details) in listed {
            match places.last_mut() {
                Some(node) if details == [proto::NODE_FALLBACK] => node.fallback = Some(address),
                _ => places.push(ReplicaAddress { address, fallback: None, primary: details == [1] }),
            }
        }
        Ok(places)
    }

    /// Asks for the current size of an export, without creating an attachment.
    ///
    /// # Errors
    /// The connection or the negotiation failed, or the server does not serve the export.
    pub fn size_of(mut self, export: &str) -> Result<u64, NbdError> {
        let facts = ask_export(&mut self.sock, proto::NBD_OPT_INFO, export, &[], self.deadline)?;
        self.abort();
        Ok(facts.size)
    }

    /// Negotiates up to the transmission phase, and returns the socket with its TLS keys, if any. The socket is in
    /// blocking mode, and on TCP has `TCP_NODELAY` set.
    ///
    /// # Errors
    /// [`NbdError::Refused`] with the server's text if it does not serve the export to this client.
    pub fn hand_over(self, export: &str, membership: Membership) -> Result<(Channel, ExportFacts), NbdError> {
        let (sock, facts) = self.go(export, membership)?;
        rustix::io::ioctl_fionbio(&sock, false).map_err(|error| NbdError::Disconnected(error.to_string()))?;
        Ok((sock.into_channel()?, facts))
    }

    /// Negotiates up to the transmission phase, and returns a client for the export.
    ///
    /// # Errors
    /// As [`Self::hand_over`].
    pub fn into_client(
        self,
        export: &str,
        membership: Membership,
        options: ClientOptions,
    ) -> Result<NbdClient, NbdError> {
        let (sock, facts) = self.go(export, membership)?;
        Ok(NbdClient::on(sock, facts, options, None))
    }

    /// As [`Self::into_client`], for a client that only reads and may call [`NbdClient::block_status`]. It selects the
    /// context `base:allocation`, and `qemu:dirty-bitmap:SINCE` if `since` names an older point of a snapshot's export.
    ///
    /// # Errors
    /// As [`Self::hand_over`]. A context that the export lacks is refused as [`OptionErrorKind::Unknown`].
    pub fn into_reader(
        self,
        export: &str,
        since: Option<&str>,
        options: ClientOptions,
    ) -> Result<NbdClient, NbdError> {
        self.into_mapper(export, since, Membership { only_reads: true, ..Membership::default() }, options)
    }

    /// As [`Self::into_reader`], for a client that may also write.
    ///
    /// # Errors
    /// As [`Self::into_reader`].
    pub fn into_mapper(
        mut self,
        export: &str,
        since: Option<&str>,
        membership: Membership,
        options: ClientOptions,
    ) -> Result<NbdClient, NbdError> {
        tell(&mut self.sock, proto::NBD_OPT_STRUCTURED_REPLY, &[], self.deadline)?;
        let mut names = vec![MetaContext::Allocation.name().to_owned()];
        names.extend(since.map(|since| format!("{}{since}", proto::QEMU_DIRTY_BITMAP)));
        let ids = self.select(export, &names)?;
        let contexts = ContextIds { allocation: ids[0], changes: ids.get(1).copied() };
        let (sock, facts) = self.go(export, membership)?;
        Ok(NbdClient::on(sock, facts, options, Some(contexts)))
    }

    /// Selects metadata contexts by name, and returns their ids in the same order.
    fn select(&mut self, export: &str, names: &[String]) -> Result<Vec<u32>, NbdError> {
        let asked = proto::NBD_OPT_SET_META_CONTEXT;
        let mut data = string(export)?;
        data.extend_from_slice(&(names.len() as u32).to_be_bytes());
        for name in names {
            data.extend(string(name)?);
        }
        self.sock.send_all(&option(asked, &data), self.deadline)?;
        let mut given: Vec<Vec<u8>> = Vec::new();
        loop {
            match receive_reply(&mut self.sock, asked, self.deadline)? {
                (proto::NBD_REP_ACK, _) => break,
                (proto::NBD_REP_META_CONTEXT, data) if data.len() > 4 && given.len() < names.len() => {
                    given.push(data)
                }
                (other, _) => {
                    return Err(NbdError::Protocol(format!("option reply {other:#x} to option {asked}")));
                }
            }
        }
        let id = |name: &String| {
            let found = given.iter().find(|context| &context[4..] == name.as_bytes());
            found.map(|context| be32(context, 0)).ok_or_else(|| NbdError::Refused {
                kind: OptionErrorKind::Unknown,
                message: format!("{export} has no metadata context {name}"),
            })
        };
        names.iter().map(id).collect()
    }

    /// Negotiates up to the transmission phase, and returns the non-blocking socket for use within this crate.
    pub(crate) fn go(
        mut self,
        export: &str,
        membership: Membership,
    ) -> Result<(Sock, ExportFacts), NbdError> {
        let facts = go(&mut self.sock, export, membership, self.deadline)?;
        // Enable TLS read-ahead. It takes effect only with the next receive, so `Sock::into_channel` still works.
        self.sock.settle();
        Ok((self.sock, facts))
    }

    /// Sends an option that is answered by a list of at most `most` entries, each a name with details.
    fn ask_list(mut self, wanted: u32, data: &[u8], most: u32) -> Result<Vec<(String, Vec<u8>)>, NbdError> {
        self.sock.send_all(&option(wanted, data), self.deadline)?;
        let mut listed = Vec::new();
        for _ in 0..=most {
            let (reply, data) = receive_reply(&mut self.sock, wanted, self.deadline)?;
            match reply {
                proto::NBD_REP_ACK => {
                    self.abort();
                    return Ok(listed);
                }
                proto::NBD_REP_SERVER => listed.push(entry(&data)?),
                other => {
                    return Err(NbdError::Protocol(format!("option reply {other:#x} to option {wanted}")));
                }
            }
        }
        Err(NbdError::Protocol(format!("option {wanted} is answered by more than {most} entries")))
    }

    fn abort(mut self) {
        // Errors are ignored, because the connection is closed right afterwards.
        let _ = self.sock.send_all(&option(proto::NBD_OPT_ABORT, &[]), self.deadline);
    }
}

/// Lists the names of the exports of the server in `uri`.
///
/// # Errors
/// The connection or the negotiation failed.
pub fn list_exports(uri: &NbdUri, options: ClientOptions) -> Result<Vec<String>, NbdError> {
    let listed = ClientNegotiation::to(uri, options)?.ask_list(proto::NBD_OPT_LIST, &[], REPLIES_MAX)?;
    Ok(listed.into_iter().map(|(name, _)| name).collect())
}

/// Asks the blkrepl node in `uri` for the NBD addresses of the nodes that have a replica of the URI's volume.
///
/// # Errors
/// As [`ClientNegotiation::places`].
pub fn places(uri: &NbdUri, options: ClientOptions) -> Result<Vec<ReplicaAddress>, NbdError> {
    ClientNegotiation::to(uri, options)?.places(&uri.export)
}

/// Sends the client's `Membership` as options, and chooses the export.
fn go(
    sock: &mut Sock,
    export: &str,
    Membership { session, tenure, only_reads }: Membership,
    deadline: Instant,
) -> Result<ExportFacts, NbdError> {
    if let Some(session) = session {
        let data = [&session.id.to_be_bytes()[..], &session.generation.to_be_bytes()].concat();
        tell(sock, proto::NBD_OPT_BLKREPL_SESSION, &data, deadline)?;
    }
    // A server that does not know one of these options has no use for it, so that refusal is ignored.
    let mut tell_if_known = |option, data: &[u8]| match tell(sock, option, data, deadline) {
        Err(NbdError::Refused { kind: OptionErrorKind::Unsupported, .. }) => Ok(()),
        told => told,
    };
    if let Some(tenure) = tenure {
        tell_if_known(proto::NBD_OPT_BLKREPL_TENURE, &tenure.to_be_bytes())?;
    }
    if only_reads {
        tell_if_known(proto::NBD_OPT_BLKREPL_READER, &[])?;
    }
    let wanted =
        [proto::NBD_INFO_BLOCK_SIZE, proto::NBD_INFO_BLKREPL_LINEAGE, proto::NBD_INFO_BLKREPL_TENURE];
    let wanted = &wanted[..if session.is_some() { 3 } else { 1 + usize::from(only_reads) }];
    ask_export(sock, proto::NBD_OPT_GO, export, wanted, deadline)
}

/// Asks a server for the current size of an export, without creating an attachment.
///
/// # Errors
/// The connection or the negotiation failed, or the server does not serve the export.
pub fn size_of(uri: &NbdUri, options: ClientOptions) -> Result<u64, NbdError> {
    ClientNegotiation::to(uri, options)?.size_of(&uri.export)
}

/// Sends `NBD_OPT_GO` or `NBD_OPT_INFO` with the information requests `wanted`, and parses the server's replies.
fn ask_export(
    sock: &mut Sock,
    asked: u32,
    export: &str,
    wanted: &[u16],
    deadline: Instant,
) -> Result<ExportFacts, NbdError> {
    let mut data = string(export)?;
    data.extend_from_slice(&[0, wanted.len() as u8]);
    wanted.iter().for_each(|info| data.extend_from_slice(&info.to_be_bytes()));
    sock.send_all(&option(asked, &data), deadline)?;
    let mut export = None;
    let mut block_sizes = None;
    let mut lineage = None;
    let mut tenure = None;
    for _ in 0..REPLIES_MAX {
        let (reply, data) = receive_reply(sock, asked, deadline)?;
        match reply {
            proto::NBD_REP_ACK => {
                let (size, flags) =
                    export.ok_or_else(|| NbdError::Protocol("an export without NBD_INFO_EXPORT".into()))?;
                return Ok(ExportFacts { size, flags, block_sizes, lineage, tenure });
            }
            proto::NBD_REP_INFO if data.len() < 2 => {
                return Err(NbdError::Protocol("an information reply without its type".into()));
            }
            proto::NBD_REP_INFO => match (be16(&data, 0), data.len()) {
                (proto::NBD_INFO_EXPORT, 12) => export = Some((be64(&data, 2), be16(&data, 10))),
                (proto::NBD_INFO_BLOCK_SIZE, 14) => {
                    block_sizes = Some([be32(&data, 2), be32(&data, 6), be32(&data, 10)]);
                }
                (proto::NBD_INFO_BLKREPL_LINEAGE, 18) => {
                    lineage = data.last_chunk().map(|bytes| u128::from_be_bytes(*bytes));
                }
                (proto::NBD_INFO_BLKREPL_TENURE, 10) => {
                    tenure = data.last_chunk().map(|bytes| u64::from_be_bytes(*bytes));
                }
                (proto::NBD_INFO_EXPORT | proto::NBD_INFO_BLOCK_SIZE, len) => {
                    return Err(NbdError::Protocol(format!("an information reply of {len} bytes")));
                }
                _ => {}
            },
            other => return Err(NbdError::Protocol(format!("option reply {other:#x} to option {asked}"))),
        }
    }
    Err(NbdError::Protocol(format!("option {asked} is answered without end")))
}

/// Sends an option that the server answers with a plain acknowledgement.
fn tell(sock: &mut Sock, wanted: u32, data: &[u8], deadline: Instant) -> Result<(), NbdError> {
    sock.send_all(&option(wanted, data), deadline)?;
    match receive_reply(sock, wanted, deadline)? {
        (proto::NBD_REP_ACK, _) => Ok(()),
        (other, _) => Err(NbdError::Protocol(format!("option reply {other:#x} to option {wanted}"))),
    }
}

fn greet(sock: &mut Sock, deadline: Instant) -> Result<(), NbdError> {
    let mut greeting = [0; proto::GREETING_LEN];
    sock.receive_exact(&mut greeting, deadline)?;
    if be64(&greeting, 0) != proto::NBDMAGIC || be64(&greeting, 8) != proto::IHAVEOPT {
        return Err(NbdError::Protocol("the greeting is not that of a newstyle NBD server".into()));
    }
    let flags = be16(&greeting, 16);
    if flags & proto::NBD_FLAG_FIXED_NEWSTYLE == 0 {
        return Err(NbdError::Protocol("the server does not speak fixed newstyle".into()));
    }
    let mut answer = proto::NBD_FLAG_C_FIXED_NEWSTYLE;
    if flags & proto::NBD_FLAG_NO_ZEROES != 0 {
        answer |= proto::NBD_FLAG_C_NO_ZEROES;
    }
    sock.send_all(&answer.to_be_bytes(), deadline)
}

/// A name after its length, as options carry it.
fn string(name: &str) -> Result<Vec<u8>, NbdError> {
    if name.len() > proto::STRING_BYTES_MAX {
        return Err(NbdError::Usage(format!("a name of {} bytes; NBD allows 4096", name.len())));
    }
    Ok([&(name.len() as u32).to_be_bytes(), name.as_bytes()].concat())
}

fn option(option: u32, data: &[u8]) -> Vec<u8> {
    let mut out = proto::IHAVEOPT.to_be_bytes().to_vec();
    out.extend_from_slice(&option.to_be_bytes());
    let len = u32::try_from(data.len()).expect("option data is a name and a few numbers");
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(data);
    out
}

/// Receives one reply to `option`, and returns its type and data. An error reply becomes [`NbdError::Refused`].
fn receive_reply(sock: &mut Sock, option: u32, deadline: Instant) -> Result<(u32, Vec<u8>), NbdError> {
    let mut header = [0; proto::OPTION_REPLY_HEADER_LEN];
    sock.receive_exact(&mut header, deadline)?;
    if be64(&header, 0) != proto::NBD_REP_MAGIC {
        return Err(NbdError::Protocol(format!("an option reply begins with {:#018x}", be64(&header, 0))));
    }
    let answered = be32(&header, 8);
    let reply = be32(&header, 12);
    let len = be32(&header, 16);
    if answered != option {
        return Err(NbdError::Protocol(format!("a reply to option {answered} instead of {option}")));
    }
    if len > REPLY_BYTES_MAX {
        return Err(NbdError::Protocol(format!("an option reply of {len} bytes")));
    }
    let mut data = vec![0; len as usize];
    sock.receive_exact(&mut data, deadline)?;
    if reply & proto::NBD_REP_FLAG_ERROR != 0 {
        let message = String::from_utf8_lossy(&data).into_owned();
        return Err(NbdError::Refused { kind: OptionErrorKind::of(reply), message });
    }
    Ok((reply, data))
}

/// Parses the data of an `NBD_REP_SERVER` reply into the name and the details that follow it.
fn entry(data: &[u8]) -> Result<(String, Vec<u8>), NbdError> {
    let entry = data.split_first_chunk::<4>().and_then(|(len, rest)| {
        let (name, details) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*len)).ok()?)?;
        Some((String::from_utf8(name.to_vec()).ok()?, details.to_vec()))
    });
    entry.ok_or_else(|| NbdError::Protocol("an entry of a list is not a name".into()))
}
