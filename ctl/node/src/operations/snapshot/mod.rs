//! Operations on snapshots and bookmarks.

use std::sync::Arc;

use blkrepl_api::request::{SnapshotChanged, SnapshotCreate, SnapshotDelete, SnapshotRollback};
use blkrepl_api::snapshots::{ChangedView, SnapshotsView};
use blkrepl_api::{Done, Refusal, RefusalKind};

use crate::operations::Operations;

fn unsupported<T>() -> Result<T, Refusal> {
    Err(RefusalKind::Unsupported.with("this node keeps no snapshots"))
}

pub(crate) async fn create(_: &Arc<Operations>, _: &SnapshotCreate) -> Result<Done, Refusal> {
    unsupported()
}

pub(crate) async fn delete(_: &Arc<Operations>, _: &SnapshotDelete) -> Result<Done, Refusal> {
    unsupported()
}

pub(crate) async fn rollback(_: &Arc<Operations>, _: &SnapshotRollback) -> Result<Done, Refusal> {
    unsupported()
}

pub(crate) async fn list(_: &Arc<Operations>, _: Option<&str>) -> Result<SnapshotsView, Refusal> {
    unsupported()
}

pub(crate) async fn changed(_: &Arc<Operations>, _: &SnapshotChanged) -> Result<ChangedView, Refusal> {
    unsupported()
}
