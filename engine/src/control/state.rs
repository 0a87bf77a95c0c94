//! The cluster state: what the Raft group agrees on, and nothing else.
//!
//! Plain data and look-ups. It changes only through [`apply`](super::apply::apply); it never reads a
//! clock, draws a number or does I/O. Invariants (see [`ClusterState::check`]): epochs only grow, a
//! volume's primary is in its in-sync set, the in-sync set is never empty and lies within the replicas,
//! `reign <= epoch`, a volume has no primary exactly if it is demoted, a shared volume is attached to nobody, and
//! volumes have tenures exactly if the feature level has them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{
    BLOCK_SIZE_DEFAULT, ClusterId, ConfigView, Epoch, Geometry, Incarnation, LineageFork, LineageId,
    LogIndex, Member, NodeId, Reign, ReplicaReport, ReplicaSlot, ReplicaView, SlotSet, VolumeId,
    VolumeSettings, Written, shared_epoch,
};

use super::codec;
use super::command::{Applied, RequestId};
use super::level::Level;
use super::notice::Outbox;
use super::security::Security;
use super::service::Services;

/// Most nodes of a cluster.
pub const NODES_MAX: usize = 64;
/// Most nodes below [`Level::REPLACING`]: the first release refuses more.
pub const FIRST_NODES_MAX: usize = 16;
/// Most invitations that wait for their nodes.
pub const INVITATIONS_MAX: usize = 64;
/// Most volumes of a cluster.
pub const VOLUMES_MAX: usize = 64;
/// Longest name of a node or volume, in bytes.
pub const NAME_LEN_MAX: usize = 64;
/// Longest name of a client host, in bytes: a node's name or an address.
pub const CLIENT_LEN_MAX: usize = 64;
/// Longest address text, in bytes.
pub const ADDR_LEN_MAX: usize = 256;
/// Shortest lease that can be set.
pub const LEASE_MIN: Duration = Duration::from_millis(100);
/// Longest lease that can be set.
pub const LEASE_MAX: Duration = Duration::from_secs(60);
/// Shortest peer time-out that can be set: peers are asked for a sign of life once a tick of 50 ms.
pub const PEER_TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// Shortest disk time-out that can be set: below it a disk that is merely busy counts as broken.
pub const DISK_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Smallest latency budget of resync that can be set.
pub const RESYNC_LATENCY_MIN: Duration = Duration::from_millis(1);
/// Largest window of a resync, in bytes; as much memory may be held for it on both sides.
pub const RESYNC_WINDOW_MAX: u32 = 64 << 20;
/// Longest time-out and latency budget of a volume that can be set.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Results remembered per node so that a retried request has no second effect. More than [`FIRST_NODES_MAX`] nodes
/// share what so many have: the state is written with each command, and has to fit half of a message.
pub const REQUESTS_REMEMBERED_MAX: usize = 64;
/// Results remembered per replica. It has one proposal at a time, and one more to void that [R18].
pub const PROPOSALS_REMEMBERED_MAX: usize = 4;

/// Identity of a node's Raft state on disk, minted once when it is created. A node that lost its disk has
/// another one and is refused until it rejoins [R13].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct StoreId(pub u128);

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreId({:032x})", self.0)
    }
}

impl std::str::FromStr for StoreId {
    type Err = std::num::ParseIntError;

    /// Reads 32 hexadecimal digits; dashes are ignored.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(&text.replace('-', ""), 16).map(Self)
    }
}

/// What a node is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeKind {
    /// Holds replicas.
    Data,
    /// Only votes.
    Witness,
}

impl NodeKind {
    /// As config and output name it.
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
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its id.
    pub id: NodeId,
    /// Its name, unique in the cluster.
    pub name: String,
    /// What it is for.
    pub kind: NodeKind,
    /// Where it is reached.
    pub addrs: NodeAddrs,
    /// Identity of its Raft state [R13].
    pub store: StoreId,
    /// The newest run of its process that registered; `None` before the first [R2, R10].
    pub incarnation: Option<Incarnation>,
    /// Hash of the operating system's boot id in that run.
    pub os_boot: u128,
}

