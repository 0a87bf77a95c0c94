//! The one idea of room: whether a replica fits into a place.

use std::collections::BTreeMap;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::types::NodeId;

use super::facts::{Facts, Rooms};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::findings::{FindingKey, FindingKind, Subject};
use crate::state::jobs::Heir;
use crate::state::pools::{Backing, Location, WARN_PERCENT};
use crate::state::{ClusterState, Duty, NodeKind, VolumeRecord};

/// A place with less than this share left is nearly full, as health has it by default.
const NEARLY_FULL: f64 = (100 - WARN_PERCENT) as f64 / 100.0;

/// The bytes of a place that stay free for the volumes that are there already: a twentieth, but at most 1 GiB.
#[must_use]
pub fn reserve(size: u64) -> u64 {
    (size / 20).min(1 << 30)
}

/// What a replica takes when all its blocks and its snapshot space are written.
pub(super) fn whole_size(volume: &VolumeRecord) -> u64 {
    volume.geometry.size().saturating_add(volume.geometry.store_size())
}

/// The volumes that the `heir` of a node has yet to get, each with its pool there. Those for named disks are left out.
pub(super) fn inheritance<'s>(
    state: &'s ClusterState,
    node: NodeId,
    heir: &'s Heir,
) -> impl Iterator<Item = (&'s VolumeRecord, Option<&'s str>)> {
    let is_due = move |volume: &&VolumeRecord| {
        volume.replica(node).is_some()
            && volume.replica(heir.node).is_none()
            && heir.disks.iter().all(|(id, _)| *id != volume.id)
    };
    state.volumes.values().filter(is_due).map(move |volume| {
        let used = Vec::from_iter(volume.nodes().filter_map(|node| state.pool_of(volume, node)));
        let pool = state.choose_pool((heir.node, ""), heir.pool.as_deref(), &used).ok().flatten();
        (volume, if heir.as_file { None } else { pool.map(|(pool, _)| pool.as_str()) })
    })
}

/// The bytes of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The volume's size, which counts for the limit of a pool.
    pub volume: u64,
    /// What the replica takes when all its blocks and its snapshot space are written.
    pub whole: u64,
    /// What it takes at once.
    pub data: u64,
}

impl Size {
    /// The size of another replica of a volume. Without facts, all blocks count as written.
    #[must_use]
    pub fn of(volume: &VolumeRecord, facts: &Facts) -> Self {
        let whole = whole_size(volume);
        let data = facts.volumes.get(&volume.id).and_then(|facts| facts.data);
        Self { volume: volume.geometry.size(), whole, data: data.map_or(whole, |data| data.min(whole)) }
    }
}

/// Who wants a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// An operator creates a volume, and may overbook a pool that has no limit.
    Operator,
    /// The cluster repairs or moves a volume. It takes no room that other volumes were promised, unless an operator has
    /// set a limit above 100% for the pool, or has accepted the risk `overfill` of the node [L2].
    Cluster,
}

/// Why a place cannot take a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unfit<'a> {
    Drained,
    Closed,
    Emptied,
    Silent,
    Unusable(&'a str),
    Full,
    BeyondLimit,
    Promised,
}

/// The figures of one place.
#[derive(Clone, Copy, Debug)]
pub(super) struct Account {
    pub(super) size: u64,
    free: i128,
    /// What stays free when all blocks of all replicas are written.
    pub(super) unpromised: i128,
    /// The sum of the volumes' sizes.
    booked: i128,
    /// The most that `booked` may be.
    limit: Option<u64>,
    /// The cluster's own work may take promised room.
    may_overbook: bool,
    file_system: Option<u64>,
    is_open: bool,
    /// An operator has emptied the pool, so the cluster's own work keeps out.
    pub(super) is_emptied: bool,
}

impl Account {
    /// True if the first writes to a new replica of this size would fill the place.
    pub(super) fn is_tight(&self, size: Size) -> bool {
        self.free < size.whole.min(reserve(self.size)).into()
    }

    /// True if a replica of this size would take promised room, and leave less of this place free than of `other`. Also
    /// true if it would nearly fill a place that other files have made the tighter one.
    pub(super) fn would_be_worse_than(&self, other: &Self, size: Size) -> bool {
        let left = (self.free - i128::from(size.data)) as f64 / self.size as f64;
        let unpromised = (self.unpromised - i128::from(size.whole)) as f64 / self.size as f64;
        self.unpromised < size.whole.into() && left < other.free as f64 / other.size as f64
            || (0.0..NEARLY_FULL).contains(&unpromised)
                && unpromised < other.unpromised as f64 / other.size as f64
    }

