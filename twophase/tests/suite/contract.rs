//! The tests that every algorithm of this contract must pass.

use crate::presumptions::{ALL_PRESUMPTIONS, options_for};
use consensus_core::{
    Boot, NodeId, Protocol as _, contract::atomic_commit::Transaction, sim::suite::tier_seeds,
};
use twophase::{Options, Presumption, Record, Timer, TwoPhase};

/// The variants in which a read-only participant takes part in the second phase.
fn options_without_read_only_optimization() -> [Options; 2] {
    let options = Options { read_only: false, ..Options::default() };
    [options, options_for(Presumption::Nothing)]
}

fn live_count(node: &TwoPhase) -> usize {
    node.status().live
}

fn in_doubt_count(node: &TwoPhase) -> usize {
    node.status().in_doubt.len()
}

fn yes_vote(transaction: Transaction) -> Record {
    Record::Prepared {
        presumption: Presumption::Abort,
        transaction,
        participants: vec![(NodeId(2), Boot(1))],
        redo: "redo".into(),
    }
}

consensus_core::contract_tests! { common for TwoPhase:
    the_same_seed_takes_the_same_steps(tier_seeds(1_000..1_020));
    #[ignore = "long tier: too slow without optimization"]
    tracing_does_not_change_a_run(0..5);
}

consensus_core::contract_tests! { atomic_commit for TwoPhase:
    all_vote_yes_and_nothing_fails_commits(&ALL_PRESUMPTIONS.map(options_for), live_count, in_doubt_count);
    one_no_aborts_everywhere(&ALL_PRESUMPTIONS.map(options_for), live_count);
    a_resource_that_has_only_read_gets_no_outcome(&options_without_read_only_optimization(), &[2, 3], live_count);
    a_resource_is_rebuilt_from_its_checkpoint_and_later_outcomes(&ALL_PRESUMPTIONS.map(options_for));
    an_outcome_that_a_resource_does_not_apply_is_reported_by_its_coordinator();
    an_abort_is_not_acknowledged_after_a_restart_before_the_resource_has_applied_it(
        &[Presumption::Commit, Presumption::Nothing].map(options_for), Timer::Acknowledgements, live_count
    );
    a_client_that_asks_a_participant_is_sent_to_the_coordinator();
    the_status_text_lists_only_some_of_thousands_of_in_doubt_transactions(yes_vote, in_doubt_count);
}
