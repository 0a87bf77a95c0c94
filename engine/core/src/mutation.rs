//! Mutations: deliberate faults that show whether the tests and the simulator find bugs. There is one that breaks each
//! of the rules [R1] to [R37], [P1] to [P43], [C1] to [C18] and [L1] to [L7], and some more that a careless change
//! could introduce.
//!
//! The code calls [`mutated`] exactly where it enforces a rule. Without the feature `mutations` that is the constant
//! `false`, so no production build holds a mutation. With the feature, a per-thread switch decides. The switch starts
//! with the value of the environment variable `BLKREPL_MUTATION`, so that an ordinary test binary can run under a
//! mutation, and `set` changes it.
//!
//! While no mutation is switched on, the code behaves as in production. At most one mutation is on at a time.

macro_rules! mutations {
    ($($(#[doc = $doc:literal])+ $mutation:ident = $name:literal,)+) => {
        /// A deliberate fault. The text of each variant describes the fault, and names the functions that contain it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Mutation {
            $($(#[doc = $doc])+ $mutation,)+
        }

        impl Mutation {
            /// Every mutation, in order.
            pub const ALL: &'static [Self] = &[$(Self::$mutation,)+];

            /// The mutation's name, as used on a command line and in `BLKREPL_MUTATION`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$mutation => $name,)+
                }
            }

            /// The description of the fault, taken from the doc comment of its variant.
            #[must_use]
            pub const fn what(self) -> &'static str {
                match self {
                    $(Self::$mutation => concat!($($doc),+).trim_ascii_start(),)+
                }
            }
        }
    };
}