    /// True if the place is nearly full now, whether of replicas or of other files.
    pub(super) fn is_nearly_full(&self) -> bool {
        (self.free as f64) < NEARLY_FULL * self.size as f64
    }

    /// True if the place would not be nearly full even with all its replicas, and one of this size, written in full.
    pub(super) fn stays_roomy(&self, size: Size) -> bool {
        (self.unpromised - i128::from(size.whole)) as f64 >= NEARLY_FULL * self.size as f64
    }

    /// True if a replica of this size could not be written in full, and no operator has allowed that.
    pub(super) fn is_small(&self, size: Size) -> bool {
        !self.may_overbook && self.free < size.whole.into()
    }

    /// True if a replica of this size would take promised room, and no operator has allowed that.
    pub(super) fn is_promised(&self, size: Size) -> bool {
        !self.may_overbook && self.unpromised < size.whole.into()
    }

    /// The bytes that the clients of new volumes can still write.
    pub(super) fn writable(&self) -> u64 {
        let below_limit = self.limit.map_or(i128::MAX, |most| i128::from(most) - self.booked);
        self.free.min(below_limit).try_into().unwrap_or(0)
    }

    /// The size of the largest empty replica that the cluster's own work would put here.
    pub(super) fn available(&self) -> u64 {
        let below_limit = self.limit.map(|most| i128::from(most) - self.booked);
        let room = if self.may_overbook { below_limit.unwrap_or(self.free) } else { self.unpromised };
        let room = below_limit.map_or(room, |below| room.min(below));
        if self.free > 0 { room.try_into().unwrap_or(0) } else { 0 }
    }
}

/// The figures of one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Load<'a> {
    pub(super) replicas: usize,
    pub(super) primaries: usize,
    places: Vec<(Option<&'a str>, Result<Account, &'a str>)>,
}

/// The room of all places, with what is planned so far.
#[derive(Clone, Debug)]
pub struct Ledger<'a> {
    pub(super) state: &'a ClusterState,
    /// The nodes that have measured their room.
    pub(super) nodes: BTreeMap<NodeId, Load<'a>>,
    /// The nodes that are being replaced, each with the node that gets its replicas.
    pub(super) heirs: Vec<(NodeId, NodeId)>,
}

impl<'a> Ledger<'a> {
    /// `rooms` must count the replicas of `state`.
    #[must_use]
    pub fn new(state: &'a ClusterState, rooms: &'a Rooms) -> Self {
        let mut nodes = BTreeMap::new();
        for (&node, places) in rooms {
            let risk = FindingKey { kind: FindingKind::Overfill, subject: Subject::Node(node) };
            let places = places.iter().map(|(pool, room)| {
                let pool = pool.as_deref();
                let backing =
                    state.pools.of(node).find(|(name, _)| pool == Some(name)).map(|(_, backing)| backing);
                let is_thick = matches!(backing, Some(Backing::Lvm { thin: None, .. }));
                let account = room.as_ref().map_err(|why| why.text.as_str()).map(|room| {
                    let limit = pool.and_then(|pool| state.pools.limits_of(pool).most_booked(room.size));
                    Account {
                        size: room.size,
                        free: room.free.into(),
                        unpromised: i128::from(room.free) - i128::from(room.promised),
                        booked: 0,
                        limit,
                        may_overbook: !is_thick
                            && (limit.is_some_and(|most| most > room.size)
                                || state.findings.accepted.contains(&risk)),
                        file_system: room.file_system,
                        is_open: state.check_open(node, pool).is_ok(),
                        is_emptied: pool.is_some_and(|pool| state.jobs.has_emptied(node, pool)),
                    }
                });
                (pool, account)
            });
            nodes.insert(node, Load { places: places.collect(), ..Load::default() });
        }
        let heirs =
            state.jobs.removals().filter_map(|(_, it)| Some((it.node, it.heir.as_ref()?.node))).collect();
        let mut ledger = Self { state, nodes, heirs };
        for volume in state.volumes.values() {
            volume.primary.iter().for_each(|primary| ledger.count_primary(primary.node));
            for node in volume.nodes() {
                ledger.nodes.entry(node).and_modify(|load| load.replicas += 1);
                let location = state.pools.location(volume.id, node);
                if !matches!(location, Some(Location::Disk(_)))
                    && let Some(account) = ledger.account_mut(node, location.and_then(Location::pool))
                {
                    account.booked += i128::from(volume.geometry.size());
                }
            }
        }
        // The job that replaces a node does not ask for room, so no other work may take that room first [L2].
        for (_, removal) in state.jobs.removals() {
            let Some(heir) = &removal.heir else { continue };
            for (volume, pool) in inheritance(state, removal.node, heir) {
                ledger.book(heir.node, pool, Size { data: 0, ..Size::of(volume, &Facts::default()) });
            }
        }
        ledger
    }

