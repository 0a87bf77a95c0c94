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

macro_rules! finding_kinds {
    ($($name:ident = $word:literal, $severity:ident, $about:ident, $nature:ident, $label:literal;)*) => {
        /// The kind of a finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "docs/how-to/health.md has the table")]
        pub enum FindingKind {
            $(#[serde(rename = $word)] $name,)*
        }

        impl FindingKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            fn row(self) -> (&'static str, Severity, About, Nature, &'static str) {
                match self {
                    $(Self::$name => ($word, Severity::$severity, About::$about, Nature::$nature, $label),)*
                }
            }
        }
    };
}

// Findings of equal severity are shown in the order of this table. The cluster state stores a kind by its word.
finding_kinds! {
    NotFormed = "not_formed", Bad, Cluster, Leaderless, "not formed";
    NoQuorum = "no_quorum", Bad, Cluster, Leaderless, "no quorum";
    NotServed = "not_served", Bad, Volume, Fact, "not served";
    WritesFail = "writes_fail", Bad, Volume, Fact, "writes fail";
    BadBlocks = "bad_blocks", Bad, Volume, Fact, "bad blocks";
    RollbackStuck = "rollback_stuck", Bad, Volume, Fact, "rollback stuck";
    PinnedSnapshotLost = "pinned_snapshot_lost", Bad, Volume, Fact, "pinned snapshot lost";
    SharedCertificate = "shared_certificate", Bad, Cluster, Fact, "two machines with one certificate";
    MirrorSplit = "mirror_split", Bad, Mirror, Fact, "both sites claim to be the source";
    MirrorDiverged = "mirror_diverged", Bad, Mirror, Fact, "mirror diverged";
    ServiceGivenUp = "service_given_up", Bad, Service, Fact, "service given up";
    ServiceDown = "service_down", Bad, Service, Fact, "service down";
    RollingBack = "rolling_back", Warn, Volume, Fact, "rolling back";
    NoLeader = "no_leader", Warn, Cluster, Leaderless, "no leader";
    NodeDown = "node_down", Warn, Node, Fact, "node unreachable";
    Maintenance = "maintenance", Warn, Cluster, Fact, "maintenance mode";
    NodeRefused = "node_refused", Warn, Node, Fact, "release refused";
    PathDown = "path_down", Warn, Node, Fact, "network path down";
    ReplicaFailed = "replica_failed", Warn, Replica, Fact, "replica failed";
    FileDeleted = "file_deleted", Warn, Replica, Fact, "file deleted";
    Degraded = "degraded", Warn, Replica, Fact, "degraded";
    CopiesDiffer = "copies_differ", Warn, Volume, Fact, "copies differ";
    DiskRots = "disk_rots", Warn, Replica, Risk, "disk returns wrong data";
    ChecksumsMissing = "checksums_missing", Warn, Volume, Risk, "checksums missing";
    ServiceNotReady = "service_not_ready", Warn, Service, Fact, "service not ready";
    ServiceForced = "service_forced", Warn, Service, Risk, "ended by force";
    QuorumAtRisk = "quorum_at_risk", Warn, Cluster, Fact, "quorum at risk";
    NoWitness = "no_witness", Warn, Cluster, Risk, "no witness";
    Unfinished = "unfinished", Warn, Volume, Fact, "unfinished";
    OneCopy = "one_copy", Warn, Volume, Risk, "one copy";
    FirstSync = "first_sync", Warn, Volume, Fact, "first sync";
    NoTakeover = "no_takeover", Warn, Volume, Fact, "no takeover";
    NoStandby = "no_standby", Warn, Service, Risk, "no spare node";
    ZoneQuorum = "zone_quorum", Warn, Cluster, Risk, "quorum in one zone";
    OneZone = "one_zone", Warn, Volume, Risk, "in one zone";
    ServiceInOneZone = "service_in_one_zone", Warn, Service, Risk, "service in one zone";
    NoZone = "no_zone", Warn, Node, Risk, "no zone";
    HostSilent = "host_silent", Warn, Volume, Fact, "writer silent";
    NoKeeper = "no_keeper", Warn, Node, Fact, "no keeper";
    DeviceWaits = "device_waits", Warn, Node, Fact, "device waits";
    DeviceWarning = "device_warning", Warn, Node, Fact, "device warning";
    TwoWriters = "two_writers", Warn, Volume, Fact, "two writers";
    TwoAddresses = "two_addresses", Warn, Volume, Risk, "written from two addresses";
    ClientCertificate = "client_certificate", Warn, Cluster, Risk, "client certificate ends";
    IssuerExpired = "issuer_expired", Warn, Cluster, Risk, "issuer expired";
    MirrorSwitching = "mirror_switching", Warn, Mirror, Fact, "mirror changes direction";
    MirrorDiffers = "mirror_differs", Warn, Mirror, Fact, "sites differ";
    MirrorFarSite = "mirror_far_site", Warn, Mirror, Fact, "far site in trouble";
    MirrorBlocked = "mirror_blocked", Warn, Mirror, Fact, "mirror blocked";
    MirrorBehind = "mirror_behind", Warn, Mirror, Fact, "mirror behind";
    MirrorIncomplete = "mirror_incomplete", Warn, Mirror, Fact, "mirror incomplete";
    MirrorServices = "mirror_services", Warn, Mirror, Risk, "services do not match";
    BackupDamaged = "backup_damaged", Warn, Volume, Fact, "backup damaged";
    BackupFailed = "backup_failed", Warn, Volume, Fact, "backup failed";
    BackupOverdue = "backup_overdue", Warn, Volume, Fact, "backup overdue";
    BackupMissing = "backup_missing", Warn, Volume, Fact, "no backup yet";
    HalfProtected = "half_protected", Warn, Service, Risk, "half protected";
    Unprotected = "unprotected", Warn, Volume, Risk, "unprotected";
    ScheduleOverdue = "schedule_overdue", Warn, Volume, Fact, "snapshot overdue";
    SnapshotDamaged = "snapshot_damaged", Warn, Volume, Risk, "snapshot damaged";
    SnapshotEvicted = "snapshot_evicted", Warn, Volume, Risk, "snapshot evicted";
    SnapshotSpaceLow = "snapshot_space_low", Warn, Volume, Risk, "snapshot space low";
    PoolUnusable = "pool_unusable", Warn, Node, Fact, "pool unusable";
    PoolFull = "pool_full", Warn, Node, Fact, "pool nearly full";
    Overfill = "overfill", Warn, Node, Risk, "may overfill";
    SlowStore = "slow_store", Warn, Node, Risk, "slow cluster state";
    NoSentry = "no_sentry", Warn, Node, Fact, "no sentry";
    Demoted = "demoted", Busy, Volume, Fact, "demoted";
    Relocating = "relocating", Busy, Volume, Fact, "replica moves";
    MirrorPaused = "mirror_paused", Busy, Mirror, Fact, "mirror paused";
    Drained = "drained", Busy, Node, Fact, "drained";
    ServicePaused = "service_paused", Busy, Service, Fact, "paused";
}

