//! This cluster, as the protocol of a mirror sees it.
//!
//! A session has a thread of its own, on which it may block. What it asks of the cluster runs as a task on the node's
//! thread, like any other operation.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blkrepl_api::request::SnapshotCreate;
use blkrepl_api::size::bytes;
use blkrepl_api::snapshots::text;
use blkrepl_api::{Done, Refusal, RefusalKind};
use blkrepl_cluster::health::{OpenFinding, Severity, Subject};
use blkrepl_cluster::mirrors::{Change, FarNode, Mirror, Outline, OutlinedVolume};
use blkrepl_cluster::{Level, VolumeRecord};
use blkrepl_core::types::VolumeId;
use blkrepl_core::wire::Run;
use blkrepl_host::random::random_id;
use blkrepl_host::task;
use blkrepl_membership::cluster::calls;
use blkrepl_membership::cluster::calls::payload::SnapshotStep;
use blkrepl_membership::cluster::rpc::CALL_TIMEOUT;
use blkrepl_membership::events::wall_seconds;
use blkrepl_mirror::{
    Access, BLOCK_LEN, Cut, FarFinding, HeldPoint, Keeps, Points, Report, Result, Site, Trouble, TroubleKind,
    VolumePoints,
};
use blkrepl_snapshots::{ChangeSet, ListedPoint, Origin, PointId, PointKind};

use super::provide::provide;
use super::states::free_name;
use super::volume::{NbdVolume, Primary};
use crate::operations::Operations;
use crate::operations::failover::RETRY_INTERVAL;
use crate::operations::poll::until_done;
use crate::operations::snapshot::primary::{FAILOVER_TIMEOUT, call};
use crate::operations::snapshot::{
    inventory, make, mirror_point_name, on_all, reserve_missing_space, written_since,
};
use crate::operations::volume::{resize, snapshot_space};

/// One mirror of this node's cluster.
pub(super) struct NodeSite {
    ops: Arc<Operations>,
    id: u128,
    /// The volumes that the calls are about. The record may no longer name them.
    volumes: Vec<VolumeId>,
}

/// The name of the snapshot that keeps what a site gives up in an era.
pub(super) fn given_up_name(era: u64) -> String {
    format!("before-follow-{era}")
}

fn trouble(why: impl std::fmt::Display) -> Trouble {
    TroubleKind::Site.with(why)
}

/// Repeats a step until it has no more to do.
async fn finish<F: Future<Output = std::result::Result<Done, Refusal>>>(step: impl Fn() -> F) -> Outcome<()> {
    until_done(|| async { Ok(step().await?.again) }).await
}

type Outcome<T> = std::result::Result<T, Refusal>;

/// Gives the volumes snapshot space where they have lost it.
async fn with_space(ops: &Arc<Operations>, volumes: &[VolumeRecord]) -> Outcome<()> {
    let step = || async {
        let state = ops.state();
        let now: Vec<_> = volumes.iter().filter_map(|volume| state.volumes.get(&volume.id)).collect();
        Ok(reserve_missing_space(ops, &now).await?.1)
    };
    until_done(step).await
}

fn held(listed: &ListedPoint) -> HeldPoint {
    let point = &listed.point;
    let has_content = point.kind == PointKind::Snapshot || listed.is_transient;
    HeldPoint { id: point.id, size: point.size, has_content, is_mirrors: point.origin == Origin::Mirror }
}

impl NodeSite {
    pub(super) fn new(ops: &Arc<Operations>, id: u128) -> Self {
        let volumes =
            ops.state().mirror_by_id(id).map(|(_, mirror)| mirror.volumes.clone()).unwrap_or_default();
        Self { ops: Arc::clone(ops), id, volumes }
    }

    /// Runs `work` with the records of the volumes, on the node's thread.
    async fn run<T: Send + 'static, F: Future<Output = Outcome<T>> + Send + 'static>(
        &self,
        work: impl FnOnce(Arc<Operations>, Vec<VolumeRecord>) -> F,
    ) -> Result<T> {
        let state = self.ops.state();
        let volumes: Option<Vec<_>> = self.volumes.iter().map(|id| state.volumes.get(id).cloned()).collect();
        let volumes = volumes.ok_or_else(|| trouble("a volume was deleted"))?;
        let done = task::spawn(work(Arc::clone(&self.ops), volumes)).await;
        done.map_err(|_| TroubleKind::Ended.with("the node stops"))?.map_err(trouble)
    }