    /// As [`Self::new`]. The data of the replicas that are being copied counts as written.
    pub(super) fn with_copies(state: &'a ClusterState, rooms: &'a Rooms, facts: &Facts) -> Self {
        let mut ledger = Self::new(state, rooms);
        for volume in facts.volumes.keys().filter_map(|id| state.volumes.get(id)) {
            for new in volume.replicas.iter().filter(|replica| replica.last_member.is_none()) {
                let data = i128::from(Size::of(volume, facts).data);
                for account in ledger.sharing(new.node, state.pool_of(volume, new.node)) {
                    // A part may be there already, and no more can come than the place has promised.
                    account.free = (account.free - data).max(account.unpromised);
                }
            }
        }
        ledger
    }

    fn account_mut(&mut self, node: NodeId, pool: Option<&str>) -> Option<&mut Account> {
        self.nodes.get_mut(&node)?.places.iter_mut().find(|(name, _)| *name == pool)?.1.as_mut().ok()
    }

    /// The account of a place, and those of the other places on its file system.
    fn sharing(&mut self, node: NodeId, pool: Option<&str>) -> Vec<&mut Account> {
        let own = self.account_mut(node, pool).and_then(|account| account.file_system);
        let places = self.nodes.get_mut(&node).into_iter().flat_map(|load| &mut load.places);
        let accounts = places.filter_map(|(name, account)| Some((*name, account.as_mut().ok()?)));
        let shared =
            accounts.filter(|(name, account)| *name == pool || own.is_some() && account.file_system == own);
        shared.map(|(_, account)| account).collect()
    }

    /// The places that may get replicas at all, with their sizes.
    pub(super) fn open_places(&self) -> impl Iterator<Item = (NodeId, Option<&'a str>, u64)> {
        let all =
            self.nodes.iter().flat_map(|(node, load)| load.places.iter().map(|(pool, _)| (*node, *pool)));
        let for_new =
            all.filter(|(node, pool)| pool.is_some() || self.state.pools.of(*node).next().is_none());
        let account = |node, pool| self.usable(node, pool).ok().filter(|account| !account.is_emptied);
        for_new.filter_map(move |(node, pool)| Some((node, pool, account(node, pool)?.size)))
    }