impl FindingKind {
    /// The kind's word in JSON, in metrics and on the command line.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.row().0
    }

    /// The kind with this word, if this release knows it.
    #[must_use]
    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.word() == word)
    }

    /// The severity of the kind's findings.
    #[must_use]
    pub fn severity(self) -> Severity {
        self.row().1
    }

    /// What the kind's findings are about.
    #[must_use]
    pub fn about(self) -> About {
        self.row().2
    }

    /// Whether the kind's findings are recorded, and can be accepted.
    #[must_use]
    pub fn nature(self) -> Nature {
        self.row().3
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
        if matches!(self, Self::BadBlocks | Self::DiskRots | Self::ChecksumsMissing) {
            return Level::CHECKSUMS;
        }
        if matches!(self, Self::BackupDamaged | Self::BackupMissing | Self::HalfProtected | Self::Unprotected)
        {
            return Level::PLANS;
        }
        if matches!(
            self,
            Self::ZoneQuorum
                | Self::OneZone
                | Self::ServiceInOneZone
                | Self::NoZone
                | Self::Relocating
                | Self::HostSilent
                | Self::TwoWriters
                | Self::NoKeeper
                | Self::DeviceWaits
                | Self::DeviceWarning
                | Self::ClientCertificate
        ) {
            return Level::FLEET;
        }
        if matches!(self, Self::IssuerExpired | Self::SharedCertificate | Self::TwoAddresses) {
            return Level::ISSUERS;
        }
        if self == Self::NoSentry {
            return Level::MANY_VOLUMES;
        }
        if matches!(self, Self::PinnedSnapshotLost | Self::SnapshotDamaged | Self::WritesFail) {
            return Level::STORE_2;
        }
        if matches!(self, Self::Unfinished | Self::PoolFull | Self::FileDeleted) {
            return Level::SPECS;
        }
        if self == Self::MirrorDiverged {
            return Level::MIRROR_CHOICES;
        }
        if matches!(self, Self::MirrorDiffers | Self::MirrorFarSite | Self::MirrorServices) {
            return Level::MIRROR_CARE;
        }
        if self.about() == About::Mirror {
            return Level::MIRRORS;
        }
        let is_later = self.needs_inventory() || matches!(self, Self::BackupFailed | Self::BackupOverdue);
        if is_later { Level::SNAPSHOTS } else { Level::HEALTH }
    }

    /// A few words that stand before a list of names, as in "degraded: db, wal".
    #[must_use]
    pub fn label(self) -> &'static str {
        self.row().4
    }
}
