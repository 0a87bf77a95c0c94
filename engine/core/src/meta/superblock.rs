//! The superblock, which stores a replica's identity and state in two copies: its fields, its encoding, and the rules
//! for reading the two copies [R16]. The caller does the I/O, and decides how to treat a doubtful superblock.
//!
//! Invariants:
//! - `seq` grows with every write; both copies of one write carry the same number.
//! - `encode(decode(bytes)) == bytes`: a copy is refused if it contains anything that this version would not write.
//! - Each update writes first the copy that the previous update wrote last. So one valid copy always remains, however
//!   often a crash interrupts an update.
//! - All fields lie in the first 512 bytes, so a disk with atomic sector writes cannot tear a copy.

use std::fmt;

use thiserror::Error;

use super::layout::Layout;
use super::part::Part;
use crate::types::{
    ClusterId, Epoch, Geometry, Incarnation, LineageId, Member, NodeId, REPLICAS_MAX, Reign, ReplicaSlot,
    Store, SuperblockTrust, VolumeId,
};
use crate::wire::{BaseContent, InconsistentMark};
use crate::zeroes::is_zero;

/// Length of one copy of the superblock in bytes.
pub const SUPERBLOCK_LEN: usize = 4096;
/// The file offset at which the two copies of the superblock end.
pub const SUPERBLOCKS_END: u64 = 8192;
/// The version of the metadata format of a volume without a store.
pub const SUPERBLOCK_VERSION: u32 = 1;
/// The version for a volume with a store. An older release, which would write past the snapshots, refuses it.
const VERSION_WITH_STORE: u32 = 2;
/// The version for a volume with checksums. An older release, which would write without updating them, refuses it.
const VERSION_WITH_SUMS: u32 = 3;

const MAGIC: [u8; 8] = *b"BLKREPSB";
/// [`SUPERBLOCK_LEN`] as the `u32` that is stored in the superblock.
const LENGTH: u32 = 4096;
/// The highest valid sequence number. No superblock is written this often, so a higher number is invalid.
const SEQ_MAX: u64 = 1 << 62;
/// The highest sequence number that `read_pair` accepts, so that further writes cannot reach `SEQ_MAX`.
const SEQ_READ_MAX: u64 = SEQ_MAX / 2;
const _: () = assert!(LENGTH as u128 == SUPERBLOCK_LEN as u128);

// Magic, version and checksum keep their places in every later version.
const AT_MAGIC: usize = 0;
const AT_VERSION: usize = AT_MAGIC + 8;
const AT_CRC: usize = AT_VERSION + 4;
const AT_LENGTH: usize = AT_CRC + 4;
const AT_ZERO: usize = AT_LENGTH + 4;
const AT_ADDRESS: usize = AT_ZERO + 4;
const AT_CLUSTER: usize = AT_ADDRESS + 8;
const AT_VOLUME: usize = AT_CLUSTER + 16;
const AT_LINEAGE: usize = AT_VOLUME + 16;
const AT_OS_BOOT: usize = AT_LINEAGE + 16;
const AT_IDENTITY: usize = AT_OS_BOOT + 16;
const AT_NODE: usize = AT_IDENTITY + 32;
const AT_SEQ: usize = AT_NODE + 8;
const AT_EPOCH: usize = AT_SEQ + 8;
const AT_REIGN: usize = AT_EPOCH + 8;
const AT_SIZE: usize = AT_REIGN + 8;
const AT_BLOCK_SIZE: usize = AT_SIZE + 8;
const AT_REGION_SIZE: usize = AT_BLOCK_SIZE + 4;
const AT_CURRENT: usize = AT_REGION_SIZE + 4;
const AT_MEMBER: usize = AT_CURRENT + 16;
const AT_CLEAN: usize = AT_MEMBER + 16;
const AT_INCONSISTENT: usize = AT_CLEAN + 24;
const AT_SLOT: usize = AT_INCONSISTENT + 40;
const AT_BASE: usize = AT_SLOT + 1;
const AT_PRESENT: usize = AT_BASE + 1;
const AT_CHAIN_LEN: usize = AT_PRESENT + 1;
const AT_CHAIN: usize = AT_CHAIN_LEN + 5;
const AT_STORE: usize = AT_CHAIN + 16 * CHAIN_MAX;
const AT_STORE_IDENTITY: usize = AT_STORE + 24;
const AT_SUMS: usize = AT_STORE_IDENTITY + 32;
const AT_SUMS_SETTLED: usize = AT_SUMS + 24;
const AT_END: usize = AT_SUMS_SETTLED + 1;
/// This field ends the first 512-byte sector, which a disk writes atomically. The bytes from `AT_END` to here are free.
const AT_GROWN_FROM: usize = 504;

