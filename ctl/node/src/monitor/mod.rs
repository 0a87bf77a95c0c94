//! Monitoring of a node: metrics and the web page over HTTP, and events about its lease and its disk.

pub mod http;
pub(crate) mod keepers;
pub(crate) mod lease;
pub(crate) mod metrics;
pub(crate) mod page;
mod response;
pub(crate) mod slow_disk;
