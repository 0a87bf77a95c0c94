//! The kinds of findings, and the scale on which they are rated.
//!
//! To add a kind, add a row to the table, and a rule in `ctl/api/src/health/judge.rs`. The compiler then asks for a
//! sample in `ctl/api/src/health/samples.rs`, and a test for a row in docs/how-to/health.md. Views, metrics, alerts and
//! notifications need no change.

use serde::{Deserialize, Serialize};

use crate::level::Level;

/// How much attention something needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// No attention is needed.
    Good,
    /// A change is in progress, or an operator has asked for this state.
    Busy,
    /// The node, volume or service works, but with a smaller safety margin.
    Warn,
    /// The node, volume or service does not work.
    Bad,
}

/// What the findings of a kind are about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it")]
pub enum About {
    Cluster,
    Node,
    Volume,
    Replica,
    Service,
    Mirror,
}

/// How the cluster treats the findings of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nature {
    /// The finding is recorded in the cluster state. It cannot be accepted.
    Fact,
    /// The finding is recorded, unless an operator has accepted it.
    Risk,
    /// Nothing can be recorded while the finding lasts, because there is no leader.
    Leaderless,
}

/// What the table says about one kind.
struct Row {
    word: &'static str,
    severity: Severity,
    about: About,
    nature: Nature,
    level: Level,
    label: &'static str,
}

macro_rules! finding_kinds {
    ($($name:ident = $word:literal, $severity:ident, $about:ident, $nature:ident, $level:ident, $label:literal;)*) => {
        /// The kind of a finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "docs/how-to/health.md has the table")]
        pub enum FindingKind {
            $(#[serde(rename = $word)] $name,)*
        }

        impl FindingKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            fn row(self) -> Row {
                match self {
                    $(Self::$name => Row {
                        word: $word,
                        severity: Severity::$severity,
                        about: About::$about,
                        nature: Nature::$nature,
                        level: Level::$level,
                        label: $label,
                    },)*
                }
            }
        }
    };
}

