//! What the planner's decisions cost on the largest cluster, with all volumes and with a tenth of them. Fails if ten
//! times the volumes cost more than fifteen times as much.
//!
//! `cargo bench --profile gate -p blkrepl-benches --bench planner`

use std::collections::BTreeSet;
use std::hint::black_box;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use blkrepl_cluster::fixture::{Cluster, VOL, member, record};
use blkrepl_cluster::jobs::Task;
use blkrepl_cluster::placement::PlacementOp;
use blkrepl_cluster::planner::{
    Condition, Demand, Facts, Ledger, Planner, PoolChoice, Room, Rooms, Size, VolumeFacts, foresee, place,
};
use blkrepl_cluster::pools::PoolOp;
use blkrepl_cluster::{ClusterOp, ClusterState, Level, NodeKind, VolumeRecord};
use blkrepl_core::types::{
    Geometry, LineageId, NodeId, Proposal, ProposalId, ProposalKind, VolumeId, VolumeSettings,
};

const VOLUMES: [u64; 2] = [410, 4096];
/// With the fixture's witness, these are the 64 nodes that a cluster may have.
const DATA_NODES: u64 = 63;
/// The id of the first data node.
const FIRST: u64 = 10;
const RATIO_MAX: f64 = 15.0;
/// The fastest of so many runs counts.
const RUNS: usize = 9;
/// The memory that is written before each run, as a node does other work between two decisions.
const OTHER_BYTES: usize = 128 << 20;

fn main() -> ExitCode {
    blkrepl_benches::exit_code("planner", run())
}

/// Nodes in three zones, and volumes with two copies on half of the nodes. The replicas on `lost` are out of sync.
fn cluster(volumes: u64, lost: Option<NodeId>) -> Result<ClusterState> {
    let mut c = Cluster::new(&[FIRST]);
    c.must(ClusterOp::RaiseLevel(Level::NEWEST));
    c.must(ClusterOp::DeleteVolume { volume: VOL, expected_epoch: c.epoch(), clears: false });
    for node in FIRST..FIRST + DATA_NODES {
        if node > FIRST {
            c.must(ClusterOp::AddNode(record(node, NodeKind::Data)));
            c.register(node, 1);
        }
        c.must(ClusterOp::Placement(PlacementOp::Zone(vec![NodeId(node)], format!("z{}", node % 3))));
    }
    for at in 0..volumes {
        let volume = VolumeId((100 + at).into());
        let [by, other] = [at, at + 1].map(|at| member(FIRST + at % (DATA_NODES / 2 - 1), 1));
        let is_lost = |node| Some(node) == lost;
        let [by, other] = if is_lost(by.node) { [other, by] } else { [by, other] };
        c.must(ClusterOp::CreateVolume {
            id: volume,
            name: format!("v{at}"),
            geometry: Geometry::new((1 + at % 7) << 30, 4096, 1 << 20)?,
            settings: VolumeSettings::default(),
            replicas: vec![by.node, other.node],
            first: by,
            lineage: LineageId(1),
            home: None,
        });
        c.must(ClusterOp::Pool(PoolOp::RestoreAfter { volume, seconds: Some(5) }));
        if !is_lost(other.node) {
            let expected_epoch = c.state.volumes[&volume].epoch;
            let kind = ProposalKind::Join(other);
            c.must(ClusterOp::Propose(Proposal { id: ProposalId(at), volume, expected_epoch, by, kind }));
        }
    }
    Ok(c.state)
}

fn rooms(state: &ClusterState) -> Rooms {
    let room = Room { size: 1 << 44, free: 1 << 44, promised: 0, file_system: None };
    state.nodes.keys().map(|node| (*node, vec![(None, Ok(room))])).collect()
}

fn facts(state: &ClusterState) -> Facts {
    let of_volume = |volume: &VolumeRecord| VolumeFacts {
        epoch: volume.epoch,
        is_served: true,
        data: Some(0),
        replicas: volume
            .nodes()
            .map(|node| (node, volume.member(node).map_or(Condition::Away, |_| Condition::InSync)))
            .collect(),
        own_disks: BTreeSet::new(),
    };
    Facts {
        answering: state.nodes.keys().copied().collect(),
        voters: BTreeSet::new(),
        volumes: state.volumes.values().map(|volume| (volume.id, of_volume(volume))).collect(),
        has_all_volumes: true,
        rooms: Some(rooms(state)),
    }
}

/// The fastest run of `work`, which says whether it has reached what it is to measure.
fn time(what: &'static str, work: impl Fn() -> bool) -> Result<(&'static str, Duration)> {
    let mut fastest = Duration::MAX;
    let mut other = vec![0u8; OTHER_BYTES];
    for run in 0..RUNS {
        // Otherwise only the smaller state would be in the processor's caches.
        black_box(&mut other).fill(run as u8);
        let start = Instant::now();
        ensure!(black_box(work()), "{what}: the planner has decided otherwise");
        fastest = fastest.min(start.elapsed());
    }
    Ok((what, fastest))
}

fn measure(volumes: u64) -> Result<[(&'static str, Duration); 5]> {
    let whole = cluster(volumes, None)?;
    let known = facts(&whole);
    let rooms = rooms(&whole);
    let has_moves = |task| foresee(&whole, &task, &known, &rooms).is_ok_and(|plan| !plan.moves.is_empty());
    let size = Size { volume: 1 << 30, whole: 1 << 30, data: 0 };
    let demand = Demand::of_new_volume(2, size, PoolChoice::Directory);
    let degraded = cluster(volumes, Some(NodeId(FIRST)))?;
    let after_loss = facts(&degraded);
    let rebuilds = || {
        let mut planner = Planner::default();
        planner.next(&degraded, &after_loss, Duration::ZERO);
        !planner.next(&degraded, &after_loss, Duration::from_secs(10)).steps.is_empty()
    };
    Ok([
        time("finding that nothing is to do", || Planner::default().needs(&whole).is_none())?,
        time("placing a new volume", || place(&Ledger::new(&whole, &rooms), &demand).places.len() == 2)?,
        time("two decisions after a node's loss", rebuilds)?,
        time("the plan of `node empty`", || has_moves(Task::EmptyNode { node: NodeId(FIRST), into: None }))?,
        time("the plan of `rebalance`", || has_moves(Task::Rebalance { only_primaries: false }))?,
    ])
}

fn run() -> Result<()> {
    let [few, many] = VOLUMES.map(measure);
    let mut worst: f64 = 0.0;
    println!("{:36} {:>10} {:>10} {:>6}", "volumes", VOLUMES[0], VOLUMES[1], "ratio");
    for ((what, few), (_, many)) in few?.into_iter().zip(many?) {
        let ratio = many.div_duration_f64(few);
        println!("{what:36} {few:>10.2?} {many:>10.2?} {ratio:>6.1}");
        worst = worst.max(ratio);
    }
    ensure!(worst <= RATIO_MAX, "ten times the volumes cost {worst:.1} times as much");
    Ok(())
}
