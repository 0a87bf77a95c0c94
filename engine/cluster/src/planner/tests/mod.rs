//! A cluster whose planner's steps are carried out with the real commands. The simulator adds faults at random.

mod fills;
mod moves;
mod rules;

use blkrepl_core::types::{Geometry, LineageId, NodeId, Proposal, ProposalId, ProposalKind, VolumeSettings};

use super::*;
use crate::fixture::{Cluster, VOL, member, record};
use crate::jobs::Order;
use crate::placement::PlacementOp;
use crate::pools::{Backing, Location, PoolOp};
use crate::wish::Wish;
use crate::{ClusterOp, Level, NodeKind, VolumeRecord};

const MIB: u64 = 1 << 20;
/// The id of the first data node. Tests name nodes by their positions.
const FIRST: u64 = 10;
/// The first volume.
const V: VolumeId = VolumeId(100);

fn node(at: u64) -> NodeId {
    NodeId(FIRST + at)
}

fn location(pool: Option<String>) -> Option<Location> {
    pool.map(|name| Location::Pool { backing: Backing::Dir(format!("/{name}")), name })
}

struct Bench {
    c: Cluster,
    planner: Planner,
    now: Duration,
    /// The places that have another size than 1 TiB.
    sizes: BTreeMap<Place, u64>,
    /// The nodes whose replicas leave the in-sync set, and stay in this condition.
    ill: BTreeMap<NodeId, Condition>,
    /// The replicas that the planner has added.
    added: Vec<Addition>,
    deleted_snapshots: usize,
    waits: BTreeMap<VolumeId, Wait>,
}

impl Bench {
    /// One data node for each letter of `zones`, and empty volumes of so many MiB on the nodes at these positions.
    fn new(zones: &str, volumes: impl IntoIterator<Item = (u64, Vec<u64>)>) -> Self {
        let mut c = Cluster::new(&[FIRST]);
        c.must(ClusterOp::RaiseLevel(Level::NEWEST));
        c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
        for (id, zone) in (FIRST..).zip(zones.chars()) {
            if id > FIRST {
                c.must(ClusterOp::AddNode(record(id, NodeKind::Data)));
                c.register(id, 1);
            }
            c.must(ClusterOp::Placement(PlacementOp::Zone(vec![NodeId(id)], zone.into())));
        }
        let mut bench = Self {
            c,
            planner: Planner::default(),
            now: Duration::ZERO,
            sizes: BTreeMap::new(),
            ill: BTreeMap::new(),
            added: Vec::new(),
            deleted_snapshots: 0,
            waits: BTreeMap::new(),
        };
        for (id, (mib, at)) in (V.0..).map(VolumeId).zip(volumes) {
            bench.c.must(ClusterOp::CreateVolume {
                id,
                name: format!("v{}", id.0),
                geometry: Geometry::new(mib * MIB, 4096, 65536).unwrap(),
                settings: VolumeSettings::default(),
                replicas: at.iter().copied().map(node).collect(),
                first: member(FIRST + at[0], 1),
                lineage: LineageId(1),
                home: None,
            });
        }
        bench.resync();
        bench
    }

    fn volume(&self) -> &VolumeRecord {
        &self.c.state.volumes[&V]
    }

    /// The positions of the members of the first volume.
    fn members(&self) -> Vec<u64> {
        Vec::from_iter(BTreeSet::from_iter(self.volume().in_sync.iter().map(|it| it.node.0 - FIRST)))
    }

    fn add_pool(&mut self, name: &str, on: &[u64]) {
        let nodes = on.iter().copied().map(node).collect();
        let backing = Backing::Dir(format!("/{name}"));
        self.c.must(ClusterOp::Pool(PoolOp::Add { name: name.into(), nodes, backing }));
    }

    fn wish(&mut self, copies: usize, pool: Option<&str>) {
        let wish = Wish { copies, pool: pool.map(Into::into), ..Wish::default() };
        self.c.must(ClusterOp::Placement(PlacementOp::Wish(V, wish)));
    }

    fn restore_after(&mut self, seconds: u64) {
        self.c.must(ClusterOp::Pool(PoolOp::RestoreAfter { volume: V, seconds: Some(seconds) }));
    }

    fn begin(&mut self, task: Task) {
        if let Task::EmptyNode { node, .. } = task {
            self.c.must(ClusterOp::Job(JobOp::Close(node)));
        }
        let order = Order { task, command: "a command".into(), by: "root".into(), time: 0 };
        self.c.must(ClusterOp::Job(JobOp::Begin(Box::new(order))));
    }

