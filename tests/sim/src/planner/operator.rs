//! Founds a cluster, and types the commands of operators and of a provisioner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blkrepl_cluster::jobs::{End, Heir, JobOp, Order, Removal, Task};
use blkrepl_cluster::placement::PlacementOp;
use blkrepl_cluster::planner::{Demand, Ledger, Needs, Outlook, PoolChoice, Size, foresee, place};
use blkrepl_cluster::pools::{Backing, Location, PoolLimits, PoolOp};
use blkrepl_cluster::wish::Wish;
use blkrepl_cluster::{ClusterOp, DatabaseId, Duty, Level, NodeAddrs, NodeKind, NodeRecord, Prepared};
use blkrepl_core::types::{
    ClusterId, Geometry, Incarnation, LineageId, NodeId, ProposalKind, VolumeId, VolumeSettings,
};

use super::machines::MIB;
use super::world::{Checked, Disk, Health, Violation, World};

const POOLS: [&str; 2] = ["fast", "slow"];
const NODES_MAX: usize = 8;
const VOLUMES_MAX: usize = 24;

fn record(id: NodeId) -> NodeRecord {
    NodeRecord {
        id,
        name: format!("n{}", id.0),
        kind: NodeKind::Data,
        addrs: NodeAddrs::default(),
        database: DatabaseId(id.0.into()),
        incarnation: None,
        os_boot: 0,
    }
}

pub(super) fn location(pool: Option<&str>) -> Option<Location> {
    pool.map(|name| Location::Pool { name: name.into(), backing: Backing::Dir(format!("/{name}")) })
}

impl World {
    pub(super) fn found(&mut self) -> Checked {
        let first = NodeId(1);
        self.commit(ClusterOp::InitCluster {
            cluster: ClusterId(1),
            lease: Duration::from_secs(1),
            nodes: vec![record(first)],
        });
        self.commit(ClusterOp::RaiseLevel(Level::NEWEST));
        let pools = self.rng.pick(&[0, 1, 1, 2, 2]);
        let zones = self.rng.pick(&[0, 2, 3]);
        self.equip(first, pools, zones);
        for _ in 0..self.rng.between(2, 5) {
            self.join(pools, zones);
        }
        (0..self.rng.between(2, 12)).try_for_each(|_| self.create().map(drop))
    }

    fn join(&mut self, pools: usize, zones: u64) -> NodeId {
        let node = NodeId(self.disks.keys().map(|(node, _)| node.0 + 1).max().unwrap_or(1));
        self.commit(ClusterOp::AddNode(record(node)));
        self.equip(node, pools, zones);
        node
    }

    /// Starts a node, and gives it a zone and some of the first `pools` pools.
    fn equip(&mut self, node: NodeId, pools: usize, zones: u64) {
        let incarnation = Incarnation { boot: 1, nonce: node.0 };
        self.commit(ClusterOp::Register { node, incarnation, os_boot: 1, addrs: NodeAddrs::default() });
        if zones > 0 {
            let zone = format!("z{}", self.rng.below(zones));
            self.commit(ClusterOp::Placement(PlacementOp::Zone(vec![node], zone)));
        }
        let own = if pools == 2 {
            self.rng.pick(&[&POOLS[..], &POOLS[..], &POOLS[..1], &POOLS[1..]])
        } else {
            &POOLS[..pools]
        };
        for pool in own.iter().copied().map(Some).chain([None]) {
            let size = self.rng.pick(&[100, 200, 400, 400]) * MIB;
            let may_fill = pool.is_some_and(|pool| !self.state.pools.limits_of(pool).is_default());
            self.disks.insert(
                (node, pool.map(Into::into)),
                Disk { size, foreign: 0, health: Health::Good, may_fill },
            );
            if let Some(Location::Pool { name, backing }) = location(pool) {
                self.commit(ClusterOp::Pool(PoolOp::Add { name, nodes: vec![node], backing }));
            }
        }
    }

    fn any_pool(&mut self) -> Option<String> {
        let names = BTreeSet::from_iter(self.state.pools.by_node.values().flat_map(BTreeMap::keys));
        let at = self.rng.below(names.len().max(1) as u64);
        names.into_iter().nth(at as usize).cloned()
    }

