//! The scale on which events and states are rated: that of the findings.

pub use blkrepl_cluster::health::Severity;
