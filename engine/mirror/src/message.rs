//! What the two sites tell each other: plain data.

use std::ops::Range;

use blkrepl_cluster::mirrors::{CommonPoint, Comparison, FarNode, MirrorSettings, Outline, Position, Role};
use blkrepl_core::types::BLOCK_SIZE_DEFAULT;
use blkrepl_core::wire::Run;
use blkrepl_snapshots::PointId;
use serde::{Deserialize, Serialize};

use crate::trouble::{Result, Trouble, TroubleKind};

/// The length of a block in bytes.
pub const BLOCK_LEN: u64 = BLOCK_SIZE_DEFAULT as u64;
/// The most blocks in one [`Message::Data`].
pub(crate) const DATA_BLOCKS_MAX: u64 = 256;
/// The most blocks in one [`Message::Hashes`].
pub(crate) const WINDOW_BLOCKS_MAX: u64 = 4096;
/// The most runs of bad blocks in a [`Holding`].
pub(crate) const BAD_RUNS_MAX: usize = 256;
/// The most findings in a [`Standing`].
pub(crate) const FINDINGS_MAX: usize = 16;
/// The length of a block's hash in bytes.
pub(crate) const HASH_LEN: usize = 12;

/// A release of blkrepl, with the versions of this protocol that it speaks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// Its version number, for messages.
    pub version: String,
    /// The oldest version of the protocol.
    pub oldest: u32,
    /// The newest.
    pub newest: u32,
}

/// The first words of the site that dials. Every release must keep this form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Knock {
    /// The id of the mirror.
    pub mirror: u128,
    /// The release that dials.
    pub release: Release,
}

/// What a site says of itself in each round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    pub(crate) role: Role,
    pub(crate) era: u64,
    pub(crate) settings: MirrorSettings,
    pub(crate) nodes: Vec<FarNode>,
    pub(crate) common: Option<CommonPoint>,
    /// The age in seconds of a standby's recovery point, if that is a state of the source. The sites tell ages and not
    /// times, because their clocks may differ.
    pub(crate) recovery_age: Option<u64>,
    /// The bytes that a source has changed since that recovery point.
    pub(crate) unsent: Option<u64>,
    /// Why the site has ended its last pass early.
    pub(crate) trouble: Option<Trouble>,
    /// Present if the site runs errands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) care: Option<Care>,
    /// Its volumes and services, from feature level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) outline: Option<Outline>,
    /// Its list of volumes is the result of a change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_keys: bool,
}

/// What a site adds to its standing from feature level 12 on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Care {
    pub(crate) comparison: Option<Comparison>,
    pub(crate) findings: Vec<FarFinding>,
}

/// A finding about one of the mirror's volumes, as its site tells it to the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarFinding {
    /// The word of its kind, which this release may not know.
    pub kind: String,
    /// What is wrong.
    pub text: String,
}

/// What a standby has before a pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// Its position, unless its own lineages have changed since.
    pub(crate) position: Option<Position>,
    /// The common points whose side it still has, the newest first.
    pub(crate) commons: Vec<CommonPoint>,
    pub(crate) is_blank: bool,
    /// Runs of its blocks that cannot be read, each with the place of its volume [P32].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) bad: Vec<(usize, Range<u64>)>,
    /// The places of the volumes that are new to it, for which no common point holds [P38].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) joining: Vec<usize>,
    /// It understands [`Message::Voucher`], and keeps the voucher in its position.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) keeps_voucher: bool,
}

/// How far a pass has come, in bytes of the volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Sent, or found to be equal.
    pub done: u64,
    /// What was left when this session took the pass up.
    pub total: u64,
    /// What the source has changed since the recovery point, this pass included.
    pub unsent: Option<u64>,
}

