//! The flags for the timing of the nodes that `dev` and `demo` start.

use blkrepl_api::time::millis;
use clap::Args;

/// Timing of the nodes that `dev` and `demo` start. What is not given follows from the lease.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct TimingArgs {
    /// Lease length in milliseconds [default: 1500]; the other times shrink or grow with it.
    #[arg(long, value_name = "MS", value_parser = millis(100..=60_000))]
    pub(crate) leases: Option<u64>,
    /// Time between lease renewals in milliseconds.
    #[arg(long, value_name = "MS", value_parser = millis(10..=60_000))]
    pub(crate) renew: Option<u64>,
    /// Time between Raft heartbeats in milliseconds.
    #[arg(long, value_name = "MS", value_parser = millis(10..=60_000))]
    pub(crate) heartbeat: Option<u64>,
    /// Shortest Raft election timeout in milliseconds; the longest is twice that.
    #[arg(long, value_name = "MS", value_parser = millis(20..=60_000))]
    pub(crate) election: Option<u64>,
}
