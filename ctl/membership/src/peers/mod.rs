//! Connections to other nodes: whom to trust, and the sessions between replicas.

pub mod dialer;
mod link;
pub mod redial;
pub(crate) mod refusals;
pub mod session;
pub mod thread;
pub mod tls;
