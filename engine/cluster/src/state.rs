//! The cluster state: what the Raft group agrees on, and nothing else.
//!
//! Plain data and look-ups. The state changes only through [`apply`](crate::apply::apply); it never reads a clock,
//! draws a random number or does I/O. Invariants (see [`ClusterState::check`]): epochs only grow, a volume's primary is
//! in its in-sync set, the in-sync set is never empty and lies within the replicas, `reign <= epoch`, a volume has no
//! primary exactly if it is demoted, a shared volume has no attachment, and volumes have tenures exactly if the feature
//! level has them.

mod addrs;
pub mod ancestry;
pub mod backups;
pub mod bursts;
mod changes;
pub mod fill;
pub(crate) mod findings;
mod following;
pub mod grants;
pub(crate) mod history;
mod invariants;
pub mod jobs;
pub mod labels;
pub mod life;
pub mod mirrors;
mod names;
pub(crate) mod notices;
pub mod placement;
mod plan_settings;
pub mod plans;
pub mod pools;
pub mod protection;
pub(crate) mod requests;
pub(crate) mod schedules;
pub mod security;
pub(crate) mod services;
mod tenure;
mod users;
pub mod wish;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use blkrepl_core::types::{
    CHANGE_SLOT, ClusterId, ConfigView, ConfiguredReplica, Epoch, Geometry, Incarnation, LineageFork,
    LineageId, LogIndex, Member, NodeId, Reign, ReplicaReport, ReplicaSlot, SlotSet, VolumeId,
    VolumeSettings, Written, shared_epoch,
};
use serde::{Deserialize, Serialize};

use crate::codec;
pub use crate::database_id::DatabaseId;
use crate::level::Level;
use crate::shared::Shared;
use crate::shared_map::SharedMap;
use ancestry::Ancestry;
use backups::BackupRecord;
use bursts::Burst;
use findings::Findings;
use history::History;
pub use invariants::{RESYNC_WINDOW_MAX, check_settings};
use jobs::Jobs;
use labels::Labels;
use mirrors::Mirror;
use names::Names;
use notices::Outbox;
use plans::Plans;
use pools::Pools;
use protection::Protection;
use requests::{Applied, RequestId};
use schedules::Schedule;
use security::Security;
use services::record::Services;
pub use tenure::Tenure;

/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 64;
/// Maximum number of nodes below [`Level::REPLACING`]: the first release refuses more.
pub(crate) const FIRST_NODES_MAX: usize = 16;
/// Maximum number of open invitations for new nodes.
pub(crate) const INVITATIONS_MAX: usize = 64;
/// Maximum number of volumes in a cluster.
pub const VOLUMES_MAX: usize = 4096;
/// Maximum number of volumes below [`Level::MANY_VOLUMES`]: earlier releases refuse more.
pub const FIRST_VOLUMES_MAX: usize = 64;
/// Longest name of a node or volume, in bytes.
pub const NAME_LEN_MAX: usize = 64;
/// Longest name of a client host, in bytes: a node's name or an address.
pub const CLIENT_LEN_MAX: usize = 64;
/// Longest address text, in bytes.
pub(crate) const ADDR_LEN_MAX: usize = 256;
/// The lowest limit of a rate, in bytes per second. A lower one lacks its unit.
const RATE_MIN: u64 = 10_000;
/// Shortest lease that can be set.
pub const LEASE_MIN: Duration = Duration::from_millis(100);
/// Longest lease that can be set.
pub const LEASE_MAX: Duration = Duration::from_secs(60);
/// Upper limit for a volume's timeouts and resync latency budget, and for a service's timeouts.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// How many request results are remembered per node, so that a retried request has no second effect. With more than
/// [`FIRST_NODES_MAX`] nodes, the limit per node is lower, so that the total does not grow.
pub(crate) const REQUESTS_REMEMBERED_MAX: usize = 1024;
/// The same below [`Level::MANY_VOLUMES`], where the state has to fit into one message.
pub(crate) const FIRST_REQUESTS_REMEMBERED_MAX: usize = 64;
/// How many results are remembered per replica. A replica has at most two proposals under way: one change, and a second
/// proposal that cancels the first [R18].
pub const PROPOSALS_REMEMBERED_MAX: usize = 4;

