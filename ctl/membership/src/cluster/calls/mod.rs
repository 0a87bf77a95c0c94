//! The calls between nodes. Each call is a struct that names the type of its answer.
//!
//! To add a call, add its variants to `wire`, a row to the table below, and its lines to `tests`. The compiler then
//! asks for its [`Handler`].

pub mod payload;
#[cfg(test)]
mod tests;
pub(super) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use blkrepl_api::Refusal;
use blkrepl_api::checksums::BadRange;
use blkrepl_api::events::EventRecord;
use blkrepl_api::facts::Facts;
use blkrepl_api::request::Verify;
use blkrepl_api::storage::{Room, StorageView};
use blkrepl_cluster::pools::Backing;
use blkrepl_cluster::{DatabaseId, NodeAddrs};
use blkrepl_core::types::{LineageId, LogIndex, Member, NodeId, VolumeId};
use blkrepl_disks::drbd::{Parting, Side};
use blkrepl_disks::files::NewVolume;
use blkrepl_disks::inspect::Inspection;
use blkrepl_disks::size::AdoptedSize;
use blkrepl_snapshots::{Inventory, PointId};
use blkrepl_supervisor::exchange::{FreezeAnswer, FreezeStep};

use super::reports::OwnReplicas;
use payload::{
    Allocation, ClockReading, Granted, Growing, JobState, Keys, Location, NodeStanding, ReadingHosts,
    Remains, Renewal, ResizeStep, SendersByHost, SharedHosts, SnapshotStep, SpaceReport, SpaceStep, Stored,
    TurnWish, VerifyRecord,
};
use wire::{
    AdoptAnswer, AdoptCall, DoctorAnswer, DoctorCall, NodeAnswer, NodeCall, RefusalForm, ReleaseAnswer,
    ReleaseCall, SnapshotAnswer, SnapshotCall, VerifyAnswer, VerifyCall,
};

/// A request from one node to another, with the type of its answer.
pub trait Call: Send + 'static {
    /// What the called node answers if it succeeds.
    type Answer: Send + 'static;
    /// How the called node sends a refusal.
    const REFUSAL: RefusalForm;

    /// The call as it is sent.
    fn into_wire(self) -> NodeCall;

    /// Extracts this call's answer; `None` if `answer` belongs to another kind of call.
    fn answer_from_wire(answer: NodeAnswer) -> Option<Self::Answer>;
}

/// Carries out one kind of call on the called node.
pub trait Handler<C: Call> {
    /// Answers the call, or refuses it.
    fn handle(self: &Arc<Self>, call: C) -> impl Future<Output = Result<C::Answer, Refusal>> + Send;
}

/// Carries out any call. Implemented for every type that has a [`Handler`] for each call.
pub trait Responder: Send + Sync {
    /// Passes the call to its handler.
    fn respond(self: Arc<Self>, call: NodeCall) -> Pin<Box<dyn Future<Output = NodeAnswer> + Send>>;
}

