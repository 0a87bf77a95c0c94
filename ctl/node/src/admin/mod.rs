//! The admin socket of a node: its server, the audit trail, and the dispatch.

mod audit;
pub(crate) mod dispatch;
mod relay;
pub(crate) mod remote;
pub(crate) mod server;
mod watch;