    /// `volume create --copies`, perhaps with `--min-copies 1`. Some volumes name the nodes that were chosen.
    pub(super) fn create(&mut self) -> Result<Option<VolumeId>, Violation> {
        let copies = self.rng.pick(&[1, 2, 2, 2, 3]);
        let size = self.rng.pick(&[4, 8, 20, 40]) * MIB;
        let pool = if self.rng.chance(700) { self.any_pool() } else { None };
        let each = Size { volume: size, whole: size, data: 0 };
        let demand = Demand::of_new_volume(copies, each, PoolChoice::named_or_any(pool.as_deref()));
        let places = place(&Ledger::new(&self.state, &self.rooms()), &demand).places;
        places.iter().try_for_each(|place| self.check_open(place))?;
        let least = if self.rng.chance(500) { 1 } else { copies };
        if places.len() < least || self.state.volumes.len() >= VOLUMES_MAX {
            return Ok(None);
        }
        let id = VolumeId(self.state.applied.0.into());
        let name = format!("v{}", id.0);
        let replicas = Vec::from_iter(places.iter().map(|(node, _)| *node));
        let is_named = places.len() == copies && self.rng.chance(300);
        let nodes = if is_named { replicas.iter().copied().collect() } else { BTreeSet::new() };
        let locations =
            places.iter().filter_map(|(node, pool)| Some((*node, location(pool.as_deref())?))).collect();
        self.commit(ClusterOp::Pool(PoolOp::Reserve { volume: id, home: name.clone(), locations }));
        let create = ClusterOp::CreateVolume {
            id,
            name,
            geometry: Geometry::new(size, 4096, 1 << 20).expect("a size in MiB"),
            settings: VolumeSettings::default(),
            first: self.member(replicas[0]),
            replicas,
            lineage: LineageId(1),
            home: None,
        };
        let seconds = self.rng.pick(&[None, Some(5), Some(30), Some(120)]);
        let wish =
            ClusterOp::Placement(PlacementOp::Wish(id, Wish { copies, pool, nodes, ..Wish::default() }));
        self.data.insert(id, 0);
        self.commit(ClusterOp::Together(vec![
            create,
            wish,
            ClusterOp::Pool(PoolOp::RestoreAfter { volume: id, seconds }),
        ]));
        self.wanted.insert(id, copies);
        self.excuse_overbooked();
        Ok(self.state.volumes.contains_key(&id).then_some(id))
    }

    /// Types one command. The cluster may refuse it.
    pub(super) fn command(&mut self) -> Checked {
        let node = self.any_node();
        match self.rng.below(20) {
            0..=3 => return self.create().map(drop),
            4..=8 => self.change_volume(node),
            9..=11 => drop(self.commit(ClusterOp::SetDuty { node, duty: None })),
            12 => {
                self.commit(ClusterOp::SetDuty { node, duty: Some(Duty::Drained) });
                self.begin(Task::Drain(node));
            }
            13..=15 => {
                let task = self.any_moving_task();
                self.begin_if_possible(task);
            }
            16 => self.remove_node(node),
            17 if self.state.nodes.len() < NODES_MAX => drop(self.join_alike()),
            18 => {
                let id = self.rng.between(0, self.state.jobs.last_id);
                self.commit(ClusterOp::Job(JobOp::End(id, End::Cancelled("by an operator".into()))));
                // Ctrl-C leaves the moves alone. This draws no number, so that the seeds on record keep their course.
                if self.now.as_secs().is_multiple_of(2) {
                    self.commit(ClusterOp::Job(JobOp::CallOff(id)));
                }
            }
            19 if self.rng.chance(200) => self.allow_overbooking(),
            _ => {}
        }
        self.excuse_overbooked();
        Ok(())
    }

    fn join_alike(&mut self) -> NodeId {
        let has = |pool| self.disks.keys().any(|(_, name)| name.as_deref() == Some(pool));
        let pools = if has(POOLS[1]) { 2 } else { usize::from(has(POOLS[0])) };
        self.join(pools, if self.state.zones.is_empty() { 0 } else { 3 })
    }

    fn allow_overbooking(&mut self) {
        let Some(name) = self.any_pool() else { return };
        self.disks
            .iter_mut()
            .filter(|((_, pool), _)| pool.as_ref() == Some(&name))
            .for_each(|(_, disk)| disk.may_fill = true);
        let limits = PoolLimits { overbook_percent: self.rng.pick(&[100, 150]), ..PoolLimits::default() };
        self.commit(ClusterOp::Pool(PoolOp::Limit { name, limits }));
    }