/// Whether a node holds replicas or is a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum NodeKind {
    /// Holds replicas.
    Data,
    /// Takes part in Raft, but holds no replicas.
    Witness,
}

impl NodeKind {
    /// The word for this kind in the config and in output.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Witness => "witness",
        }
    }
}

/// Where a node is reached.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeAddrs {
    /// Control plane, `host:port`.
    pub control: String,
    /// Peer protocol, `host:port`; empty for a witness.
    pub peer: String,
    /// NBD, shown to clients; empty for a witness.
    pub nbd: String,
    /// The host of the node's second address, an IPv6 address in brackets; empty if the node has one address. See
    /// [`Self::other`].
    #[serde(default, with = "codec::later", skip_serializing_if = "String::is_empty")]
    pub second: String,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its id.
    pub id: NodeId,
    /// Its name, unique in the cluster.
    pub name: String,
    /// Data node or witness.
    pub kind: NodeKind,
    /// The node's addresses.
    pub addrs: NodeAddrs,
    /// The id of the node's Raft database [R13].
    #[serde(rename = "store")]
    pub database: DatabaseId,
    /// The newest registered incarnation; `None` before the first registration [R2, R10].
    pub incarnation: Option<Incarnation>,
    /// Hash of the operating system's boot id in that incarnation.
    pub os_boot: u128,
}

/// A reservation for a node that has not joined yet, or that is to rejoin with a new store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The invited node's name.
    pub name: String,
    /// Data node or witness.
    pub kind: NodeKind,
    /// Hash of the join token's secret.
    pub key: u128,
    /// When the token expires, in seconds since 1970.
    pub expires: u64,
    /// The node that issued the token; `None` below [`Level::REJOINING`].
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
    /// The new node will be a witness that [only votes](ClusterState::only_votes).
    #[serde(default, with = "codec::later", skip_serializing_if = "std::ops::Not::not")]
    pub vote_only: bool,
}

impl Invitation {
    /// Invalidates the token, whatever any clock says. The node id stays reserved.
    pub(super) fn revoke(&mut self) {
        self.key = 0;
        self.expires = 0;
    }
}

/// A restriction that an operator has put on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Duty {
    /// The node is under maintenance: it does not become primary of a volume while another member can.
    Drained,
    /// The node is being removed: like `Drained`, and it also gives up its vote.
    Leaving,
}