/// A place that is kept for a node which has not joined yet, or which is to rejoin with a new store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Its name.
    pub name: String,
    /// What it will be for.
    pub kind: NodeKind,
    /// What the secret of its token hashes to.
    pub key: u128,
    /// When the token ends, in seconds since 1970.
    pub expires: u64,
    /// The node that issued the token; `None` below [`Level::REJOINING`].
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
    /// The new node will [only vote](ClusterState::only_votes).
    #[serde(default, with = "codec::later", skip_serializing_if = "std::ops::Not::not")]
    pub vote_only: bool,
}

impl Invitation {
    /// From now on the token lets nobody in, whatever a clock says. The id stays taken.
    pub(super) fn revoke(&mut self) {
        (self.key, self.expires) = (0, 0);
    }
}

/// What an operator has a node do other than its full part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Duty {
    /// It is serviced: it becomes primary of nothing while another member can.
    Drained,
    /// It is being removed: the same, and it votes no more.
    Leaving,
}

/// One volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Its id, never reused.
    pub id: VolumeId,
    /// Its name, unique in the cluster.
    pub name: String,
    /// Sizes.
    pub geometry: Geometry,
    /// Settings of the replication core.
    pub settings: VolumeSettings,
    /// All replicas, sorted by node.
    pub replicas: Vec<ReplicaView>,
    /// Slots that were ever given out.
    pub slots_used: SlotSet,
    /// Number of committed changes.
    pub epoch: Epoch,
    /// Epoch at which the current primary took over.
    pub reign: Reign,
    /// Who serves.
    pub primary: Option<Member>,
    /// Who served last; equals `primary` while there is one. Only a tie-break when every member
    /// restarted [R6].
    pub primary_last: Option<Member>,
    /// An operator took the primary role away; only an operator gives it again.
    pub demoted: bool,
    /// Who holds every acknowledged write; sorted by node, never empty.
    pub in_sync: Vec<Member>,
    /// Earlier incarnations of the sole member that were named before it and from which its content
    /// continues, because each was promoted after a restart. Empty otherwise [R6].
    pub continued_from: Vec<Incarnation>,
    /// Current lineage.
    pub lineage: LineageId,
    /// Lineages before it, oldest first.
    pub history: Vec<LineageFork>,
    /// Log index of the last change of what its config says; the fields below are not in the config.
    pub index: LogIndex,
    /// Several client hosts may be attached at once, for cluster file systems. Nobody is recorded then.
    pub shared: bool,
    /// The client host that the volume is attached to. It alone is let in, also by another primary.
    pub attached: Option<Attachment>,
    /// The client host whose attachment an operator ended, until another one begins.
    pub evicted: Option<String>,
    /// The present tenure; `None` below [`Level::TENURES`].
    #[serde(default, with = "codec::later")]
    pub tenure: Option<Tenure>,
    /// See [`home()`](Self::home()); `None`: its name.
    #[serde(default, with = "codec::later")]
    pub home: Option<String>,
    /// Its name before the present one: whoever repeats a command, or comes late, is told.
    #[serde(default, with = "codec::later")]
    pub formerly: Option<String>,
}

/// The time in which one client host alone may write to a volume, however often it comes and goes; or a time in which
/// the volume is shared. A client that was away while another tenure began holds content that is out of date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// Counts a volume's tenures, from 1.
    pub number: u64,
    /// The client host whose tenure it is, also while it is detached. `None` while the volume is shared and before it
    /// was first attached.
    pub client: Option<String>,
    /// The latest tenure in which somebody may have written: what clients of earlier ones hold is out of date.
    pub written: u64,
}

impl Tenure {
    /// The first tenure of a volume that is attached to `holder`.
    pub(super) fn first(holder: Option<&str>) -> Self {
        Self { number: 1, client: holder.map(Into::into), written: 1 }
    }

    /// `client` is attached, and so begins a tenure, unless this is its own. `writes`: it begins to write.
    pub(super) fn attach(&mut self, client: &str, writes: bool) {
        // Whoever shared the volume until now wrote unasked.
        let writes = writes || self.client.is_none();
        if self.client.as_deref() != Some(client) {
            (self.number, self.client) = (self.number.saturating_add(1), Some(client.into()));
        }
        if writes {
            self.written = self.number;
        }
    }