// Findings of equal severity are shown in the order of this table. The cluster state stores a kind by its word.
// A new kind needs a feature level that is not released yet, because older releases cannot read its word.
finding_kinds! {
    NotFormed = "not_formed", Bad, Cluster, Leaderless, HEALTH, "not formed";
    NoQuorum = "no_quorum", Bad, Cluster, Leaderless, HEALTH, "no quorum";
    NotServed = "not_served", Bad, Volume, Fact, HEALTH, "not served";
    WritesFail = "writes_fail", Bad, Volume, Fact, STORE_2, "writes fail";
    BadBlocks = "bad_blocks", Bad, Volume, Fact, CHECKSUMS, "bad blocks";
    RollbackStuck = "rollback_stuck", Bad, Volume, Fact, SNAPSHOTS, "rollback stuck";
    PinnedSnapshotLost = "pinned_snapshot_lost", Bad, Volume, Fact, STORE_2, "pinned snapshot lost";
    SharedCertificate = "shared_certificate", Bad, Cluster, Fact, ISSUERS, "two machines with one certificate";
    MirrorSplit = "mirror_split", Bad, Mirror, Fact, MIRRORS, "both sites claim to be the source";
    MirrorDiverged = "mirror_diverged", Bad, Mirror, Fact, MIRROR_CHOICES, "mirror diverged";
    ServiceGivenUp = "service_given_up", Bad, Service, Fact, HEALTH, "service given up";
    ServiceDown = "service_down", Bad, Service, Fact, HEALTH, "service down";
    RollingBack = "rolling_back", Warn, Volume, Fact, SNAPSHOTS, "rolling back";
    NoLeader = "no_leader", Warn, Cluster, Leaderless, HEALTH, "no leader";
    NodeDown = "node_down", Warn, Node, Fact, HEALTH, "node unreachable";
    Maintenance = "maintenance", Warn, Cluster, Fact, HEALTH, "maintenance mode";
    NodeRefused = "node_refused", Warn, Node, Fact, HEALTH, "release refused";
    PathDown = "path_down", Warn, Node, Fact, HEALTH, "network path down";
    ReplicaFailed = "replica_failed", Warn, Replica, Fact, HEALTH, "replica failed";
    FileDeleted = "file_deleted", Warn, Replica, Fact, SPECS, "file deleted";
    Degraded = "degraded", Warn, Replica, Fact, HEALTH, "degraded";
    CopiesMissing = "copies_missing", Warn, Volume, Fact, JOBS, "copies missing";
    JobStuck = "job_stuck", Warn, Cluster, Fact, JOBS, "job stuck";
    CopiesDiffer = "copies_differ", Warn, Volume, Fact, HEALTH, "copies differ";
    DiskRots = "disk_rots", Warn, Replica, Risk, CHECKSUMS, "disk returns wrong data";
    ChecksumsMissing = "checksums_missing", Warn, Volume, Risk, CHECKSUMS, "checksums missing";
    ServiceNotReady = "service_not_ready", Warn, Service, Fact, HEALTH, "service not ready";
    ServiceForced = "service_forced", Warn, Service, Risk, HEALTH, "ended by force";
    QuorumAtRisk = "quorum_at_risk", Warn, Cluster, Fact, HEALTH, "quorum at risk";
    NoWitness = "no_witness", Warn, Cluster, Risk, HEALTH, "no witness";
    Unfinished = "unfinished", Warn, Volume, Fact, SPECS, "unfinished";
    OneCopy = "one_copy", Warn, Volume, Risk, HEALTH, "one copy";
    FirstSync = "first_sync", Warn, Volume, Fact, HEALTH, "first sync";
    NoTakeover = "no_takeover", Warn, Volume, Fact, HEALTH, "no takeover";
    NoStandby = "no_standby", Warn, Service, Risk, HEALTH, "no spare node";
    ZoneQuorum = "zone_quorum", Warn, Cluster, Risk, FLEET, "quorum in one zone";
    OneZone = "one_zone", Warn, Volume, Risk, FLEET, "in one zone";
    ServiceInOneZone = "service_in_one_zone", Warn, Service, Risk, FLEET, "service in one zone";
    NoZone = "no_zone", Warn, Node, Risk, FLEET, "no zone";
    HostSilent = "host_silent", Warn, Volume, Fact, FLEET, "writer silent";
    NoKeeper = "no_keeper", Warn, Node, Fact, FLEET, "no keeper";
    DeviceWaits = "device_waits", Warn, Node, Fact, FLEET, "device waits";
    DeviceWarning = "device_warning", Warn, Node, Fact, FLEET, "device warning";
    TwoWriters = "two_writers", Warn, Volume, Fact, FLEET, "two writers";
    TwoAddresses = "two_addresses", Warn, Volume, Risk, ISSUERS, "written from two addresses";
    ClientCertificate = "client_certificate", Warn, Cluster, Risk, FLEET, "client certificate ends";
    IssuerExpired = "issuer_expired", Warn, Cluster, Risk, ISSUERS, "issuer expired";
    MirrorSwitching = "mirror_switching", Warn, Mirror, Fact, MIRRORS, "mirror changes direction";
    MirrorDiffers = "mirror_differs", Warn, Mirror, Fact, MIRROR_CARE, "sites differ";
    MirrorFarSite = "mirror_far_site", Warn, Mirror, Fact, MIRROR_CARE, "far site in trouble";
    MirrorBlocked = "mirror_blocked", Warn, Mirror, Fact, MIRRORS, "mirror blocked";
    MirrorBehind = "mirror_behind", Warn, Mirror, Fact, MIRRORS, "mirror behind";
    MirrorIncomplete = "mirror_incomplete", Warn, Mirror, Fact, MIRRORS, "mirror incomplete";
    MirrorServices = "mirror_services", Warn, Mirror, Risk, MIRROR_CARE, "services do not match";
    BackupsForked = "backups_forked", Warn, Volume, Fact, BRANCHES, "backups forked";
    BackupDamaged = "backup_damaged", Warn, Volume, Fact, PLANS, "backup damaged";
    BackupFailed = "backup_failed", Warn, Volume, Fact, SNAPSHOTS, "backup failed";
    BackupOverdue = "backup_overdue", Warn, Volume, Fact, SNAPSHOTS, "backup overdue";
    BackupMissing = "backup_missing", Warn, Volume, Fact, PLANS, "no backup yet";
    BackupRuleChanged = "backup_rule_changed", Warn, Volume, Fact, BRANCHES, "backups about to be removed";
    BackupRoomLow = "backup_room_low", Warn, Volume, Risk, BRANCHES, "no room for a full backup";
    BackupPlanEmpty = "backup_plan_empty", Warn, Cluster, Risk, BRANCHES, "a backup plan covers nothing";
    ProtectionLost = "protection_lost", Warn, Volume, Risk, BRANCHES, "protection lost";
    HalfProtected = "half_protected", Warn, Service, Risk, PLANS, "half protected";
    Unprotected = "unprotected", Warn, Volume, Risk, PLANS, "unprotected";
    ScheduleOverdue = "schedule_overdue", Warn, Volume, Fact, SNAPSHOTS, "snapshot overdue";
    SnapshotDamaged = "snapshot_damaged", Warn, Volume, Risk, STORE_2, "snapshot damaged";
    SnapshotEvicted = "snapshot_evicted", Warn, Volume, Risk, SNAPSHOTS, "snapshot evicted";
    SnapshotSpaceLow = "snapshot_space_low", Warn, Volume, Risk, SNAPSHOTS, "snapshot space low";
    PoolUnusable = "pool_unusable", Warn, Node, Fact, HEALTH, "pool unusable";
    PoolFull = "pool_full", Warn, Node, Fact, SPECS, "pool nearly full";
    Overfill = "overfill", Warn, Node, Risk, HEALTH, "may overfill";
    SlowStore = "slow_store", Warn, Node, Risk, HEALTH, "slow cluster state";
    NoSentry = "no_sentry", Warn, Node, Fact, MANY_VOLUMES, "no sentry";
    Demoted = "demoted", Busy, Volume, Fact, HEALTH, "demoted";
    JobRuns = "job_runs", Busy, Cluster, Fact, JOBS, "job runs";
    Relocating = "relocating", Busy, Volume, Fact, FLEET, "replica moves";
    MirrorPaused = "mirror_paused", Busy, Mirror, Fact, MIRRORS, "mirror paused";
    Drained = "drained", Busy, Node, Fact, HEALTH, "drained";
    ServicePaused = "service_paused", Busy, Service, Fact, HEALTH, "paused";
}