/// One volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Its id, never reused.
    pub id: VolumeId,
    /// Its name, unique in the cluster.
    pub name: String,
    /// Volume size, block size and region size.
    pub geometry: Geometry,
    /// Settings of the replication core.
    pub settings: VolumeSettings,
    /// All replicas, sorted by node.
    pub replicas: Vec<ConfiguredReplica>,
    /// The replica slots that were ever assigned, including those of removed replicas.
    pub slots_used: SlotSet,
    /// The version of the volume's config. Each committed change adds one.
    pub epoch: Epoch,
    /// Epoch at which the current primary took over.
    pub reign: Reign,
    /// The primary; `None` while the volume is demoted.
    pub primary: Option<Member>,
    /// The most recent primary; equals `primary` while there is one. In a failover it is only a tie-break, when every
    /// member has restarted [R6].
    pub primary_last: Option<Member>,
    /// An operator has demoted the volume. It has no primary until an operator promotes a replica.
    pub demoted: bool,
    /// The members, which hold every acknowledged write; sorted by node, never empty.
    pub in_sync: Vec<Member>,
    /// After promotions of a restarted member: the earlier incarnations of that member whose content it still holds.
    /// Any other change of the config empties this list [R6].
    pub continued_from: Vec<Incarnation>,
    /// Current lineage.
    pub lineage: LineageId,
    /// The earlier lineages, oldest first.
    pub history: Vec<LineageFork>,
    /// Log index of the last change of the config. The fields below are not part of the config.
    pub index: LogIndex,
    /// Several client hosts may be attached at once, for cluster file systems. No attachment is recorded then.
    pub shared: bool,
    /// The client host that the volume is attached to. Only this host is admitted, also after a change of primary.
    pub attached: Option<Attachment>,
    /// The client host whose attachment an operator ended. Cleared when the next attachment begins.
    pub evicted: Option<String>,
    /// The present tenure; `None` below [`Level::TENURES`].
    #[serde(default, with = "codec::later")]
    pub tenure: Option<Tenure>,
    /// The [stem of the volume's file names](Self::file_stem()); `None` if that is the volume's name.
    #[serde(default, with = "codec::later")]
    pub home: Option<String>,
    /// The volume's previous name, so that a repeated or late command with that name can be answered with the new name.
    #[serde(default, with = "codec::later")]
    pub formerly: Option<String>,
    /// The labels that operators have given the volume; empty below [`Level::MANY_VOLUMES`].
    #[serde(default, with = "codec::later", skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The bytes beyond which the store does not grow by itself, except for pinned snapshots; `None` below
    /// [`Level::STORE_2`].
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub store_limit: Option<u64>,
    /// The command that gives or gave the volume its first content; `None` below [`Level::SPECS`].
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub fill: Option<fill::Fill>,
    /// The hosts that may use the volume; `None` if any host may attach.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub grants: Option<grants::Grants>,
    /// The primary moves to the [node of the writer](ClusterState::node_of_writer), once its replica is in sync.
    #[serde(default, with = "codec::later", skip_serializing_if = "std::ops::Not::not")]
    pub follows_writer: bool,
    /// The replica that is on its way to another node.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub relocation: Option<placement::Relocation>,
    /// What a driver has recorded.
    #[serde(default, with = "codec::later", skip_serializing_if = "life::Life::is_default")]
    pub life: life::Life,
    /// `None` below [`Level::JOBS`]. Read it through [`ClusterState::wish`].
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub wish: Option<wish::Wish>,
}

/// The attachment of a volume to a client host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The client host: a node's name or an address.
    pub client: String,
    /// Log index of the command that made or last renewed the attachment.
    pub index: LogIndex,
}

impl VolumeRecord {
    /// The record of a new volume that `first` serves. It has every default, and still lacks its replicas.
    pub(crate) fn new(
        id: VolumeId,
        name: String,
        geometry: Geometry,
        first: Member,
        lineage: LineageId,
        index: LogIndex,
    ) -> Self {
        Self {
            id,
            name,
            geometry,
            settings: VolumeSettings::default(),
            replicas: Vec::new(),
            slots_used: SlotSet::default(),
            epoch: Epoch(1),
            reign: Reign(1),
            primary: Some(first),
            primary_last: Some(first),
            demoted: false,
            in_sync: vec![first],
            continued_from: Vec::new(),
            lineage,
            history: Vec::new(),
            index,
            shared: false,
            attached: None,
            evicted: None,
            tenure: None,
            home: None,
            formerly: None,
            labels: Labels::default(),
            store_limit: None,
            fill: None,
            grants: None,
            follows_writer: false,
            relocation: None,
            life: life::Life::default(),
            wish: None,
        }
    }

    /// The name under which nodes keep the volume's files and its section in their configs. It is unique, and does not
    /// change when the volume is renamed, so that no file has to be moved.
    #[must_use]
    pub fn file_stem(&self) -> &str {
        self.home.as_deref().unwrap_or(&self.name)
    }

