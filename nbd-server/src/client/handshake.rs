//! The client's side of the fixed newstyle negotiation.
//!
//! Uses `NBD_OPT_GO` only: a server that does not know it is refused, not worked around. Lengths that the
//! server gives are checked before anything is allocated for them.

use std::time::Instant;

use blkrepl_engine::reactor::ClientSession;
use blkrepl_engine::tls::{Channel, Identity, Purpose};

use super::ClientOptions;
use super::error::{NbdError, RefusalKind};
use super::sock::{Sock, is_local};
use crate::export::Place;
use crate::proto::{self, be16, be32, be64};
use crate::uri::{NbdUri, Target};

/// Longest option reply that is taken, in bytes.
const REPLY_BYTES_MAX: u32 = 16 << 10;
/// Most replies to one option; a server that gives more is broken.
const REPLIES_MAX: u32 = 65536;
/// Most nodes of a cluster that a server may name.
const PLACES_MAX: u32 = 64;

/// What a client says of itself; only a server of blkrepl understands it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Membership {
    /// Its client session: once the connection is taken, nothing starts of those of earlier generations.
    pub session: Option<ClientSession>,
    /// The tenure that it was told when it was let in before.
    pub tenure: Option<u64>,
    /// It will only read.
    pub only_reads: bool,
}

/// What the server said about an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportFacts {
    /// Bytes.
    pub size: u64,
    /// Transmission flags, `NBD_FLAG_*`.
    pub flags: u16,
    /// Smallest alignment, preferred alignment, longest read or write; bytes. `None` if not said.
    pub block_sizes: Option<[u32; 3]>,
    /// The lineage of the volume's content; only a server of blkrepl says it.
    pub lineage: Option<u128>,
    /// The tenure of the volume that the client belongs to from now on; only a server of blkrepl says it, once all
    /// nodes of its cluster know of tenures.
    pub tenure: Option<u64>,
}

/// A connection whose greetings are exchanged, for a client that decides about TLS by itself. All of it has one
/// deadline.
#[derive(Debug)]
pub struct Negotiation {
    sock: Sock,
    deadline: Instant,
}

/// What a client makes of a server that refuses to start TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutTls {
    /// An error.
    Fail,
    /// A plain connection.
    GoOn,
}

impl Negotiation {
    /// Connects, without TLS so far.
    ///
    /// # Errors
    /// What went wrong on the way.
    pub fn open(target: &Target, options: ClientOptions) -> Result<Self, NbdError> {
        let deadline = super::deadline_after(options.connect_timeout);
        let mut sock = Sock::connect(target, deadline)?;
        greet(&mut sock, deadline)?;
        Ok(Self { sock, deadline })
    }

    /// Connects as the address says, with TLS or without. Its certificates are read now.
    ///
    /// # Errors
    /// As [`Self::open`] and [`Self::start_tls`].
    pub fn to(uri: &NbdUri, options: ClientOptions) -> Result<Self, NbdError> {
        let Some(tls) = &uri.tls else { return Self::open(&uri.target, options) };
        let identity = Identity::from_dir(&tls.certificates)?;
        let host = tls.hostname.as_deref().unwrap_or(uri.target.host());
        Self::open(&uri.target, options)?.start_tls(&identity, Purpose::Plain, host, WithoutTls::Fail)
    }

    /// The server is on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        is_local(&self.sock)
    }

    /// Goes on inside TLS, with a server that the identity's authority knows as `host`, or as a node.
    ///
    /// # Errors
    /// [`NbdError::Tls`] if the server is another one, or has no TLS.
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
            Err(error @ NbdError::Refused { kind: RefusalKind::Shutdown, .. }) => return Err(error),
            Err(NbdError::Refused { .. }) if without == WithoutTls::GoOn => {}
            Err(NbdError::Refused { kind, message }) => {
                return Err(NbdError::Tls(format!("the server does not offer it ({kind}): {message}")));
            }
            Err(error) => return Err(error),
        }
        Ok(Self { sock, deadline })
    }

    /// Asks a node of a cluster which nodes have a volume.
    ///
    /// # Errors
    /// What went wrong on the way; also if the server is not one of blkrepl.
    pub fn places(self, volume: &str) -> Result<Vec<Place>, NbdError> {
        let listed = self.ask_list(proto::NBD_OPT_BLKREPL_NODES, volume.as_bytes(), PLACES_MAX)?;
        let place = |(address, details): (String, Vec<u8>)| Place { address, primary: details == [1] };
        Ok(listed.into_iter().map(place).collect())
    }

    /// Asks how large an export is now. Nobody is attached to it by that.
    ///
    /// # Errors
    /// What went wrong on the way; also if it is not served there.
    pub fn size_of(mut self, export: &str) -> Result<u64, NbdError> {
        let facts = ask_export(&mut self.sock, proto::NBD_OPT_INFO, export, &[], self.deadline)?;
        self.abort();
        Ok(facts.size)
    }

    /// Negotiates up to the transmission phase, and hands over the socket with its keys. The socket blocks, and on TCP
    /// has no delay.
    ///
    /// # Errors
    /// [`NbdError::Refused`] with the server's text if it does not serve the export to this client.
    pub fn hand_over(self, export: &str, membership: Membership) -> Result<(Channel, ExportFacts), NbdError> {
        let (sock, facts) = self.go(export, membership)?;
        rustix::io::ioctl_fionbio(&sock, false).map_err(|error| NbdError::Disconnected(error.to_string()))?;
        Ok((sock.into_channel()?, facts))
    }

    /// Negotiates up to the transmission phase, for a client of this package.
    pub(crate) fn go(
        mut self,
        export: &str,
        membership: Membership,
    ) -> Result<(Sock, ExportFacts), NbdError> {
        let facts = go(&mut self.sock, export, membership, self.deadline)?;
        // It takes effect with the next receive, so the socket can still change hands.
        self.sock.settle();
        Ok((self.sock, facts))
    }

    /// Sends one option that is answered by a list, of `most` entries at most: of names, and details.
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
        // A courtesy; the server closes in any case.
        let _ = self.sock.send_all(&option(proto::NBD_OPT_ABORT, &[]), self.deadline);
    }
}

