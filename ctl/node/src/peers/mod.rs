//! Connections to other nodes: whom to trust, and the sessions between replicas.

pub(crate) mod dialer;
mod link;
pub(crate) mod redial;
pub(crate) mod refusals;
pub(crate) mod session;
pub(crate) mod thread;
pub mod tls;