    /// Begins a time in which any number of clients write.
    pub(super) fn share(&mut self) {
        let number = self.number.saturating_add(1);
        *self = Self { number, client: None, written: number };
    }
}

/// What attaches a volume to a client host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The client host: a node's name or an address.
    pub client: String,
    /// Log index of the command that made it, or renewed it.
    pub index: LogIndex,
}

impl VolumeRecord {
    /// The name by which nodes know the volume's files, and sections of their configs. It stays when the volume is
    /// renamed, so that nothing has to be moved, and no other volume has it.
    #[must_use]
    pub fn home(&self) -> &str {
        self.home.as_deref().unwrap_or(&self.name)
    }

    /// The named member on `node`, if it is in the in-sync set.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.in_sync.iter().copied().find(|m| m.node == node)
    }

    /// The replica on `node`.
    #[must_use]
    pub fn replica(&self, node: NodeId) -> Option<&ReplicaView> {
        self.replicas.iter().find(|r| r.node == node)
    }

    /// A slot for one more replica, with what its [`ReplicaView::since`] is to be: the lowest that is free. Below
    /// [`Level::REPLACING`] none is given out twice. From then on those that others had come first: one that nobody had
    /// costs every other replica a further dirty bitmap on its disk.
    #[must_use]
    pub fn free_slot(&self, level: Level) -> Option<(ReplicaSlot, Epoch)> {
        let is_free = |slot: &ReplicaSlot| self.replicas.iter().all(|r| r.slot != *slot);
        let may_be_given = |slot: &ReplicaSlot| level >= Level::REPLACING || !self.slots_used.contains(*slot);
        let slot = (0..8u8).map(ReplicaSlot).find(|slot| is_free(slot) && may_be_given(slot))?;
        Some((slot, if self.slots_used.contains(slot) { self.epoch.next() } else { Epoch(0) }))
    }

    /// From this epoch on these replicas count as new ones in their slots: nobody believes a dirty bitmap that was kept
    /// for them before.
    pub(super) fn begin_anew(&mut self, since: Epoch, which: impl Fn(&ReplicaView) -> bool) {
        self.replicas.iter_mut().filter(|r| which(r)).for_each(|r| r.since = since);
    }

    /// Last epoch that a copy has in common with the present lineage: where a force onto it forks [R17].
    #[must_use]
    pub fn shared_epoch(&self, copy: &ReplicaReport) -> Epoch {
        shared_epoch(self.lineage, &self.history, copy.lineage, copy.epoch)
    }

    /// Ends the lineage at `fork_epoch`, the last epoch that the copy which goes on holds, and begins
    /// `lineage`. That copy holds nothing younger of any earlier lineage either, so none of them has more in
    /// common with what follows [R17].
    pub(super) fn fork(&mut self, lineage: LineageId, fork_epoch: Epoch) {
        for earlier in &mut self.history {
            earlier.fork_epoch = earlier.fork_epoch.min(fork_epoch);
        }
        self.history.push(LineageFork { lineage: self.lineage, fork_epoch });
        self.lineage = lineage;
    }

    /// A client host may be served.
    #[must_use]
    pub fn lets_in(&self, client: &str) -> bool {
        self.shared || self.holder() == Some(client)
    }

    /// The client host that the volume is attached to.
    #[must_use]
    pub fn holder(&self) -> Option<&str> {
        self.attached.as_ref().map(|attachment| attachment.client.as_str())
    }

    /// The client hosts that are named.
    fn clients(&self) -> impl Iterator<Item = &str> {
        let tenure = self.tenure.as_ref().and_then(|tenure| tenure.client.as_deref());
        self.holder().into_iter().chain(self.evicted.as_deref()).chain(tenure)
    }

    /// Number of the tenure in which `client` writes: the present one, or the next if it has to be attached anew.
    /// `None` below [`Level::TENURES`].
    #[must_use]
    pub fn tenure_of(&self, client: &str) -> Option<u64> {
        let tenure = self.tenure.as_ref()?;
        let goes_on = self.shared || tenure.client.as_deref() == Some(client);
        Some(if goes_on { tenure.number } else { tenure.number.saturating_add(1) })
    }

    /// Why a connection of `client` that belongs to tenure `mine` may not be served: others may have written since.
    #[must_use]
    pub fn outlived(&self, client: &str, mine: u64) -> Option<String> {
        let Tenure { number: now, written, .. } = self.tenure.as_ref()?;
        (!(*written..=*now).contains(&mine)).then(|| {
            format!(
                "volume {} may have been written to by others since {client} was connected (tenure {mine}, now {now}); \
                 what {client} has not written yet would destroy newer data, so it has to give the device up and \
                 connect anew",
                self.name
            )
        })
    }

    /// Whoever is attached has not asked yet whether it may write, and has to.
    #[must_use]
    pub fn is_unwritten(&self) -> bool {
        self.tenure.as_ref().is_some_and(|now| now.written < now.number)
    }

    /// Why a client host may not be attached: another one is. Says what to do.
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
    /// The longest lease that was ever committed: what a new leader waits for [R1].
    pub lease_longest: Duration,
    /// Nodes.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Ids of removed nodes; an id is never reused [R13].
    pub retired: BTreeSet<NodeId>,
    /// Nodes that are yet to join, by the ids that they will have.
    #[serde(default, with = "codec::later")]
    pub invitations: BTreeMap<NodeId, Invitation>,
    /// Nodes that do not do their full part.
    #[serde(default, with = "codec::later")]
    pub duties: BTreeMap<NodeId, Duty>,
    /// Volumes.
    pub volumes: BTreeMap<VolumeId, VolumeRecord>,
    /// How often the metadata of each replica was written at least [R29].
    #[serde(default, with = "codec::later", skip_serializing_if = "BTreeMap::is_empty")]
    pub written: BTreeMap<VolumeId, BTreeMap<NodeId, Written>>,
    /// Services.
    #[serde(default, with = "codec::later")]
    pub services: Services,
    /// Notifications; `None` while they are off.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub outbox: Option<Outbox>,
    /// Keys of nodes and clients; `None` in a cluster without TLS.
    #[serde(default, with = "codec::later", skip_serializing_if = "Option::is_none")]
    pub security: Option<Security>,
    /// Index of the last entry applied, of any kind.
    pub applied: LogIndex,
    /// Results of recent requests by origin, oldest first: at most [`REQUESTS_REMEMBERED_MAX`] of a node,
    /// and [`PROPOSALS_REMEMBERED_MAX`] of each of its replicas.
    pub recent: BTreeMap<NodeId, VecDeque<(RequestId, Applied)>>,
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
            nodes: BTreeMap::new(),
            retired: BTreeSet::new(),
            invitations: BTreeMap::new(),
            duties: BTreeMap::new(),
            volumes: BTreeMap::new(),
            written: BTreeMap::new(),
            services: Services::default(),
            outbox: None,
            security: None,
            applied: LogIndex(0),
            recent: BTreeMap::new(),
        }
    }
}

