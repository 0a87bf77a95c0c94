//! What the protocol needs of its own cluster, and of the connection to the far site.
//!
//! Any call may fail, and a failed call may still have had its effect, even later.

#![expect(async_fn_in_trait, reason = "a session stays on one thread")]

use std::ops::Range;
use std::time::Duration;

use blkrepl_cluster::mirrors::{Change, Contact, FarNode, Mirror, Outline, OutlinedVolume, Role};
use blkrepl_core::types::{LineageId, VolumeId};
use blkrepl_core::wire::Run;
use blkrepl_snapshots::{ChangeSet, PointId};
use serde::{Deserialize, Serialize};

use crate::message::{BAD_RUNS_MAX, DATA_BLOCKS_MAX, FarFinding, Message, Progress, WINDOW_BLOCKS_MAX};
use crate::trouble::{Result, Trouble};

/// Runs of blocks, each with the place of its volume.
pub(crate) type Blocks = Vec<(usize, Range<u64>)>;

/// The connection to the far site. It delivers messages in order, until it breaks.
pub trait Link {
    /// Sends a message. It waits only if the link is busy.
    async fn send(&mut self, message: Message) -> Result<()>;
    /// Waits for the next message.
    async fn receive(&mut self) -> Result<Message>;
}

/// One mirror in this cluster. A volume is named by its place in the list that [`Site::with`] was given.
pub trait Site: Sized {
    /// The most blocks in one message.
    const BATCH_BLOCKS: u64 = DATA_BLOCKS_MAX;
    /// The most blocks that are compared in one round trip. Holes are looked for in runs that are at least as long.
    const WINDOW_BLOCKS: u64 = WINDOW_BLOCKS_MAX;
    /// A connection to a volume.
    type Volume: Volume;

    /// The same site, whose calls are about these volumes.
    #[must_use]
    fn with(&self, volumes: Vec<VolumeId>) -> Self;
    /// The volumes and services of `record`. `None` below the feature level at which volumes can change.
    fn outline(&self, record: &Mirror) -> Option<Outline>;
    /// The mirror's record as this node has it, which may be a little old.
    fn record(&self) -> Result<Mirror>;
    /// The nodes that the far site is to accept.
    fn nodes(&self) -> Vec<FarNode>;
    /// The findings about the mirror's volumes, the gravest first. `None` below the feature level for errands.
    fn findings(&self) -> Option<Vec<FarFinding>>;
    /// True from the feature level on at which a position can hold a voucher.
    fn keeps_voucher(&self) -> bool;
    /// The time in seconds since 1970.
    fn now(&self) -> u64;
    /// The seconds since the recovery point that the record dates to `time`, even if the clock has stepped since.
    fn age(&self, time: u64) -> u64 {
        self.now().abs_diff(time)
    }
    /// A random id.
    fn new_id(&self) -> Result<PointId>;
    /// Reads or changes what this node reports of the link.
    fn report<R>(&self, change: impl FnOnce(&mut Report) -> R) -> R;
    /// Waits.
    async fn sleep(&self, time: Duration);
    /// Commits a change, and waits until [`Self::record`] has it.
    async fn commit(&self, change: Change) -> Result<()>;

    /// Finds or creates the volume that a standby may overwrite with one of the source. `None` while that goes on.
    async fn provide(&self, wanted: &OutlinedVolume) -> Result<Option<VolumeId>>;
    /// Tries to delete the mirror's points in those of the volumes that are in no mirror any more.
    async fn release(&self, volumes: Vec<VolumeId>);
    /// The points of all volumes. Each primary then knows all that [`Self::record`] knew before, and has ended the
    /// connections which that forbids.
    async fn points(&self) -> Result<Points>;
    /// Makes a point in all volumes at one instant. Repeating it changes nothing.
    async fn cut(&self, cut: Cut) -> Result<()>;
    /// Deletes a point in all volumes, or only its content, if it is still the mirror's own.
    async fn discard(&self, id: PointId, keep_bookmark: bool) -> Result<()>;
    /// Has the next point count these blocks as written, unless the primary changes before.
    async fn mark(&self, volume: usize, blocks: Vec<Range<u64>>) -> Result<()>;
    /// Offers content for bad blocks. The volume takes what has the right checksums, before any later read.
    async fn offer(&self, volume: usize, runs: Vec<Run>, bytes: Vec<u8>) -> Result<()>;
    /// At least the blocks that were written between two points, or since a point.
    async fn changes(&self, volume: usize, since: PointId, until: Option<PointId>) -> Result<ChangeSet>;
    /// The bytes that were written to all volumes since a point.
    async fn written_since(&self, since: PointId) -> Result<u64>;
    /// Connects to a volume's primary.
    async fn open(&self, volume: usize, access: Access) -> Result<Self::Volume>;
    /// Grows a volume to `size` bytes.
    async fn grow(&self, volume: usize, size: u64) -> Result<()>;
    /// Gives a volume more snapshot space.
    async fn enlarge(&self, volume: usize) -> Result<()>;
    /// True if no client writes to any volume.
    async fn is_unused(&self) -> Result<bool>;
    /// Returns all volumes to the recovery point, and waits for that. A primary refuses once the promotion or deletion
    /// of this era has ended, unless its volume is about to leave the mirror.
    async fn roll_back(&self, era: u64, point: PointId) -> Result<()>;
}