    /// The member on `node`, with the incarnation that the in-sync set names. `None` if the node is not in sync.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.in_sync.iter().copied().find(|m| m.node == node)
    }

    /// The replica on `node`.
    #[must_use]
    pub fn replica(&self, node: NodeId) -> Option<&ConfiguredReplica> {
        self.replicas.iter().find(|r| r.node == node)
    }

    /// True if the replica on `node` has never been in sync.
    #[must_use]
    pub fn is_first_copy(&self, node: NodeId) -> bool {
        self.replica(node).is_some_and(|replica| replica.last_member.is_none())
    }

    /// The nodes that have a replica.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone + use<'_> {
        self.replicas.iter().map(|replica| replica.node)
    }

    /// The lowest free slot for a new replica, and the value for that replica's [`ConfiguredReplica::since`]. Below
    /// [`Level::REPLACING`] no slot is given out twice. From that level on, previously used slots come first, because a
    /// fresh slot costs every other replica one more dirty bitmap on its disk.
    #[must_use]
    pub fn free_slot(&self, level: Level) -> Option<(ReplicaSlot, Epoch)> {
        let is_change_map = |slot: &ReplicaSlot| *slot == CHANGE_SLOT && self.geometry.store().is_some();
        let is_free =
            |slot: &ReplicaSlot| self.replicas.iter().all(|r| r.slot != *slot) && !is_change_map(slot);
        let may_be_given = |slot: &ReplicaSlot| level >= Level::REPLACING || !self.slots_used.contains(*slot);
        let slot = (0..8u8).map(ReplicaSlot).find(|slot| is_free(slot) && may_be_given(slot))?;
        Some((slot, if self.slots_used.contains(slot) { self.epoch.next() } else { Epoch(0) }))
    }

    /// Treats the replicas that `which` selects as newly added at epoch `since`. The dirty bitmaps that were kept for
    /// them before are no longer trusted, so their next resync compares all blocks.
    pub fn begin_anew(&mut self, since: Epoch, which: impl Fn(&ConfiguredReplica) -> bool) {
        self.replicas.iter_mut().filter(|r| which(r)).for_each(|r| r.since = since);
    }

    /// Last epoch that a copy has in common with the present lineage. A forced promotion of that copy forks at this
    /// epoch [R17].
    #[must_use]
    pub fn shared_epoch(&self, copy: &ReplicaReport) -> Epoch {
        shared_epoch(self.lineage, &self.history, copy.lineage, copy.epoch)
    }

    /// Ends the present lineage at `fork_epoch`, the last epoch that the surviving copy holds, and begins `lineage`.
    /// That copy holds no later epoch of any earlier lineage either, so their fork epochs are capped at `fork_epoch`
    /// too [R17].
    pub fn fork(&mut self, lineage: LineageId, fork_epoch: Epoch) {
        for earlier in &mut self.history {
            earlier.fork_epoch = earlier.fork_epoch.min(fork_epoch);
        }
        self.history.push(LineageFork { lineage: self.lineage, fork_epoch });
        self.lineage = lineage;
    }

    /// True if this client host may be served.
    #[must_use]
    pub fn lets_in(&self, client: &str) -> bool {
        self.shared
            || self.holder() == Some(client)
            || self.pair().is_some() && self.grant_of(client).is_some()
    }

    /// The client host that the volume is attached to.
    #[must_use]
    pub fn holder(&self) -> Option<&str> {
        self.attached.as_ref().map(|attachment| attachment.client.as_str())
    }

    /// All names of client hosts that this record holds.
    fn clients(&self) -> impl Iterator<Item = &str> {
        let tenure = self.tenure.as_ref().and_then(|tenure| tenure.client.as_deref());
        self.holder()
            .into_iter()
            .chain(self.evicted.as_deref())
            .chain(tenure)
            .chain(self.grants.iter().flat_map(grants::Grants::hosts))
    }

    /// Number of the tenure in which `client` writes: the present tenure if it is that client's or the volume is
    /// shared, else the next tenure. `None` below [`Level::TENURES`].
    #[must_use]
    pub fn tenure_of(&self, client: &str) -> Option<u64> {
        let tenure = self.tenure.as_ref()?;
        let goes_on = self.shared || tenure.client.as_deref() == Some(client);
        self.lent_tenure(client).or(Some(if goes_on { tenure.number } else { tenure.next() }))
    }

    /// Why a connection that `client` opened in tenure number `mine` may not be served: other hosts may have written
    /// since. `None` if it may be served.
    #[must_use]
    pub fn outlived(&self, client: &str, mine: u64) -> Option<String> {
        let Tenure { number: now, written, .. } = self.tenure.as_ref()?;
        let is_valid =
            self.lent_tenure(client).map_or((*written..=*now).contains(&mine), |lent| lent == mine);
        (!is_valid).then(|| {
            format!(
                "volume {} may have been written to by others since {client} was connected (attachment number {mine}, \
                 now {now}). The pending writes of {client} would destroy newer data, so {client} has to disconnect \
                 its device and connect again",
                self.name
            )
        })
    }

    /// True if the attached client has not written in the present tenure yet. Before the client's first write, the
    /// cluster must then commit an `Attach` command with `writes` set.
    #[must_use]
    pub fn is_unwritten(&self) -> bool {
        self.tenure.as_ref().is_some_and(|now| now.written < now.number)
    }

    /// The error message for `client` if another host is attached; `None` if no other host is.
    #[must_use]
    pub fn refusal(&self, client: &str) -> Option<String> {
        let holder = self.holder().filter(|holder| *holder != client)?;
        let name = &self.name;
        Some(format!(
            "volume {name} is attached by {holder}, and not shared; if that client is gone for good: `blkrepl detach \
             {name} --client {holder}`"
        ))
    }

    fn view(&self, cluster: ClusterId) -> ConfigView {
        ConfigView {
            index: self.index,
            cluster,
            volume: self.id,
            epoch: self.epoch,
            reign: self.reign,
            primary: self.primary,
            in_sync: self.in_sync.clone(),
            replicas: self.replicas.clone(),
            lineage: self.lineage,
            history: self.history.clone(),
            geometry: self.geometry,
            settings: self.settings,
        }
    }
}

