//! What the NBD server needs from the owner of the volumes, and what it hands over.
//!
//! This module has only plain data and traits, and does no I/O. A connection is handed over exactly once, in
//! [`Admission::attach`]. After that, the NBD server never touches its socket again.

use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use blkrepl_core::types::Fingerprint;
use blkrepl_reactor::client::{ClientProtocol, ClientSession, Permission};
use blkrepl_snapshots::{ChangeSet, PointId};
use blkrepl_tls::{Channel, Identity, Proof, TlsError};
use thiserror::Error;

use crate::proto;

/// Where a client's connection comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOrigin {
    /// A unix socket: from this machine.
    Unix,
    /// A TCP connection.
    Tcp {
        /// The client's address.
        remote: IpAddr,
        /// The server's address to which the client connected.
        local: IpAddr,
    },
}

impl fmt::Display for ClientOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix => f.write_str("the unix socket"),
            Self::Tcp { remote, .. } => remote.to_canonical().fmt(f),
        }
    }
}

impl ClientOrigin {
    /// The client's IP address if the client is on another machine. `None` if it is on this machine.
    #[must_use]
    pub fn elsewhere(self) -> Option<IpAddr> {
        match self {
            Self::Unix => None,
            Self::Tcp { remote, local } => {
                let remote = remote.to_canonical();
                let local = local.to_canonical();
                (!remote.is_loopback() && remote != local).then_some(remote)
            }
        }
    }
}

/// What is known about a client that asks to enter the transmission phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applicant {
    /// Where the client's connection comes from.
    pub peer: ClientOrigin,
    /// The form of replies that the client has negotiated.
    pub replies: Replies,
    /// The client session of the connection, if the client named one.
    pub session: Option<ClientSession>,
    /// The tenure in which the client was last admitted ([`Grant::tenure`]), if the client named one.
    pub tenure: Option<u64>,
    /// The client has declared that it will only read.
    pub only_reads: bool,
    /// The fingerprint of the key in the client's certificate. The negotiation leaves it `None`, and the [`Exports`]
    /// that [`Exports::for_client`] returned fills in the fingerprint.
    pub key: Option<Fingerprint>,
}

/// Whether the server offers TLS to a client, and whether it requires TLS.
#[derive(Clone, Debug, Default)]
pub struct TlsPolicy {
    /// The server's certificate and key. `None`: the server does not offer TLS.
    pub identity: Option<Identity>,
    /// The server refuses every option but `NBD_OPT_STARTTLS` and `NBD_OPT_ABORT` until the client has started TLS.
    pub required: bool,
}

/// The future that [`Exports::admit`] returns.
pub type Admitting = Pin<Box<dyn Future<Output = Result<Box<dyn Admission>, ExportRefusal>> + Send>>;

