//! Schedules that seeds meet too rarely, step by step in the simulated cluster. Its checks judge each step.

use std::time::Duration;

use blkrepl_core::replica::DiskOp;
use blkrepl_core::types::NodeId;
use blkrepl_snapshots::{Command, NewPoint, Origin, PointId, PointKind};
use blkrepl_tests::depth;

use super::faults::DIRECTORY_SECTORS;
use crate::client::{Client, Wish};
use crate::clock::{MS, NEVER, S};
use crate::content::{ROT, SECTORS};
use crate::fault::{FaultKind, FaultSet};
use crate::history::OpKind;
use crate::node::Pending;
use crate::operator::Force;
use crate::options::{BLOCKS_MAX, Options};
use crate::runner::run;
use crate::world::{NodeEvent, Stage, World};

const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);

impl World {
    /// Replicas in sync with a store, and clients that write only when they are told to. A node that is down or has
    /// failed is started again. A resync goes chunk by chunk.
    fn with_store(nodes: u8) -> Self {
        Self::with_store_and(nodes, Options::default())
    }

    fn with_store_and(nodes: u8, options: Options) -> Self {
        let data_nodes = Some(nodes);
        let blocks = Some(BLOCKS_MAX);
        let mut world = Self::new(1, &Options { data_nodes, blocks, faults: FaultSet::NONE, ..options });
        world.start_all();
        world.shape.settings.intent_regions_max = 256;
        world.shape.settings.resync_window_bytes = 4096;
        world.shape.settings.peer_timeout = Duration::from_secs(1);
        world.until("the volume is served", |w| w.stage != Stage::Founding);
        world.stage = Stage::Ending { at: NEVER, by: NEVER };
        world.until("the replicas are in sync", Self::all_in_sync);
        world.want_space();
        while world.snapshots.wanted.is_some() {
            world.reserve_space();
            world.pass(100 * MS);
        }
        world.primary();
        world
    }

    fn until(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) {
        let by = self.now + 60 * S;
        while !is_reached(self) {
            self.step();
            assert_eq!(self.violation, None);
            assert!(self.now < by, "never: {what}");
        }
    }

    fn pass(&mut self, time: u64) {
        let end = self.now + time;
        self.until("time passes", |w| w.now >= end);
    }

    /// Waits for a primary that has read its store.
    fn primary(&mut self) -> NodeId {
        let find = |w: &Self| {
            w.ids().find(|id| w.reigns(*id) && w.node_ref(*id).driver.copier.inventory().is_some())
        };
        self.until("a primary has read its store", |w| find(w).is_some());
        find(self).unwrap()
    }

    fn begin_write(&mut self, block: u64) {
        let is_connected = |w: &Self| {
            w.clients[0].connection.is_some_and(|c| w.node_ref(c.node).clients.contains_key(&c.conn))
        };
        self.until("the client is connected", is_connected);
        self.ask(
            0,
            &Wish { kind: OpKind::Write, first: block * SECTORS, count: SECTORS, fua: false, again: None },
        );
    }

    fn write(&mut self, blocks: impl IntoIterator<Item = u64>) {
        for block in blocks {
            self.begin_write(block);
            self.until("the write is answered", |w| w.clients[0].is_done());
        }
    }

    /// Has the primary carry a command out.
    fn have(&mut self, command: Command) {
        let id = self.primary();
        self.command(id, command);
        self.until("the command is answered", |w| w.node_ref(id).driver.commands.is_empty());
    }

    fn new_snapshot(&mut self) -> NewPoint {
        let id = self.snapshots.book.add(self.geometry().store().unwrap().id, true, self.now);
        NewPoint {
            id,
            name: id.0.to_string(),
            time: 0,
            origin: Origin::Manual,
            group: 1,
            keeps_content: true,
            transient_since: None,
            is_pinned: false,
        }
    }

    /// Takes a snapshot, and waits until the intent maps are clear and the change map is saved.
    fn snapshot(&mut self) -> PointId {
        let new = self.new_snapshot();
        self.have(Command::Create(new.clone()));
        self.pass(3 * S);
        new.id
    }