/// The Raft state machine's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// The feature level: what every node of the cluster understands.
    #[serde(default, with = "codec::later")]
    pub level: Level,
    /// The cluster; `None` before it is initialised.
    pub cluster: Option<ClusterId>,
    /// Length of the leases that the leader grants.
    pub lease: Duration,
    /// The longest lease that may still run. A new leader waits this long for older leases to expire [R1].
    pub lease_longest: Duration,
    /// The entry that has last changed `lease`, from [`Level::SHORTER_LEASES`] on.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub lease_changed: Option<LogIndex>,
    /// Nodes.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Ids of removed nodes; an id is never reused [R13].
    pub retired: BTreeSet<NodeId>,
    /// The invitations of nodes that are to join or rejoin, by node id.
    #[serde(default, with = "codec::later")]
    pub invitations: BTreeMap<NodeId, Invitation>,
    /// Nodes that are drained or leaving.
    #[serde(default, with = "codec::later")]
    pub duties: BTreeMap<NodeId, Duty>,
    /// The zone of each node that has one.
    #[serde(default, with = "codec::later", skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<NodeId, String>,
    /// Volumes.
    pub volumes: SharedMap<VolumeId, VolumeRecord>,
    /// For each replica, a lower bound on how often its metadata was written [R29].
    #[serde(default, with = "codec::later", skip_serializing_if = "SharedMap::is_empty")]
    pub written: SharedMap<VolumeId, BTreeMap<NodeId, Written>>,
    /// Pools, and the sites of replicas.
    #[serde(default, with = "codec::later", skip_serializing_if = "Pools::is_unused")]
    pub pools: Pools,
    /// What is known of the backups of each volume that is backed up.
    #[serde(default, with = "codec::later", skip_serializing_if = "SharedMap::is_empty")]
    pub backups: SharedMap<VolumeId, BackupRecord>,
    /// The backups that each volume goes on from; empty below [`Level::BRANCHES`].
    #[serde(default, with = "codec::later", skip_serializing_if = "SharedMap::is_empty")]
    pub ancestry: SharedMap<VolumeId, Ancestry>,
    /// Protection that is gone; unused below that level.
    #[serde(default, with = "codec::later", skip_serializing_if = "Protection::is_unused")]
    pub protection: Protection,
    /// Backup plans.
    #[serde(default, with = "codec::later", skip_serializing_if = "Plans::is_unused")]
    pub plans: Plans,
    /// Jobs.
    #[serde(default, with = "codec::later", skip_serializing_if = "Jobs::is_unused")]
    pub jobs: Jobs,
    /// Services.
    #[serde(default, with = "codec::later")]
    pub services: Services,
    /// Snapshot schedules.
    #[serde(default, with = "codec::later", skip_serializing_if = "<[_]>::is_empty")]
    pub schedules: Shared<Vec<Schedule>>,
    /// Mirrors, by name.
    #[serde(default, with = "codec::later", skip_serializing_if = "BTreeMap::is_empty")]
    pub mirrors: BTreeMap<String, Mirror>,
    /// Notifications; `None` while they are off.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub outbox: Option<Outbox>,
    /// Keys of nodes and clients; `None` in a cluster without TLS.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub security: Option<Security>,
    /// The findings on record, and the accepted risks.
    #[serde(default, with = "codec::later", skip_serializing_if = "Findings::is_empty")]
    pub findings: Findings,
    /// What has happened lately; unused below [`Level::HEALTH`].
    #[serde(default, with = "codec::later", skip_serializing_if = "History::is_unused")]
    pub history: History,
    /// The similar events of many volumes that are being summed up.
    #[serde(default, with = "codec::later", skip_serializing_if = "Burst::is_empty")]
    pub burst: Burst,
    /// Index of the last entry applied, of any kind.
    pub applied: LogIndex,
    /// Results of recent requests for each requesting node, oldest first: at most [`REQUESTS_REMEMBERED_MAX`] for the
    /// node itself, and [`PROPOSALS_REMEMBERED_MAX`] for each of its replicas.
    pub recent: BTreeMap<NodeId, VecDeque<(RequestId, Applied)>>,
    /// From [`Level::MANY_VOLUMES`] on, the results of each volume's proposals and failovers are here instead.
    #[serde(default, with = "codec::later", skip_serializing_if = "SharedMap::is_empty")]
    pub proposed: SharedMap<VolumeId, Vec<(RequestId, Applied)>>,
    /// The index of the volumes' names.
    #[serde(skip)]
    pub names: Names,
}