/// The most incarnations that a superblock remembers in [`Superblock::chain`].
pub(crate) const CHAIN_MAX: usize = 8;

const _: () = assert!(AT_CHAIN == 280);
const _: () = assert!(AT_CLUSTER == 32 && AT_NODE == 128 && AT_SLOT == 272 && AT_END <= AT_GROWN_FROM);

/// Bits of the byte that says which optional fields are present.
const HAS_MEMBER: u8 = 1;
const HAS_CLEAN: u8 = 2;
const HAS_INCONSISTENT: u8 = 4;

/// One of the two copies of the superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SuperblockCopy {
    /// At byte 0.
    A,
    /// At byte 4096.
    B,
}

impl SuperblockCopy {
    /// The offset of this copy in the metadata file.
    #[must_use]
    pub fn offset(self) -> u64 {
        match self {
            Self::A => 0,
            Self::B => SUPERBLOCKS_END / 2,
        }
    }

    /// The other copy.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    /// The copy that is written first in the update with sequence number `seq`.
    fn first_of(seq: u64) -> Self {
        if seq.is_multiple_of(2) { Self::B } else { Self::A }
    }
}

impl fmt::Display for SuperblockCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::A => "A (byte 0)",
            Self::B => "B (byte 4096)",
        })
    }
}

/// The identity of the data object (file or device) that the metadata describes. The driver builds it from a random
/// tag, an inode and birth time, or a device id, and compares it at open. The core treats it as opaque [R15].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct DataIdentity(pub [u8; 32]);

/// The record of a clean stop, in which all data was flushed. The next incarnation durably erases this mark before it
/// writes any data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CleanMark {
    /// The incarnation that stopped.
    pub incarnation: Incarnation,
    /// The epoch in the superblock at the time of the stop.
    pub epoch: Epoch,
}

/// What a replica records about its store; all zeroes if it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct StoreMark {
    /// The epoch of the config under which the replica took the store, or last enlarged it.
    pub epoch: Epoch,
    /// The identity of the file or device that holds the store [R15].
    pub identity: DataIdentity,
}

/// What a replica records about its files of sums; all zeroes if it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SumsMark {
    /// The epoch of the config under which the replica last began a file. An older config does not end the files.
    pub(crate) epoch: Epoch,
    /// For each part, the number that tells its file from every earlier file; 0 if the part has no sums.
    generations: [u64; 2],
    /// At the stop that the clean mark records, all sums were stable and no block was in doubt [C2].
    pub(crate) is_settled: bool,
}

impl SumsMark {
    /// The generation of a part's file; 0 if the part has no sums.
    #[must_use]
    pub fn generation(&self, part: Part) -> u64 {
        self.generations[part as usize]
    }

    /// True if any part has sums.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.generations != [0; 2]
    }

    /// Records a new file for a part. `generation` is not 0.
    pub fn begin(&mut self, part: Part, generation: u64, epoch: Epoch) {
        self.generations[part as usize] = generation;
        self.epoch = epoch;
    }

    /// Records that a part has no sums.
    pub fn end(&mut self, part: Part) {
        self.generations[part as usize] = 0;
        if !self.is_used() {
            *self = Self::default();
        }
    }
}

