//! The interface through which the reactor drives the sans-IO core of one volume.

use blkrepl_core::replica::{
    ClientInput, CommandError, DiskDone, DiskOpId, Lease, Output, PeerInput, Replica, VerifyMode,
};
use blkrepl_core::types::{
    BlockIndex, BlockRange, ConfigView, Member, Nanos, NodeId, ProposalId, ProposalOutcome, ReplicaReport,
    ReplicaStatus, Store,
};
use blkrepl_core::wire::Payload;
use blkrepl_snapshots::Engine;

/// The sans-IO core as the reactor sees it. The core is used only on the reactor's thread, so it need not be `Send`.
/// The reactor reads each `now` from the clock after it has reaped the accompanying input [R27], and `now` never
/// decreases. After each call, the reactor calls [`Self::poll_output`] until it returns `None`.
pub(crate) trait Core {
    /// Handles a client's request, or the end of a client connection.
    fn handle_client(&mut self, now: Nanos, input: ClientInput);
    /// Handles the completion of a disk operation.
    fn handle_disk(&mut self, now: Nanos, done: DiskDone);
    /// Notes that the disk has answered a read, which completes after its hashing.
    fn handle_unhashed(&mut self, id: DiskOpId);
    /// Handles a peer's message, or the start or end of a session to a peer.
    fn handle_peer(&mut self, now: Nanos, input: PeerInput);
    /// Handles a config of the volume that Raft has committed.
    fn handle_config(&mut self, now: Nanos, config: ConfigView);
    /// Handles a new or renewed lease.
    fn handle_lease(&mut self, now: Nanos, lease: Lease);
    /// Handles the control plane's answer to a proposal of the core.
    fn handle_proposal(&mut self, now: Nanos, id: ProposalId, outcome: ProposalOutcome);
    /// Handles the report that a peer's process has ended.
    fn handle_end(&mut self, _now: Nanos, _ended: Member) {}
    /// Handles the core's timers, once the time from [`Self::poll_deadline`] has come.
    fn handle_tick(&mut self, now: Nanos);
    /// Begins to hand the primary role to `to`.
    ///
    /// # Errors
    /// The reason for the refusal, and what the operator can do.
    fn begin_move(&mut self, now: Nanos, to: NodeId) -> Result<(), CommandError>;
    /// Begins to give up the primary role.
    ///
    /// # Errors
    /// The reason for the refusal, and what the operator can do.
    fn begin_demote(&mut self, now: Nanos) -> Result<(), CommandError>;
    /// Begins to remove a member from the in-sync set and its replica from the volume.
    ///
    /// # Errors
    /// The reason for the refusal, and what the operator can do.
    fn begin_removal(&mut self, now: Nanos, node: NodeId) -> Result<(), CommandError>;
    /// Keeps the replica unchanged for a forced promotion, and reports its state. `discard_inconsistent`: also accept a
    /// replica whose resync is unfinished.
    ///
    /// # Errors
    /// Why the replica cannot be promoted, and what the operator can do.
    fn begin_force(&mut self, now: Nanos, discard_inconsistent: bool) -> Result<ReplicaReport, CommandError>;
    /// Cancels [`Self::begin_force`], because the forced promotion did not happen.
    fn end_force(&mut self, now: Nanos);
    /// Begins to prepare the replicas for the volume's growth to `size` bytes.
    ///
    /// # Errors
    /// The reason for the refusal.
    fn begin_grow(&mut self, now: Nanos, size: u64) -> Result<(), CommandError>;
    /// Begins to compare blocks with the other members, which ends with [`Output::Verified`].
    ///
    /// # Errors
    /// The reason for the refusal.
    fn begin_verify(
        &mut self,
        now: Nanos,
        ranges: Vec<BlockRange>,
        mode: VerifyMode,
    ) -> Result<(), CommandError>;
    /// Begins to accept the bad blocks as they are, and returns them.
    ///
    /// # Errors
    /// The reason for the refusal.
    fn begin_accept(&mut self, _now: Nanos) -> Result<Vec<BlockRange>, CommandError> {
        Err(CommandError::NotServing)
    }
    /// Takes content for a bad block. The buffer belongs to the core from now on.
    fn offer(&mut self, _now: Nanos, _block: BlockIndex, _content: Payload) {}
    /// Lets the replica record hashes as its sums.
    fn allow_hashes(&mut self, _now: Nanos) {}
    /// Begins to prepare a new or larger store, or ends such a preparation.
    ///
    /// # Errors
    /// The reason for the refusal.
    fn begin_store(&mut self, _now: Nanos, _store: Option<Store>) -> Result<(), CommandError> {
        Err(CommandError::NotServing)
    }
    /// Sets which resyncs may run: each target's node, with its shares of the resync window.
    fn set_resync_turns(&mut self, _now: Nanos, _turns: Vec<(NodeId, u8)>) {}
    /// The core as the copier needs it; `None` for a core that cannot keep snapshots.
    fn engine(&mut self) -> Option<&mut dyn Engine> {
        None
    }
    /// Begins a clean stop, which ends with [`Output::Stopped`].
    fn begin_stop(&mut self, now: Nanos);
    /// Does the work that the inputs since the last call share. False if there was none.
    fn end_batch(&mut self) -> bool {
        false
    }
    /// The next action for the reactor to carry out, if any.
    fn poll_output(&mut self) -> Option<Output>;
    /// When [`Self::handle_tick`] must be called next.
    fn poll_deadline(&self) -> Option<Nanos>;
    /// True while the core is idle. An idle core need not be woken for a lease renewal, provided that it gets the
    /// latest lease before its next input. If that lease has expired by then, the core does not serve.
    fn is_idle(&self) -> bool;
    /// True if the next tick of an idle core must not wait for the pings of other volumes.
    fn keeps_intents(&self) -> bool {
        false
    }
    /// A snapshot for operators and the failover controller.
    fn status(&self) -> ReplicaStatus;
}

