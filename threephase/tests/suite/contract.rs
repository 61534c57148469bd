//! The tests that every algorithm of this contract must pass.

use consensus_core::{
    Boot, NodeId, Protocol as _,
    contract::atomic_commit::Transaction,
    sim::{manual_cluster::first, suite::tier_seeds},
};
use threephase::{Mode, Options, Record, ThreePhase, Timer};

fn options_for_both_modes() -> [Options; 2] {
    [Mode::Classic, Mode::Quorum].map(|mode| Options { mode, ..Options::default() })
}

fn live_count(node: &ThreePhase) -> usize {
    node.status().live
}

fn in_doubt_count(node: &ThreePhase) -> usize {
    node.status().in_doubt.len()
}

fn yes_vote(transaction: Transaction) -> Record {
    Record::Voted {
        oldest_live: first(1),
        transaction,
        participants: vec![(NodeId(2), Boot(1))],
        redo: "redo".into(),
    }
}

consensus_core::contract_tests! { common for ThreePhase:
    the_same_seed_takes_the_same_steps(tier_seeds(1_000..1_010));
    #[ignore = "long tier: too slow without optimization"]
    tracing_does_not_change_a_run(0..5);
}

consensus_core::contract_tests! { atomic_commit for ThreePhase:
    all_vote_yes_and_nothing_fails_commits(&options_for_both_modes(), live_count, in_doubt_count);
    one_no_aborts_everywhere(&options_for_both_modes(), live_count);
    a_resource_that_has_only_read_gets_no_outcome(&options_for_both_modes(), &[1, 2, 3], live_count);
    a_resource_is_rebuilt_from_its_checkpoint_and_later_outcomes(&options_for_both_modes());
    an_outcome_that_a_resource_does_not_apply_is_reported_by_its_coordinator();
    an_abort_is_not_acknowledged_after_a_restart_before_the_resource_has_applied_it(
        &options_for_both_modes(), Timer::Coordinator, live_count
    );
    a_client_that_asks_a_participant_is_sent_to_the_coordinator();
    the_status_text_lists_only_some_of_thousands_of_in_doubt_transactions(yes_vote, in_doubt_count);
}
