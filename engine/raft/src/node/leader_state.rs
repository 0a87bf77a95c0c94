//! The state that a node keeps while it leads.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::command::RequestId;
use blkrepl_cluster::failover::{Failover, Reports};
use blkrepl_cluster::lease::LeaseTable;
use blkrepl_cluster::service::{Placer, ServiceOp};
use blkrepl_core::types::{Epoch, VolumeId};

#[derive(Default)]
pub(super) struct LeaderState {
    pub(super) table: LeaseTable,
    pub(super) reports: Reports,
    pub(super) blocked: BTreeMap<VolumeId, String>,
    /// The reasons in `blocked` that have been logged already.
    pub(super) logged: BTreeMap<VolumeId, String>,
    pub(super) failover: Failover,
    pub(super) placer: Placer,
    /// Service commands that the placer has proposed and whose result is not known yet.
    pub(super) placing: Vec<ServiceOp>,
    /// Changes of primary that the failover controller has proposed and whose outcome is not known.
    pub(super) under_way: BTreeMap<VolumeId, Epoch>,
    /// Changes of primary that are proposed again until their outcome is known.
    pub(super) unsettled: BTreeSet<RequestId>,
}