impl ClusterState {
    /// The settings of a new volume that names none: such as every node of the cluster can work with.
    #[must_use]
    pub fn default_settings(&self) -> VolumeSettings {
        let mut settings = VolumeSettings::default();
        if self.level == Level::FIRST {
            settings.intent_regions_max = VolumeSettings::FIRST_INTENT_REGIONS_MAX;
        }
        settings
    }
}

/// Settings that a replica can work with: with others it would stand still, or overflow in reckoning with
/// them, on every node at once.
pub(super) fn check_settings(s: &VolumeSettings) -> Result<(), String> {
    let times = [
        ("peer_timeout", s.peer_timeout, PEER_TIMEOUT_MIN),
        ("disk_timeout", s.disk_timeout, DISK_TIMEOUT_MIN),
        ("resync_latency_budget", s.resync_latency_budget, RESYNC_LATENCY_MIN),
    ];
    for (what, given, min) in times {
        if !(min..=TIMEOUT_MAX).contains(&given) {
            return Err(format!("{what} {given:?} is not between {min:?} and {TIMEOUT_MAX:?}"));
        }
    }
    if s.intent_regions_max == 0 {
        return Err("intent_regions_max 0 leaves no region to write to; at least 1 is needed".into());
    }
    if s.resync_window_bytes > RESYNC_WINDOW_MAX {
        return Err(format!(
            "resync_window_bytes {} are more than {RESYNC_WINDOW_MAX}",
            s.resync_window_bytes
        ));
    }
    if s.resync_window_bytes < BLOCK_SIZE_DEFAULT {
        return Err(format!(
            "resync_window_bytes {} holds no block; at least {BLOCK_SIZE_DEFAULT} are needed",
            s.resync_window_bytes
        ));
    }
    Ok(())
}

