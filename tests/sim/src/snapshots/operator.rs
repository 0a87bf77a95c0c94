//! An operator uses snapshots at any moment, and does not wait for one answer before the next command. When the faults
//! and the clients have stopped, the operator reads every snapshot and every change set once more.

use blkrepl_core::replica::{ClientOp, VerifyMode};
use blkrepl_core::types::NodeId;
use blkrepl_snapshots::{Command, Inventory, NewPoint, Origin, Point, PointId, PointKind};

use super::drive::Reader;
use crate::clock::{MS, S, Time, US};
use crate::content::{SECTOR, at};
use crate::world::{Event, Stage, World};

/// With more points, the operator mostly deletes.
const POINTS_WANTED_MAX: usize = 8;

impl World {
    /// The operator takes a turn.
    pub(crate) fn use_snapshots(&mut self) {
        let is_striking = matches!(self.stage, Stage::Faults { .. });
        let pause = self.snapshots.rng.skewed(500 * US, 400 * MS);
        self.schedule(if self.options.lulls && is_striking { pause * 15 } else { pause }, Event::Snapshots);
        if is_striking && self.geometry().store().is_none() {
            self.want_space();
        }
        self.reserve_space();
        let Some(id) = self.volume().and_then(|v| v.primary).map(|p| p.node).filter(|id| self.answers(*id))
        else {
            return;
        };
        self.answer_wish(id, is_striking);
        let inventory = self.node_ref(id).driver.copier.inventory();
        if inventory.as_ref().and_then(|i| i.rollback.as_ref()).is_some_and(|rollback| rollback.is_stuck) {
            self.stats.saw("rollback stuck");
            self.give_up_space();
        } else if is_striking {
            self.choose_command(id, &inventory.unwrap_or_default());
        } else if let (Stage::Ending { .. }, Some(inventory)) = (self.stage, inventory) {
            self.read_out(id, &inventory);
        }
    }

    fn choose_command(&mut self, id: NodeId, inventory: &Inventory) {
        let points: Vec<&Point> = inventory.points.iter().map(|listed| &listed.point).collect();
        let snapshots: Vec<&Point> =
            points.iter().copied().filter(|p| p.kind == PointKind::Snapshot).collect();
        let rng = &mut self.snapshots.rng;
        let is_crowded = points.len() > POINTS_WANTED_MAX && rng.chance(300);
        match if is_crowded { 300 } else { rng.below(1000) } {
            0..300 => self.make_point(id),
            300..400 if !points.is_empty() => {
                let command = Command::Delete { id: rng.pick(&points).id, keep_bookmark: rng.chance(300) };
                self.command(id, command);
            }
            400..700 if !snapshots.is_empty() => {
                let reads: Vec<&Point> = (0..rng.between(1, 4)).map(|_| rng.pick(&snapshots)).collect();
                reads.into_iter().for_each(|point| self.read_some(id, point));
            }
            700..900 if !points.is_empty() => {
                let since = rng.below(points.len() as u64);
                let until = points.get(at(rng.between(since + 1, points.len() as u64))).map(|point| point.id);
                self.command(id, Command::Changes { since: points[at(since)].id, until });
            }
            900..940 if !snapshots.is_empty() => {
                let point = rng.pick(&snapshots).id;
                // The reactor refuses a rollback while a writer is connected. These clients come back at once.
                self.close_clients(id);
                self.command(id, Command::Rollback(point));
            }
            940..980 => self.verify(id),
            980..987 => self.want_space(),
            995.. if self.geometry().store().is_some() => self.give_up_space(),
            _ => {}
        }
    }

    fn make_point(&mut self, id: NodeId) {
        let served = self.node_ref(id).replica.as_ref().and_then(|replica| replica.served());
        let Some(store) = served.and_then(|served| served.store) else { return };
        let keeps_content = self.snapshots.rng.chance(750);
        let in_group = self.snapshots.rng.chance(150);
        let point = self.snapshots.book.add(store.id, keeps_content, self.now);
        let name = point.0.to_string();
        let group = 1 + u16::from(in_group);
        let new = NewPoint {
            id: point,
            name,
            time: self.now / S,
            origin: Origin::Manual,
            group,
            keeps_content,
            transient_since: None,
            is_pinned: point.0.is_multiple_of(5),
        };
        self.command(id, if in_group { Command::Hold(new) } else { Command::Create(new) });
    }

    /// How long the other volumes of a group take until they are held, too. Sometimes that is too long.
    pub(super) fn group_wait(&mut self) -> Time {
        if self.snapshots.rng.chance(50) { 1200 * MS } else { self.snapshots.rng.skewed(100 * US, 50 * MS) }
    }

    /// The other volumes of a group are held, or have refused.
    pub(crate) fn cut(&mut self, id: NodeId, point: PointId) {
        if self.answers(id) {
            let command =
                if self.snapshots.rng.chance(900) { Command::Cut(point) } else { Command::Release(point) };
            self.command(id, command);
        }
    }

    fn read_some(&mut self, id: NodeId, point: &Point) {
        let rng = &mut self.snapshots.rng;
        let sectors = point.size / SECTOR;
        let first = if rng.chance(500) { 0 } else { rng.below(sectors) };
        let most = (sectors - first).min(2048);
        let count = if rng.chance(500) { most } else { rng.between(1, most) };
        let op =
            if rng.chance(250) { ClientOp::Extents { max: at(rng.between(1, 20)) } } else { ClientOp::Read };
        self.read_snapshot(id, Reader { point: point.id, first, count }, op);
    }

    /// `blkrepl volume verify --repair`, of the volume and its store.
    pub(super) fn verify(&mut self, id: NodeId) {
        let Some(geometry) = self.node_ref(id).replica.as_ref().map(|replica| replica.geometry()) else {
            return;
        };
        let store = geometry.store_blocks();
        let store = if store.is_some() && self.snapshots.rng.chance(200) { store } else { None };
        let ranges = [geometry.all()].into_iter().chain(store).collect();
        let mode = self.snapshots.rng.pick(&[VerifyMode::Primary, VerifyMode::Majority]);
        if self.at_primary("verify", |r, now| r.begin_verify(now, ranges, mode)) {
            self.snapshots.verified_at = self.now;
        }
    }

    pub(super) fn read_out(&mut self, id: NodeId, inventory: &Inventory) {
        if inventory.rollback.is_some() || std::mem::replace(&mut self.snapshots.is_read_out, true) {
            return;
        }
        for (place, point) in inventory.points.iter().map(|listed| &listed.point).enumerate() {
            let sectors = if point.kind == PointKind::Snapshot { point.size / SECTOR } else { 0 };
            for first in (0..sectors).step_by(2048) {
                let reader = Reader { point: point.id, first, count: (sectors - first).min(2048) };
                self.read_snapshot(id, reader, ClientOp::Read);
            }
            let until = inventory.points.get(place + 1).map(|next| next.point.id);
            self.command(id, Command::Changes { since: point.id, until });
        }
    }

    /// True if the operator has read everything, and every command and read is answered.
    pub(crate) fn snapshots_are_done(&self) -> bool {
        let is_idle = self.nodes.iter().all(|n| n.driver.commands.is_empty() && n.driver.readers.is_empty());
        let is_read = self.snapshots.is_read_out || self.geometry().store().is_none();
        is_idle && is_read && self.snapshots.wanted.is_none()
    }
}