    /// The bytes written since the oldest point that this site keeps for the far site, and the time of that point.
    pub(super) async fn written_since_oldest(&self) -> Option<(u64, u64)> {
        let first = self.run(|ops, volumes| async move { inventory(&ops, &volumes[0]).await }).await.ok()?;
        let oldest = &first.points.iter().find(|listed| listed.point.origin == Origin::Mirror)?.point;
        Some((self.written_since(oldest.id).await.ok()?, oldest.time))
    }

    /// Deletes all points that a mirror has made in those of the volumes that are in no mirror any more.
    pub(super) async fn discard_all(ops: &Arc<Operations>, volumes: &[&VolumeRecord]) -> Outcome<()> {
        let is_free = |volume: &VolumeRecord| ops.state().mirror_of(volume.id).is_none();
        for volume in volumes {
            let points = inventory(ops, volume).await?.points;
            for listed in points.iter().filter(|listed| held(listed).is_mirrors && is_free(volume)) {
                on_all(ops, &[volume], SnapshotStep::Discard { id: listed.point.id, keep_bookmark: false })
                    .await?;
            }
        }
        Ok(())
    }
}

impl Site for NodeSite {
    type Volume = NbdVolume;

    fn with(&self, volumes: Vec<VolumeId>) -> Self {
        Self { ops: Arc::clone(&self.ops), id: self.id, volumes }
    }

    fn outline(&self, record: &Mirror) -> Option<Outline> {
        let state = self.ops.state();
        (state.level >= Level::MIRROR_CARE).then(|| state.outline(record))
    }

    fn record(&self) -> Result<Mirror> {
        if self.ops.cluster.is_stopping() {
            return Err(TroubleKind::Ended.with(format!("{} stops", self.ops.config.name)));
        }
        let record = self.ops.state().mirror_by_id(self.id).map(|(_, mirror)| mirror.clone());
        record.ok_or_else(Trouble::deleted)
    }

    fn nodes(&self) -> Vec<FarNode> {
        let state = self.ops.state();
        state.mirror_by_id(self.id).map(|(_, mirror)| state.link_nodes(mirror)).unwrap_or_default()
    }

    fn findings(&self) -> Option<Vec<FarFinding>> {
        let state = Some(self.ops.state()).filter(|state| state.level >= Level::MIRROR_CARE)?;
        let is_told = |open: &&OpenFinding| {
            matches!(&open.key.subject, Subject::Volume(id) | Subject::Replica(id, _) if self.volumes.contains(id))
                && open.key.kind.severity() >= Severity::Warn
        };
        let mut told = Vec::from_iter(state.findings.open.iter().filter(is_told));
        told.sort_by_key(|open| open.key.kind);
        Some(
            told.iter()
                .map(|open| FarFinding { kind: open.key.kind.word().into(), text: open.text.clone() })
                .collect(),
        )
    }

    fn keeps_voucher(&self) -> bool {
        self.ops.state().level >= Level::MIRROR_PROOFS
    }

    fn now(&self) -> u64 {
        wall_seconds()
    }

    fn age(&self, time: u64) -> u64 {
        self.ops.links.age(self.id, time).age_s
    }

    fn new_id(&self) -> Result<PointId> {
        random_id().map(PointId).map_err(trouble)
    }

    fn report<R>(&self, change: impl FnOnce(&mut Report) -> R) -> R {
        self.ops.links.of(self.id, |link| change(&mut link.report))
    }

    async fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    async fn commit(&self, change: Change) -> Result<()> {
        let id = self.id;
        let commit = self.run(|ops, _| async move {
            match super::commit(&ops.cluster, id, change).await {
                Err(why) if why.kind == RefusalKind::Overtaken => Ok(Err(TroubleKind::Ended.with(why))),
                committed => committed.map(Ok),
            }
        });
        commit.await?
    }

