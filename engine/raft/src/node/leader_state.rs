//! The state that a node keeps while it leads.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_cluster::command::RequestId;
use blkrepl_cluster::failover::Failover;
use blkrepl_cluster::lease::{LeaseTable, Standing};
use blkrepl_cluster::service::{Placer, ServiceOp};
use blkrepl_core::types::{Epoch, LogIndex, VolumeId};

use super::reports::HeardReports;

#[derive(Default)]
pub(super) struct LeaderState {
    pub(super) table: LeaseTable,
    pub(super) reports: HeardReports,
    /// The inputs with which the failover controller last found nothing to do: the applied index, the leases, and
    /// whether leases are being granted. `None` once a report has changed.
    pub(super) idle_at: Option<(LogIndex, Standing, bool)>,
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