    pub(super) fn usable(&self, node: NodeId, pool: Option<&str>) -> Result<&Account, Unfit<'a>> {
        if !self.state.does_full_part(node) && !mutated(Mutation::L5) {
            return Err(Unfit::Drained);
        }
        let places = &self.nodes.get(&node).ok_or(Unfit::Silent)?.places;
        let (_, account) = places.iter().find(|(name, _)| *name == pool).ok_or(Unfit::Silent)?;
        let account = account.as_ref().map_err(|why| Unfit::Unusable(why))?;
        if pool.is_none() && self.state.pools.given_up.contains(&node) {
            return Err(Unfit::Unusable("it has no pool any more"));
        }
        if account.is_open { Ok(account) } else { Err(Unfit::Closed) }
    }

    /// A data node without a replica of the volume that does not answer, or cannot use a pool. That may pass.
    pub(super) fn spare_out_of_order(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let nodes = self.state.nodes.values().filter(|node| node.kind == NodeKind::Data).map(|node| node.id);
        nodes.filter(|node| volume.replica(*node).is_none()).find(|node| match self.nodes.get(node) {
            // A drained node that is away reboots, unless it was emptied.
            None => {
                self.state.duties.get(node) != Some(&Duty::Leaving)
                    && self.state.check_open(*node, None).is_ok()
            }
            Some(load) => self.state.does_full_part(*node) && load.places.iter().any(|(_, it)| it.is_err()),
        })
    }

    /// The account of a place, if it can take a replica [L2, L5].
    pub(super) fn check(
        &self,
        node: NodeId,
        pool: Option<&str>,
        size: Size,
        origin: Origin,
    ) -> Result<&Account, Unfit<'a>> {
        let account = self.usable(node, pool)?;
        let is_own_work = origin == Origin::Cluster;
        if is_own_work && account.is_emptied {
            return Err(Unfit::Emptied);
        }
        let kept = if is_own_work && account.booked > 0 { reserve(account.size) } else { 0 };
        if account.size == 0 || account.free.max(0) < i128::from(size.data) + i128::from(kept) {
            return Err(Unfit::Full);
        }
        if account.limit.is_some_and(|most| account.booked + i128::from(size.volume) > most.into()) {
            return Err(Unfit::BeyondLimit);
        }
        if is_own_work && account.is_promised(size) && !mutated(Mutation::L2) {
            return Err(Unfit::Promised);
        }
        Ok(account)
    }

    /// Counts a replica that the state does not have yet.
    pub fn book(&mut self, node: NodeId, pool: Option<&str>, size: Size) {
        self.nodes.entry(node).and_modify(|load| load.replicas += 1);
        self.add(node, pool, size, 1);
    }

    /// Counts a replica that the state has, but that was made after the measurement.
    pub fn book_late(&mut self, volume: &VolumeRecord, node: NodeId) {
        for account in self.sharing(node, self.state.pool_of(volume, node)) {
            account.unpromised -= i128::from(volume.geometry.size());
        }
    }

    /// Counts a primary that the state does not have yet.
    pub fn count_primary(&mut self, node: NodeId) {
        self.nodes.entry(node).and_modify(|load| load.primaries += 1);
    }

    /// Counts a replica as gone.
    pub(super) fn release(&mut self, node: NodeId, pool: Option<&str>, size: Size) {
        self.nodes.entry(node).and_modify(|load| load.replicas = load.replicas.saturating_sub(1));
        self.add(node, pool, size, -1);
    }

    fn add(&mut self, node: NodeId, pool: Option<&str>, size: Size, sign: i128) {
        for account in self.sharing(node, pool) {
            account.free -= sign * i128::from(size.data);
            account.unpromised -= sign * i128::from(size.whole);
        }
        if let Some(account) = self.account_mut(node, pool) {
            account.booked += sign * i128::from(size.volume);
        }
    }

    /// A reason in words. It has no figures, because a reason that changes would be recorded again at each try.
    pub(super) fn explain(&self, node: NodeId, pool: Option<&str>, unfit: Unfit<'_>) -> Refusal {
        let name = self.state.node_label(node);
        let place = pool.map_or_else(|| name.clone(), |pool| format!("pool {pool} of {name}"));
        match unfit {
            Unfit::Drained => Refusal::failed(format!("{name} is drained or leaving")),
            Unfit::Closed => Refusal::failed(format!("{place} is being emptied")),
            Unfit::Emptied => {
                Refusal::failed(format!("{place} was emptied; repeat its `blkrepl pool add` to use it again"))
            }
            Unfit::Silent => RefusalKind::Unreachable.with(format!("{name} does not answer")),
            Unfit::Unusable(why) => Refusal::failed(format!("{name}: {why}")),
            Unfit::Full => {
                RefusalKind::NoRoom.with(format!("{place} has too little free room; see `blkrepl status`"))
            }
            Unfit::BeyondLimit => {
                let percent = pool.map_or(0, |pool| self.state.pools.limits_of(pool).overbook_percent);
                RefusalKind::NoRoom.with(format!(
                    "{place} would hold too much: its limit is {percent}% of its size; see `blkrepl pool set --help`"
                ))
            }
            Unfit::Promised => {
                let allow = match pool {
                    Some(pool) => format!("pool set {pool} --overbook 200%"),
                    None => format!("health accept overfill {name}"),
                };
                RefusalKind::NoRoom.with(format!(
                    "{place} could not hold all its volumes in full; a command such as `blkrepl {allow}` allows that"
                ))
            }
        }
    }
}