mutations! {
    /// R1: a change of primary does not wait until the old primary's lease is over (`LeaseTable::lease_over`).
    R1 = "r1",
    /// R2: any incarnation of a node counts as the one that the config names (`Local::is_me`, `speaks_for`;
    /// `check_newest`).
    R2 = "r2",
    /// R3: at start and promotion, intent regions are not marked dirty for other replicas (`mark_intents_for_all`).
    R3 = "r3",
    /// R4: a joiner enters the ack set only after its join has committed (`ResyncTarget::in_ack_set`, `refresh_acks`).
    R4 = "r4",
    /// R5: intent bits are cleared without a flush or durable dirty bitmaps (`Writes::covered`,
    /// `IntentBook::clear_idle`).
    R5 = "r5",
    /// R6: any restarted member may take over, whatever its superblock says (`eligible_restarted`).
    R6 = "r6",
    /// R7: disk writes of one block run concurrently, and the files are not locked (`DiskBook::lock`; `file::lock`).
    R7 = "r7",
    /// R8: a read does not wait for the overlapping write (`lock_range`).
    R8 = "r8",
    /// R9: a primary does not wait for its local flush before it proposes a removal or begins to serve
    /// (`pump_membership`, `pump_takeover`).
    R9 = "r9",
    /// R10: answers from another incarnation of a member count as the member's (`reported_session`; `check_member`).
    R10 = "r10",
    /// R11: a new primary serves before the other members follow it, and never makes them equal (`pump_takeover`).
    R11 = "r11",
    /// R12: secondaries and removals set no dirty bits for missing replicas, and a joiner gets no bitmaps (`mark_for`).
    R12 = "r12",
    /// R13: a Raft database is trusted although it was rolled back or has an unknown incarnation or identity, and a
    /// vote is committed to the store only once (`Db::write`).
    R13 = "r13",
    /// R14: a write of the only member is acknowledged before it is stable (`may_be_alone`).
    R14 = "r14",
    /// R15: a replaced data object is accepted together with the old metadata (`Local::new`; `open`).
    R15 = "r15",
    /// R16: a config is used before the superblock holds it on both copies (`config_durable`).
    R16 = "r16",
    /// R17: a forced promotion goes on in the same lineage (`apply::volumes::force`).
    R17 = "r17",
    /// R18: the old primary keeps serving during a move, and after a move with an unknown outcome (`may_serve`).
    R18 = "r18",
    /// R19: messages from a node of another cluster are accepted (`Receiver::check`).
    R19 = "r19",
    /// R20: a block that cannot be read is answered with an error (`client_read_done`, `edges_filled`).
    R20 = "r20",
    /// R21: the answer to an older write clears the bit of a newer one (`live_acked`, `forget_live`).
    R21 = "r21",
    /// R22: setting an intent bit counts as durable once the preceding clear is written (`IntentBook::begin`).
    R22 = "r22",
    /// R23: the end of a reign does not close the client connections (`leave_reign`).
    R23 = "r23",
    /// R24: requests of a closed or stale connection still start (`client_closed`; `Clients::gone`, `replaced_by`).
    R24 = "r24",
    /// R25: a resize does not ask whether the members are ready (`apply::volumes::resize`).
    R25 = "r25",
    /// R26: the primary answers clients without a valid lease (`may_answer`).
    R26 = "r26",
    /// R27: the driver reads the clock before it reaps a completion, and passes that old time to the core.
    R27 = "r27",
    /// R28: the leader ends a service's run before the node has had the time to stop the service (`Placer::decide`).
    R28 = "r28",
    /// R29: metadata with a lower write count than the cluster has recorded is trusted (`Image::went_back`).
    R29 = "r29",
    /// R30: the registered incarnation of a node is not probed to see whether it is alive (`living_run`).
    R30 = "r30",
    /// R31: an outgoing voter votes for a candidate whatever log entries the candidate lacks
    /// (`lacks_only_the_departure`).
    R31 = "r31",
    /// R32: a write that is stable on the primary counts as stable on every member (`write_acked`).
    R32 = "r32",
    /// R33: the end of one incarnation ends the leases of the node's later incarnations, too (`LeaseTable::has_ended`).
    R33 = "r33",
    /// R34: a session reads its own connection while earlier frames are still on the link (`Detour::reads_own`).
    R34 = "r34",
    /// R35: the comparison of the members, and a target in the ack set, wait for a turn (`ResyncTarget::shares`).
    R35 = "r35",
    /// R36: a member fails at its first disk error, whether another member is well or not (`must_hold_out`).
    R36 = "r36",
    /// R37: a host without a grant may write, as long as no other host is attached (`grant_bars`).
    R37 = "r37",
    /// P1: a point is cut while earlier writes are still under way (`hold`).
    P1 = "p1",
    /// P2: the catalog names a point before the volume is flushed (`record`).
    P2 = "p2",
    /// P3: a write starts before the entry of its copy is stable (`keep`).
    P3 = "p3",
    /// P4: a slot is reused before the catalog has dropped its snapshot (`commit`).
    P4 = "p4",
    /// P5: a new copier does not flush what it has read (`load`).
    P5 = "p5",
    /// P6: point numbers go on from the catalog alone (`load`).
    P6 = "p6",
    /// P7: a snapshot's reader does not look again after it has read (`read`).
    P7 = "p7",
    /// P8: a rollback is not recorded in the catalog (`begin`).
    P8 = "p8",
    /// P9: intent regions do not enter the change map at start (`Local::new`).
    P9 = "p9",
    /// P10: a point is cut while members are unequal (`may_cut`).
    P10 = "p10",
    /// P11: the new change map lacks the writes since the cut (`record`).
    P11 = "p11",
    /// P12: a point of a group is cut although its hold has lapsed (`create`).
    P12 = "p12",
    /// P13: waiting writes lose their order, and outlive their connection (`Waiting`).
    P13 = "p13",
    /// P14: a damaged page of the table reads as empty (`read_table`).
    P14 = "p14",
    /// P15: the store outlives a forced promotion of a mixed copy, and foreign writes (`follow_store`;
    /// `mark_for_comparison`).
    P15 = "p15",
    /// P16: a repair does not mark the change map (`mark_repair`).
    P16 = "p16",
    /// P17: a standby records its position without a flush (`Intake::record`).
    P17 = "p17",
    /// P18: a loose pass moves the recovery point (`Session::send_pass`).
    P18 = "p18",
    /// P19: a source lets its bookmark go before the standby has named a newer one (`Session::send_pass`).
    P19 = "p19",
    /// P20: an old session goes on beside the new one (`Mirror::is_current`).
    P20 = "p20",
    /// P21: a promotion does not return to the recovery point (`steward::attend`).
    P21 = "p21",
    /// P22: a position outlives a change of the source's lineage (`plan`).
    P22 = "p22",
    /// P23: the standby's own changes since the common point are not undone (`Session::blocks_to_send`).
    P23 = "p23",
    /// P24: a source hands over after a pass that it cut before its writers had left (`Session::lead`).
    P24 = "p24",
    /// P25: a standby lets the old recovery point go before the new one is on record (`Session::arrive`).
    P25 = "p25",
    /// P26: a standby takes a pass that does not go on from its recovery point (`check_descent`).
    P26 = "p26",
    /// P27: a position counts although the source lacks the point of its unfinished pass (`plan`).
    P27 = "p27",
    /// P28: a stretch of zeroes also serves a snapshot that is cut while the zeroes are found (`keep_zeroes`).
    P28 = "p28",
    /// P29: a trim takes room like a write (`admit`).
    P29 = "p29",
    /// P30: a pinned snapshot is evicted like any other (`victim`).
    P30 = "p30",
    /// P31: a snapshot is evicted although the store could grow (`wish`).
    P31 = "p31",
    /// P32: a pass does not bring the blocks that the standby cannot read (`mark_bad`).
    P32 = "p32",
    /// P33: the source does not fetch its bad blocks from the standby (`heal`).
    P33 = "p33",
    /// P34: a comparison counts blocks that the source has written since the recovery point (`compare_slice`).
    P34 = "p34",
    /// P35: a repair goes on although the pass may not have brought its blocks (`lead`).
    P35 = "p35",
    /// P36: a standby takes the new list of volumes before it has a recovery point of them (`expect`).
    P36 = "p36",
    /// P37: a standby keeps its position when the volumes of its passes change (`expect`).
    P37 = "p37",
    /// P38: a pass from a common point brings nothing of a volume that is new to the standby (`blocks_to_send`).
    P38 = "p38",
    /// P39: a volume leaves the mirror at the standby without a rollback (`restore_leaving`).
    P39 = "p39",
    /// P40: a source uses a new point without proof that all volumes were finished at its cut (`cut`).
    P40 = "p40",
    /// P41: a loose pass resumes at the standby's position, also without proof of the blocks before it (`resume`).
    P41 = "p41",
    /// P42: the point of a loose pass is a base, also without proof of the writes that the pass has brought (`plan`).
    P42 = "p42",
    /// P43: a standby whose volumes are whole does not replace a lost recovery point (`renew_recovery`).
    P43 = "p43",
    /// C1: intent bits are cleared before the sums of their regions are stable (`save_for_clearing`).
    C1 = "c1",
    /// C2: no block is in doubt after an unclean start (`open_sums`).
    C2 = "c2",
    /// C3: a block in doubt is adopted without asking the replicas that were members at the crash (`standing`).
    C3 = "c3",
    /// C4: a block stays in doubt when it is written (`Sums::written`).
    C4 = "c4",
    /// C5: content that passes on a replica outside the in-sync set heals a block (`remedy::find`).
    C5 = "c5",
    /// C6: a resync and a verification do not check what the primary reads (`Primary::disk_done`).
    C6 = "c6",
    /// C7: a block that nobody can heal is not listed as bad (`judge_block`).
    C7 = "c7",
    /// C8: a write to a bad block is answered before the list of bad blocks is stable without it (`Sums::watch`).
    C8 = "c8",
    /// C9: the target of a resync keeps its own sum for a block that is bad on the primary (`take_sums`).
    C9 = "c9",
    /// C10: the blocks that a write covers only in part are not checked (`Sums::watch`).
    C10 = "c10",
    /// C11: a hole counts as zeroes whatever its sums say (`Sums::watch`).
    C11 = "c11",
    /// C12: a block without a sum gets one although the members differ (`compared`, `fill_sums`).
    C12 = "c12",
    /// C13: a replica goes on recording CRCs (`Table::kinds`).
    C13 = "c13",
    /// C14: a sum of the other kind fails (`Sums::watch`).
    C14 = "c14",
    /// C15: offered content heals a block whatever its sum (`remedy_summed`).
    C15 = "c15",
    /// C16: all blocks of the intent regions are in doubt, also after a crash of the process alone (`open_recent`).
    C16 = "c16",
    /// C17: the recent map forgets blocks before their content and their sums are stable (`tick_recent`).
    C17 = "c17",
    /// C18: the only member keeps its intent bits through a long pause (`keeps_intents_until`).
    C18 = "c18",
    /// A write is acknowledged before the secondaries have committed it (`part_progress`).
    AckBeforeSecondary = "ack-before-secondary",
    /// A member leaves the ack set when its removal is proposed, not when it commits (`refresh_acks`).
    RemoveBeforeCommit = "remove-before-commit",
    /// A target joins while blocks that it lacks are still to be copied (`pump_phase`).
    JoinBeforeResyncEnds = "join-before-resync-ends",
    /// A member whose node restarted stays in the in-sync set, and its answers still count (`gone`,
    /// `reported_session`).
    RestartedInSync = "restarted-in-sync",
    /// A resync copy takes no range lock, so it may overtake a newer write (`begin_chunk`).
    CopyOvertakesWrite = "copy-overtakes-write",
    /// Overlapping writes run at once, and secondaries get the older one again last (`lock_range`).
    ReorderOverlapping = "reorder-overlapping",
    /// A flush waits only for the primary's disk (`start_round`).
    FlushOnlyLocally = "flush-only-locally",
    /// A flush that failed counts as done (`Replica::route`).
    IgnoreFlushError = "ignore-flush-error",
    /// A damaged page of a bitmap reads as clean (`PagedBitmap::decode_group`).
    DamagedPageClean = "damaged-page-clean",
    /// Every run of a node is the same incarnation (`Incarnation::of_start`).
    ReuseIncarnation = "reuse-incarnation",
    /// The data path is fenced by Raft's term, not by the reign (`apply_under`, `adopt_config`).
    FenceByTerm = "fence-by-term",
    /// A replica that has rejoined gets the primary role back (`targets_after_config`).
    FailBack = "fail-back",
    /// A write is sent and written before its intent is durable (`set_intent`).
    SendBeforeIntent = "send-before-intent",
    /// Some messages to peers are lost while their session goes on (`Local::send`).
    DropFrame = "drop-frame",
    /// A primary whose disk fails returns errors to its clients although other replicas are in sync (`is_last`).
    FailedTellsClients = "failed-tells-clients",
    /// A new primary reads blocks that are not equal on all members yet (`may_differ`).
    ReadBeforeEqual = "read-before-equal",
    /// Intents are cleared before all members are equal in the marked regions (`start_round`).
    ClearBeforeEqual = "clear-before-equal",
    /// A replica that gets a reused slot inherits the dirty bitmaps for the slot's previous replica (`keep_dirty`).
    OldBitmapKept = "old-bitmap-kept",
    /// A joining node founds its own cluster if its config names no other node (`bootstrap::found`).
    JoinerFounds = "joiner-founds",
    /// A `Drop` removes the member from the in-sync set, but leaves its replica in the config
    /// (`apply::volumes::propose`).
    DropKeepsReplica = "drop-keeps-replica",
    /// A node gets a lease although the leader has decided to take a service away from it (`Placer::grant`).
    LeaseRevivesRun = "lease-revives-run",
    /// A service's run counts as ended when it is told to stop, not when it has stopped (`apply::services::settle`).
    StartBeforeStop = "start-before-stop",
    /// A node that was the Raft leader when it ended resumes the leadership after a restart (`store::open`).
    ResumeLeading = "resume-leading",
    /// An incarnation on another machine is registered while the previous one has a lease (`replaced_elsewhere`).
    RegisterAtOnce = "register-at-once",
    /// The leader does not notice that a follower has lost entries (`Followers::has_lost`).
    ShrunkLogBelieved = "shrunk-log-believed",
    /// A node does not ask at its start whether others have entries that it has forgotten (`has_forgotten`).
    StartsUnasked = "starts-unasked",
    /// A leader that lacks committed entries is followed (`contradicts`).
    ForgetfulLeaderFollowed = "forgetful-leader-followed",
    /// Log entries are dropped before the snapshot that replaces them is stored (`LogStorage::purge`).
    PurgeUnsaved = "purge-unsaved",
    /// The leader adds a node's changed reports to whichever earlier reports it has (`HeardReports::take`).
    ChangesOnAnyReports = "changes-on-any-reports",
    /// R3: the intent map of a replica that another program wrote to is set only in memory (`mark_for_comparison`).
    ForeignWriteForgotten = "foreign-write-forgotten",
    /// R6: a replica that another program wrote to still counts as closed cleanly (`mark_for_comparison`).
    ForeignWriteStaysClean = "foreign-write-stays-clean",
    /// R15: new metadata for a kept data file says that the file holds only zeroes (`StagedMetadata::create`).
    KeptDataTrusted = "kept-data-trusted",
    /// P3: a new copier takes the slot of a provisional entry for written (`judge`).
    ProvisionalEntryTrusted = "provisional-entry-trusted",
    /// A new copier takes damage in its own store for the loss of all replicas (`others`).
    DamageIsFinal = "damage-is-final",
    /// P14: a new primary copies its store to other replicas before its copier has read it (`holds_resyncs`).
    DamageSpreads = "damage-spreads",
    /// P31: a transfer evicts the older snapshots at the limit, beyond which the store grows afterwards (`need`).
    TransferEvictsFirst = "transfer-evicts-first",
    /// L1: the old replica of a relocation goes although another replica has left the in-sync set (`may_lose`).
    L1 = "l1",
    /// L2: the cluster's own work counts only the data of a volume, and takes promised room (`Ledger::check`).
    L2 = "l2",
    /// L3: a replica that makes no progress never counts as lost (`Memory::observe`).
    L3 = "l3",
    /// L4: a copy is rebuilt in any pool, whatever its volume wishes (`add`).
    L4 = "l4",
    /// L5: a drained node is chosen for new replicas (`Ledger::check`).
    L5 = "l5",
    /// L6: a volume that finds no place does not say what it waits for (`tend`).
    L6 = "l6",
    /// L7: a dry run takes its warnings from the present replicas, and not from the planned ones (`Outlook::of`).
    L7 = "l7",
    /// B1: a rule also removes the scheduled backups of other owners (`Terms::owns`).
    B1 = "b1",
    /// B2: a volume that knows any backup of a branch goes on with that branch, however old it is (`History::course`).
    B2 = "b2",
    /// B3: health advises to choose a branch that has no backup yet (`forked`).
    B3 = "b3",
}