impl ClusterState {
    /// The config of a volume as the replication core sees it.
    #[must_use]
    pub fn config_view(&self, volume: VolumeId) -> Option<ConfigView> {
        Some(self.volumes.get(&volume)?.view(self.cluster?))
    }

    /// How often the metadata of a replica was written at least, if that is on record [R29].
    #[must_use]
    pub fn written(&self, volume: VolumeId, node: NodeId) -> Option<Written> {
        self.written.get(&volume)?.get(&node).copied()
    }

    /// True if a node only votes: it never leads, and changes nothing.
    #[must_use]
    pub fn only_votes(&self, node: NodeId) -> bool {
        self.security.as_ref().is_some_and(|security| security.vote_only.contains(&node))
    }

    /// True if no other node than this one can lead the cluster.
    #[must_use]
    pub fn is_last_node(&self, node: NodeId) -> bool {
        self.nodes.keys().all(|other| *other == node || self.only_votes(*other))
    }

    /// The volume with this name.
    #[must_use]
    pub fn volume_by_name(&self, name: &str) -> Option<&VolumeRecord> {
        self.volumes.values().find(|v| v.name == name)
    }

    /// The [home](VolumeRecord::home()) of a new volume with this name; `None`: the name itself, which no other
    /// volume had when it was created.
    #[must_use]
    pub fn new_home(&self, name: &str) -> Option<String> {
        let is_free = |home: &str| self.volumes.values().all(|v| v.home() != home);
        if is_free(name) {
            return None;
        }
        let stem: String = name.chars().take(NAME_LEN_MAX - 3).collect();
        (2..=VOLUMES_MAX + 1).map(|number| format!("{stem}-{number}")).find(|home| is_free(home))
    }

    /// The node with this name.
    #[must_use]
    pub fn node_by_name(&self, name: &str) -> Option<&NodeRecord> {
        self.nodes.values().find(|n| n.name == name)
    }

