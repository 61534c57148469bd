//! Scenario tests: worked examples, each a file of steps and the transcript they give.
//! `UPDATE_EXPECT=1` rewrites the transcripts; the difference is reviewed like code.

use consensus_core::sim::scenario::{Corpus, LogWords};
use multipaxos::{MultiPaxos, Options};

fn corpus() -> Corpus<MultiPaxos, LogWords> {
    Corpus::new(env!("CARGO_MANIFEST_DIR"), Options::set)
}

consensus_core::scenario_tests! { corpus(), catching multipaxos::PlantedBug =>
    mp01_a_hole_is_filled_with_a_no_op [HoleFilledWithCommand]
    mp02_an_old_leader_adopts_the_no_op
    mp02_its_client_learns_that_it_is_lost
    mp03_a_promise_carries_every_slot
    mp05_the_highest_ballot_of_each_slot [OnePromiseForAll]
    mp06_a_trimmed_acceptor_says_so [TrimmedSaysNothing]
    mp07_chosen_says_nothing_of_an_older_ballot [ChosenUnverified]
    mp09_a_deposed_leader_answers_no_read
    mp09_an_answer_may_take_longer_than_a_heartbeat
    mp09_an_older_confirmation_proves_nothing
    mp10_a_candidate_waits_for_the_leases [LeaseNotKept]
    mp10_a_lease_and_an_old_reading_of_the_clock
    mp10_a_lease_is_trusted_for_less_than_it_lasts [LeaseWithoutBound]
    mp10_a_restarted_acceptor_keeps_its_word
    mp10_a_stale_leader_ends_no_lease
    mp10_an_heir_need_not_wait
    mp11_only_one_node_reaches_a_quorum
    mp11_the_only_node_that_may_lead_lags_behind
    mp13_a_chain_keeps_its_leader
    mp15_a_gap_is_asked_for
    mp17_a_snapshot_covers_what_its_label_says
    mp20_a_follower_at_rest_checks_a_missed_leader
    mp20_a_group_rests_while_a_voter_is_away
    mp20_a_second_voter_is_lost_at_rest
    mp20_the_leader_is_lost_at_rest
    mp21_a_late_promise_is_asked_for_again
    mp22_an_acceptor_learns_between_two_pages
    mp23_a_heartbeat_completes_a_quorum
    mp24_a_node_with_every_entry_restarts
    mp25_a_snapshot_on_its_way_goes_on
    mp26_another_node_has_what_the_leader_cannot_send
    mp27_a_removed_node_wakes_nobody
    mp28_a_learner_cannot_take_over
    mp29_the_one_that_has_everything_takes_over
    mp30_a_removal_that_would_leave_no_quorum
    mp31_a_leader_whose_disk_hangs
    mp32_a_busy_leader_stays
    mp_a_group_rests_after_a_node_was_away
    mp_a_group_rests_beside_what_was_never_chosen
    mp_a_late_acceptance_counts_for_nothing [LateAcceptances]
    mp_a_new_group_is_asked_first [NewGroupNotAsked]
    mp_a_node_is_no_hint_of_its_own
    mp_a_promise_waits_for_the_disk [PromiseBeforeDisk]
    mp_a_read_wakes_the_followers
    mp_a_removed_node_that_did_not_hear
    mp_members_hold_alpha_slots_later
    mp_transfer_to_a_candidate
    mp_what_is_under_way_keeps_its_group [ChangeInForceAtOnce]
}