/// The real core. Every method forwards to the `Replica` method of the same name.
impl Core for Replica {
    fn handle_client(&mut self, now: Nanos, input: ClientInput) {
        Self::handle_client(self, now, input);
    }
    fn handle_disk(&mut self, now: Nanos, done: DiskDone) {
        Self::handle_disk(self, now, done);
    }
    fn handle_unhashed(&mut self, id: DiskOpId) {
        Self::handle_unhashed(self, id);
    }
    fn handle_peer(&mut self, now: Nanos, input: PeerInput) {
        Self::handle_peer(self, now, input);
    }
    fn handle_config(&mut self, now: Nanos, config: ConfigView) {
        Self::handle_config(self, now, config);
    }
    fn handle_lease(&mut self, now: Nanos, lease: Lease) {
        Self::handle_lease(self, now, lease);
    }
    fn handle_proposal(&mut self, now: Nanos, id: ProposalId, outcome: ProposalOutcome) {
        Self::handle_proposal(self, now, id, outcome);
    }
    fn handle_end(&mut self, now: Nanos, ended: Member) {
        Self::handle_end(self, now, ended);
    }
    fn handle_tick(&mut self, now: Nanos) {
        Self::handle_tick(self, now);
    }
    fn begin_move(&mut self, now: Nanos, to: NodeId) -> Result<(), CommandError> {
        Self::begin_move(self, now, to)
    }
    fn begin_demote(&mut self, now: Nanos) -> Result<(), CommandError> {
        Self::begin_demote(self, now)
    }
    fn begin_removal(&mut self, now: Nanos, node: NodeId) -> Result<(), CommandError> {
        Self::begin_removal(self, now, node)
    }
    fn begin_force(&mut self, now: Nanos, discard_inconsistent: bool) -> Result<ReplicaReport, CommandError> {
        Self::begin_force(self, now, discard_inconsistent)
    }
    fn end_force(&mut self, now: Nanos) {
        Self::end_force(self, now);
    }
    fn begin_grow(&mut self, now: Nanos, size: u64) -> Result<(), CommandError> {
        Self::begin_grow(self, now, size)
    }
    fn begin_verify(
        &mut self,
        now: Nanos,
        ranges: Vec<BlockRange>,
        mode: VerifyMode,
    ) -> Result<(), CommandError> {
        Self::begin_verify(self, now, ranges, mode)
    }
    fn begin_accept(&mut self, now: Nanos) -> Result<Vec<BlockRange>, CommandError> {
        Self::begin_accept(self, now)
    }
    fn offer(&mut self, now: Nanos, block: BlockIndex, content: Payload) {
        Self::offer(self, now, block, content);
    }
    fn allow_hashes(&mut self, now: Nanos) {
        Self::allow_hashes(self, now);
    }
    fn begin_store(&mut self, now: Nanos, store: Option<Store>) -> Result<(), CommandError> {
        Self::begin_store(self, now, store)
    }
    fn set_resync_turns(&mut self, now: Nanos, turns: Vec<(NodeId, u8)>) {
        Self::set_resync_turns(self, now, turns);
    }
    fn engine(&mut self) -> Option<&mut dyn Engine> {
        Some(self)
    }
    fn begin_stop(&mut self, now: Nanos) {
        Self::begin_stop(self, now);
    }
    fn end_batch(&mut self) -> bool {
        Self::end_batch(self)
    }
    fn poll_output(&mut self) -> Option<Output> {
        Self::poll_output(self)
    }
    fn poll_deadline(&self) -> Option<Nanos> {
        Self::poll_deadline(self)
    }
    fn is_idle(&self) -> bool {
        Self::is_idle(self)
    }
    fn keeps_intents(&self) -> bool {
        Self::keeps_intents(self)
    }
    fn status(&self) -> ReplicaStatus {
        Self::status(self)
    }
}
