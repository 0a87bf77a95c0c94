//! `blkrepl cluster lease`.

use blkrepl_api::time::with_unit;
use blkrepl_api::{Refusal, RefusalKind, request};
use blkrepl_cluster::state::{LEASE_MAX, LEASE_MIN};
use clap::Args;
use serde_json::json;

use crate::help::examples;
use crate::run::Invocation;

/// Show or change the length of the lease, for which clients wait after a primary's machine has died.
///
/// A longer lease rides out a slower network, and a shorter lease makes a failover quicker. The change needs no
/// restart. The lease must be at least twice `timing.renew_ms` of every node.
///
/// A shorter lease has its full effect some seconds after the old length has passed. While a node runs an earlier
/// release, a failover may still wait for the longest lease that the cluster has had.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show the length of the lease", "blkrepl cluster lease"),
    ("Allow for a slow network", "blkrepl cluster lease 3s"),
]))]
pub(crate) struct ClusterLeaseArgs {
    /// The new length with its unit, from 100ms to 60s.
    #[arg(value_name = "TIME", value_parser = parse_lease)]
    lease_ms: Option<u64>,
}

impl ClusterLeaseArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let (ms, text) = if let Some(ms) = self.lease_ms {
            invocation.catch_up_or_fail()?;
            if ms < present_ms(invocation)? {
                check_renewals(invocation, ms)?;
            }
            (ms, invocation.ask(&request::SetLease { ms })?.text)
        } else {
            invocation.catch_up_or_warn();
            let ms = present_ms(invocation)?;
            (ms, format!("the lease length is {ms} ms"))
        };
        invocation.print(&json!({"lease_ms": ms, "text": text}), || text)
    }
}

fn parse_lease(text: &str) -> Result<u64, Refusal> {
    let lease = with_unit(text)?.filter(|lease| (LEASE_MIN..=LEASE_MAX).contains(lease));
    lease.and_then(|lease| u64::try_from(lease.as_millis()).ok()).ok_or_else(|| {
        Refusal::invalid(format!("give a time from {LEASE_MIN:?} to {LEASE_MAX:?} with its unit, such as 3s"))
    })
}

fn present_ms(invocation: &Invocation) -> Result<u64, Refusal> {
    let status = invocation.partial_status(&[])?;
    if status.cluster.is_none() {
        return Err(RefusalKind::NoQuorum.with("the cluster is not formed yet; see `blkrepl status`"));
    }
    // A node of an earlier release tells the lease only to `doctor`.
    status.lease_ms.map_or_else(|| Ok(invocation.ask(&request::Doctor {})?.lease_ms), Ok)
}

/// Refuses a lease that a running node would renew too late. For a node that is down now, `doctor` reports that later.
fn check_renewals(invocation: &Invocation, ms: u64) -> Result<(), Refusal> {
    let nodes = invocation.ask(&request::Doctor {})?.nodes;
    let renewals = nodes.iter().filter_map(|facts| Some((facts.config.as_ref()?.renew_ms, &facts.node)));
    match renewals.max() {
        Some((renew_ms, node)) if renew_ms > ms / 2 => Err(Refusal::invalid(format!(
            "{node} renews its lease every {renew_ms} ms, so the lease must be at least {} ms; for a lease of {ms} ms, \
             first set timing.renew_ms to {} or less on each node, and restart the node",
            renew_ms.saturating_mul(2),
            ms / 2
        ))),
        _ => Ok(()),
    }
}