impl Mutation {
    /// The mutation with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|m| m.name() == name)
    }
}

#[cfg(feature = "mutations")]
mod switch {
    use std::cell::Cell;

    use super::Mutation;

    /// [`super::drops_frame`] returns true once in this many calls.
    const DROP_ONE_IN: u64 = 97;

    thread_local! {
        static ACTIVE: Cell<Option<Mutation>> = Cell::new(from_env());
        static ASKED: Cell<u64> = const { Cell::new(0) };
    }

    fn from_env() -> Option<Mutation> {
        let name = std::env::var("BLKREPL_MUTATION").ok().filter(|name| !name.is_empty())?;
        let found = Mutation::from_name(&name);
        assert!(found.is_some(), "BLKREPL_MUTATION={name} names no mutation");
        found
    }

    /// True if `mutation` is switched on in this thread.
    #[must_use]
    pub fn mutated(mutation: Mutation) -> bool {
        ACTIVE.get() == Some(mutation)
    }

    /// Switches a mutation on in this thread; `None` switches mutations off.
    pub fn set(mutation: Option<Mutation>) {
        ACTIVE.set(mutation);
        ASKED.set(0);
    }

    /// True if [`Mutation::DropFrame`] is on and the next message is to be lost. A counter picks the messages, so that
    /// a test run can be repeated.
    #[must_use]
    pub fn drops_frame() -> bool {
        if !mutated(Mutation::DropFrame) {
            return false;
        }
        ASKED.set(ASKED.get() + 1);
        ASKED.get().is_multiple_of(DROP_ONE_IN)
    }
}

