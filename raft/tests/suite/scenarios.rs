//! Scenario tests: worked examples, each a file of steps and the transcript they give.
//! `UPDATE_EXPECT=1` rewrites the transcripts; the difference is reviewed like code.

use consensus_core::sim::scenario::{Corpus, LogWords, play};
use raft::{Options, Raft};

fn corpus() -> Corpus<Raft, LogWords> {
    Corpus::new(env!("CARGO_MANIFEST_DIR"), Options::set)
}

/// Regression: transcripts escape these characters, and expectations had to do the same.
#[test]
fn a_command_may_have_accents_and_quotes() {
    for command in ["café", "it's", "a\\b"] {
        let prelude = format!("nodes 3\nelect a\npropose a {command}\nuntil converged");
        let passing_script =
            format!("{prelude}\nexpect told {command}\nexpect committed 2 {command}");
        play::<Raft, LogWords>(&passing_script).expect(command);
        let failing_script = format!("{prelude}\nexpect not told {command}");
        play::<Raft, LogWords>(&failing_script).expect_err(command);
    }
    let escaped_script = r"nodes 3
        elect a
        propose a café
        until converged
        expect told caf\xc3\xa9";
    play::<Raft, LogWords>(escaped_script).expect("as the transcript has it");
}

consensus_core::scenario_tests! { corpus(), catching raft::PlantedBug =>
    hung_disk_ends_leadership
    equally_slow_disks_keep_the_leader
    rf01_figure_8 [CountsOldTerms]
    rf01_figure_8_committed
    rf02_a_vote_survives
    rf02_a_vote_waits_for_the_disk [VoteBeforeDisk]
    rf03_term_and_vote_are_one_record [TermAndVoteApart]
    rf05_a_term_seen_is_no_vote
    rf06_a_stale_vote
    rf07_a_learner_is_asked
    rf07_duplicate_votes
    rf09_an_isolated_node_with_pre_vote
    rf09_an_isolated_node_without_pre_vote
    rf10_pre_vote_changes_nothing
    rf11_pre_vote_in_a_lower_term
    rf13_pre_vote_judges_the_log
    rf14_a_stuck_candidate
    rf15_one_term_above_a_live_leader
    rf18_two_nodes_with_one_link_each
    rf19_a_lease_counts_from_its_question
    rf20_a_heartbeat_and_a_candidate_at_once
    rf30_a_late_shorter_append [ShorterAppendTruncates]
    rf31_commit_beyond_what_was_verified [CommitsUnverified]
    rf33_a_late_refusal
    rf36_the_own_disk_counts [OwnAckBeforeSync]
    rf37_a_late_completion
    rf38_a_sync_error
    rf39_a_follower_loses_what_it_did_not_sync
    rf41_repair_makes_progress
    rf42_an_entry_larger_than_the_limit
    rf44_a_node_that_was_away_during_an_election
    rf45_the_outcome_is_unknown
    rf50_a_read_before_the_terms_first_commit [ReadBeforeOwnCommit]
    rf51_an_older_round
    rf53_a_lease_after_timeout_now
    rf54_a_deposed_leader_helps_nobody [AnswersUnconfirmed]
    rf54_a_read_at_a_follower
    rf54_a_read_at_a_learner
    rf54_an_answer_to_an_earlier_run [AnswersAcrossRuns]
    rf55_reads_at_a_follower_that_is_not_heard
    rf60_one_server_at_a_time [ChangeWhilePending]
    rf61_a_second_change [ChangeWhilePending]
    rf62_joint_until_both_agree
    rf63_a_removal_counts_before_a_disk_has_it [OwnAckBeforeSync]
    rf63_members_count_when_appended
    rf64_a_truncated_configuration
    rf65_a_snapshot_over_a_stale_configuration
    rf66_a_leader_removes_itself
    rf66_what_a_removed_leader_has_taken
    rf67_a_learner_joins_an_idle_group
    rf67_a_learner_that_is_behind
    rf68_a_disk_is_changed_in_two_steps
    rf69_a_removed_leader_restarts
    rf69_a_removed_node_is_told
    rf69_a_rumour_counts_for_nothing
    rf69_a_removed_node_that_did_not_hear
    rf70_an_even_split
    rf71_nodes_that_lose_their_vote_complete_the_change
    rf81_a_conflicting_entry_under_a_snapshot
    rf85_a_lost_acknowledgement_is_said_again
    rf85_a_snapshot_that_the_log_overtook
    rf85_the_same_snapshot_twice
    rf85_two_senders
    rf86_bytes_are_contact
    rf87_an_uncommitted_change_is_not_in_the_snapshot
    rf87_members_are_in_the_snapshot
    rf88_a_snapshot_up_to_the_last_entry
    rf89_what_a_restarting_node_misses_is_kept
    rf90_transfer_to_a_lagging_node
    rf91_timeout_now_out_of_place
    rf92_transfer_to_a_pre_candidate
    rf93_right_after_a_quorum_check
    rf95_a_term_led_twice [LeadsBeforeDisk]
    rf96_commit_overtakes_a_snapshot [CommitOvertakesSnapshot]
    rf97_a_long_log_keeps_nothing_for_a_silent_node
    rf98_a_crash_before_a_snapshot_is_noted
    rf99_a_snapshot_on_its_way_goes_on
    rf100_a_group_rests
    rf100_a_read_wakes_the_group
    rf101_the_leader_is_lost_at_rest
    rf102_a_partition_during_the_offer
    rf103_a_late_offer
    rf104_a_false_report
    rf105_a_learner_restarts_at_rest
    rf106_a_learner_is_lost_at_rest
    rf107_a_removal_that_would_leave_no_majority
    rf108_an_answered_leader_and_a_new_term
    rf109_a_group_rests_while_a_voter_is_away
    rf109_a_second_voter_is_lost_at_rest
    slow_disk_keeps_leadership
}