impl FindingKind {
    /// The kind's word in JSON, in metrics and on the command line.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.row().word
    }

    /// The kind with this word, if this release knows it.
    #[must_use]
    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.word() == word)
    }

    /// The severity of the kind's findings.
    #[must_use]
    pub fn severity(self) -> Severity {
        self.row().severity
    }

    /// What the kind's findings are about.
    #[must_use]
    pub fn about(self) -> About {
        self.row().about
    }

    /// Whether the kind's findings are recorded, and can be accepted.
    #[must_use]
    pub fn nature(self) -> Nature {
        self.row().nature
    }

    /// True if only the primary's list of snapshots tells whether a finding of this kind exists.
    #[must_use]
    pub fn needs_inventory(self) -> bool {
        matches!(
            self,
            Self::RollbackStuck
                | Self::PinnedSnapshotLost
                | Self::RollingBack
                | Self::ScheduleOverdue
                | Self::SnapshotDamaged
                | Self::SnapshotEvicted
                | Self::SnapshotSpaceLow
        )
    }

    /// The feature level from which the cluster state may name this kind.
    #[must_use]
    pub fn level(self) -> Level {
        self.row().level
    }

    /// A few words that stand before a list of names, as in "degraded: db, wal".
    #[must_use]
    pub fn label(self) -> &'static str {
        self.row().label
    }
}