/// Lists the exports of the address's server.
///
/// # Errors
/// What went wrong on the way.
pub fn list_exports(uri: &NbdUri, options: ClientOptions) -> Result<Vec<String>, NbdError> {
    let listed = Negotiation::to(uri, options)?.ask_list(proto::NBD_OPT_LIST, &[], REPLIES_MAX)?;
    Ok(listed.into_iter().map(|(name, _)| name).collect())
}

/// Asks a node of a cluster which nodes have the address's volume.
///
/// # Errors
/// As [`Negotiation::places`].
pub fn places(uri: &NbdUri, options: ClientOptions) -> Result<Vec<Place>, NbdError> {
    Negotiation::to(uri, options)?.places(&uri.export)
}

/// Says what the client is, and chooses the export.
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
    // A server that does not know the option has nothing to go by it.
    let mut tell_if_known = |option, data: &[u8]| match tell(sock, option, data, deadline) {
        Err(NbdError::Refused { kind: RefusalKind::Unsupported, .. }) => Ok(()),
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
    let wanted = &wanted[..if session.is_some() { 3 } else { 1 }];
    ask_export(sock, proto::NBD_OPT_GO, export, wanted, deadline)
}

/// Asks a server how large an export is now. Nobody is attached to it by that.
///
/// # Errors
/// What went wrong on the way; also if it is not served there.
pub fn size_of(uri: &NbdUri, options: ClientOptions) -> Result<u64, NbdError> {
    Negotiation::to(uri, options)?.size_of(&uri.export)
}

/// Sends `NBD_OPT_GO` or `NBD_OPT_INFO`, and takes what the server says of the export.
fn ask_export(
    sock: &mut Sock,
    asked: u32,
    export: &str,
    wanted: &[u16],
    deadline: Instant,
) -> Result<ExportFacts, NbdError> {
    let name_len = u32::try_from(export.len()).ok().filter(|_| export.len() <= proto::STRING_BYTES_MAX);
    let name_len = name_len.ok_or_else(|| {
        NbdError::Usage(format!("an export name of {} bytes; NBD allows 4096", export.len()))
    })?;
    let mut data = name_len.to_be_bytes().to_vec();
    data.extend_from_slice(export.as_bytes());
    data.extend_from_slice(&[0, wanted.len() as u8]);
    wanted.iter().for_each(|info| data.extend_from_slice(&info.to_be_bytes()));
    sock.send_all(&option(asked, &data), deadline)?;
    let mut export = None;
    let mut block_sizes = None;
    let (mut lineage, mut tenure) = (None, None);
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

/// Tells the server something of the client, which it acknowledges.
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

fn option(option: u32, data: &[u8]) -> Vec<u8> {
    let mut out = proto::IHAVEOPT.to_be_bytes().to_vec();
    out.extend_from_slice(&option.to_be_bytes());
    let len = u32::try_from(data.len()).expect("option data is a name and a few numbers");
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(data);
    out
}

/// One reply to `option`; error replies come out as [`NbdError::Refused`].
fn receive_reply(sock: &mut Sock, option: u32, deadline: Instant) -> Result<(u32, Vec<u8>), NbdError> {
    let mut header = [0; proto::OPTION_REPLY_HEADER_LEN];
    sock.receive_exact(&mut header, deadline)?;
    if be64(&header, 0) != proto::NBD_REP_MAGIC {
        return Err(NbdError::Protocol(format!("an option reply begins with {:#018x}", be64(&header, 0))));
    }
    let (answered, reply, len) = (be32(&header, 8), be32(&header, 12), be32(&header, 16));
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
        return Err(NbdError::Refused { kind: RefusalKind::of(reply), message });
    }
    Ok((reply, data))
}

/// The name in an entry of a list, and what follows it.
fn entry(data: &[u8]) -> Result<(String, Vec<u8>), NbdError> {
    let entry = data.split_first_chunk::<4>().and_then(|(len, rest)| {
        let (name, details) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*len)).ok()?)?;
        Some((String::from_utf8(name.to_vec()).ok()?, details.to_vec()))
    });
    entry.ok_or_else(|| NbdError::Protocol("an entry of a list is not a name".into()))
}