/// The server's socket of a connection from a client on this machine.
#[derive(Clone, Copy, Debug)]
pub enum LocalSocket<'a> {
    /// A unix socket.
    Unix(&'a tokio::net::UnixStream),
    /// A TCP connection over loopback, or from an address of this machine.
    Tcp(&'a tokio::net::TcpStream),
}

/// The future that [`Exports::for_local`] returns.
pub type Looking<'a> = Pin<Box<dyn Future<Output = Option<Arc<dyn Exports>>> + Send + 'a>>;

/// The interface through which the negotiation finds volumes and has clients admitted. It is called on the threads of
/// the async runtime, so no call may block.
pub trait Exports: Send + Sync + 'static {
    /// The TLS policy for a client that connects from `peer`.
    fn tls(&self, _peer: ClientOrigin) -> TlsPolicy {
        TlsPolicy::default()
    }

    /// The view of the exports for the local user who has connected. `None`: the client gets these exports unchanged.
    fn for_local<'a>(&'a self, _socket: LocalSocket<'a>) -> Looking<'a> {
        Box::pin(std::future::ready(None))
    }

    /// The view of the exports for a client that has completed a TLS handshake, with or without a valid certificate.
    /// `None`: the client gets these exports unchanged.
    fn for_client(&self, _peer: ClientOrigin, _proof: Proof) -> Option<Arc<dyn Exports>> {
        None
    }

    /// Reports that TLS with a client has failed, or that the client did not start TLS although TLS is required.
    fn tls_failed(&self, _peer: ClientOrigin, _error: &TlsError) {}

    /// Names of all volumes that the node has a replica of, primary or not.
    fn list(&self) -> Vec<String>;

    /// Names of the exports of a volume's snapshots, as `VOLUME@NAME`, if this node serves them.
    fn snapshots(&self, _volume: &str) -> Vec<String> {
        Vec::new()
    }

    /// The properties of the volume or snapshot `name`, if this node currently serves it.
    ///
    /// # Errors
    /// Why the volume is not served. This becomes the error reply to the client's option.
    fn open(&self, name: &str) -> Result<ExportInfo, ExportRefusal>;

    /// The NBD addresses of the nodes that have a replica of the volume `name`.
    ///
    /// # Errors
    /// There is no such volume, or its nodes are not known.
    fn places(&self, _name: &str) -> Result<Vec<ReplicaAddress>, ExportRefusal> {
        Ok(Vec::new())
    }

    /// Why this client would currently get only read access to the volume `name`. `None`: it may write, or would not be
    /// admitted at all. Changes nothing.
    fn only_reads(&self, _name: &str, _client: Applicant) -> Option<String> {
        None
    }

    /// Decides whether one connection from `peer` may enter the transmission phase of the volume `name` (which is
    /// [`ExportInfo::name`]). The future has no timeout. A caller that stops waiting drops it, which leaves no state
    /// behind.
    fn admit(&self, name: &str, peer: ClientOrigin) -> Admitting;

    /// As [`Self::admit`], with everything that is known about the client instead of only its address.
    fn admit_as(&self, name: &str, client: Applicant) -> Admitting {
        self.admit(name, client.peer)
    }

    /// As [`Self::admit_as`], for the export `name` of the snapshot with the id `snapshot`. The admission has the
    /// [changes](Admission::changes) since each of the older points `since`.
    fn admit_to_snapshot(
        &self,
        name: &str,
        _snapshot: PointId,
        _since: &[PointId],
        _client: Applicant,
    ) -> Admitting {
        Box::pin(std::future::ready(Err(ExportRefusal::Unknown(format!("there is no snapshot {name}")))))
    }
}

/// Splits the name of an export into the name of the volume, and that of the snapshot if it has the form `VOLUME@NAME`.
#[must_use]
pub fn split_export(name: &str) -> (&str, Option<&str>) {
    name.split_once('@').map_or((name, None), |(volume, snapshot)| (volume, Some(snapshot)))
}

/// The NBD address of a node that has a replica of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaAddress {
    /// The address as HOST:PORT. An address of more than 4096 bytes is left out of the reply.
    pub address: String,
    /// The node's address on its other network, for a client that cannot reach `address`.
    pub fallback: Option<String>,
    /// The node is the volume's primary, as far as the answering node knows.
    pub primary: bool,
}

/// The terms of an admission, which the client is told before it enters the transmission phase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// If set, the client may only read, for this reason.
    pub read_only: Option<String>,
    /// The volume's current tenure: the number of the period in which one client host may write, or in which the volume
    /// is shared. The client names this number when it reconnects.
    pub tenure: Option<u64>,
}

/// Decides whether an admitted client may change the volume. Called on the reactor's thread, so it must not block.
pub trait WriteGate: fmt::Debug + Send + Sync {
    /// Whether the client may change the volume; see [`ClientProtocol::may_change`].
    fn may_change(&self) -> Permission;
}

/// The right of one connection to be served. Dropping it without calling [`Self::attach`] gives up that right.
pub trait Admission: Send {
    /// The terms of this admission.
    fn grant(&self) -> Grant {
        Grant::default()
    }