    fn change_volume(&mut self, node: NodeId) {
        let Some(record) = self.any_volume().filter(|volume| self.is_served(volume)) else { return };
        let volume = record.id;
        let expected_epoch = record.epoch;
        match self.rng.below(5) {
            0 => drop(self.commit(ClusterOp::DeleteVolume { volume, expected_epoch, clears: true })),
            1 => {
                let size = record.geometry.size() + 8 * MIB;
                let prepared = record.in_sync.iter().map(|&member| Prepared { member, size }).collect();
                self.commit(ClusterOp::Resize { volume, expected_epoch, size, prepared });
            }
            _ if self.away.contains(&node) && record.replica(node).is_none() => {}
            _ if record.replica(node).is_none() => {
                let Ok(pool) = self.usual_pool(&record, node, None) else { return };
                let location = location(pool.as_deref());
                self.lags.remove(&(volume, node));
                self.wanted.remove(&volume);
                self.commit(ClusterOp::Pool(PoolOp::AddReplica {
                    volume,
                    expected_epoch,
                    node,
                    location,
                    instead_of: None,
                }));
            }
            _ => {
                self.wanted.remove(&volume);
                match record.member(node) {
                    Some(member) => self.propose(volume, ProposalKind::Drop(member)),
                    None => self.commit(ClusterOp::RemoveReplica { volume, expected_epoch, node }),
                };
            }
        }
    }

    fn remove_node(&mut self, node: NodeId) {
        let heir = match self.rng.below(4) {
            0 | 1 if self.state.nodes.len() > 3 => None,
            2 => Some(self.any_node()).filter(|heir| *heir != node),
            _ if self.state.nodes.len() < NODES_MAX => Some(self.join_alike()),
            _ => return,
        };
        if heir.is_none() && (self.state.nodes.len() <= 3 || self.state.check_all_removable(node).is_err()) {
            return;
        }
        let heir = heir.map(|node| Heir { node, as_file: false, pool: None, disks: Vec::new() });
        let is_lost = self.away.contains(&node);
        self.begin(Task::Remove(Removal { node, is_lost, discards_differing: false, heir }));
    }

    fn any_moving_task(&mut self) -> Task {
        let node = self.any_node();
        let into = if self.rng.chance(200) { self.any_pool() } else { None };
        match (self.rng.below(4), self.any_pool()) {
            (0, _) => Task::EmptyNode { node, into },
            (1, Some(pool)) if into.as_ref().is_some_and(|into| *into != pool) => {
                Task::EmptyPool { pool, nodes: BTreeSet::new(), into }
            }
            (1, Some(pool)) => Task::EmptyPool { pool, nodes: [node].into(), into },
            _ => Task::Rebalance { only_primaries: self.rng.chance(250) },
        }
    }

    pub(super) fn foresee(&self, task: &Task) -> Option<Outlook> {
        let facts = self.facts(&Needs { all_volumes: true, ..Needs::default() });
        foresee(&self.state, task, &facts, &self.rooms()).ok().filter(|outlook| outlook.obstacle.is_none())
    }

    /// Begins a job that moves replicas, if each replica finds a place.
    fn begin_if_possible(&mut self, task: Task) -> Option<Outlook> {
        let outlook = self.foresee(&task)?;
        if let Task::EmptyNode { node, .. } = task {
            self.commit(ClusterOp::Job(JobOp::Close(node)));
        }
        self.begin(task).then_some(outlook)
    }

    pub(super) fn begin(&mut self, task: Task) -> bool {
        let order = Order { task, command: "a command".into(), by: "root".into(), time: self.now.as_secs() };
        self.commit(ClusterOp::Job(JobOp::Begin(Box::new(order))))
    }

    /// In a cluster at rest: makes a dry run, and begins its job.
    pub(super) fn dry_run(&mut self) -> Option<(Task, Outlook)> {
        let has_faults = self.doomed.iter().any(|node| self.state.nodes.contains_key(node));
        let is_settled = self.state.volumes.values().all(|volume| self.state.is_settled(volume));
        if has_faults || !is_settled || self.planner.needs(&self.state).is_some() {
            return None;
        }
        let task = self.any_moving_task();
        self.moves.clear();
        self.at_end_of_job = None;
        let outlook = self.begin_if_possible(task.clone())?;
        self.tell(format_args!("the dry run has told: {outlook:?}"));
        self.count("dry run");
        self.is_busy = true;
        Some((task, outlook))
    }
}