/// Length of the leases of a new cluster.
pub const LEASE_DEFAULT: Duration = Duration::from_millis(1500);

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            level: Level::FIRST,
            cluster: None,
            lease: LEASE_DEFAULT,
            lease_longest: LEASE_DEFAULT,
            lease_changed: None,
            nodes: BTreeMap::new(),
            retired: BTreeSet::new(),
            invitations: BTreeMap::new(),
            duties: BTreeMap::new(),
            zones: BTreeMap::new(),
            volumes: SharedMap::new(),
            written: SharedMap::new(),
            pools: Pools::default(),
            backups: SharedMap::new(),
            ancestry: SharedMap::new(),
            protection: Protection::default(),
            plans: Plans::default(),
            jobs: Jobs::default(),
            services: Services::default(),
            schedules: Shared::default(),
            mirrors: BTreeMap::new(),
            outbox: None,
            security: None,
            findings: Findings::default(),
            history: History::default(),
            burst: Burst::default(),
            applied: LogIndex(0),
            recent: BTreeMap::new(),
            proposed: SharedMap::new(),
            names: Names::default(),
        }
    }
}

impl ClusterState {
    /// The default settings of a new volume, chosen so that every node of the cluster supports them.
    #[must_use]
    pub fn default_settings(&self) -> VolumeSettings {
        let mut settings = VolumeSettings::default();
        if self.level == Level::FIRST {
            settings.intent_regions_max = VolumeSettings::FIRST_INTENT_REGIONS_MAX;
        }
        settings
    }

    /// The config of a volume as the replication core sees it.
    #[must_use]
    pub fn config_view(&self, volume: VolumeId) -> Option<ConfigView> {
        Some(self.volumes.get(&volume)?.view(self.cluster?))
    }

    /// A lower bound on how often a replica's metadata was written, if one is recorded [R29].
    #[must_use]
    pub fn written(&self, volume: VolumeId, node: NodeId) -> Option<Written> {
        self.written.get(&volume)?.get(&node).copied()
    }