#[cfg(feature = "mutations")]
pub use switch::{drops_frame, mutated, set};

/// Whether `mutation` is switched on: never, in a build without the feature `mutations`.
#[cfg(not(feature = "mutations"))]
#[must_use]
pub const fn mutated(_mutation: Mutation) -> bool {
    false
}

/// Whether a message to a peer is to be lost: never, in a build without the feature `mutations`.
#[cfg(not(feature = "mutations"))]
#[must_use]
pub const fn drops_frame() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutation_has_a_name_of_its_own_and_says_what_it_is() {
        for (index, mutation) in Mutation::ALL.iter().enumerate() {
            assert_eq!(Mutation::from_name(mutation.name()), Some(*mutation));
            assert_eq!(Mutation::ALL.iter().position(|m| m.name() == mutation.name()), Some(index));
            assert!(mutation.what().ends_with('.'), "{}", mutation.what());
        }
        assert_eq!(Mutation::ALL.len(), 37 + 43 + 18 + 36 + 7 + 3);
        assert_eq!(Mutation::from_name("r0"), None);
    }

    /// A mutation is on only if `BLKREPL_MUTATION` names one and the build has the feature `mutations`.
    #[test]
    fn no_mutation_is_on_unless_one_is_asked_for() {
        let asked = std::env::var("BLKREPL_MUTATION").is_ok_and(|name| !name.is_empty());
        let on = Mutation::ALL.iter().filter(|m| mutated(**m)).count();
        assert_eq!(on, usize::from(asked && cfg!(feature = "mutations")));
    }
}
