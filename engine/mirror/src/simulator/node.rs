//! A node of a simulated site. Each call lets other tasks run before and after its effect, and may fail at both.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use blkrepl_cluster::mirrors::{Change, FarNode, Mirror, Outline, OutlinedVolume};
use blkrepl_core::types::{Fingerprint, LineageId, VolumeId};
use blkrepl_core::wire::Run;
use blkrepl_snapshots::{ChangeSet, PointId};
use rand_xoshiro::rand_core::Rng as _;

use super::volume::Volume as Model;
use super::world::{World, index_of};
use crate::{
    Access, BLOCK_LEN, Cut, FarFinding, HeldPoint, Points, Report, Result, Site, Trouble, TroubleKind,
    Volume, VolumePoints,
};

#[derive(Clone)]
pub(super) struct Node {
    world: Rc<RefCell<World>>,
    site: usize,
    /// The volumes that its calls are about.
    volumes: Vec<VolumeId>,
    /// How much of the log this node has applied.
    applied: Rc<Cell<usize>>,
}

pub(super) struct Connection {
    node: Node,
    volume: usize,
    reign: u64,
    access: Access,
}

pub(super) fn nodes_of(site: usize) -> Vec<FarNode> {
    vec![FarNode { name: "n1".into(), key: Fingerprint([site as u8; 32]), address: "far:1".into() }]
}

fn failed(what: &str) -> Trouble {
    TroubleKind::Site.with(what)
}

fn blocks_of(runs: &[Run]) -> impl Iterator<Item = usize> {
    runs.iter().flat_map(|run| run.start as usize..(run.start + run.count) as usize)
}

fn values_of(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.chunks(BLOCK_LEN as usize).map(|block| u32::from_le_bytes(block.as_chunks().0[0]))
}

impl Node {
    pub(super) fn new(world: &Rc<RefCell<World>>, site: usize) -> Self {
        let (len, lag) = {
            let mut world = world.borrow_mut();
            (world.sites[site].log.len(), world.below(3))
        };
        Self {
            world: Rc::clone(world),
            site,
            volumes: Vec::new(),
            applied: Rc::new(Cell::new(len.saturating_sub(lag).max(1))),
        }
    }

    fn count(&self) -> usize {
        self.volumes.len()
    }

    async fn pause(&self) -> Result<()> {
        let mut has_waited = false;
        poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending })
            .await;
        let mut world = self.world.borrow_mut();
        if world.chance(300) {
            self.applied.set(world.sites[self.site].log.len());
        }
        let failing = world.failing;
        if world.chance(failing) { Err(failed("no answer")) } else { Ok(()) }
    }

    async fn call<R>(&self, effect: impl FnOnce(&mut World) -> Result<R>) -> Result<R> {
        self.pause().await?;
        let result = effect(&mut self.world.borrow_mut());
        self.pause().await.and(result)
    }

    async fn on<R>(&self, volume: usize, effect: impl FnOnce(&mut Model) -> Option<R>) -> Result<R> {
        self.call(|world| {
            effect(&mut world.sites[self.site].volumes[index_of(self.volumes[volume])])
                .ok_or_else(|| failed("no such point"))
        })
        .await
    }
}

impl Site for Node {
    const BATCH_BLOCKS: u64 = 2;
    const WINDOW_BLOCKS: u64 = 3;
    type Volume = Connection;

    fn with(&self, volumes: Vec<VolumeId>) -> Self {
        Self { volumes, ..self.clone() }
    }

    fn outline(&self, record: &Mirror) -> Option<Outline> {
        let volume = |(key, _)| OutlinedVolume {
            key,
            name: "db".into(),
            size: 0,
            is_unfinished: false,
            guards: Default::default(),
        };
        let volumes = record.carried().into_iter().map(volume).collect();
        Some(Outline { volumes, is_changing: !record.roster.next.is_empty(), ..Outline::default() })
    }

    async fn provide(&self, _: &OutlinedVolume) -> Result<Option<VolumeId>> {
        self.call(|world| Ok(world.chance(900).then(|| world.new_volume(self.site)))).await
    }

    async fn release(&self, volumes: Vec<VolumeId>) {
        for id in volumes {
            let site = self.with(vec![id]);
            let Ok(points) = site.points().await else { continue };
            if self.record().is_ok_and(|record| !record.owns(id)) {
                for point in &points.0[0].points {
                    let _only_litter = site.discard(point.id, false).await;
                }
            }
        }
    }

    fn record(&self) -> Result<Mirror> {
        self.world.borrow().sites[self.site].log[self.applied.get() - 1]
            .clone()
            .ok_or_else(|| failed("deleted"))
    }

    fn nodes(&self) -> Vec<FarNode> {
        nodes_of(self.site)
    }

    fn findings(&self) -> Option<Vec<FarFinding>> {
        Some(Vec::new())
    }

    fn keeps_voucher(&self) -> bool {
        !self.world.borrow().is_level_held
    }