    async fn provide(&self, wanted: &OutlinedVolume) -> Result<Option<VolumeId>> {
        let id = self.id;
        let wanted = wanted.clone();
        self.run(|ops, _| async move { provide(&ops, id, &wanted).await }).await
    }

    async fn release(&self, volumes: Vec<VolumeId>) {
        for id in volumes.into_iter().filter(|id| self.ops.state().mirror_of(*id).is_none()) {
            let site = self.with(vec![id]);
            let released =
                site.run(|ops, volumes| async move { Self::discard_all(&ops, &[&volumes[0]]).await });
            if let Err(why) = released.await {
                tracing::debug!("a volume keeps the points of the mirror that it has left: {why}");
            }
        }
    }

    async fn points(&self) -> Result<Points> {
        self.run(|ops, volumes| async move {
            let known = ops.state().applied;
            let mut all = Vec::new();
            with_space(&ops, &volumes).await?;
            for VolumeRecord { id: volume, .. } in volumes {
                let (lineage, size, inventory) =
                    call(&ops.cluster, volume, FAILOVER_TIMEOUT, calls::MirrorPoints { volume, known })
                        .await?;
                let points = inventory.points.iter().map(held).collect();
                all.push(VolumePoints { lineage, size, points, bad: inventory.bad_blocks });
            }
            Ok(Points(all))
        })
        .await
    }

    async fn cut(&self, Cut { id, time, keeps }: Cut) -> Result<()> {
        let (name, origin) = match keeps {
            Keeps::GivenUp(era) => (given_up_name(era), Origin::Manual),
            _ => (mirror_point_name(id, time), Origin::Mirror),
        };
        let since = if let Keeps::ChangesSince(since) = keeps { Some(since) } else { None };
        let bookmark = matches!(keeps, Keeps::Nothing | Keeps::ChangesSince(_));
        self.run(|ops, volumes| async move {
            let volumes = Vec::from_iter(&volumes);
            let names = volumes.iter().map(|volume| volume.name.clone()).collect();
            let name = if origin == Origin::Manual {
                free_name(&ops, &volumes, &name, Some(id)).await?
            } else {
                name
            };
            let request = SnapshotCreate {
                volumes: names,
                name,
                bookmark,
                origin,
                time: Some(time),
                pin: origin == Origin::Manual && ops.state().level >= Level::STORE_2,
                ..SnapshotCreate::default()
            };
            make(&ops, &volumes, &request, id, since).await.map(drop)
        })
        .await
    }

    async fn discard(&self, id: PointId, keep_bookmark: bool) -> Result<()> {
        let step = SnapshotStep::Discard { id, keep_bookmark };
        self.run(|ops, volumes| async move { on_all(&ops, &Vec::from_iter(&volumes), step).await }).await
    }

    async fn mark(&self, volume: usize, blocks: Vec<Range<u64>>) -> Result<()> {
        if self.ops.state().level < Level::MIRROR_CHOICES {
            return Ok(());
        }
        self.run(
            |ops, volumes| async move { on_all(&ops, &[&volumes[volume]], SnapshotStep::Mark(blocks)).await },
        )
        .await
    }

    async fn offer(&self, volume: usize, runs: Vec<Run>, bytes: Vec<u8>) -> Result<()> {
        let mut rest = &bytes[..];
        for Run { start, count } in runs {
            let content =
                rest.split_off(..(count * BLOCK_LEN) as usize).expect("a message has the bytes of its runs");
            let step = SnapshotStep::Offer { start, content: BASE64_STANDARD.encode(content) };
            self.run(|ops, volumes| async move { on_all(&ops, &[&volumes[volume]], step).await }).await?;
        }
        Ok(())
    }