/// One message. Those with blocks or bitmaps have frames of their own; the others travel as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Message {
    /// The sender ends the session. Every release must keep this form.
    Refusal(Trouble),
    /// The answer to a [`Knock`]: the version of the protocol from here on. Every release must keep this form.
    Welcome { protocol: u32 },
    /// Each site's greeting, with the secret of a token that it has not shown yet.
    Hello { secret: Option<u128>, nodes: Vec<FarNode>, volumes: usize },
    /// Begins a round, in both directions.
    Standing(Box<Standing>),
    /// From the source: no pass is due in this round.
    Rest,
    /// From the source: a pass is due.
    Ask,
    /// The standby's answer.
    Holding(Box<Holding>),
    /// From the source: the pass in `position` begins or goes on. Its point has these sizes in bytes, and was cut at
    /// most `age` seconds before the standby's answer.
    Pass { position: Box<Position>, sizes: Vec<u64>, age: u64 },
    /// From the standby: encoded pages of what it has changed in a volume since the common point.
    #[serde(skip)]
    Changes { volume: usize, pages: Vec<u8> },
    /// From the standby: it has told all its changes, or has recorded a voucher, and is ready for blocks.
    Ready,
    /// From the source: the content of ascending runs.
    #[serde(skip)]
    Data { volume: usize, runs: Vec<Run>, bytes: Vec<u8> },
    /// From the source: blocks that hold only zeroes. As an errand, it asks how many of them are a hole at the standby.
    Zeroes { volume: usize, start: u64, count: u64 },
    /// From the source: a hash for each block of ascending runs.
    #[serde(skip)]
    Hashes { volume: usize, runs: Vec<Run>, hashes: Vec<u8> },
    /// The standby's answer: a bit for each of these blocks, which is set if it has other content. In an errand, a
    /// second answer says which of them the standby cannot read.
    #[serde(skip)]
    Differ(Vec<u8>),
    /// From the source, as an errand: the standby is to send those of these blocks that it can read, or else `Rest`.
    Fetch { volume: usize, start: u64, count: u64 },
    /// From the source, in a loose pass: this point has all writes that the blocks so far hold [P41].
    Voucher { point: PointId },
    /// From the source, now and then.
    Progress(Progress),
    /// From the source: all blocks are sent. In an exact pass, all were those of its point [P18].
    End { is_exact: bool },
    /// The standby's answer: the end is on record, with this new recovery point.
    Done { recovery: Option<PointId> },
}

impl Standing {
    /// True of a standby whose recovery point has other volumes than its passes.
    pub(crate) fn is_changing(&self) -> bool {
        self.outline.as_ref().is_some_and(|outline| outline.is_changing)
    }
}

impl Release {
    /// This release.
    #[must_use]
    pub fn ours() -> Self {
        Self { version: env!("CARGO_PKG_VERSION").into(), oldest: 1, newest: 3 }
    }

    /// This release, in a token with keys. A release that ignores the keys would later mix the volumes up.
    #[must_use]
    pub fn with_keys() -> Self {
        Self { oldest: 2, ..Self::ours() }
    }

    /// The newest version of the protocol that both this release and `far` speak.
    ///
    /// # Errors
    /// There is none.
    pub fn agree(&self, far: &Self) -> Result<u32> {
        let version = self.newest.min(far.newest);
        if version >= self.oldest.max(far.oldest) {
            return Ok(version);
        }
        let (old, new) = if self.newest < far.newest { (self, far) } else { (far, self) };
        let text = format!(
            "blkrepl {:.20} and {:.20} cannot mirror: the first speaks mirror protocol {} at most, and the second \
             needs {}; upgrade the older site",
            old.version, new.version, old.newest, new.oldest
        );
        Err(TroubleKind::Refused.with(text).cleaned())
    }
}

/// The number of blocks in `runs`.
pub(crate) fn count_of(runs: &[Run]) -> u64 {
    runs.iter().map(|run| run.count).sum()
}

/// The hashes of the blocks in `bytes`. They depend on the pass's point, so that no two blocks collide for ever.
pub(crate) fn hashes_of(bytes: &[u8], point: PointId) -> Vec<u8> {
    let key = blake3::hash(&point.0.to_le_bytes());
    let mut hashes = Vec::new();
    for block in bytes.chunks(BLOCK_LEN as usize) {
        hashes.extend_from_slice(&blake3::keyed_hash(key.as_bytes(), block).as_bytes()[..HASH_LEN]);
    }
    hashes
}