    /// Reads every snapshot and every change set, and returns the number of points.
    fn read_all(&mut self) -> usize {
        let id = self.primary();
        let inventory = self.node_ref(id).driver.copier.inventory().unwrap();
        self.snapshots.is_read_out = false;
        self.read_out(id, &inventory);
        self.until("everything is read", Self::snapshots_are_done);
        inventory.points.len()
    }

    fn has_seen(&self, what: &str) -> bool {
        self.stats.coverage.contains_key(what)
    }

    /// The node is cut off for good.
    fn lose(&mut self, id: NodeId) {
        self.isolate(id, self.now + 1000 * S);
        self.crash(id, false);
    }
}

#[test]
fn p9_the_changes_have_a_write_whose_mark_was_lost_in_a_crash_of_all_members() {
    let mut world = World::with_store(2);
    world.snapshot();
    world.write([100]);
    world.crash(FIRST, false);
    world.crash(SECOND, false);
    assert_eq!(world.read_all(), 1);
    assert!(world.has_seen("changes told"));
}

#[test]
fn p10_no_point_is_cut_before_an_unanswered_write_is_on_all_members_or_on_none() {
    let mut world = World::with_store(3);
    // The write reaches only one secondary, and its client does not repeat it.
    world.link(FIRST, SECOND).blocked_until = world.now + 10 * S;
    world.begin_write(0);
    world.until("the write has landed", |w| w.node_ref(NodeId(3)).disk.seen(0) != 0);
    world.crash(FIRST, false);
    world.clients[0] = Client::new(3, &mut world.rng);
    let comparing = |w: &World| {
        let is_comparison =
            |p: &&Pending| matches!(p.request.op, DiskOp::Read { blocks, .. } if blocks.start.0 == 0);
        let id = [SECOND, NodeId(3)].into_iter().find(|id| w.reigns(*id))?;
        Some((id, w.node_ref(id).pending.iter().find(is_comparison)?.request.id))
    };
    world.until("the new primary compares the block", |w| comparing(w).is_some());
    // That read takes until the copier has been asked for a cut.
    let (primary, op) = comparing(&world).unwrap();
    let slow = world.node(primary).take_pending(op).unwrap();
    assert_eq!(world.primary(), primary);
    let new = world.new_snapshot();
    world.command(primary, Command::Hold(new));
    world.pass(10 * MS);
    assert!(!world.has_seen("writes held"));
    world.node(primary).pending.push(slow);
    world.at_node(MS, primary, NodeEvent::Disk(op));
    world.until("the writes are held", |w| w.has_seen("writes held"));
}

/// The table and the catalog are busy, so a comparison or a resync covers them. With two replicas, the good copy is
/// away for a while. With three, it is on a member that is not equal yet.
#[test]
fn p14_damage_on_the_next_primary_costs_no_snapshot() {
    let [first_copy, second_copy, table] = DIRECTORY_SECTORS;
    for sectors in [&[first_copy, second_copy][..], &[table], &[table + 1]] {
        for (nodes, checksums) in [(2, false), (2, true), (3, false)] {
            let mut world = World::with_store_and(nodes, Options { checksums, ..Options::default() });
            world.write([0]);
            let new = world.new_snapshot();
            world.have(Command::Create(new));
            world.write([0]);
            world.isolate(FIRST, world.now + 10 * S);
            world.crash(FIRST, false);
            let successor =
                |w: &World| w.volume()?.primary.map(|primary| primary.node).filter(|id| *id != FIRST);
            world.until("another replica is primary", |w| successor(w).is_some());
            let id = successor(&world).unwrap();
            let disk = &mut world.node(id).disk;
            sectors.iter().for_each(|sector| disk.rot(disk.store_sectors().start + sector));
            assert_eq!(world.primary(), id);
            world.until("the replicas are in sync", World::all_in_sync);
            let inventory = world.node_ref(id).driver.copier.inventory().unwrap();
            let kinds = Vec::from_iter(inventory.points.iter().map(|listed| listed.point.kind));
            assert_eq!(kinds, [PointKind::Snapshot], "{sectors:?}, {nodes} replicas, checksums: {checksums}");
            world.snapshots.has_gaps = false;
            world.read_all();
        }
    }
}