    async fn changes(&self, volume: usize, since: PointId, until: Option<PointId>) -> Result<ChangeSet> {
        let volume = self.volumes[volume];
        let asker = self.new_id()?.0;
        let mut set = ChangeSet::default();
        let mut next = Some(0);
        while let Some(from) = next {
            let asked = calls::MirrorChanges { volume, asker, since, until, from };
            let (pages, after) = self
                .run(|ops, _| async move { call(&ops.cluster, volume, FAILOVER_TIMEOUT, asked).await })
                .await?;
            let blocks = blkrepl_core::types::VOLUME_SIZE_MAX / BLOCK_LEN;
            let added = BASE64_STANDARD.decode(pages).ok().and_then(|pages| set.decode_pages(&pages, blocks));
            added.ok_or_else(|| trouble("the primary's list of changes cannot be read"))?;
            next = after;
        }
        Ok(set)
    }

    async fn written_since(&self, since: PointId) -> Result<u64> {
        self.run(|ops, volumes| async move {
            let mut sum = 0;
            for volume in &volumes {
                sum += written_since(&ops, volume, since).await?;
            }
            Ok(sum)
        })
        .await
    }

    async fn open(&self, volume: usize, access: Access) -> Result<NbdVolume> {
        let primary = self.run(|ops, volumes| async move {
            let volume = &volumes[volume];
            let Access::Point(id) = access else { return Primary::of(&ops, volume, volume.name.clone()) };
            let points = inventory(&ops, volume).await?.points;
            let point = points
                .iter()
                .find(|listed| listed.point.id == id)
                .ok_or_else(|| Refusal::failed("the point of the pass is gone"))?;
            Primary::of(&ops, volume, format!("{}@{}", volume.name, point.point.name))
        });
        NbdVolume::open(&primary.await?, access)
    }

    async fn grow(&self, volume: usize, size: u64) -> Result<()> {
        self.run(|ops, volumes| async move {
            finish(|| resize::advance(&ops, &volumes[volume].name, size, None)).await
        })
        .await
    }

    async fn enlarge(&self, volume: usize) -> Result<()> {
        self.run(|ops, volumes| async move {
            let volume = &volumes[volume];
            let old = volume.geometry.store_size();
            let most = snapshot_space::whole_size(volume);
            let mut refusal = Refusal::failed(format!("its snapshot space has {} already", bytes(old)));
            for size in [2 * old, old + old / 4].map(|size| size.min(most).next_multiple_of(1 << 20)) {
                let step = || async {
                    let now = ops
                        .state()
                        .volumes
                        .get(&volume.id)
                        .cloned()
                        .ok_or_else(|| Refusal::failed("the volume was deleted"))?;
                    snapshot_space::reserve(&ops, &now, Some(size)).await
                };
                if size > old {
                    let Err(why) = finish(step).await else { return Ok(()) };
                    refusal = why.reworded(|why| format!("its snapshot space cannot grow: {why}"));
                }
            }
            Err(refusal)
        })
        .await
    }

    async fn is_unused(&self) -> Result<bool> {
        let record = self.record()?;
        if self.ops.state().mirror_user(&record).is_some() {
            return Ok(false);
        }
        // The cluster state does not know the writers of a shared volume.
        self.run(|ops, volumes| async move {
            for volume in volumes.iter().filter(|volume| volume.admits_several()) {
                let primary = volume
                    .primary
                    .ok_or_else(|| Refusal::failed(format!("volume {} has no primary", volume.name)))?;
                let writers = ops
                    .cluster
                    .call(primary.node, calls::Writers { volume: volume.id }, CALL_TIMEOUT)
                    .await?;
                if !writers.is_empty() {
                    return Err(
                        RefusalKind::InUse.with(format!("a client still uses volume {}", volume.name))
                    );
                }
            }
            Ok(true)
        })
        .await
    }

    async fn roll_back(&self, era: u64, id: PointId) -> Result<()> {
        self.run(|ops, volumes| async move {
            on_all(&ops, &Vec::from_iter(&volumes), SnapshotStep::Recover { id, era }).await?;
            for volume in &volumes {
                while let Some(rollback) = inventory(&ops, volume).await?.rollback {
                    if rollback.is_stuck {
                        return Err(Refusal::failed(text::rollback(&volume.name, &rollback)));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
            Ok(())
        })
        .await
    }
}