    /// What people call a node: its name, or its id if it is not known here.
    #[must_use]
    pub fn node_label(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |n| n.name.clone())
    }

    /// The id of the next node: none that was ever given out [R13].
    #[must_use]
    pub(super) fn next_node(&self) -> NodeId {
        let ids = self.nodes.keys().chain(&self.retired).chain(self.invitations.keys());
        NodeId(ids.map(|id| id.0).max().unwrap_or(0).saturating_add(1))
    }

    /// True if a node may become primary of a volume while others can, too.
    #[must_use]
    pub fn does_full_part(&self, node: NodeId) -> bool {
        !self.duties.contains_key(&node)
    }

    /// Most nodes that this cluster may have.
    #[must_use]
    pub(super) fn nodes_max(&self) -> usize {
        if self.level < Level::REPLACING { FIRST_NODES_MAX } else { NODES_MAX }
    }

    /// How many results are remembered of the requests that a node makes itself.
    #[must_use]
    pub(super) fn requests_remembered(&self) -> usize {
        REQUESTS_REMEMBERED_MAX * FIRST_NODES_MAX / self.nodes.len().max(FIRST_NODES_MAX)
    }

    /// The newest registered incarnation of a node.
    #[must_use]
    pub fn newest(&self, node: NodeId) -> Option<Incarnation> {
        self.nodes.get(&node)?.incarnation
    }

    /// True if `member` is the newest registered run of its node.
    #[must_use]
    pub fn is_newest(&self, member: Member) -> bool {
        self.newest(member.node) == Some(member.incarnation)
    }

    /// True if a newer run than `member` registered for its node, so that `member` is over for good.
    #[must_use]
    pub fn has_restarted(&self, member: Member) -> bool {
        self.newest(member.node).is_some_and(|newest| newest.boot > member.incarnation.boot)
    }

    /// Checks the invariants of the head comment. For states that arrive from outside (snapshots, disk)
    /// and for tests.
    ///
    /// # Errors
    /// Names the first invariant that is broken.
    pub fn check(&self) -> Result<(), String> {
        for (id, node) in &self.nodes {
            if *id != node.id {
                return Err(format!("record of {} stands under {id}", node.id));
            }
        }
        if let Some(id) = self.duties.keys().find(|id| !self.nodes.contains_key(id)) {
            return Err(format!("{id} has a duty and is no node"));
        }
        let invited_again = self.invitations.keys().find(|id| self.nodes.contains_key(id));
        if let Some(id) = invited_again.filter(|_| self.level < Level::REJOINING) {
            return Err(format!("{id} is invited, and a node"));
        }
        for (name, service) in &self.services.by_name {
            service.spec.validate().map_err(|what| format!("service {name}: {what}"))?;
            if service.runs().any(|run| !self.nodes.contains_key(&run.node)) {
                return Err(format!("service {name} runs on a node that does not exist"));
            }
        }
        if let Some(outbox) = &self.outbox {
            outbox.settings.validate().map_err(|what| format!("notifications: {what}"))?;
        }
        self.security.as_ref().map_or(Ok(()), |security| security.check(self))?;
        let mut homes = BTreeSet::new();
        if let Some(twin) = self.volumes.values().find(|volume| !homes.insert(volume.home())) {
            return Err(format!("two volumes have their files under the name {}", twin.home()));
        }
        self.volumes.iter().try_for_each(|(id, volume)| {
            let broken = Self::check_volume(volume);
            let broken = if *id == volume.id { broken } else { Some("it stands under another id") };
            let tenures = self.level >= Level::TENURES;
            let broken = broken
                .or((volume.tenure.is_some() != tenures).then_some("its tenure does not fit the level"));
            let reuses = volume.replicas.iter().any(|r| r.since > Epoch(0));
            let broken = broken.or((reuses && self.level < Level::REPLACING)
                .then_some("a slot was given out again, which does not fit the level"));
            let was_renamed = volume.home.is_some() || volume.formerly.is_some();
            let broken = broken.or((was_renamed && self.level < Level::REPLACING)
                .then_some("it was renamed, which does not fit the level"));
            broken.map_or(Ok(()), |what| Err(format!("volume {id}: {what}")))
        })
    }

    fn check_volume(v: &VolumeRecord) -> Option<&'static str> {
        let g = v.geometry;
        // A geometry that came in through serde has not passed its constructor.
        if Geometry::new(g.size(), g.block_size(), g.region_size()).is_err() {
            return Some("its geometry breaks the rules");
        }
        if check_settings(&v.settings).is_err() {
            return Some("a timeout is out of range");
        }
        let mut slots = SlotSet::default();
        for slot in v.replicas.iter().map(|r| r.slot) {
            if usize::from(slot.0) >= crate::types::REPLICAS_MAX || slots.contains(slot) {
                return Some("a replica slot is out of range, or doubled");
            }
            slots.insert(slot);
        }
        if v.replicas.iter().any(|r| r.since > v.epoch) {
            return Some("a replica slot was given out after the last change");
        }
        if v.in_sync.is_empty() {
            return Some("the in-sync set is empty");
        }
        if !v.in_sync.is_sorted_by(|a, b| a.node < b.node) || !v.replicas.is_sorted_by(|a, b| a.node < b.node)
        {
            return Some("members or replicas are not sorted by node, or doubled");
        }
        if v.in_sync.iter().any(|m| v.replica(m.node).is_none()) {
            return Some("a member is not a replica");
        }
        if v.primary.is_some_and(|p| !v.in_sync.contains(&p)) {
            return Some("the primary is not in the in-sync set");
        }
        if v.primary.is_none() != v.demoted {
            return Some("a volume has no primary exactly if it is demoted");
        }
        if v.reign.0 > v.epoch.0 {
            return Some("the reign is above the epoch");
        }
        if v.shared && v.attached.is_some() {
            return Some("it is shared, and attached to one client");
        }
        if v.shared && v.tenure.as_ref().is_some_and(|tenure| tenure.client.is_some()) {
            return Some("it is shared, and its tenure is that of one client");
        }
        if v.clients().any(|client| client.is_empty() || client.len() > CLIENT_LEN_MAX) {
            return Some("the name of its client is empty or too long");
        }
        None
    }
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;