#[test]
fn p15_a_forced_promotion_in_the_middle_of_a_resync_leaves_no_snapshot() {
    let mut world = World::with_store(2);
    world.snapshot();
    let back = world.now + 20 * S;
    world.isolate(SECOND, back);
    world.write((0..64).step_by(4));
    assert!(world.now < back);
    // The resync brings the new blocks first, and the copies of the old blocks last.
    world.until("the resync has begun", |w| w.node_ref(SECOND).disk.seen(0) != 0);
    world.lose(FIRST);
    world.pass(3 * S);
    assert!(world.ask_promote(SECOND, Force::AlsoInconsistent));
    assert_eq!(world.read_all(), 0);
}

#[test]
fn p16_the_changes_have_a_block_that_a_verification_has_repaired() {
    let mut world = World::with_store(2);
    world.snapshot();
    world.node(SECOND).disk.rot(5 * SECTORS);
    world.verify(FIRST);
    world.until("the block is repaired", |w| !w.snapshots.repairs.is_empty());
    assert_eq!(world.node_ref(SECOND).disk.seen(5 * SECTORS) & ROT, 0);
    world.snapshot();
    assert_eq!(world.read_all(), 2);
    assert!(world.has_seen("changes told across a repair"));
}

#[test]
fn the_only_member_gives_a_broken_store_up_and_the_write_succeeds() {
    let mut world = World::with_store(2);
    world.write([0]);
    world.snapshot();
    world.lose(SECOND);
    world.write([100]);
    world.node(FIRST).disk.defects.store_broken_until = NEVER;
    let unknown = world.stats.unknown;
    world.write([0]);
    assert_eq!((world.geometry().store(), world.stats.unknown), (None, unknown));
}

#[test]
fn a_lost_store_is_resynced_and_serves_its_snapshots_after_a_failover() {
    let mut world = World::with_store(2);
    world.write([0]);
    world.snapshot();
    world.write([0]);
    world.crash(SECOND, true);
    world.node(SECOND).disk.remove_store();
    world.until("the replica is back in sync", |w| w.node_ref(SECOND).is_running() && w.all_in_sync());
    world.pass(S);
    world.lose(FIRST);
    assert_eq!(world.read_all(), 1);
    assert!(world.has_seen("snapshot read"));
}

#[test]
fn a_store_that_the_only_member_makes_anew_replaces_that_of_a_replica_which_was_away() {
    let mut world = World::with_store(2);
    world.write([0]);
    world.snapshot();
    world.isolate(SECOND, world.now + 30 * S);
    world.write([100]);
    world.crash(FIRST, true);
    world.node(FIRST).disk.remove_store();
    world.snapshots.lost_stores.insert(FIRST, world.node_ref(FIRST).incarnation.boot);
    world.write([0]);
    world.until("the replica is back in sync", World::all_in_sync);
    world.pass(S);
    world.lose(FIRST);
    assert_eq!(world.read_all(), 0, "the snapshot would have the newer block");
}

#[test]
fn without_faults_the_operator_does_everything_and_no_client_sees_an_error() {
    let mut stats = crate::Stats::default();
    for seed in 1..=5 {
        let outcome = run(seed, &Options { snapshots: true, faults: FaultSet::NONE, ..Options::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
        stats.add(&outcome.stats);
    }
    for what in
        ["point made", "point deleted", "snapshot read", "snapshot evicted", "changes told", "rolled back"]
    {
        assert!(stats.coverage.contains_key(what), "{what}: {stats:?}");
    }
    assert!(!stats.coverage.contains_key("error answered"));
}

#[test]
fn snapshots_outlive_crashes_and_power_losses() {
    let always = FaultSet::of(&[FaultKind::Crash, FaultKind::PowerLossAll, FaultKind::StoreRot]);
    for seed in depth::seed()..depth::seed() + depth::rounds(5) {
        let outcome = run(seed, &Options { snapshots: true, always, ..Options::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}
