//! What an operator asks of the copier, and what the copier tells: plain data.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use blkrepl_core::replica::{ClientError, ConnId, Cookie, ReplyData};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::change_set::ChangeSet;

/// The most snapshots and bookmarks that one volume can have together.
pub const POINTS_MAX: usize = 256;
/// The longest name of a point, in bytes.
pub const NAME_LEN_MAX: usize = 64;
/// Ends the name of the bookmark that a volume has while `snapshot receive` writes to it.
pub const UNFINISHED_SUFFIX: &str = ".unfinished";
/// A [hold](Command::Hold) that is neither cut nor released within this time lapses.
pub const HOLD_TIMEOUT: Duration = Duration::from_secs(1);

/// The random id of a point. The points of a group share one id, and a point that was sent keeps its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct PointId(pub u128);

impl fmt::Display for PointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl From<PointId> for String {
    fn from(id: PointId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for PointId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u128::from_str_radix(&text, 16).map(Self)
    }
}

/// Who made a point. A retention removes only the points of its own origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// An operator.
    #[default]
    Manual,
    /// A schedule.
    Schedule,
    /// `blkrepl backup`.
    Backup,
    /// `blkrepl snapshot receive`.
    Received,
    /// A mirror.
    Mirror,
}

/// What a point keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PointKind {
    /// The content of the volume, and which blocks have changed since.
    Snapshot,
    /// Only which blocks have changed since.
    Bookmark,
    /// A bookmark that was a snapshot until the store ran out of space or was damaged.
    Evicted,
}

/// A point that is to be made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPoint {
    /// Its id. A repeated command with the same id and name succeeds, and makes no second point.
    pub id: PointId,
    /// Its name: 1 to [`NAME_LEN_MAX`] bytes, unique in the volume.
    pub name: String,
    /// When it was made, in seconds since 1970.
    pub time: u64,
    /// Who makes it.
    pub origin: Origin,
    /// How many volumes get this point at the same instant; 1 if it belongs to no group.
    pub group: u16,
    /// True for a snapshot, false for a bookmark.
    pub keeps_content: bool,
    /// Makes a bookmark *transient*: it keeps the content of the blocks that were written since this older point, but
    /// only in free slots and without stable writes. It loses that content in a failover, when the store needs the
    /// room, and when the next transient point is made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transient_since: Option<PointId>,
    /// The snapshot is [pinned](Point::is_pinned) from the start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
}

/// A named instant in the history of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// Its id.
    pub id: PointId,
    /// Its name.
    pub name: String,
    /// When it was made, in seconds since 1970.
    pub time: u64,
    /// Who made it.
    pub origin: Origin,
    /// How many volumes were to get this point. The group is whole only if that many have a point with this id.
    pub group: u16,
    /// What it keeps.
    pub kind: PointKind,
    /// The size of the volume at that instant, in bytes.
    pub size: u64,
    /// The snapshot is evicted only after all others. It stays pinned then, so that its loss is seen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

/// A point, and the space that it takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPoint {
    /// The point.
    pub point: Point,
    /// The bytes of the store that only this snapshot needs, and that deleting it frees.
    pub own_bytes: u64,
    /// The bytes of the store that this snapshot needs, alone or with others.
    pub kept_bytes: u64,
    /// The bytes that were written between the previous point and this point; `None` if that is not known.
    pub changed_bytes: Option<u64>,
    /// The bytes of the snapshot that are known to be unreadable, in whole chunks.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lost_bytes: u64,
    /// The point is [transient](NewPoint::transient_since), and still has its content.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_transient: bool,
}

/// A rollback that has begun and not ended. No client of the live volume is served meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rollback {
    /// The name of the snapshot that the volume returns to.
    pub name: String,
    /// The bytes written since this primary began or resumed the rollback.
    pub done_bytes: u64,
    /// The bytes to write in all.
    pub total_bytes: u64,
    /// The store is damaged, so the rollback cannot end. Only giving the store up lets clients in again.
    pub is_stuck: bool,
}

/// The points of a volume and the space in its store, as the primary knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The points, oldest first.
    pub points: Vec<ListedPoint>,
    /// The bytes that points take.
    pub used_bytes: u64,
    /// The bytes that points may take before the oldest snapshot is evicted: about nine tenths of the store.
    pub room_bytes: u64,
    /// The unit in which old content is kept, in bytes.
    pub chunk_bytes: u32,
    /// The rollback that is under way.
    pub rollback: Option<Rollback>,
    /// The first runs of blocks of the live volume that no replica has a good copy of.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bad_blocks: Vec<Range<u64>>,
}