/// The identity and state of a replica, as stored in its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// The cluster.
    pub cluster: ClusterId,
    /// The volume.
    pub volume: VolumeId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// The replica's slot in its volume.
    pub slot: ReplicaSlot,
    /// Sizes of the volume.
    pub geometry: Geometry,
    /// If the volume has grown: its size in bytes when this metadata was created. That size determines the layout of
    /// the file.
    pub grown_from: Option<u64>,
    /// What is recorded about the store of `geometry`.
    pub store_mark: StoreMark,
    /// What is recorded about the checksums.
    pub sums: SumsMark,
    /// Counts the writes of the superblock; [`Superblock::advance`] raises it.
    pub seq: u64,
    /// Newest epoch that the replica followed.
    pub epoch: Epoch,
    /// Newest reign that the replica followed.
    pub reign: Reign,
    /// Lineage of the replica's content.
    pub lineage: LineageId,
    /// The incarnation under which the replica was last a member of the in-sync set; `None` if it never was a member,
    /// or if its content has been replaced since.
    pub member: Option<Incarnation>,
    /// The incarnations that opened this replica after the incarnation `member` (all that opened it, if `member` is
    /// `None`), oldest first, at most `CHAIN_MAX`. Each inherited the replica's content, so an in-sync set that names
    /// one of these incarnations also refers to this content [R6, R17].
    pub chain: Vec<Incarnation>,
    /// The incarnation that wrote this superblock.
    pub current: Incarnation,
    /// Hash of the operating system's boot id at the time when `member` was recorded.
    pub os_boot: u128,
    /// Present from the start of a resync into this replica until the replica joins the in-sync set.
    pub inconsistent: Option<InconsistentMark>,
    /// What is known about the origin of the replica's content.
    pub base: BaseContent,
    /// The identity of the data object that this metadata describes.
    pub identity: DataIdentity,
    /// Present if the last stop was clean.
    pub clean: Option<CleanMark>,
}

/// Why a superblock, or one copy of it, cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SuperblockError {
    /// The input is not 4096 bytes long.
    #[error("superblock copy {copy} is 4096 bytes, got {found}: the metadata file is cut off")]
    Length {
        /// The copy.
        copy: SuperblockCopy,
        /// The length of the input in bytes.
        found: usize,
    },
    /// The copy contains only zeroes.
    #[error(
        "superblock copy {0} holds only zeroes: this metadata file was never set up, or its set-up did not end"
    )]
    Blank(SuperblockCopy),
    /// The copy does not begin with blkrepl's magic number.
    #[error("superblock copy {0} does not begin like blkrepl metadata: check the path of the metadata file")]
    Magic(SuperblockCopy),
    /// The copy's checksum does not match.
    #[error("superblock copy {0} is damaged (its checksum does not match)")]
    Checksum(SuperblockCopy),
    /// The checksum matches, but the copy has another format version.
    #[error(
        "the metadata file has format version {found}, this program reads versions up to {VERSION_WITH_SUMS}: \
         start the release that wrote it; nothing was changed"
    )]
    Version {
        /// The version found.
        found: u32,
    },
    /// The checksum matches, but the copy was encoded for another file offset.
    #[error("superblock copy {0} was written for another place of the file (a misdirected write)")]
    Address(SuperblockCopy),
    /// The checksum matches, but a field has a value that this release never writes.
    #[error("superblock copy {copy}: field `{field}` holds a value that this release does not know")]
    Field {
        /// The copy.
        copy: SuperblockCopy,
        /// The field.
        field: &'static str,
    },
    /// Neither copy can be used.
    #[error(
        "neither copy of the superblock can be used ({a}; {b}). If another replica is in sync, discard this one: move \
         its metadata file and its data file away and restart the node, or run `blkrepl volume recreate VOL \
         --discard-data` on it. The replica is then recreated and copies everything"
    )]
    Both {
        /// What is wrong with copy A.
        a: Box<Self>,
        /// What is wrong with copy B.
        b: Box<Self>,
    },
}