    /// True if a node is vote-only: it never leads, and may not change the cluster state except to register.
    #[must_use]
    pub fn only_votes(&self, node: NodeId) -> bool {
        self.security.as_ref().is_some_and(|security| security.vote_only.contains(&node))
    }

    /// True if every other node is vote-only, so that no node could lead the cluster without `node`.
    #[must_use]
    pub(crate) fn is_last_node(&self, node: NodeId) -> bool {
        self.nodes.keys().all(|other| *other == node || self.only_votes(*other))
    }

    /// The [file stem](VolumeRecord::file_stem()) for a new volume with this name, if a renamed volume's files still
    /// have that name. `None` if the name itself can be used.
    #[must_use]
    pub fn new_home(&self, name: &str) -> Option<String> {
        self.volume_by_stem(name)?;
        let numbered = |number: usize| {
            let suffix = format!("-{number}");
            name.chars().take(NAME_LEN_MAX - suffix.len().max(3)).chain(suffix.chars()).collect::<String>()
        };
        (2..=VOLUMES_MAX + 1).map(numbered).find(|home| self.volume_by_stem(home).is_none())
    }

    /// The node with this name.
    #[must_use]
    pub fn node_by_name(&self, name: &str) -> Option<&NodeRecord> {
        self.nodes.values().find(|n| n.name == name)
    }

    /// A node's name for messages, or its id if the node is not in this state.
    #[must_use]
    pub fn node_label(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |n| n.name.clone())
    }

    /// The id for the next node, higher than any id that was ever given out [R13].
    #[must_use]
    pub(super) fn next_node(&self) -> NodeId {
        let ids = self.nodes.keys().chain(&self.retired).chain(self.invitations.keys());
        NodeId(ids.map(|id| id.0).max().unwrap_or(0).saturating_add(1))
    }

    /// True if a node is neither drained nor leaving. Such nodes are preferred when a primary is chosen.
    #[must_use]
    pub fn does_full_part(&self, node: NodeId) -> bool {
        !self.duties.contains_key(&node)
    }

    /// Maximum number of nodes at the cluster's feature level.
    #[must_use]
    pub(super) fn nodes_max(&self) -> usize {
        if self.level < Level::REPLACING { FIRST_NODES_MAX } else { NODES_MAX }
    }

    /// Maximum number of volumes at the cluster's feature level.
    #[must_use]
    pub fn volumes_max(&self) -> usize {
        self.limit(FIRST_VOLUMES_MAX, VOLUMES_MAX)
    }

    /// Maximum number of services at the cluster's feature level.
    #[must_use]
    pub fn services_max(&self) -> usize {
        self.limit(services::FIRST_SERVICES_MAX, services::SERVICES_MAX)
    }

    /// A limit that [`Level::MANY_VOLUMES`] raises.
    pub(crate) fn limit(&self, first: usize, raised: usize) -> usize {
        if self.level < Level::MANY_VOLUMES { first } else { raised }
    }

    /// The limit on remembered results of each node's own requests; proposals of replicas are counted separately.
    #[must_use]
    pub fn requests_remembered(&self) -> usize {
        self.limit(FIRST_REQUESTS_REMEMBERED_MAX, REQUESTS_REMEMBERED_MAX) * FIRST_NODES_MAX
            / self.nodes.len().max(FIRST_NODES_MAX)
    }

    /// The newest registered incarnation of a node.
    #[must_use]
    pub fn newest(&self, node: NodeId) -> Option<Incarnation> {
        self.nodes.get(&node)?.incarnation
    }

    /// True if `member` is the newest registered incarnation of its node.
    #[must_use]
    pub fn is_newest(&self, member: Member) -> bool {
        self.newest(member.node) == Some(member.incarnation)
    }

    /// True if a newer incarnation than `member` has registered for its node, so that `member` never gets a lease
    /// again.
    #[must_use]
    pub fn has_restarted(&self, member: Member) -> bool {
        self.newest(member.node).is_some_and(|newest| newest.boot > member.incarnation.boot)
    }
}

#[cfg(test)]
mod tests;
