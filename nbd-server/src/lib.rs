//! NBD, the protocol between a volume and its clients: server, client and load generator. This crate knows nothing of
//! replication, and the engine knows nothing of NBD. The interface between them is `blkrepl_reactor::client`.
//!
//! ```text
//! server     tokio: listens, runs the negotiation, hands the socket to Admission::attach
//! listen     TCP and unix listeners
//! context    metadata contexts: their names, and the status flags of an extent
//! changes    the metadata contexts that tell the changes between two points
//! negotiate  sans-IO: fixed newstyle negotiation
//! session    sans-IO: request headers and replies (a ClientProtocol); runs on the reactor
//! keepalive  TCP keepalive, to detect that a client's machine is gone
//! admission  admits or refuses connections; `limits` counts them, `misbehaviour` counts their errors
//! client     a blocking and pipelined client, for `blkrepl map`, the load generator and tests
//! bench      the load generator behind `blkrepl bench`
//! proto, uri, export   the protocol's constants, addresses, plain data and the Exports trait
//! ```
//!
//! `docs/internals/nbd-rules.md` lists which parts of the NBD specification are supported.

#![forbid(unsafe_code)]

pub mod bench;
pub mod client;
pub mod context;
pub mod device;
pub mod export;
pub mod keepalive;
pub mod negotiate;
pub mod proto;
pub mod server;
pub mod session;
pub mod uri;

mod admission;
mod changes;
mod limits;
mod listen;
mod misbehaviour;

pub use changes::BITMAPS_MAX;
pub use client::{
    ClientNegotiation, ClientOptions, Completion, ExportFacts, Handle, Membership, NbdClient, NbdError,
    OptionErrorKind, Request, RequestOp, StatusRun, WithoutTls, connect_in_tenure, connect_raw,
    connect_session, connect_to_read, is_local, list_exports, places, size_of,
};
pub use context::{Contexts, MetaContext};
pub use export::{
    Admission, Admitting, Applicant, Attached, ClientOrigin, ExportInfo, ExportRefusal, Exports, Grant,
    LocalSocket, Looking, ReplicaAddress, Replies, SnapshotInfo, TlsPolicy, WriteGate, admit_with,
    split_export,
};
pub use limits::{CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX, ConnectionLimits};
pub use listen::{ListenAddr, ListenError};
pub use misbehaviour::Misbehaviour;
pub use proto::NbdErrno;
pub use server::{Server, ServerOptions};
pub use session::Session;
pub use uri::{NbdUri, ServerAddress, UriError, UriTls};