    fn now(&self) -> u64 {
        self.world.borrow().now / 1000
    }

    fn new_id(&self) -> Result<PointId> {
        Ok(PointId(self.world.borrow_mut().rng.next_u32().into()))
    }

    fn report<R>(&self, change: impl FnOnce(&mut Report) -> R) -> R {
        let mut report = self.world.borrow().sites[self.site].report.clone();
        let result = change(&mut report);
        self.world.borrow_mut().sites[self.site].report = report;
        result
    }

    async fn sleep(&self, time: Duration) {
        let until = self.world.borrow().now + time.as_millis() as u64;
        poll_fn(|_| if self.world.borrow().now >= until { Poll::Ready(()) } else { Poll::Pending }).await;
        self.applied.set(self.world.borrow().sites[self.site].log.len());
    }

    async fn commit(&self, change: Change) -> Result<()> {
        self.call(|world| {
            world.commit(self.site, change)?;
            self.applied.set(world.sites[self.site].log.len());
            Ok(())
        })
        .await
    }

    async fn points(&self) -> Result<Points> {
        let known = self.applied.get();
        let mut all = Vec::new();
        let is_standby = self.record().is_ok_and(|record| record.role.is_standby());
        for volume in 0..self.count() {
            let listed = self.on(volume, |volume| {
                volume.applied = volume.applied.max(known);
                let points = volume.points.iter().map(|point| HeldPoint {
                    id: point.id,
                    size: point.blocks as u64 * BLOCK_LEN,
                    has_content: point.content.is_some(),
                    is_mirrors: point.is_mirrors,
                });
                let size = volume.live.len() as u64 * BLOCK_LEN;
                let bad = if is_standby { &volume.bad } else { &volume.lost };
                let bad = bad.iter().map(|block| *block as u64..*block as u64 + 1).collect();
                Some(VolumePoints { lineage: LineageId(volume.lineage), size, points: points.collect(), bad })
            });
            all.push(listed.await?);
        }
        Ok(Points(all))
    }

    async fn cut(&self, Cut { id, keeps, .. }: Cut) -> Result<()> {
        self.call(|world| {
            let failing = world.failing;
            let count = self.count();
            let made = if world.chance(failing) { world.below(count) } else { count };
            let cluster = &mut world.sites[self.site];
            if cluster.of(&self.volumes).all(|volume| volume.find(id).is_some()) {
                return Ok(());
            }
            self.volumes.iter().for_each(|volume| cluster.volumes[index_of(*volume)].delete(id, false));
            self.volumes[..made].iter().for_each(|volume| cluster.volumes[index_of(*volume)].cut(id, keeps));
            let content = cluster.content_of(&self.volumes);
            world.pasts.insert(id, cluster.of(&self.volumes).map(|volume| volume.past.clone()).collect());
            if cluster.record().is_some_and(|record| !record.roster.unfinished.is_empty()) {
                world.half_restored.insert(id);
            }
            world.note(self.site, format_args!("cuts {id:?} {keeps:?} in {made}: {content:?}"));
            world.cuts.insert(id, (content, world.now / 1000));
            if made == count { Ok(()) } else { Err(failed("half a group")) }
        })
        .await
    }

    async fn discard(&self, id: PointId, keep_bookmark: bool) -> Result<()> {
        for volume in 0..self.count() {
            let discard = |volume: &mut Model| {
                if volume.find(id).is_some_and(|point| point.is_mirrors) {
                    volume.delete(id, keep_bookmark);
                }
                Some(())
            };
            self.on(volume, discard).await?;
        }
        Ok(())
    }

    async fn mark(&self, volume: usize, blocks: Vec<std::ops::Range<u64>>) -> Result<()> {
        let mark = |volume: &mut Model| {
            let blocks = blocks.iter().cloned().flatten().map(|block| block as usize);
            volume.marked.extend(blocks.filter(|block| *block < volume.live.len()));
            Some(())
        };
        self.on(volume, mark).await
    }

    async fn offer(&self, volume: usize, runs: Vec<Run>, bytes: Vec<u8>) -> Result<()> {
        let offer = |volume: &mut Model| {
            for (block, value) in blocks_of(&runs).zip(values_of(&bytes)) {
                if volume.lost.contains(&block) && volume.live[block] == value {
                    volume.write(block, value);
                }
            }
            Some(())
        };
        self.on(volume, offer).await
    }

    async fn changes(&self, volume: usize, since: PointId, until: Option<PointId>) -> Result<ChangeSet> {
        let blocks = self.on(volume, |volume| volume.changes(since, until)).await?;
        let mut set = ChangeSet::default();
        blocks.into_iter().for_each(|block| set.insert(Run { start: block as u64, count: 1 }));
        Ok(set)
    }

    async fn written_since(&self, since: PointId) -> Result<u64> {
        let mut blocks = 0;
        for volume in 0..self.count() {
            blocks += self.on(volume, |volume| volume.changes(since, None)).await?.len() as u64;
        }
        Ok(blocks * BLOCK_LEN)
    }