impl SuperblockError {
    /// True if the superblock contains only zeroes, as after an interrupted creation of the file.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        match self {
            Self::Blank(_) => true,
            Self::Both { a, b } => a.is_blank() && b.is_blank(),
            _ => false,
        }
    }
}

impl Superblock {
    /// The positions of the bitmaps in the metadata file.
    #[must_use]
    pub fn layout(&self) -> Layout {
        let made = self.grown_from.and_then(|from| self.geometry.of_size(from).ok());
        made.map_or_else(|| Layout::new(&self.geometry), |made| Layout::new(&made).grown(&self.geometry))
    }

    /// Records the volume's new geometry, and keeps its original size in `grown_from` so that no bitmap moves in the
    /// file.
    pub fn grow(&mut self, geometry: Geometry) {
        self.grown_from.get_or_insert(self.geometry.size());
        self.geometry = geometry.with_store(self.geometry.store());
    }

    /// Records the store, or that there is none. The sums of an earlier store end.
    pub fn set_store(&mut self, store: Option<(Store, StoreMark)>) {
        if store.map(|(store, _)| store.id) != self.geometry.store().map(|store| store.id) {
            self.sums.end(Part::Store);
        }
        self.geometry = self.geometry.with_store(store.map(|(store, _)| store));
        self.store_mark = store.map(|(_, mark)| mark).unwrap_or_default();
    }

    /// Increments the sequence number, and returns the writes of both copies as file offset and bytes. The first write
    /// must be durable before the second begins, and both before anything relies on the change [R16].
    pub fn advance(&mut self) -> [(u64, Vec<u8>); 2] {
        self.seq += 1;
        let first = SuperblockCopy::first_of(self.seq);
        [first, first.other()].map(|copy| (copy.offset(), self.encode(copy).to_vec()))
    }

    /// Encodes one copy, without incrementing the sequence number.
    ///
    /// # Panics
    /// If the result would not decode to `self`, for example because the slot is out of range or the chain too long.
    #[must_use]
    pub fn encode(&self, copy: SuperblockCopy) -> [u8; SUPERBLOCK_LEN] {
        let bytes = self.encode_fields(copy);
        assert_eq!(Self::decode(&bytes, copy).as_ref(), Ok(self), "superblock decodes to itself");
        bytes
    }