/// Declares the calls. What stands in brackets is used both as a pattern and as an expression, so the caller and the
/// called node cannot disagree about it.
macro_rules! calls {
    ($(
        $(#[$doc:meta])*
        $name:ident { $($field:ident: $type:ty),* } -> $answer:ty {
            call: [$($call:tt)*],
            answer: |$value:tt| [$($wire:tt)*],
            refusal: $form:ident,
        }
    )*) => {
        $(
            $(#[$doc])*
            #[derive(Clone)]
            #[allow(missing_docs, reason = "the comment of a call explains its fields")]
            pub struct $name { $(pub $field: $type),* }

            impl Call for $name {
                type Answer = $answer;
                const REFUSAL: RefusalForm = RefusalForm::$form;

                fn into_wire(self) -> NodeCall {
                    let Self { $($field),* } = self;
                    $($call)*
                }

                fn answer_from_wire(answer: NodeAnswer) -> Option<Self::Answer> {
                    match answer {
                        $($wire)* => Some($value),
                        _ => None,
                    }
                }
            }
        )*

        impl<H: $(Handler<$name> +)* Send + Sync + 'static> Responder for H {
            fn respond(self: Arc<Self>, call: NodeCall) -> Pin<Box<dyn Future<Output = NodeAnswer> + Send>> {
                match call {
                    $($($call)* => Box::pin(async move {
                        match Handler::<$name>::handle(&self, $name { $($field),* }).await {
                            Ok($value) => $($wire)*,
                            Err(refusal) => RefusalForm::$form.answer(refusal),
                        }
                    }),)*
                }
            }
        }
    };
}

calls! {
    /// Report the status of your replicas.
    Replicas {} -> OwnReplicas {
        call: [NodeCall::Replicas],
        answer: |own| [NodeAnswer::Replicas(own)],
        refusal: Never,
    }

    /// Relay [`Replicas`] to a node that the caller cannot reach.
    ReplicasOf { of: NodeId } -> OwnReplicas {
        call: [NodeCall::ReplicasOf(of)],
        answer: |own| [NodeAnswer::Replicas(own)],
        refusal: Plain,
    }

    /// As [`Replicas`], but only about these volumes. If `of` is another node, relay the call to it.
    ReportPage { of: NodeId, volumes: Vec<VolumeId> } -> OwnReplicas {
        call: [NodeCall::ReportPage { of, volumes }],
        answer: |own| [NodeAnswer::Replicas(own)],
        refusal: Plain,
    }

    /// Report your incarnation, lease and replicas.
    Standing {} -> Box<NodeStanding> {
        call: [NodeCall::Standing],
        answer: |standing| [NodeAnswer::Standing(standing)],
        refusal: Never,
    }

    /// Say whether you serve a volume; `None` if you have no replica of it.
    Serves { volume: VolumeId } -> Option<bool> {
        call: [NodeCall::Serves(volume)],
        answer: |serves| [NodeAnswer::Serves(serves)],
        refusal: Never,
    }

    /// Say up to which entry you have applied the log; `None` if you do not lead.
    LeadersIndex {} -> Option<LogIndex> {
        call: [NodeCall::LeadersIndex],
        answer: |index| [NodeAnswer::Index(index)],
        refusal: Never,
    }

    /// Examine your machine and your links. The inner error says why the machine cannot be examined.
    DoctorFacts {} -> Result<Box<Facts>, String> {
        call: [NodeCall::Doctor(DoctorCall::Facts)],
        answer: |facts| [NodeAnswer::Doctor(DoctorAnswer::Facts(facts))],
        refusal: Never,
    }

    /// Report your clocks, and echo this text, which may be long.
    DoctorTime { echo: String } -> (ClockReading, String) {
        call: [NodeCall::Doctor(DoctorCall::Time(echo))],
        answer: |(clocks, echo)| [NodeAnswer::Doctor(DoctorAnswer::Time(clocks, echo))],
        refusal: Never,
    }

    /// Report your last events.
    RecentEvents {} -> Vec<EventRecord> {
        call: [NodeCall::Events],
        answer: |events| [NodeAnswer::Events(events)],
        refusal: Never,
    }

    /// Begin to hand the primary role of a volume to another node.
    Move { volume: VolumeId, to: NodeId } -> () {
        call: [NodeCall::Move { volume, to }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Begin to give the primary role up.
    Demote { volume: VolumeId } -> () {
        call: [NodeCall::Demote { volume }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Begin to take a node's replica out of a volume that you serve.
    DropReplica { volume: VolumeId, node: NodeId } -> () {
        call: [NodeCall::Drop { volume, node }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Inspect the file or disk that your replica of a new volume would use. `overwrite`: the operator agrees to
    /// discard the existing content.
    Examine { new: Box<NewVolume>, overwrite: bool } -> Inspection {
        call: [NodeCall::Examine { new, overwrite }],
        answer: |findings| [NodeAnswer::Found(findings)],
        refusal: Never,
    }

    /// Give a creation its turn; `None` if it has to wait.
    AskTurn { wish: Box<TurnWish> } -> Option<Granted> {
        call: [NodeCall::AskTurn(wish)],
        answer: |granted| [NodeAnswer::Turn(granted)],
        refusal: Plain,
    }

    /// A creation has ended, or `pauses` until its request is repeated.
    EndTurn { ticket: u128, pauses: bool } -> () {
        call: [NodeCall::EndTurn { ticket, pauses }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Never,
    }

    /// Set room aside for a volume with `bytes` of data, in a pool or else in your directory.
    ClaimRoom { volume: String, pool: Option<String>, size: u64, bytes: u64 } -> () {
        call: [NodeCall::ClaimRoom { volume, pool, size, bytes }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Create the files of a volume that is about to be created with you as its first member.
    Prepare { new: Box<NewVolume> } -> Member {
        call: [NodeCall::Prepare(new)],
        answer: |first| [NodeAnswer::Prepared(first)],
        refusal: Plain,
    }

    /// The volume was not created: remove its files again.
    Discard { new: Box<NewVolume> } -> () {
        call: [NodeCall::Discard(new)],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Measure the volume that your file or disk holds, and name the path that its metadata will have.
    AdoptMeasure { file_stem: String, data: PathBuf } -> (AdoptedSize, PathBuf) {
        call: [NodeCall::Adopt(AdoptCall::Measure(file_stem, data))],
        answer: |(measured, meta)| [NodeAnswer::Adopted(AdoptAnswer::Measured(measured, meta))],
        refusal: InAdopted,
    }

    /// Inspect the file or disk that your replica of an adopted volume would use.
    AdoptLook { location: Box<Location> } -> Inspection {
        call: [NodeCall::Adopt(AdoptCall::Look(location))],
        answer: |findings| [NodeAnswer::Adopted(AdoptAnswer::Found(findings))],
        refusal: InAdopted,
    }

    /// Hash `len` bytes of the data, starting at `from`, with one hash per `piece` bytes.
    AdoptHash { location: Box<Location>, from: u64, len: u64, piece: u64 } -> Vec<String> {
        call: [NodeCall::Adopt(AdoptCall::Hash(location, from, len, piece))],
        answer: |hashes| [NodeAnswer::Adopted(AdoptAnswer::Hashes(hashes))],
        refusal: InAdopted,
    }

    /// Reserve the file or disk for the volume, and take the disk from DRBD, whose metadata must still show `side`.
    AdoptTake { location: Box<Location>, side: Option<Side>, overwrite: bool } -> () {
        call: [NodeCall::Adopt(AdoptCall::Take(location, side, overwrite))],
        answer: |()| [NodeAnswer::Adopted(AdoptAnswer::Done)],
        refusal: InAdopted,
    }

    /// The adopted volume was not created: restore everything as it was.
    AdoptUndo { new: Box<NewVolume> } -> () {
        call: [NodeCall::Adopt(AdoptCall::Undo(new))],
        answer: |()| [NodeAnswer::Adopted(AdoptAnswer::Done)],
        refusal: InAdopted,
    }

    /// Name the client hosts that are connected to a volume that you serve.
    Clients { volume: VolumeId } -> Vec<String> {
        call: [NodeCall::Release(ReleaseCall::Clients(volume))],
        answer: |clients| [NodeAnswer::Released(ReleaseAnswer::Clients(clients))],
        refusal: InReleased,
    }

    /// The same before a deletion of the volume, or `only` of one snapshot.
    Readers { volume: VolumeId, only: Option<PointId> } -> ReadingHosts {
        call: [NodeCall::Readers { volume, only }],
        answer: |hosts| [NodeAnswer::Readers(hosts)],
        refusal: Plain,
    }

    /// Check that your replica's disk can be released to DRBD.
    ReleaseLook { volume: VolumeId } -> () {
        call: [NodeCall::Release(ReleaseCall::Look(volume))],
        answer: |()| [NodeAnswer::Released(ReleaseAnswer::Done)],
        refusal: InReleased,
    }

    /// Record the DRBD generation with which your disk goes back to DRBD once the volume is deleted.
    ReleaseLeave { volume: VolumeId, parting: Parting } -> () {
        call: [NodeCall::Release(ReleaseCall::Leave(volume, parting))],
        answer: |()| [NodeAnswer::Released(ReleaseAnswer::Done)],
        refusal: InReleased,
    }

    /// Report what is left of a deleted volume of this name.
    ReleaseRemains { name: String } -> Option<Remains> {
        call: [NodeCall::Release(ReleaseCall::Remains(name))],
        answer: |remains| [NodeAnswer::Released(ReleaseAnswer::Remains(remains))],
        refusal: InReleased,
    }

    /// Give the disk to DRBD. At the log index `known` the volume is deleted, or was never created. The answer is true
    /// if DRBD's earlier metadata was restored; otherwise DRBD needs new metadata there.
    ReleaseReturn { name: String, volume: VolumeId, known: LogIndex } -> bool {
        call: [NodeCall::Release(ReleaseCall::Return(name, volume, known))],
        answer: |returns| [NodeAnswer::Released(ReleaseAnswer::Replica { returns })],
        refusal: InReleased,
    }

    /// Name the client hosts that may write to a volume that you serve.
    Writers { volume: VolumeId } -> Vec<String> {
        call: [NodeCall::Writers { volume }],
        answer: |clients| [NodeAnswer::Writers(clients)],
        refusal: Never,
    }

    /// Answer once you have applied this log entry, and closed the connections to the volume that it forbids.
    Fence { volume: VolumeId, index: LogIndex } -> () {
        call: [NodeCall::Fence { volume, index }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Remove your machine's device of this volume and give its grant back, unless the device is in use.
    Vacate { volume: VolumeId } -> () {
        call: [NodeCall::Vacate { volume }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// The same for what is activated of this volume and its snapshots, or `only` of one snapshot.
    Deactivate { volume: VolumeId, only: Option<String> } -> () {
        call: [NodeCall::Deactivate { volume, only }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// To the leader: these hosts have sent a heartbeat. Say which hosts are silent, and for how many seconds.
    Heartbeats { hosts: BTreeSet<String> } -> BTreeMap<String, u64> {
        call: [NodeCall::Heartbeats(hosts)],
        answer: |silent| [NodeAnswer::Silent(silent)],
        refusal: Plain,
    }

    /// To the leader: heartbeats have come from these senders. Say which hosts send them from several machines.
    BeatSenders { hosts: SendersByHost } -> SharedHosts {
        call: [NodeCall::BeatSenders(hosts)],
        answer: |shared| [NodeAnswer::SharedHosts(shared)],
        refusal: Plain,
    }

    /// Close all connections that the cluster state at this index forbids. Say whether that was done in time.
    Enforce { index: LogIndex } -> bool {
        call: [NodeCall::Enforce(index)],
        answer: |is_done| [NodeAnswer::Enforced(is_done)],
        refusal: Never,
    }

    /// Close the connections of a client host to a volume that you serve, though it is not attached.
    Dismiss { volume: VolumeId, client: String } -> () {
        call: [NodeCall::Dismiss { volume, client }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Admit the caller, which has a join token, to the cluster. The answer is a note for its operator.
    Admit { node: NodeId, secret: u128, database: DatabaseId, addrs: NodeAddrs } -> String {
        call: [NodeCall::Admit { node, secret, database, addrs }],
        answer: |note| [NodeAnswer::Admitted(note)],
        refusal: Plain,
    }

    /// Take one step towards growing your replica to `size` bytes.
    Grow { volume: VolumeId, size: u64, task: ResizeStep } -> Box<Growing> {
        call: [NodeCall::Grow { volume, size, task }],
        answer: |growing| [NodeAnswer::Growing(growing)],
        refusal: Plain,
    }

    /// Take one step towards more snapshot space for your replica, with a cluster state as new as `known`.
    Reserve { volume: VolumeId, known: LogIndex, step: SpaceStep } -> Box<SpaceReport> {
        call: [NodeCall::Reserve { volume, known, step }],
        answer: |report| [NodeAnswer::Space(report)],
        refusal: Plain,
    }

    /// To the primary: begin a verification, or resume one.
    VerifyBegin { volume: VolumeId, wanted: Verify } -> Option<Box<VerifyRecord>> {
        call: [NodeCall::Verify(volume, VerifyCall::Begin(wanted))],
        answer: |record| [NodeAnswer::Verify(Ok(VerifyAnswer::Record(record)))],
        refusal: InVerify,
    }

    /// To the primary: stop the verification.
    VerifyStop { volume: VolumeId } -> Option<Box<VerifyRecord>> {
        call: [NodeCall::Verify(volume, VerifyCall::Stop)],
        answer: |record| [NodeAnswer::Verify(Ok(VerifyAnswer::Record(record)))],
        refusal: InVerify,
    }

    /// Send your record of the volume's verifications.
    VerifyShow { volume: VolumeId } -> Option<Box<VerifyRecord>> {
        call: [NodeCall::Verify(volume, VerifyCall::Show)],
        answer: |record| [NodeAnswer::Verify(Ok(VerifyAnswer::Record(record)))],
        refusal: InVerify,
    }

    /// Store this verification record. If your own record is newer, answer with that record instead.
    VerifyKeep { volume: VolumeId, record: Box<VerifyRecord> } -> Option<Box<VerifyRecord>> {
        call: [NodeCall::Verify(volume, VerifyCall::Keep(record))],
        answer: |record| [NodeAnswer::Verify(Ok(VerifyAnswer::Record(record)))],
        refusal: InVerify,
    }

    /// As the primary, accept your bad blocks as they are.
    VerifyAccept { volume: VolumeId } -> Vec<BadRange> {
        call: [NodeCall::Verify(volume, VerifyCall::Accept)],
        answer: |ranges| [NodeAnswer::Verify(Ok(VerifyAnswer::Accepted(ranges)))],
        refusal: InVerify,
    }

    /// Report where your copy holds data, from the block `from` on.
    VerifyAllocation { volume: VolumeId, from: u64 } -> Allocation {
        call: [NodeCall::Verify(volume, VerifyCall::Allocation(from))],
        answer: |allocation| [NodeAnswer::Verify(Ok(VerifyAnswer::Allocation(allocation)))],
        refusal: InVerify,
    }

    /// To the primary: list the volume's snapshots and bookmarks.
    SnapshotInventory { volume: VolumeId } -> Inventory {
        call: [NodeCall::Snapshot(volume, SnapshotCall::Inventory)],
        answer: |inventory| [NodeAnswer::Snapshot(Ok(SnapshotAnswer::Inventory(inventory)))],
        refusal: InSnapshot,
    }

    /// To the primary: count the bytes that were written since a point.
    SnapshotChanges { volume: VolumeId, since: PointId } -> u64 {
        call: [NodeCall::Snapshot(volume, SnapshotCall::Changes(since))],
        answer: |bytes| [NodeAnswer::Snapshot(Ok(SnapshotAnswer::Bytes(bytes)))],
        refusal: InSnapshot,
    }

    /// To the primary: read a part of what the store keeps of a snapshot. Count the bytes that are lost, and say where
    /// the next call has to go on.
    SnapshotCheck { volume: VolumeId, id: PointId, from: u32 } -> (u64, Option<u32>) {
        call: [NodeCall::Snapshot(volume, SnapshotCall::Check(id, from))],
        answer: |(lost, next)| [NodeAnswer::Snapshot(Ok(SnapshotAnswer::Checked(lost, next)))],
        refusal: InSnapshot,
    }

    /// To the primary: make, delete or return to a point.
    SnapshotChange { volume: VolumeId, step: SnapshotStep } -> () {
        call: [NodeCall::Snapshot(volume, SnapshotCall::Change(step))],
        answer: |()| [NodeAnswer::Snapshot(Ok(SnapshotAnswer::Done))],
        refusal: InSnapshot,
    }

    /// To the primary: once your state has reached the log index `known`, report the lineage, the size and the points.
    MirrorPoints { volume: VolumeId, known: LogIndex } -> (LineageId, u64, Inventory) {
        call: [NodeCall::Snapshot(volume, SnapshotCall::Points(known))],
        answer: |(lineage, size, points)| [NodeAnswer::Snapshot(Ok(SnapshotAnswer::Points(lineage, size, points)))],
        refusal: InSnapshot,
    }
    /// To the primary: encode the changes between two points in base64, from the block `from` on, and name the block at
    /// which the next call has to go on. `asker` is random, and the same in all these calls.
    MirrorChanges { volume: VolumeId, asker: u128, since: PointId, until: Option<PointId>, from: u64 }
        -> (String, Option<u64>) {
        call: [NodeCall::Snapshot(volume, SnapshotCall::Pages { asker, since, until, from })],
        answer: |(pages, next)| [NodeAnswer::Snapshot(Ok(SnapshotAnswer::Pages(pages, next)))],
        refusal: InSnapshot,
    }
    /// Report whether your replica is on a device, and when it was last written.
    HowStored { volume: VolumeId } -> Stored {
        call: [NodeCall::Stored(volume)],
        answer: |stored| [NodeAnswer::Stored(stored)],
        refusal: Plain,
    }

    /// Have your supervisor take one step of the freeze with this random id.
    Freeze { id: u128, step: FreezeStep } -> FreezeAnswer {
        call: [NodeCall::Freeze(id, step)],
        answer: |answer| [NodeAnswer::Frozen(answer)],
        refusal: Plain,
    }

    /// Check that you have this storage for a pool, and report its room.
    AcceptPool { backing: Backing } -> Room {
        call: [NodeCall::AcceptPool(backing)],
        answer: |room| [NodeAnswer::Room(room)],
        refusal: Plain,
    }

    /// Measure your pools and file systems now, once your state has reached the log index `known`.
    Measure { known: LogIndex } -> Vec<StorageView> {
        call: [NodeCall::Measure(known)],
        answer: |storage| [NodeAnswer::Storage(storage)],
        refusal: Plain,
    }

    /// Make and zero the logical volume for the first replica of a new volume. The answer is the bytes that are zeroed
    /// so far, or `None` once it is ready.
    ZeroFirst { new: Box<NewVolume> } -> Option<u64> {
        call: [NodeCall::ZeroFirst(new)],
        answer: |zeroed| [NodeAnswer::Zeroed(zeroed)],
        refusal: Plain,
    }

    /// The node `source` resyncs to you: say how many shares of a resync window these resyncs may use together.
    ResyncRoom { source: NodeId } -> u32 {
        call: [NodeCall::ResyncRoom { source }],
        answer: |shares| [NodeAnswer::Shares(shares)],
        refusal: Plain,
    }

    /// Say how far your job for a backup plan is. With `starts`, first start one unless one runs.
    BackupJob { plan: String, starts: bool } -> JobState {
        call: [NodeCall::BackupJob { plan, starts }],
        answer: |state| [NodeAnswer::Job(state)],
        refusal: Plain,
    }

    /// Fail unless you have the target of a backup plan, and the programs to write to it.
    FindTarget { plan: String } -> () {
        call: [NodeCall::FindTarget(plan)],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Take a step of giving a volume without copies blank replicas. `discards`: also if your replica still has files.
    Renew { volume: VolumeId, discards: bool, step: Renewal } -> () {
        call: [NodeCall::Renew { volume, discards, step }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }

    /// Report the fingerprints of your node key and of your certificate authorities. Generate the node key if you have
    /// none.
    ShowKeys {} -> Keys {
        call: [NodeCall::Keys],
        answer: |keys| [NodeAnswer::Keys(keys)],
        refusal: Plain,
    }

    /// Fetch the certificate authority that the cluster state names as of `index`, from the node `from`.
    Enrol { from: NodeId, index: LogIndex } -> () {
        call: [NodeCall::Enrol { from, index }],
        answer: |()| [NodeAnswer::Ok],
        refusal: Plain,
    }
}