    async fn open(&self, volume: usize, access: Access) -> Result<Connection> {
        let known = self.applied.get();
        let reign = self.on(volume, |volume| {
            volume.applied = volume.applied.max(known);
            Some(volume.reign)
        });
        Ok(Connection {
            node: self.clone(),
            volume: index_of(self.volumes[volume]),
            reign: reign.await?,
            access,
        })
    }

    async fn grow(&self, volume: usize, size: u64) -> Result<()> {
        let grow = |volume: &mut Model| {
            volume.grow((size / BLOCK_LEN) as usize);
            Some(())
        };
        self.on(volume, grow).await
    }

    async fn enlarge(&self, _: usize) -> Result<()> {
        self.call(|world| if world.chance(800) { Ok(()) } else { Err(failed("the disk is full")) }).await
    }

    async fn is_unused(&self) -> Result<bool> {
        self.call(|world| Ok(!world.sites[self.site].is_used)).await
    }

    async fn roll_back(&self, era: u64, point: PointId) -> Result<()> {
        for &volume in &self.volumes {
            self.call(|world| {
                let cluster = &mut world.sites[self.site];
                let is_due = cluster.record().is_some_and(|record| {
                    record.awaits_rollback(era, point) || record.lets_go(volume, point)
                });
                let volume = &mut cluster.volumes[index_of(volume)];
                volume.applied = cluster.log.len();
                is_due.then(|| volume.roll_back(point)).flatten().ok_or_else(|| failed("no rollback"))
            })
            .await?;
        }
        Ok(())
    }
}

impl Connection {
    async fn request<R>(&self, effect: impl FnOnce(&mut Model) -> Option<R>) -> Result<R> {
        let served = |world: &mut World| {
            let cluster = &mut world.sites[self.node.site];
            let volume = &mut cluster.volumes[self.volume];
            let is_admitted =
                cluster.log[volume.applied - 1].as_ref().is_some_and(|record| match self.access {
                    Access::Standby(session) => record.admits_session(session),
                    Access::Live => !record.role.is_standby(),
                    Access::Point(_) => true,
                });
            (is_admitted && volume.reign == self.reign)
                .then(|| effect(volume))
                .flatten()
                .ok_or_else(|| failed("closed"))
        };
        self.node.call(served).await
    }

    fn is_unreadable(&self, volume: &Model, block: usize) -> bool {
        if matches!(self.access, Access::Standby(_)) { &volume.bad } else { &volume.lost }.contains(&block)
    }

    /// The content that this connection sees of a block.
    fn block(&self, volume: &Model, block: usize) -> Option<u32> {
        if self.is_unreadable(volume, block) {
            return None;
        }
        if matches!(self.access, Access::Standby(_)) && volume.wrong.contains(&block) {
            return Some(u32::MAX);
        }
        let Access::Point(id) = self.access else { return volume.live.get(block).copied() };
        let point = volume
            .find(id)
            .filter(|point| point.transient.as_ref().is_none_or(|kept| kept.contains(&block)))?;
        point.content.as_ref()?.get(block).copied()
    }

    async fn put(&self, blocks: Vec<(usize, u32)>) -> Result<()> {
        for (block, value) in blocks {
            if self.node.call(|world| Ok(world.failing > 0 && world.chance(5))).await? {
                return Err(TroubleKind::NoRoom.with("no room"));
            }
            let write = |volume: &mut Model| (block < volume.live.len()).then(|| volume.write(block, value));
            self.request(write).await?;
        }
        Ok(())
    }
}

impl Volume for Connection {
    async fn read(&mut self, runs: &[Run]) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for block in blocks_of(runs) {
            let read = |volume: &mut Model| match self.is_unreadable(volume, block) {
                true => Some(Err(TroubleKind::Unreadable.with("an I/O error"))),
                false => self.block(volume, block).map(Ok),
            };
            bytes.extend(self.request(read).await??.to_le_bytes());
            bytes.resize(bytes.len().next_multiple_of(BLOCK_LEN as usize), 0);
        }
        Ok(bytes)
    }

    async fn holes(&mut self, from: u64) -> Result<(Vec<Run>, u64)> {
        let holes = |volume: &mut Model| {
            let holes = (from..from + 4).filter(|block| self.block(volume, *block as usize) == Some(0));
            Some((holes.map(|start| Run { start, count: 1 }).collect(), from + 4))
        };
        self.request(holes).await
    }

    async fn write(&mut self, runs: &[Run], bytes: &[u8]) -> Result<()> {
        self.put(blocks_of(runs).zip(values_of(bytes)).collect()).await
    }

    async fn zero(&mut self, run: Run) -> Result<()> {
        self.put(blocks_of(&[run]).map(|block| (block, 0)).collect()).await
    }

    async fn flush(&mut self) -> Result<()> {
        let flush = |volume: &mut Model| {
            volume.flush();
            Some(())
        };
        self.request(flush).await
    }
}
