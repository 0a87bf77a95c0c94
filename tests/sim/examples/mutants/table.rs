//! The table: each mutation, the unit tests that have to fail under it, and what else has to find it.
//!
//! An aim makes faults certain that a schedule needs, so that it does not take thousands of seeds until they
//! come together by chance; everything else about a run is drawn from the seed as ever.

use std::fmt;

use blkrepl_core::mutation::Mutation;
use blkrepl_sim::{FaultKind, FaultSet, OPS_DEFAULT, Options};

/// How the simulator is aimed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Aim {
    /// Kinds of faults that strike for certain.
    always: &'static [FaultKind],
    /// Kinds that may strike; none named: all.
    faults: &'static [FaultKind],
    nodes: Option<u8>,
    /// Services run, and the mutation has to make one of them run twice.
    pub(crate) services: bool,
    restores: bool,
    grants: bool,
    snapshots: bool,
    checksums: bool,
    volumes: u8,
}

impl Aim {
    /// Runs as CI has them.
    const ANY: Self = Self {
        always: &[],
        faults: &[],
        nodes: None,
        services: false,
        restores: false,
        grants: false,
        snapshots: false,
        checksums: false,
        volumes: 1,
    };
    /// An operator uses snapshots while processes and machines die.
    const SNAPSHOTS: Self = Self { snapshots: true, ..Self::at(&[K::Crash, K::PowerLossAll, K::StoreRot]) };
    /// Processes die under a volume with checksums.
    const CHECKSUMS: Self = Self { checksums: true, ..Self::at(&[K::Crash]) };

    const fn at(always: &'static [FaultKind]) -> Self {
        Self { always, ..Self::ANY }
    }

    const fn with_services(self) -> Self {
        Self { services: true, ..self }
    }

    pub(crate) fn options(self) -> Options {
        let faults = if self.faults.is_empty() { FaultSet::ALL } else { FaultSet::of(self.faults) };
        // Clients show nothing about services, and take time. With fewer operations they pause too long.
        let ops = if self.services { 50 } else { OPS_DEFAULT / u32::from(self.volumes) };
        Options {
            ops,
            services: self.services,
            restores: self.restores,
            grants: self.grants,
            snapshots: self.snapshots,
            checksums: self.checksums,
            always: FaultSet::of(self.always),
            faults,
            data_nodes: self.nodes,
            volumes: self.volumes,
            ..Options::default()
        }
    }
}

/// What has to find a mutation, besides its named tests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum By {
    /// The simulator, aimed like this.
    Seeds(Aim),
    /// The simulator of the control plane alone, with production's Raft.
    Control,
    /// The simulator of the planner.
    Planner,
    /// The model check of the data path, because the schedule is too rare for seeds: why.
    Model(&'static str),
    /// Nothing else, because the rule lives outside of what the simulator runs, or seeds rarely reach it: where,
    /// or why.
    Test(&'static str),
}

impl fmt::Display for By {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seeds(_) | Self::Control | Self::Planner => f.write_str("seeds"),
            Self::Model(why) => write!(f, "by model b: {why}"),
            Self::Test(place) => write!(f, "by test: {place}"),
        }
    }
}

/// One mutation.
pub(crate) struct Row {
    pub(crate) mutation: Mutation,
    pub(crate) by: By,
    /// Unit tests that fail under it. A name begins with its crate, less `blkrepl_`; `scenarios` is short for
    /// `core::replica::testing::scenarios`.
    pub(crate) tests: &'static [&'static str],
}

macro_rules! table {
    ($($mutation:ident: $by:expr, [$($test:literal),+];)+) => {
        /// Every mutation.
        pub(crate) const TABLE: &[Row] = &[$(
            Row { mutation: Mutation::$mutation, by: $by, tests: &[$($test),+] },
        )+];
    };
}

use By::{Control, Model, Planner, Seeds, Test};
use FaultKind as K;