    fn encode_fields(&self, copy: SuperblockCopy) -> [u8; SUPERBLOCK_LEN] {
        let mut bytes = [0; SUPERBLOCK_LEN];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(AT_MAGIC, &MAGIC);
        put(AT_VERSION, &SUPERBLOCK_VERSION.to_le_bytes());
        if let Some(Store { id, size }) = self.geometry.store() {
            put(AT_VERSION, &VERSION_WITH_STORE.to_le_bytes());
            put(AT_STORE, [id, size, self.store_mark.epoch.0].map(u64::to_le_bytes).as_flattened());
            put(AT_STORE_IDENTITY, &self.store_mark.identity.0);
        }
        if self.sums.is_used() {
            let SumsMark { epoch, generations: [volume, store], is_settled } = self.sums;
            put(AT_VERSION, &VERSION_WITH_SUMS.to_le_bytes());
            put(AT_SUMS, [epoch.0, volume, store].map(u64::to_le_bytes).as_flattened());
            put(AT_SUMS_SETTLED, &[u8::from(is_settled)]);
        }
        put(AT_LENGTH, &LENGTH.to_le_bytes());
        put(AT_ADDRESS, &copy.offset().to_le_bytes());
        put(AT_CLUSTER, &self.cluster.0.to_le_bytes());
        put(AT_VOLUME, &self.volume.0.to_le_bytes());
        put(AT_LINEAGE, &self.lineage.0.to_le_bytes());
        put(AT_OS_BOOT, &self.os_boot.to_le_bytes());
        put(AT_IDENTITY, &self.identity.0);
        put(AT_NODE, &self.node.0.to_le_bytes());
        put(AT_SEQ, &self.seq.to_le_bytes());
        put(AT_EPOCH, &self.epoch.0.to_le_bytes());
        put(AT_REIGN, &self.reign.0.to_le_bytes());
        put(AT_SIZE, &self.geometry.size().to_le_bytes());
        put(AT_BLOCK_SIZE, &self.geometry.block_size().to_le_bytes());
        put(AT_REGION_SIZE, &self.geometry.region_size().to_le_bytes());
        put(AT_GROWN_FROM, &self.grown_from.unwrap_or(0).to_le_bytes());
        put(AT_CURRENT, &incarnation_bytes(self.current));
        let mut present = 0;
        if let Some(member) = self.member {
            present |= HAS_MEMBER;
            put(AT_MEMBER, &incarnation_bytes(member));
        }
        if let Some(clean) = self.clean {
            present |= HAS_CLEAN;
            put(AT_CLEAN, &incarnation_bytes(clean.incarnation));
            put(AT_CLEAN + 16, &clean.epoch.0.to_le_bytes());
        }
        if let Some(mark) = self.inconsistent {
            present |= HAS_INCONSISTENT;
            put(AT_INCONSISTENT, &mark.epoch.0.to_le_bytes());
            put(AT_INCONSISTENT + 8, &mark.reign.0.to_le_bytes());
            put(AT_INCONSISTENT + 16, &mark.source.node.0.to_le_bytes());
            put(AT_INCONSISTENT + 24, &incarnation_bytes(mark.source.incarnation));
        }
        let base = match self.base {
            BaseContent::Zero => 1,
            BaseContent::Unknown => 2,
            BaseContent::Member => 3,
        };
        let chain = u8::try_from(self.chain.len()).expect("a chain is short");
        put(AT_SLOT, &[self.slot.0, base, present, chain]);
        for (n, run) in self.chain.iter().enumerate() {
            put(AT_CHAIN + 16 * n, &incarnation_bytes(*run));
        }
        let crc = checksum(&bytes);
        bytes[AT_CRC..AT_LENGTH].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads one copy.
    ///
    /// # Errors
    /// [`SuperblockError`] says what is wrong with the copy. The checksum is checked before the version, so
    /// [`SuperblockError::Version`] means that the copy is undamaged.
    pub fn decode(bytes: &[u8], copy: SuperblockCopy) -> Result<Self, SuperblockError> {
        let found = bytes.len();
        let bytes: &[u8; SUPERBLOCK_LEN] =
            bytes.try_into().map_err(|_| SuperblockError::Length { copy, found })?;
        if is_zero(bytes) {
            return Err(SuperblockError::Blank(copy));
        }
        if bytes[AT_MAGIC..AT_VERSION] != MAGIC {
            return Err(SuperblockError::Magic(copy));
        }
        if u32_at(bytes, AT_CRC) != checksum(bytes) {
            return Err(SuperblockError::Checksum(copy));
        }
        let version = u32_at(bytes, AT_VERSION);
        if !(SUPERBLOCK_VERSION..=VERSION_WITH_SUMS).contains(&version) {
            return Err(SuperblockError::Version { found: version });
        }
        if u64_at(bytes, AT_ADDRESS) != copy.offset() {
            return Err(SuperblockError::Address(copy));
        }
        let mut superblock = Self::decode_fields(bytes, copy)?;
        if version == VERSION_WITH_STORE || version == VERSION_WITH_SUMS && u64_at(bytes, AT_STORE + 8) != 0 {
            let [id, size, epoch] = [0, 8, 16].map(|at| u64_at(bytes, AT_STORE + at));
            let mark =
                StoreMark { epoch: Epoch(epoch), identity: DataIdentity(array_at(bytes, AT_STORE_IDENTITY)) };
            superblock.set_store(Some((Store { id, size }, mark)));
            superblock
                .geometry
                .check()
                .map_err(|_| SuperblockError::Field { copy, field: "snapshot space" })?;
        }
        if version == VERSION_WITH_SUMS {
            let [epoch, volume, store] = [0, 8, 16].map(|at| u64_at(bytes, AT_SUMS + at));
            let is_settled = bytes[AT_SUMS_SETTLED] != 0;
            superblock.sums = SumsMark { epoch: Epoch(epoch), generations: [volume, store], is_settled };
            if store != 0 && superblock.geometry.store().is_none() {
                return Err(SuperblockError::Field { copy, field: "checksums" });
            }
        }
        // Re-encoding detects anything that this version does not write: nonzero reserved bytes, unknown flags, and
        // values in fields that are marked absent.
        if superblock.encode_fields(copy) != *bytes {
            return Err(SuperblockError::Field { copy, field: "reserved" });
        }
        Ok(superblock)
    }

    /// Decodes the fields of a copy whose checksum, version and address have been checked.
    fn decode_fields(bytes: &[u8; SUPERBLOCK_LEN], copy: SuperblockCopy) -> Result<Self, SuperblockError> {
        let bad = |field| SuperblockError::Field { copy, field };
        let present = bytes[AT_PRESENT];
        let slot = ReplicaSlot(bytes[AT_SLOT]);
        if usize::from(slot.0) >= REPLICAS_MAX {
            return Err(bad("slot"));
        }
        let base = match bytes[AT_BASE] {
            1 => BaseContent::Zero,
            2 => BaseContent::Unknown,
            3 => BaseContent::Member,
            _ => return Err(bad("base")),
        };
        let chain = usize::from(bytes[AT_CHAIN_LEN]);
        if chain > CHAIN_MAX {
            return Err(bad("chain"));
        }
        let seq = u64_at(bytes, AT_SEQ);
        if seq > SEQ_MAX {
            return Err(bad("seq"));
        }
        let size = u64_at(bytes, AT_SIZE);
        let geometry = Geometry::new(size, u32_at(bytes, AT_BLOCK_SIZE), u32_at(bytes, AT_REGION_SIZE))
            .map_err(|_| bad("geometry"))?;
        let grown_from = Some(u64_at(bytes, AT_GROWN_FROM)).filter(|from| *from != 0);
        if grown_from.is_some_and(|from| from >= size || geometry.of_size(from).is_err()) {
            return Err(bad("size before it grew"));
        }
        let member = (present & HAS_MEMBER != 0).then(|| incarnation_at(bytes, AT_MEMBER));
        let clean = (present & HAS_CLEAN != 0).then(|| CleanMark {
            incarnation: incarnation_at(bytes, AT_CLEAN),
            epoch: Epoch(u64_at(bytes, AT_CLEAN + 16)),
        });
        let inconsistent = (present & HAS_INCONSISTENT != 0).then(|| InconsistentMark {
            epoch: Epoch(u64_at(bytes, AT_INCONSISTENT)),
            reign: Reign(u64_at(bytes, AT_INCONSISTENT + 8)),
            source: Member {
                node: NodeId(u64_at(bytes, AT_INCONSISTENT + 16)),
                incarnation: incarnation_at(bytes, AT_INCONSISTENT + 24),
            },
        });
        Ok(Self {
            cluster: ClusterId(u128_at(bytes, AT_CLUSTER)),
            volume: VolumeId(u128_at(bytes, AT_VOLUME)),
            node: NodeId(u64_at(bytes, AT_NODE)),
            slot,
            geometry,
            grown_from,
            store_mark: StoreMark::default(),
            sums: SumsMark::default(),
            seq,
            epoch: Epoch(u64_at(bytes, AT_EPOCH)),
            reign: Reign(u64_at(bytes, AT_REIGN)),
            lineage: LineageId(u128_at(bytes, AT_LINEAGE)),
            member,
            chain: (0..chain).map(|n| incarnation_at(bytes, AT_CHAIN + 16 * n)).collect(),
            current: incarnation_at(bytes, AT_CURRENT),
            os_boot: u128_at(bytes, AT_OS_BOOT),
            inconsistent,
            base,
            identity: DataIdentity(array_at(bytes, AT_IDENTITY)),
            clean,
        })
    }
}

/// Decodes both copies, and returns the valid copy with the higher sequence number [R16]. The result is
/// [`SuperblockTrust::Sound`] if both copies are valid and equal, or if both are valid and the copy that is written
/// first is exactly one update ahead, as after a crash between the two writes. In these cases no newer version can have
/// existed. Otherwise the result is doubtful, and the returned text says why.
///
/// For a doubtful result, the returned sequence number may be one above the stored number, so that the next update
/// first overwrites the copy that was *not* used.
///
/// # Errors
/// [`SuperblockError::Version`] if either copy is undamaged but has another format version, since the other copy may
/// then be outdated. [`SuperblockError::Both`] if neither copy can be used.
pub fn read_pair(
    a: &[u8],
    b: &[u8],
) -> Result<(Superblock, SuperblockTrust, Option<String>), SuperblockError> {
    let [a, b] = [(a, SuperblockCopy::A), (b, SuperblockCopy::B)].map(|(bytes, copy)| {
        let superblock = Superblock::decode(bytes, copy)?;
        let room = superblock.seq <= SEQ_READ_MAX;
        if room { Ok(superblock) } else { Err(SuperblockError::Field { copy, field: "seq" }) }
    });
    for copy in [&a, &b] {
        if let Err(version @ SuperblockError::Version { .. }) = copy {
            return Err(version.clone());
        }
    }
    let (mut superblock, counts, note) = match (a, b) {
        (Ok(a), Ok(b)) if a == b => return Ok((a, SuperblockTrust::Sound, None)),
        (Ok(a), Ok(b)) if is_stopped_between(&a, &b) => {
            return Ok((if a.seq > b.seq { a } else { b }, SuperblockTrust::Sound, None));
        }
        (Ok(a), Ok(b)) => {
            let note = format!("the two superblock copies differ (writes {} and {})", a.seq, b.seq);
            if b.seq > a.seq { (b, SuperblockCopy::B, note) } else { (a, SuperblockCopy::A, note) }
        }
        (Ok(a), Err(error)) => (a, SuperblockCopy::A, error.to_string()),
        (Err(error), Ok(b)) => (b, SuperblockCopy::B, error.to_string()),
        (Err(a), Err(b)) => return Err(SuperblockError::Both { a: Box::new(a), b: Box::new(b) }),
    };
    if SuperblockCopy::first_of(superblock.seq + 1) == counts {
        superblock.seq += 1;
    }
    let note = format!("{note}; copy {counts} is used, unknown until it matches the committed config");
    Ok((superblock, SuperblockTrust::Doubtful, Some(note)))
}

/// True if the two copies look as they do after a crash between the two writes of one update.
fn is_stopped_between(a: &Superblock, b: &Superblock) -> bool {
    let (newer, older, copy) =
        if a.seq > b.seq { (a, b, SuperblockCopy::A) } else { (b, a, SuperblockCopy::B) };
    newer.seq == older.seq + 1 && SuperblockCopy::first_of(newer.seq) == copy
}

/// The CRC-32 of a copy without its checksum field.
fn checksum(bytes: &[u8; SUPERBLOCK_LEN]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..AT_CRC]);
    hasher.update(&bytes[AT_LENGTH..]);
    hasher.finalize()
}

fn incarnation_bytes(incarnation: Incarnation) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&incarnation.boot.to_le_bytes());
    bytes[8..].copy_from_slice(&incarnation.nonce.to_le_bytes());
    bytes
}

fn incarnation_at(bytes: &[u8; SUPERBLOCK_LEN], at: usize) -> Incarnation {
    Incarnation { boot: u64_at(bytes, at), nonce: u64_at(bytes, at + 8) }
}

fn array_at<const N: usize>(bytes: &[u8; SUPERBLOCK_LEN], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("the slice has just this length")
}

fn u32_at(bytes: &[u8; SUPERBLOCK_LEN], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8; SUPERBLOCK_LEN], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn u128_at(bytes: &[u8; SUPERBLOCK_LEN], at: usize) -> u128 {
    u128::from_le_bytes(array_at(bytes, at))
}

#[cfg(test)]
pub(crate) mod tests;