/// A connection to a volume. It breaks with the primary's reign.
pub trait Volume {
    /// The content of runs of blocks, one after the other. After the trouble `Unreadable`, the connection goes on.
    async fn read(&mut self, runs: &[Run]) -> Result<Vec<u8>>;
    /// The holes from the block `from` on, and the block up to which that list is complete, which lies beyond `from`.
    async fn holes(&mut self, from: u64) -> Result<(Vec<Run>, u64)>;
    /// Writes runs of blocks. The trouble is `NoRoom` if that would evict the recovery point.
    async fn write(&mut self, runs: &[Run], bytes: &[u8]) -> Result<()>;
    /// Like [`Self::write`], for zeroes.
    async fn zero(&mut self, run: Run) -> Result<()>;
    /// Makes all writes stable.
    async fn flush(&mut self) -> Result<()>;
}

/// What a connection to a volume is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// It reads the live volume.
    Live,
    /// It reads a point that has its content.
    Point(PointId),
    /// It reads and writes a standby's live volume, for as long as the session with this number is current [P20].
    Standby(u64),
}

/// A point that is to be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    /// Its id.
    pub id: PointId,
    /// The time of the state that it has, in seconds since 1970.
    pub time: u64,
    /// What it keeps.
    pub keeps: Keeps,
}

/// What a new point keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeps {
    /// No content: it is a bookmark.
    Nothing,
    /// The blocks that have changed since this point, while that is cheap: it is transient.
    ChangesSince(PointId),
    /// All content: it is a snapshot.
    Content,
    /// All content, for the operator: this site gives it up in this era.
    GivenUp(u64),
}

/// The points of each volume of a mirror.
#[derive(Clone, Debug)]
pub struct Points(pub Vec<VolumePoints>);

/// What a primary says of its volume.
#[derive(Clone, Debug)]
pub struct VolumePoints {
    /// The volume's lineage, read after its points.
    pub lineage: LineageId,
    /// Its size in bytes.
    pub size: u64,
    /// Its points.
    pub points: Vec<HeldPoint>,
    /// The first runs of its blocks that cannot be read.
    pub bad: Vec<Range<u64>>,
}

/// A point of a volume.
#[derive(Clone, Copy, Debug)]
pub struct HeldPoint {
    /// Its id.
    pub id: PointId,
    /// The size of the volume then, in bytes.
    pub size: u64,
    /// It is a snapshot, or a transient point that still has its content.
    pub has_content: bool,
    /// The mirror may delete it.
    pub is_mirrors: bool,
}

/// What a node knows of a mirror's link, beyond the cluster state. It is lost when the node stops.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The last contact with the far site.
    pub heard: Option<Contact>,
    /// The far site's role then.
    pub far_role: Option<Role>,
    /// Why the far site has ended a pass early, until a pass gets further.
    pub far_trouble: Option<Trouble>,
    /// The far site's findings at the last contact; `None` if it tells none, and so runs no errands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub far_findings: Option<Vec<FarFinding>>,
    /// Why this site has ended a pass early, until a pass gets further.
    pub trouble: Option<Trouble>,
    /// The recovery point that this site had when it last stopped the passes [P26].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<PointId>,
    /// The pass that is under way.
    pub pass: Option<Progress>,
    /// The passes that have ended.
    pub passes: u64,
}

impl Points {
    /// The points of all volumes but those at these places.
    pub(crate) fn without(&self, places: &[usize]) -> Self {
        let kept = self.0.iter().enumerate().filter(|(at, _)| !places.contains(at));
        Self(kept.map(|(_, volume)| volume.clone()).collect())
    }

    pub(crate) fn lineages(&self) -> Vec<LineageId> {
        self.0.iter().map(|volume| volume.lineage).collect()
    }

    /// The first runs of blocks that cannot be read.
    pub(crate) fn bad(&self) -> Blocks {
        let all = self.0.iter().enumerate();
        let all = all.flat_map(|(at, volume)| volume.bad.iter().map(move |run| (at, run.clone())));
        all.take(BAD_RUNS_MAX).collect()
    }

    /// The point in each volume; `None` if one lacks it.
    pub(crate) fn find(&self, id: PointId) -> Option<Vec<HeldPoint>> {
        self.0.iter().map(|volume| volume.points.iter().copied().find(|point| point.id == id)).collect()
    }

    pub(crate) fn has(&self, id: PointId) -> bool {
        self.find(id).is_some()
    }

    /// The mirror's oldest point that every volume has with its content.
    pub(crate) fn oldest_snapshot(&self) -> Option<PointId> {
        let own = self.0.first()?.points.iter().filter(|point| point.is_mirrors);
        own.map(|point| point.id).find(|id| self.has_content(*id))
    }

    /// True if every volume has the point with its content.
    #[must_use]
    pub fn has_content(&self, id: PointId) -> bool {
        self.find(id).is_some_and(|all| all.iter().all(|point| point.has_content))
    }
}
