//! The steps of the model, each with the production functions that it stands for, and the rules that a test can
//! disable.
//!
//! A step covers the production code between two points at which interleaving matters. `mod.rs` explains which
//! production steps are merged, and why that hides no failure.

/// One step of the model. `p` is a primary, `f` a secondary or resync target of `p`, and `n` any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A client write starts, its intent bit becomes durable, and the write is sent: `primary/client.rs::start`,
    /// `primary/write.rs::launch`, `local/marks.rs::mark_missing` [R12].
    Write { p: u8 },
    /// The primary's own disk write completes: `primary/write.rs::local_write_done`.
    WriteHere { p: u8 },
    /// A receiver sets the dirty bits and its intent bit, and writes; the primary counts its answer:
    /// `secondary/mod.rs::incoming`, `mark_for`, `incoming_done`, `primary/write.rs::write_acked`.
    WriteThere { p: u8, f: u8 },
    /// A resync target writes an already acknowledged write: as `WriteThere`, and `primary/resync/mod.rs::live_acked`
    /// [R21].
    LiveThere { p: u8, f: u8 },
    /// A primary that may have become the only member during a write flushes before it answers:
    /// `primary/flush.rs::pump_solo` [R14].
    FlushAlone { p: u8 },
    /// A flush round begins, and the primary flushes its own disk: `primary/flush.rs::start_round`.
    Flush { p: u8 },
    /// A member flushes and its answer counts: `secondary/mod.rs::obey`, `primary/flush.rs::flush_acked`.
    FlushThere { p: u8, f: u8 },
    /// Node `n` (the primary, or a secondary that has received `Stable`) makes the missing replicas' dirty bitmaps
    /// durable: `local/marks.rs::clear_stable_intents`, `local/intent.rs::clear_idle` [R5].
    Save { p: u8, n: u8 },
    /// Node `n` clears its intent bit once the dirty bitmaps are durable: the same functions as for `Save`.
    Clear { p: u8, n: u8 },
    /// The primary decides to remove a dead or unresponsive member: `primary/membership.rs::gone`, `pump_membership`.
    Suspect { p: u8, f: u8 },
    /// The flush before the removal is done, the removal is proposed: `primary/membership.rs::removal_flushed` [R9].
    ProposeRemoval { p: u8 },
    /// A member's session is up again: `messages.rs::session_up`, `secondary/mod.rs::confirm_takeover`,
    /// `primary/takeover.rs::peer_reported`.
    Connect { p: u8, f: u8 },
    /// A resync of a replica outside the in-sync set begins, and sets its inconsistent mark:
    /// `primary/resync/mod.rs::begin_resync`, `add_target`, `secondary/join.rs::resync_asked`.
    BeginResync { p: u8, f: u8 },
    /// A block is compared and, if it differs, copied: `primary/resync/chunk.rs`.
    Copy { p: u8, f: u8 },
    /// The target gets the bitmaps, saves them and flushes: `primary/resync/mod.rs::flush_joiner`,
    /// `secondary/join.rs::join_flush_asked` [R4, R12].
    JoinFlush { p: u8, f: u8 },
    /// The primary proposes the target's join: `primary/resync/mod.rs::target_to_propose`.
    ProposeJoin { p: u8, f: u8 },
    /// A proposal is committed: `engine/cluster/src/apply/volumes.rs::propose`.
    Commit { n: u8 },
    /// A node learns the committed config: `config.rs::adopt_config`, `config.rs::become_primary`.
    Learn { n: u8 },
    /// A follower gets the primary's config on their session: `primary/membership.rs::config_changed_as_primary`.
    Hear { p: u8, f: u8 },
    /// The controller promotes a member that is alive: `engine/cluster/src/failover.rs::alive_member`,
    /// `engine/cluster/src/apply/volumes.rs::promote`.
    Promote { n: u8 },
    /// The controller promotes a restarted member after all members have restarted:
    /// `engine/cluster/src/failover.rs::choose_restarted`, `engine/cluster/src/apply/volumes.rs::promote_restarted`
    /// [R6].
    PromoteRestarted { n: u8 },
    /// A new primary flushes what it acknowledged: `primary/takeover.rs::pump_takeover` [R9, R14].
    TakeoverFlush { p: u8 },
    /// A member confirms the reign: `secondary/mod.rs::confirm_takeover` [R11].
    Follow { p: u8, f: u8 },
    /// The new primary compares a member with itself and copies the block, possibly while it serves:
    /// `primary/resync/mod.rs::reconcile`, `primary/resync/chunk.rs` [R11].
    Reconcile { p: u8, f: u8 },
    /// A process dies. Its completed writes survive, on the disk or in the volatile cache.
    Kill { n: u8 },
    /// Power is lost; the block holds `content` afterwards.
    PowerLoss { n: u8, content: u8 },
    /// A process starts and registers: `local/mod.rs::Local::new`, `engine/cluster/src/apply/nodes.rs::register` [R3].
    Start { n: u8 },
}

/// A rule, or a part of a rule, that a test disables. The checker must then find a broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Without {
    /// Intent regions are not marked dirty for the other replicas at start and at promotion.
    R3,
    /// A joiner is proposed before it enters the ack set.
    R4Entering,
    /// A joiner does not flush.
    R4Flush,
    /// A joiner is proposed while it still lacks blocks.
    R4Set,
    /// Intents are cleared before all of the ack set have flushed.
    R5Flush,
    /// Intent bits are cleared before the missing replicas' dirty bitmaps are durable.
    R5Bitmaps,
    /// A replica outside the in-sync set clears intent bits.
    R5Outside,
    /// Any node that is up may be promoted.
    R6,
    /// A read does not wait for the write of its block.
    R8,
    /// A removal is proposed without a flush.
    R9Flush,
    /// A promotion removes the old primary from the in-sync set.
    R9Promotion,
    /// A restarted member counts as the incarnation that the config names.
    R10,
    /// A new primary serves without making the members equal.
    R11,
    /// A new primary reads the block before all members are equal.
    R11Read,
    /// A new primary clears intent bits before all members are equal.
    R11Clear,
    /// The receiver of a write does not mark the block as dirty for the missing replicas.
    R12Receiver,
    /// When a member is removed, the others do not mark their intent regions as dirty for it.
    R12Removal,
    /// A member that receives a copy after a takeover does not mark the block as dirty for the missing replicas.
    R12Copy,
    /// A joiner does not get the bitmaps.
    R12Join,
    /// The only member acknowledges a write before the write is stable.
    R14,
    /// A write that is stable on the primary counts as stable on every member.
    R32Member,
    /// The first flush of a reign takes no round.
    R32Reign,
}