    /// The gate to ask before the client changes the volume. `None`: the client needs no permission.
    fn gate(&self) -> Option<Arc<dyn WriteGate>> {
        None
    }

    /// The blocks that have changed since each point that [`Exports::admit_to_snapshot`] was given, in the same order.
    fn changes(&self) -> Vec<Arc<ChangeSet>> {
        Vec::new()
    }

    /// Takes over the connection, which has just entered the transmission phase. An implementation that can no longer
    /// serve the connection drops it, which closes it.
    fn attach(self: Box<Self>, client: Attached);
}

impl<F: FnOnce(Attached) + Send> Admission for F {
    fn attach(self: Box<Self>, client: Attached) {
        self(client);
    }
}

/// Returns an [`Admitting`] future that admits the client at once. `attach` is then called with the client's
/// connection.
pub fn admit_with(attach: impl FnOnce(Attached) + Send + 'static) -> Admitting {
    let admission: Box<dyn Admission> = Box::new(attach);
    Box::pin(std::future::ready(Ok(admission)))
}

/// What a client learns about an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportInfo {
    /// The export's canonical name, even if the client asked for the default export with an empty name.
    pub name: String,
    /// Size of the export in bytes.
    pub size: u64,
    /// Required alignment of requests in bytes: a power of two up to 65536. 1 means any alignment.
    pub min_block: u32,
    /// The request alignment that performs best, in bytes: a power of two, 512 or more.
    pub preferred_block: u32,
    /// Maximum length of a read or write in bytes.
    pub max_payload: u32,
    /// Writes are refused.
    pub read_only: bool,
    /// The export is on a rotational disk.
    pub rotational: bool,
    /// Zeroing is fast, because the zeroes need not be written out.
    pub fast_zero: bool,
    /// Clients are told that they may trim.
    pub trims: bool,
    /// The lineage of the content, if known. If it differs from the lineage that a client saw before, acknowledged
    /// writes may have been lost.
    pub lineage: Option<u128>,
    /// The terms of the client's admission, once the client is admitted.
    pub grant: Grant,
    /// Set if the export is a snapshot.
    pub snapshot: Option<SnapshotInfo>,
}

/// What the negotiation has to know of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot's id.
    pub id: PointId,
    /// The name and id of each older snapshot and bookmark of the volume. The export offers a dirty bitmap for each.
    pub older: Vec<(String, PointId)>,
}

impl ExportInfo {
    /// An export of `size` bytes with the defaults of a blkrepl volume: writable, any alignment, a preferred block size
    /// of 4096 bytes, and up to 32 MiB in one request.
    #[must_use]
    pub fn new(name: impl Into<String>, size: u64) -> Self {
        Self {
            name: name.into(),
            size,
            min_block: 1,
            preferred_block: 4096,
            max_payload: proto::PAYLOAD_MAX_DEFAULT,
            read_only: false,
            rotational: false,
            fast_zero: false,
            trims: true,
            lineage: None,
            grant: Grant::default(),
            snapshot: None,
        }
    }

    /// The read-only export of a snapshot. Its lineage is the snapshot's id, so that a client notices if the name comes
    /// to stand for another snapshot.
    #[must_use]
    pub fn of_snapshot(name: impl Into<String>, size: u64, snapshot: SnapshotInfo) -> Self {
        let lineage = Some(snapshot.id.0);
        Self { read_only: true, trims: false, lineage, snapshot: Some(snapshot), ..Self::new(name, size) }
    }

    /// The human-readable text for `NBD_INFO_DESCRIPTION`. It includes the reason if the client may only read.
    #[must_use]
    pub fn description(&self) -> String {
        if self.snapshot.is_some() {
            return format!("snapshot {} of blkrepl", self.name);
        }
        let why = self.grant.read_only.as_ref().map(|why| format!("; read-only: {why}")).unwrap_or_default();
        format!("replicated volume {} of blkrepl{why}", self.name)
    }