#[rustfmt::skip] // One mutation after the other, with the tests below it, is easier to read.
table! {
    R1: Seeds(Aim::ANY), [
        "cluster::lease::tests::r1_the_leader_counts_longer_than_the_node",
        "cluster::lease::tests::r1_an_excluded_volume_runs_out_although_its_node_renews"];
    R2: Seeds(Aim::at(&[K::Crash])), [
        "cluster::apply::tests::r2_a_proposal_of_a_run_that_was_replaced_is_refused",
        "scenarios_rules::r2_another_run_of_the_primary_is_not_obeyed"];
    R3: Seeds(Aim::ANY), [
        "scenarios::r3_intent_regions_are_marked_for_all_others_at_start_and_at_promotion",
        "scenarios_rules::r3_a_promoted_replica_marks_its_intent_regions_for_all_others"];
    R4: Seeds(Aim::ANY), [
        "scenarios::r4_r12_a_joiner_is_in_the_ack_set_before_its_join_is_proposed",
        "scenarios_rules::r4_a_joiner_is_waited_for_from_before_its_flush"];
    R5: Seeds(Aim::ANY), [
        "scenarios::r5_intents_go_only_when_all_have_flushed_and_the_bitmaps_are_durable",
        "scenarios_rules::r5_an_intent_goes_only_after_the_bitmaps_of_the_missing_are_durable"];
    R6: Seeds(Aim::at(&[K::PowerLossAll, K::DiskLoss])), [
        "cluster::failover::tests::r16_a_doubtful_superblock_counts_only_if_it_matches_the_config",
        "cluster::failover::tests::r6_r16_what_is_inconsistent_or_of_another_run_is_not_eligible"];
    R7: Seeds(Aim::ANY), [
        "scenarios_rules::r7_a_target_begins_no_write_before_an_older_one_of_the_block_has_ended",
        "scenarios_rules::r7_nothing_is_confirmed_while_the_kernel_has_a_write_of_an_older_reign",
        "storage::open::tests::r7_a_second_opener_is_locked_out_until_the_first_is_gone"];
    R8: Seeds(Aim::ANY), [
        "scenarios::r8_a_read_waits_for_the_overlapping_write_until_all_have_committed_it"];
    R9: Seeds(Aim::at(&[K::PowerLoss, K::Isolate])), [
        "scenarios_rules::r9_no_removal_is_proposed_before_the_own_flush",
        "scenarios_rules::r9_a_new_primary_flushes_what_it_acknowledged_as_a_secondary_before_it_serves"];
    R10: Model("a restarted member's flush has to count and it has to be elected, all before its removal commits"), [
        "scenarios::r2_r10_a_restarted_member_counts_for_nothing_until_it_has_joined_again"];
    R11: Seeds(Aim::ANY), [
        "scenarios::r11_a_new_primary_serves_nothing_before_the_other_members_follow_it",
        "scenarios_rules::r11_what_only_another_member_has_is_made_equal_too"];
    R12: Seeds(Aim::ANY), [
        "scenarios::r12_secondaries_mark_the_removed_one_and_a_joiner_gets_the_bitmaps",
        "scenarios_rules::r12_at_a_removal_every_member_marks_its_intent_regions",
        "scenarios_rules::r12_who_knows_a_newer_config_than_the_sender_marks_by_it"];
    R13: Control, [
        "raft::rpc::tests::r13_another_database_or_an_older_run_under_a_known_id_is_refused",
        "raft::rpc::tests::r13_a_removed_node_is_refused_and_one_not_known_yet_is_not",
        "raft::database::tests::r13_a_database_that_was_rolled_back_damaged_or_mixed_up_is_refused",
        "raft::database::tests::r13_a_database_with_one_damaged_page_is_refused_or_holds_all_that_was_acknowledged"];
    R14: Seeds(Aim::ANY), [
        "scenarios_rules::r14_what_was_sent_to_two_and_committed_by_one_is_flushed_first",
        "scenarios_rules::r14_while_a_removal_is_undecided_an_acknowledged_write_is_stable"];
    R15: Seeds(Aim::at(&[K::DataReplaced])), [
        "scenarios_faults::r15_a_replaced_data_object_is_copied_whole",
        "storage::open::tests::r15_another_data_file_under_old_metadata_means_that_everything_is_copied"];
    R16: Seeds(Aim::ANY), [
        "scenarios_rules::r16_neither_an_answer_nor_a_clear_comes_before_both_copies_of_the_superblock",
        "scenarios_rules::r16_a_follower_answers_nothing_under_a_config_that_its_superblock_does_not_hold"];
    R17: Seeds(Aim::at(&[K::Force])), [
        "cluster::apply::tests::r17_a_force_forks_the_lineage_and_begins_a_reign"];
    R18: Seeds(Aim::at(&[K::Move])), [
        "scenarios::r18_a_move_stops_drains_flushes_and_only_then_proposes",
        "scenarios::r18_a_move_of_unknown_fate_is_voided_before_the_old_primary_serves_again"];
    R19: Test("the control network between two clusters, which the simulator has not"), [
        "raft::rpc::tests::r19_another_cluster_is_refused_and_a_new_node_adopts_one_from_its_contacts_only"];
    R20: Seeds(Aim::at(&[K::ReadError])), [
        "scenarios::r20_a_block_that_cannot_be_read_comes_from_a_member_and_is_rewritten",
        "scenarios_schedules::a_zero_request_whose_both_edges_cannot_be_read_is_mended_and_carried_out"];
    R21: Seeds(Aim::at(&[K::SlowDisk, K::Crash, K::DiskLoss])), [
        "scenarios_rules::r21_the_answer_to_an_older_write_leaves_the_bit_of_a_newer_one_that_was_not_sent",
        "scenarios_rules::r21_the_answer_to_an_older_write_leaves_the_bit_of_a_newer_one_under_way"];
    R22: Seeds(Aim::ANY), [
        "scenarios_rules::r22_a_set_waits_for_a_write_of_its_own_behind_that_of_the_clear"];
    R23: Seeds(Aim::ANY), [
        "scenarios::r23_a_primary_in_another_reign_drops_its_requests_and_closes_the_connections"];
    R24: Seeds(Aim::at(&[K::ClientUnread])), [
        "scenarios::r24_a_closed_connection_starts_nothing_any_more",
        "reactor::tests::clients::r24_a_shut_down_client_is_found_before_the_ring_reports_it"];
    R25: Seeds(Aim::at(&[K::Resize])), [
        "cluster::apply::tests::r25_a_resize_only_grows_and_needs_every_member_ready"];
    R26: Seeds(Aim::ANY), [
        "scenarios::r26_r27_no_answer_leaves_after_the_lease_has_run_out"];
    R27: Seeds(Aim::at(&[K::Pause])), [
        "reactor::tests::volume::r27_now_is_read_after_the_completion_was_reaped"];
    R28: Seeds(Aim::ANY.with_services()), [
        "cluster::service::tests::r28_a_run_lapses_only_when_its_node_has_had_the_time_to_end_it"];
    R29: Seeds(Aim { restores: true, ..Aim::ANY }), [
        "core::meta::image::tests::r29_an_image_went_back_if_the_same_metadata_was_written_more_often_before"];
    R30: Control, [
        "raft::node::tests::copies::r30_a_copy_of_a_running_leader_is_refused_and_the_leader_stays"];
    R31: Test("it needs a candidate from before a change of voters that is half done"), [
        "raft::node::outgoing::tests::r31_only_a_candidate_that_needs_the_new_voters_may_lack_entries"];
    R32: Seeds(Aim::at(&[K::PowerLossAll])), [
        "scenarios_flush::r32_a_flush_takes_a_round_unless_every_member_has_the_write_stable"];
    R33: Seeds(Aim::at(&[K::Crash])), [
        "cluster::lease::tests::r33_a_lease_is_over_when_its_own_incarnation_has_ended"];
    R34: Seeds(Aim { volumes: 3, ..Aim::ANY }), [
        "reactor::tests::links::r34_frames_keep_their_order_across_the_link"];
    R35: Test("the simulator gives every turn in the end, and a delay breaks no invariant"), [
        "scenarios_turns::r35_the_comparison_after_a_failover_needs_no_turn",
        "scenarios_turns::r35_a_target_that_clients_wait_for_needs_no_turn"];
    R36: Seeds(Aim::at(&[K::AllDisksFull])), [
        "scenarios_ailing::r36_disks_that_fill_together_behave_like_one_full_disk",
        "scenarios_ailing::r36_a_secondary_that_could_not_write_takes_over_from_a_dead_primary",
        "scenarios_ailing::r36_the_only_member_repeats_a_write_of_metadata_and_is_read_meanwhile"];
    R37: Seeds(Aim { grants: true, ..Aim::ANY }), [
        "cluster::apply::grants::tests::r37_a_grant_moves_only_from_its_holder_and_locks_every_other_host_out",
        "cluster::apply::grants::model::r37_no_write_of_a_former_holder_or_a_stale_device_lands"];
    P1: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p1_a_cut_waits_for_the_writes_that_have_started"];
    P2: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p2_a_point_outlives_a_power_loss_with_the_writes_before_it"];
    P3: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p3_a_write_starts_only_when_the_copy_and_its_entry_are_stable"];
    P4: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p4_a_snapshot_is_kept_until_the_catalog_has_dropped_it"];
    P5: Test("power has to fail after a failover, before the next flush"), [
        "snapshots::tests::rules::p5_a_new_copier_makes_stable_what_it_has_read"];
    P6: Test("a primary has to end between a copy for a new point and its catalog"), [
        "snapshots::tests::rules::p6_the_entries_of_an_unfinished_point_serve_no_later_point"];
    P7: Test("a write has to overtake a read of its chunk"), [
        "snapshots::tests::rules::p7_a_reader_is_not_misled_by_a_write_that_overtakes_it",
        "snapshots::tests::rules::p7_a_reader_gets_nothing_from_a_slot_that_may_have_been_reused"];
    P8: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p8_a_rollback_is_finished_by_the_next_primary_before_any_client_is_served"];
    P9: Seeds(Aim::SNAPSHOTS), [
        "sim::snapshots::tests::p9_the_changes_have_a_write_whose_mark_was_lost_in_a_crash_of_all_members"];
    P10: Test("a cut has to come before the members are equal"), [
        "sim::snapshots::tests::p10_no_point_is_cut_before_an_unanswered_write_is_on_all_members_or_on_none"];
    P11: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p11_the_change_map_keeps_the_writes_that_follow_the_cut"];
    P12: Test("a write has to come between a lapse and its cut"), [
        "snapshots::tests::rules::p12_no_point_is_cut_after_its_hold_has_lapsed"];
    P13: Test("a write has to wait for a copy while its client comes back"), [
        "snapshots::tests::rules::p13_waiting_writes_keep_their_order_and_end_with_their_connection"];
    P14: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p14_damage_in_the_store_is_never_served"];
    P15: Test("a replica has to be forced in the middle of a resync"), [
        "sim::snapshots::tests::p15_a_forced_promotion_in_the_middle_of_a_resync_leaves_no_snapshot"];
    P16: Seeds(Aim::SNAPSHOTS), [
        "sim::snapshots::tests::p16_the_changes_have_a_block_that_a_verification_has_repaired"];
    P17: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P18: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P19: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P20: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P21: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P22: Test("the simulator of two sites is a test"), [
        "mirror::simulator::run::scenes::p22_a_voucher_that_was_cut_after_a_forced_promotion_does_not_count"];
    P23: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P24: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P25: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P26: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P27: Test("the simulator of two sites is a test"), [
        "mirror::simulator::run::scenes::p27_a_position_is_void_if_the_source_lacks_the_point_of_its_pass"];
    P28: Test("a schedule on two chunks"), [
        "snapshots::tests::zeroes::p28_a_stretch_serves_no_snapshot_that_is_cut_while_it_is_found"];
    P29: Test("the simulator does not know which request an eviction is for"), [
        "snapshots::tests::zeroes::p29_a_trim_fails_if_its_copies_leave_no_room_and_the_store_cannot_grow"];
    P30: Test("the simulator's operator pins nothing"), [
        "snapshots::tests::room::p30_a_pinned_snapshot_is_evicted_last_and_stays_pinned",
        "snapshots::tests::room::p30_the_state_before_an_unfinished_receive_counts_as_pinned"];
    P31: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::room::p31_the_store_is_asked_to_grow_in_good_time_and_writes_wait_for_that"];
    P32: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P33: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P34: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P35: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P36: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P37: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P38: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P39: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P40: Test("the simulator of two sites is a test"), ["mirror::simulator::seeds_are_clean"];
    P41: Test("the simulator of two sites is a test"), [
        "mirror::simulator::run::scenes::p41_a_first_copy_compares_what_a_source_that_went_back_cannot_vouch_for"];
    P42: Test("the simulator of two sites is a test"), [
        "mirror::simulator::run::scenes::p42_a_loose_pass_is_no_base_for_a_source_that_went_back_into_it"];
    P43: Test("the simulator of two sites is a test"), [
        "mirror::simulator::run::scenes::p43_a_standby_that_has_lost_its_snapshots_still_keeps_its_newer_data"];
    C1: Test("a schedule on one block"), [
        "scenarios_sums::c1_an_intent_bit_stays_until_the_sums_of_its_region_are_stable"];
    C2: Test("a schedule on one block"), [
        "scenarios_sums::c2_a_block_that_was_written_just_before_a_crash_is_no_damage"];
    C3: Test("a schedule on one block"), [
        "scenarios_sums::c3_rot_in_a_region_in_doubt_is_healed_by_a_member_at_the_crash"];
    C4: Test("a schedule on one block"), [
        "scenarios_sums::c4_a_write_ends_the_doubt_so_that_old_content_cannot_come_back"];
    C5: Test("a schedule on one block"), [
        "scenarios_sums::c5_a_replica_that_was_away_heals_only_what_it_has_not_missed"];
    C6: Test("a schedule on one block"), [
        "scenarios_sums::c6_a_resync_copies_no_rot"];
    C7: Test("a schedule on one block"), [
        "scenarios_sums::c7_a_bad_block_stays_bad_through_a_crash"];
    C8: Test("a schedule on one block"), [
        "scenarios_sums::c8_a_write_mends_a_bad_block_for_good"];
    C9: Test("a schedule on one block"), [
        "scenarios_sums::c9_a_block_that_was_bad_at_a_resync_fails_on_the_target_too"];
    C10: Test("a schedule on one block"), [
        "scenarios_sums::c10_a_partial_write_heals_its_edges_first"];
    C11: Test("a schedule on one block"), [
        "scenarios_sums::c11_a_lost_extent_is_no_hole_and_a_scrub_finds_it_between_its_ranges"];
    C12: Test("a schedule on one block"), [
        "scenarios_sums::c12_turning_checksums_on_blesses_no_difference"];
    C13: Test("the simulator's CRC has no weakness"), [
        "scenarios_sums::c13_a_lost_write_is_found_among_blocks_that_end_in_their_own_crc"];
    C14: Test("a schedule on one block"), [
        "scenarios_sums::c14_crcs_cover_their_blocks_until_a_verification_has_converted_them"];
    C15: Test("the simulator has one site"), [
        "scenarios_sums::c15_offered_content_heals_a_bad_block_only_if_it_has_the_recorded_sum"];
    C16: Seeds(Aim::CHECKSUMS), [
        "scenarios_doubt::c16_after_a_crash_of_the_process_only_recent_writes_are_in_doubt"];
    C17: Test("a schedule on one block"), [
        "scenarios_doubt::c17_a_block_stays_marked_until_its_content_and_its_sum_are_stable"];
    C18: Test("the oracle excuses every block in a marked region after a power loss"), [
        "scenarios_doubt::c18_an_only_copy_that_has_paused_has_nothing_in_doubt_after_a_power_loss"];
    AckBeforeSecondary: Seeds(Aim::ANY), [
        "scenarios::a_new_volume_gets_its_second_replica_without_copying_zeroes"];
    RemoveBeforeCommit: Seeds(Aim::ANY), [
        "scenarios_rules::r14_while_a_removal_is_undecided_an_acknowledged_write_is_stable",
        "scenarios_rules::a_secondary_that_cannot_write_does_not_acknowledge_and_is_taken_out"];
    JoinBeforeResyncEnds: Seeds(Aim::ANY), [
        "scenarios_faults::r15_a_replaced_data_object_is_copied_whole"];
    RestartedInSync: Seeds(Aim::ANY), [
        "scenarios::r2_r10_a_restarted_member_counts_for_nothing_until_it_has_joined_again"];
    CopyOvertakesWrite: Seeds(Aim::ANY), [
        "scenarios_rules::r21_a_copy_waits_for_the_write_of_its_block"];
    ReorderOverlapping: Seeds(Aim::ANY), [
        "scenarios_rules::overlapping_writes_are_carried_out_in_the_same_order_everywhere"];
    FlushOnlyLocally: Seeds(Aim::at(&[K::PowerLossAll])), [
        "scenarios_rules::r5_a_flush_waits_for_the_others_and_for_the_own_disk",
        "scenarios::a_flush_covers_what_was_acknowledged_past_a_write_still_under_way"];
    IgnoreFlushError: Seeds(Aim::at(&[K::FlushError])), [
        "scenarios_faults::a_flush_error_fails_the_replica_at_once_and_is_not_retried"];
    DamagedPageClean: Seeds(Aim::at(&[K::MetaRot, K::Crash])), [
        "core::meta::bitmap_disk::tests::a_damaged_page_reads_all_set_and_its_neighbours_do_not",
        "scenarios_faults::damaged_bitmap_pages_make_a_resync_longer_never_shorter"];
    ReuseIncarnation: Seeds(Aim::at(&[K::PowerLoss])), [
        "raft::database::tests::r13_a_database_is_never_created_by_opening_nor_over_another"];
    FenceByTerm: Seeds(Aim::ANY), [
        "cluster::apply::tests::every_change_of_primary_begins_a_reign_whatever_the_raft_term"];
    FailBack: Seeds(Aim::ANY), [
        "scenarios::whoever_has_joined_again_stays_secondary"];
    SendBeforeIntent: Seeds(Aim::ANY), [
        "scenarios::a_new_volume_gets_its_second_replica_without_copying_zeroes"];
    DropFrame: Seeds(Aim::ANY), [
        "scenarios::without_a_fault_every_write_is_answered_and_nobody_leaves"];
    FailedTellsClients: Seeds(Aim::ANY), [
        "scenarios_faults::a_write_error_hands_the_role_over_and_the_client_never_sees_it"];
    ReadBeforeEqual: Model("a read has to hit a block that differs, and a failover to come before it is equal"), [
        "scenarios_equal::r11_a_block_is_read_only_once_it_is_equal_on_all_members"];
    ClearBeforeEqual: Model("a flush has to end while members are compared, and power to fail before they are equal"), [
        "scenarios_equal::r5_no_intent_is_cleared_before_all_members_are_equal"];
    OldBitmapKept: Seeds(Aim::at(&[K::Replace])), [
        "scenarios_replace::r12_whoever_gets_a_slot_again_lacks_everything_whatever_bitmaps_say_of_the_one_before",
        "scenarios_replace::r12_a_replica_that_was_taken_out_and_added_again_unheard_is_another_one"];
    JoinerFounds: Test("a node that is alone in its config, which the simulator has not"), [
        "raft::node::tests::r13_a_leader_that_leaves_hands_its_vote_over_and_ends"];
    DropKeepsReplica: Test("the simulated operator asks again, and takes out what is left"), [
        "cluster::apply::tests::r9_a_member_and_its_replica_leave_in_one_change_once_every_node_knows_it",
        "cluster::apply::tests::r12_slots_are_given_out_again_from_their_level_on_and_say_since_when"];
    LeaseRevivesRun: Seeds(Aim { faults: &[K::Pause], ..Aim::at(&[K::SlowControl]) }.with_services()), [
        "cluster::service::tests::r28_a_node_gets_no_lease_while_its_run_is_about_to_lapse"];
    StartBeforeStop: Seeds(Aim::ANY.with_services()), [
        "cluster::service::tests::r28_a_service_starts_elsewhere_only_when_its_node_has_said_that_it_stopped"];
    ResumeLeading: Test("a copy that reaches nobody, in lockstep/restored.rs"), [
        "raft::node::tests::copies::r30_a_leader_does_not_lead_on_after_its_start"];
    RegisterAtOnce: Test("an original that is cut off, in lockstep/restored.rs"), [
        "raft::node::arrival::tests::r30_only_a_run_on_the_same_running_machine_and_address_ends_a_lease_at_once"];
    ShrunkLogBelieved: Control, [
        "raft::followers::tests::r13_a_follower_that_lacks_what_it_has_acknowledged_to_this_leader_is_refused"];
    StartsUnasked: Test("a cluster with one voter, in lockstep/restored.rs"), [
        "raft::node::arrival::tests::r13_a_node_has_forgotten_what_it_wrote_as_leader_or_elected_as_the_only_voter"];
    ForgetfulLeaderFollowed: Test("a cluster with one voter, in lockstep/restored.rs"), [
        "raft::node::arrival::tests::r13_no_leader_has_a_later_entry_in_the_place_of_an_applied_one"];
    PurgeUnsaved: Test("a crash between two writes of the store, while a snapshot is installed"), [
        "raft::database::tests::r13_the_log_is_dropped_only_after_the_leaders_snapshot_is_stored"];
    ChangesOnAnyReports: Test("a renewal that a later one overtakes"), [
        "raft::node::reports::tests::r1_no_lease_rests_on_changes_to_reports_that_the_leader_lacks"];
    ForeignWriteForgotten: Test("the metadata file, which the simulator has not"), [
        "storage::metadata::distrust::tests::r3_after_a_foreign_write_every_region_is_marked_durably"];
    ForeignWriteStaysClean: Test("the metadata file, which the simulator has not"), [
        "storage::metadata::distrust::tests::r6_after_a_foreign_write_a_member_is_the_last_choice"];
    KeptDataTrusted: Test("the metadata file, which the simulator has not"), [
        "storage::metadata::distrust::tests::r15_new_metadata_for_a_kept_data_file_knows_nothing_of_its_content"];
    ProvisionalEntryTrusted: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::rules::p3_an_entry_that_outlives_its_slot_is_dropped_for_good"];
    DamageIsFinal: Seeds(Aim::SNAPSHOTS), [
        "snapshots::tests::damage::p14_a_damaged_page_comes_from_a_member_that_has_it",
        "snapshots::tests::damage::p14_a_replica_that_is_away_is_waited_for_but_not_for_ever"];
    DamageSpreads: Test("the table has to rot in a busy region just before a failover"), [
        "sim::snapshots::tests::p14_damage_on_the_next_primary_costs_no_snapshot"];
    TransferEvictsFirst: Test("the simulator has no mirror, and receives no stream"), [
        "snapshots::tests::room::p31_a_transfer_waits_for_room_beyond_the_limit_and_evicts_nothing"];
    L1: Planner, ["cluster::planner::tests::rules::l1_the_old_replica_stays_while_another_one_is_out_of_sync"];
    L2: Planner, ["cluster::planner::tests::rules::l2_a_rebuild_takes_no_promised_room_unless_the_pool_allows_it"];
    L3: Planner, ["cluster::planner::tests::rules::l3_a_replica_without_progress_is_lost"];
    L4: Planner, ["cluster::planner::tests::rules::l4_a_copy_is_rebuilt_in_the_wished_pool"];
    L5: Planner, ["cluster::planner::tests::rules::l5_a_drained_node_gets_no_replica"];
    L6: Planner, ["cluster::planner::tests::rules::l6_a_volume_without_a_place_says_why"];
    L7: Planner, ["cluster::planner::tests::rules::l7_a_dry_run_warns_of_the_layout_that_the_job_leaves"];
    B1: Test("the simulator of backups"), ["backup::simulator::seeds_are_clean"];
    B2: Test("the simulator of backups"), ["backup::simulator::seeds_are_clean"];
    B3: Test("the simulator of backups"), ["backup::simulator::seeds_are_clean"];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutation_has_one_row_with_a_named_test() {
        let rows: Vec<_> = TABLE.iter().map(|row| row.mutation).collect();
        assert_eq!(rows, Mutation::ALL);
        assert!(TABLE.iter().all(|row| !row.tests.is_empty()));
    }
}
