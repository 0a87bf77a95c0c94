//! Monitoring of a node: metrics and the web page over HTTP, and events about its lease and its disk.

pub(crate) mod devices;
pub mod http;
pub(crate) mod lease;
pub(crate) mod metrics;
pub(crate) mod own_disk;
pub(crate) mod page;
mod response;
pub(crate) mod slow_disk;