/// A command to the copier of a volume's primary. Each is answered with [`Answer::Done`], unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Answers with [`Answer::Inventory`], as soon as the store has been read.
    List,
    /// Flushes the volume while the writes go on, until a flush is quick. This comes before a point, because the first
    /// write after the cut needs a stable copy, and on most disks that waits until the whole cache is written.
    Settle,
    /// Makes a point. It is answered when the point is stable on every member.
    Create(NewPoint),
    /// The first step of a point in several volumes: holds new writes, and is answered when all earlier writes have
    /// ended. [`Command::Cut`] or [`Command::Release`] must follow within [`HOLD_TIMEOUT`].
    Hold(NewPoint),
    /// Makes the point for which writes are held, and lets the writes go on. It is answered like `Create`.
    Cut(PointId),
    /// Lets held writes go on, and makes no point.
    Release(PointId),
    /// Deletes a point.
    Delete {
        /// The point.
        id: PointId,
        /// Give up only the content, so that a bookmark remains.
        keep_bookmark: bool,
    },
    /// Like `Delete`, but does nothing unless the point is a mirror's. An operator may have renamed it meanwhile.
    Discard {
        /// The point.
        id: PointId,
        /// Give up only the content.
        keep_bookmark: bool,
    },
    /// Gives a point another name and origin. A point that becomes a mirror's loses its pin.
    Rename {
        /// The point.
        id: PointId,
        /// Its name from now on.
        name: String,
        /// Its origin from now on.
        origin: Origin,
    },
    /// Pins a snapshot, or takes the pin away. Every node must read version 2 of the store.
    Pin {
        /// The snapshot.
        id: PointId,
        /// Whether it is [pinned](Point::is_pinned) from now on.
        is_pinned: bool,
    },
    /// Says that the store will not grow as [`Notice::WantsRoom`] has asked.
    RefuseRoom(RoomWish),
    /// Says that the store has not grown because of a failure that may pass.
    PostponeRoom(RoomWish),
    /// Returns the volume to a snapshot. It is answered when the rollback is on record; from then on, any primary
    /// finishes it. [`Inventory::rollback`] shows the progress. Other points stay, as far as there is room.
    Rollback(PointId),
    /// Has the next point that this primary cuts count these blocks as changed, so that a mirror sends them again.
    Mark(Vec<Range<u64>>),
    /// Reads a part of what the store keeps of a snapshot, and answers with [`Answer::Checked`].
    Check {
        /// The snapshot.
        id: PointId,
        /// 0, or where the last answer has said to go on.
        from: u32,
    },
    /// Answers with [`Answer::Changes`]: at least every block that was written or zeroed between two points.
    Changes {
        /// The older point.
        since: PointId,
        /// The newer point; `None` for the live volume as it is now.
        until: Option<PointId>,
    },
}

/// The answer to a [`Command`] that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command is done.
    Done,
    /// The points of the volume.
    Inventory(Arc<Inventory>),
    /// The blocks that have changed.
    Changes(Arc<ChangeSet>),
    /// The bytes of that part which cannot be read, and where the next part begins.
    Checked(u64, Option<u32>),
}

/// Why a [`Command`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// This replica is not the primary of a volume with a store.
    #[error("this node is not the volume's primary, or the volume has no snapshot space")]
    NoStore,
    /// The primary has changed or stopped, or the store was given up. The command may or may not have taken effect.
    #[error("the volume's primary has changed, or its snapshot space was given up, before the command ended")]
    Interrupted,
    /// The volume is not ready in time. Nothing was changed.
    #[error("the volume is busy: its replicas are being compared, or writes do not end; try again")]
    Busy,
    /// Another point has the name or the id.
    #[error("a snapshot or bookmark named {0} exists; choose another name, or delete it first")]
    Exists(String),
    /// The name is empty or too long.
    #[error("the name of a snapshot has 1 to {NAME_LEN_MAX} bytes")]
    BadName,
    /// No point has the id.
    #[error("there is no such snapshot or bookmark")]
    NotFound,
    /// The point keeps no content.
    #[error("{0} is a bookmark, which keeps no content")]
    Bookmark(String),
    /// `since` is newer than `until`.
    #[error("the first point is newer than the second")]
    WrongOrder,
    /// The volume has [`POINTS_MAX`] points.
    #[error("the volume has its maximum of {POINTS_MAX} snapshots and bookmarks; delete some first")]
    TooMany,
    /// The hold has lapsed before the cut. No point was made.
    #[error("the volumes could not be held at one instant within {} s; try again", HOLD_TIMEOUT.as_secs())]
    Lapsed,
    /// A rollback is under way.
    #[error("the volume is being rolled back to {0}; wait until that has ended")]
    RollingBack(String),
    /// A client has the volume open for writing.
    #[error("a client has the volume open for writing")]
    InUse,
}

/// The copier's wish for a larger store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoomWish {
    /// The size that the store has, in bytes.
    pub size: u64,
    /// What the room is for.
    pub need: RoomNeed,
}

/// What more room is needed for. Each need may take more of the disks than the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoomNeed {
    /// The writes of clients.
    Writes,
    /// The pass of a mirror, or `snapshot receive`. The store grows beyond its limit for the last whole state before
    /// such a transfer, so it would be no use to evict the older snapshots first.
    Transfer,
    /// A pinned snapshot, which would be evicted next.
    Pin,
}

/// Something that has happened to the points of a volume without a command, or long after one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The store fills up. The driver must have it enlarged, or say that it does not grow, because writes may wait.
    WantsRoom(RoomWish),
    /// The store was nearly full, so the snapshot with this name has become a bookmark.
    Evicted(String),
    /// A part of the store is damaged. The text says what was lost.
    Damaged(String),
    /// The store cannot be written, so the primary gives it up, with all points.
    GivenUp,
    /// A rollback has ended.
    RolledBack {
        /// The name of the snapshot.
        name: String,
        /// The bytes of the snapshot that no replica could read. The volume keeps its newer content there.
        unreadable_bytes: u64,
    },
}

/// The driver's number for a [`Command`], which the answer carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// An action that the copier asks its driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Answer a request that has not gone to the core, and then release the buffer in `result`, if there is one.
    Reply {
        /// The connection, which may be gone.
        conn: ConnId,
        /// The request.
        cookie: Cookie,
        /// The answer.
        result: Result<ReplyData, ClientError>,
    },
    /// Answer a command. Each command is answered once.
    Answer(Ticket, Result<Answer, SnapshotError>),
    /// Close the connection of a snapshot's reader without answering, because the snapshot is not served here any more.
    CloseReader(ConnId),
    /// Close every connection to the live volume without answering, because the volume is rolled back.
    CloseLive,
    /// Tell the operator.
    Notice(Notice),
}