    /// True if the client may not write, because the export is read-only or the client was admitted only to read.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.read_only || self.grant.read_only.is_some()
    }

    /// The export's transmission flags (`NBD_FLAG_*`) for a client that has negotiated `replies`.
    #[must_use]
    pub fn transmission_flags(&self, replies: Replies) -> u16 {
        let base = proto::NBD_FLAG_HAS_FLAGS
            | proto::NBD_FLAG_SEND_FLUSH
            | proto::NBD_FLAG_SEND_FUA
            | proto::NBD_FLAG_SEND_WRITE_ZEROES
            | proto::NBD_FLAG_SEND_CACHE
            | proto::NBD_FLAG_CAN_MULTI_CONN;
        let fast_zero = if self.fast_zero { proto::NBD_FLAG_SEND_FAST_ZERO } else { 0 };
        let trim = if self.trims { proto::NBD_FLAG_SEND_TRIM } else { 0 };
        let rotational = if self.rotational { proto::NBD_FLAG_ROTATIONAL } else { 0 };
        let read_only = if self.is_read_only() { proto::NBD_FLAG_READ_ONLY } else { 0 };
        let whole = if replies == Replies::Simple { 0 } else { proto::NBD_FLAG_SEND_DF };
        base | read_only | rotational | fast_zero | trim | whole
    }
}

/// The form of replies (and with it that of requests) that client and server have agreed to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replies {
    /// Simple replies: an error number, and data after a read.
    #[default]
    Simple,
    /// Structured replies: a reply may consist of several chunks, and an error carries a text.
    Structured,
    /// Extended headers: requests have 64-bit lengths, and every reply consists of chunks.
    Extended,
}

/// Why an export is not served. The texts go to the client as they are.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ExportRefusal {
    /// There is no such volume here; becomes `NBD_REP_ERR_UNKNOWN`.
    #[error("{0}")]
    Unknown(String),
    /// The volume is not served to this client at present, for example because another node is primary or another
    /// client host is attached; becomes `NBD_REP_ERR_POLICY`. The text gives the reason.
    #[error("{0}")]
    Policy(String),
    /// The volume may have been written since the tenure that the client named; becomes `NBD_REP_ERR_BLKREPL_TENURE`.
    /// The text says which client host had the volume since, as far as that is known.
    #[error("{0}")]
    Tenure(String),
    /// The node is stopping; becomes `NBD_REP_ERR_SHUTDOWN`.
    #[error("this node is stopping; connect to another node of the cluster")]
    Shutdown,
}

/// A client connection that has completed its negotiation, as [`Admission::attach`] receives it.
pub struct Attached {
    /// The connected TCP or unix socket, in blocking mode (so that io_uring polls the socket instead of returning
    /// `EAGAIN`), with `TCP_NODELAY` on TCP. No byte of the transmission phase has been read from it.
    pub socket: Channel,
    /// The NBD codec that parses the connection's requests and encodes its replies.
    pub protocol: Box<dyn ClientProtocol>,
    /// The client session that the connection belongs to, if any.
    pub session: Option<ClientSession>,
    /// The client's address, for logs.
    pub peer: String,
}

impl fmt::Debug for Attached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attached")
            .field("socket", &self.socket)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_of_this_machine_is_told_from_one_elsewhere() {
        let tcp = |remote: &str, local: &str| ClientOrigin::Tcp {
            remote: remote.parse().unwrap(),
            local: local.parse().unwrap(),
        };
        assert_eq!(ClientOrigin::Unix.elsewhere(), None);
        assert_eq!(tcp("127.0.0.1", "127.0.0.1").elsewhere(), None);
        assert_eq!(tcp("192.0.2.1", "192.0.2.1").elsewhere(), None);
        assert_eq!(tcp("192.0.2.7", "192.0.2.1").elsewhere(), Some("192.0.2.7".parse().unwrap()));
        assert_eq!(tcp("::ffff:192.0.2.7", "::").elsewhere(), Some("192.0.2.7".parse().unwrap()));
        assert_eq!(tcp("::ffff:127.0.0.1", "::ffff:127.0.0.1").elsewhere(), None);
    }
}