    fn propose(&mut self, volume: VolumeId, kind: ProposalKind) {
        let by = self.c.state.volumes[&volume].primary.unwrap();
        let expected_epoch = self.c.state.volumes[&volume].epoch;
        let id = ProposalId(self.c.number);
        self.c.must(ClusterOp::Propose(Proposal { id, volume, expected_epoch, by, kind }));
    }

    /// Gets the replicas of healthy nodes in sync, and takes the others out of the in-sync set.
    fn resync(&mut self) {
        for volume in Vec::from_iter(self.c.state.volumes.values().cloned()) {
            for node in volume.nodes() {
                match (volume.member(node), self.ill.contains_key(&node)) {
                    (None, false) => self.propose(volume.id, ProposalKind::Join(member(node.0, 1))),
                    (Some(member), true) => self.propose(volume.id, ProposalKind::Remove(member)),
                    _ => {}
                }
            }
        }
        self.c.state.pools.leftovers.clear();
    }

    fn facts(&self) -> Facts {
        let state = &self.c.state;
        let condition = |volume: &VolumeRecord, node| match (self.ill.get(&node), volume.member(node)) {
            (Some(condition), _) => condition.clone(),
            (None, Some(_)) => Condition::InSync,
            (None, None) => Condition::Queued,
        };
        let of_volume = |volume: &VolumeRecord| VolumeFacts {
            epoch: volume.epoch,
            is_served: true,
            data: Some(0),
            replicas: volume.nodes().map(|node| (node, condition(volume, node))).collect(),
            own_disks: BTreeSet::new(),
        };
        let room = |node, pool: Option<String>| {
            let is_here = |volume: &&VolumeRecord| {
                volume.replica(node).is_some() && state.pool_of(volume, node) == pool.as_deref()
            };
            let promised = state.volumes.values().filter(is_here).map(|it| it.geometry.size()).sum();
            let size = self.sizes.get(&(node, pool.clone())).copied().unwrap_or(1 << 40);
            (pool, Ok(Room { size, free: size, promised, file_system: None }))
        };
        let rooms = |node: NodeId| {
            let pools = state.pools.of(node).map(|(name, _)| Some(name.clone())).chain([None]);
            (node, pools.map(|pool| room(node, pool)).collect())
        };
        let answers = |node: &NodeId| self.ill.get(node) != Some(&Condition::Away);
        let answering = BTreeSet::from_iter(state.nodes.keys().copied().filter(answers));
        Facts {
            rooms: Some(answering.iter().copied().filter(|node| node.0 >= FIRST).map(rooms).collect()),
            answering,
            voters: BTreeSet::new(),
            volumes: state.volumes.values().map(|volume| (volume.id, of_volume(volume))).collect(),
            has_all_volumes: true,
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Add(new) => {
                let volume = &self.c.state.volumes[&new.volume];
                self.c.must(new.purpose.command(&self.c.state, volume, new.node, location(new.pool.clone())));
                self.added.push(new);
            }
            Step::HandOver { volume, to } => self.propose(volume, ProposalKind::Move(member(to.0, 1))),
            Step::Remove { volume, node, .. } => match self.c.state.volumes[&volume].member(node) {
                Some(member) => self.propose(volume, ProposalKind::Drop(member)),
                None => {
                    let expected_epoch = self.c.state.volumes[&volume].epoch;
                    self.c.must(ClusterOp::RemoveReplica { volume, expected_epoch, node });
                }
            },
            Step::Commit(_, op) => self.c.must(*op),
            Step::DeleteSnapshot(..) => {
                self.planner.note(&step, Ok(()), self.now);
                self.deleted_snapshots += 1;
            }
        }
    }

    /// Lets the planner decide once a second, for so long or until it has nothing left to decide.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.resync();
            self.now += Duration::from_secs(1);
            if self.planner.needs(&self.c.state).is_none() {
                self.waits.clear();
                return;
            }
            let decision = self.planner.next(&self.c.state, &self.facts(), self.now);
            decision.reports.into_iter().for_each(|report| self.c.must(ClusterOp::Job(report)));
            decision.steps.into_iter().for_each(|step| self.take(step));
            self.waits = decision.waits;
        }
    }

    fn foresee(&self, task: &Task) -> Outlook {
        let facts = self.facts();
        foresee(&self.c.state, task, &facts, facts.rooms.as_ref().unwrap()).unwrap()
    }

    /// Runs a job to its end, and returns how many replicas it has added.
    fn carry_out(&mut self, task: Task) -> usize {
        let before = self.added.len();
        self.begin(task);
        self.run(300);
        let job = self.c.state.jobs.all.last().unwrap();
        assert_eq!(job.end, Some(End::Done), "{job:?}");
        self.added.len() - before
    }
}
