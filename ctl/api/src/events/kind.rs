//! The kinds of events, each with its word in JSON and its severity.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::severity::Severity;

macro_rules! event_kinds {
    ($($kind:ident = $word:literal, $level:ident;)*) => {
        /// The kind of an event. Programs match on the serialized names, so these names never change.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(from = "String", into = "String")]
        pub enum EventKind {
            $(#[doc = concat!("`", $word, "`")] $kind,)*
            /// A kind of a later release.
            Unknown(String),
        }

        impl EventKind {
            /// The word for this kind in JSON, in the log and in metrics.
            pub fn word(&self) -> &str {
                match self {
                    $(Self::$kind => $word,)*
                    Self::Unknown(word) => word,
                }
            }

            /// The severity of an event of this kind, for the log and the views.
            pub fn level(&self) -> Severity {
                match self {
                    $(Self::$kind => Severity::$level,)*
                    Self::Unknown(_) => Severity::Good,
                }
            }
        }

        impl From<String> for EventKind {
            fn from(word: String) -> Self {
                match word.as_str() {
                    $($word => Self::$kind,)*
                    _ => Self::Unknown(word),
                }
            }
        }

        #[cfg(test)]
        const ALL: &[EventKind] = &[$(EventKind::$kind),*];
    };
}

event_kinds! {
    // The node.
    Started = "started", Good;
    Stopping = "stopping", Good;
    StopInterrupts = "stop_interrupts", Warn;
    Reloaded = "reloaded", Good;
    RestartNeeded = "restart_needed", Warn;
    ReloadFailed = "reload_failed", Warn;
    LeaseLost = "lease_lost", Warn;
    LeaseBack = "lease_back", Good;
    PathDown = "path_down", Warn;
    PathUp = "path_up", Good;
    SlowStore = "slow_store", Warn;
    QuickStore = "quick_store", Good;
    // A replica.
    Opened = "opened", Good;
    ConfigFollowed = "config_followed", Good;
    TookOver = "took_over", Busy;
    Serving = "serving", Good;
    StoppedServing = "stopped_serving", Busy;
    Session = "session", Good;
    Removing = "removing", Warn;
    Refused = "refused", Warn;
    Discarding = "discarding", Warn;
    ResyncStarted = "resync_started", Busy;
    ResyncFinished = "resync_finished", Good;
    Repaired = "repaired", Warn;
    BadBlocks = "bad_blocks", Bad;
    BlocksAccepted = "blocks_accepted", Warn;
    Grown = "grown", Good;
    Failed = "failed", Bad;
    DiskErrors = "disk_errors", Bad;
    MetadataDamaged = "metadata_damaged", Bad;
    VolumeFailed = "volume_failed", Bad;
    ReplicaGone = "replica_gone", Good;
    Other = "other", Good;
    // Commands of operators.
    Command = "command", Good;
    Denied = "denied", Warn;
    Created = "created", Good;
    Comparing = "comparing", Good;
    Recreated = "recreated", Good;
    Released = "released", Good;
    Deleted = "deleted", Good;
    Renamed = "renamed", Good;
    Resized = "resized", Good;
    SettingsChanged = "settings_changed", Good;
    SharingChanged = "sharing_changed", Good;
    Moved = "moved", Good;
    Promoted = "promoted", Good;
    Demoted = "demoted", Good;
    ReplicaAdded = "replica_added", Good;
    ReplicaRemoved = "replica_removed", Good;
    RestoreWaits = "restore_waits", Warn;
    PoolChanged = "pool_changed", Good;
    PoolFailed = "pool_failed", Warn;
    NodeJoined = "node_joined", Good;
    NodeRemoved = "node_removed", Good;
    NodeDrained = "node_drained", Good;
    NodeUndrained = "node_undrained", Good;
    Secured = "secured", Good;
    AuthorityReplaced = "authority_replaced", Good;
    // Mirrors.
    MirrorChanged = "mirror_changed", Busy;
    MirrorLinkUp = "mirror_link_up", Good;
    MirrorLinkDown = "mirror_link_down", Warn;

    // Snapshot schedules.
    ScheduleChanged = "schedule_changed", Good;
    ScheduleFailed = "schedule_failed", Warn;
    // Client hosts.
    Attached = "attached", Good;
    Detached = "detached", Good;
    GrantChanged = "grant_changed", Good;
    // Snapshots.
    SnapshotCreated = "snapshot_created", Good;
    SnapshotDeleted = "snapshot_deleted", Good;
    SnapshotEvicted = "snapshot_evicted", Warn;
    SnapshotsDamaged = "snapshots_damaged", Bad;
    SnapshotsLost = "snapshots_lost", Bad;
    RollbackStarted = "rollback_started", Busy;
    RolledBack = "rolled_back", Good;
    RollbackIncomplete = "rollback_incomplete", Bad;
    // Verification.
    Verified = "verified", Good;
    VerifyStopped = "verify_stopped", Good;
    CopiesDiffer = "copies_differ", Warn;
    // Services.
    ServiceChanged = "service_changed", Good;
    ServiceStarted = "service_started", Good;
    ServiceStopped = "service_stopped", Good;
    ServiceMigration = "service_migration", Good;
    ServiceFailed = "service_failed", Bad;
    // Notifications.
    Notified = "notified", Good;
    NotifyFailed = "notify_failed", Warn;
    // Only in the cluster's history.
    Failover = "failover", Warn;
    Degraded = "degraded", Warn;
    InSync = "in_sync", Good;
    SnapshotSpaceChanged = "snapshot_space_changed", Good;
    LevelRaised = "level_raised", Good;
    Recovered = "recovered", Warn;
    StateRestored = "state_restored", Warn;
    Critical = "critical", Bad;
    Warning = "warning", Warn;
    Note = "note", Busy;
    Resolved = "resolved", Good;
    // No node records these: the live views derive them from two readings of the status.
    Silent = "silent", Bad;
    Answers = "answers", Good;
    NewPrimary = "new_primary", Busy;
}

impl From<EventKind> for String {
    fn from(kind: EventKind) -> Self {
        kind.word().to_owned()
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_names_every_kind_that_a_node_records() {
        let manual = include_str!("../../../../docs/reference/cli.md");
        let derived = [EventKind::Silent, EventKind::Answers, EventKind::NewPrimary, EventKind::Other];
        for kind in ALL.iter().filter(|kind| !derived.contains(kind)) {
            assert!(manual.contains(&format!("`{kind}`")), "docs/reference/cli.md does not name `{kind}`");
        }
    }

    #[test]
    fn a_kind_of_a_later_release_keeps_its_word() {
        let kind: EventKind = serde_json::from_str(r#""snapshot_taken""#).unwrap();
        assert_eq!(serde_json::to_string(&kind).unwrap(), r#""snapshot_taken""#);
        assert_eq!(serde_json::from_str::<EventKind>(r#""took_over""#).unwrap(), EventKind::TookOver);
    }
}
