//! The tests that every algorithm of this contract must pass.

use consensus_core::sim::suite::tier_seeds;
use raft::{Options, Raft};
use std::time::Duration;

fn enable_churn(options: &mut Options) {
    (options.unrest.every, options.unrest.voters) = (7, true);
}

fn shorten_heartbeat(options: &mut Options) {
    options.heartbeat = Duration::from_millis(5);
}

fn retain_no_entries(options: &mut Options) {
    (options.snapshot_bytes, options.keep_bytes) = (60, 0);
}

consensus_core::contract_tests! { common for Raft:
    the_same_seed_takes_the_same_steps(tier_seeds(1_000..1_020));
    #[ignore = "long tier: too slow without optimization"]
    tracing_does_not_change_a_run(0..5);
}

consensus_core::contract_tests! { replicated_log for Raft:
    the_scenarios_of_the_contract_hold(&Options::set);
    members_and_leaders_may_change_under_faults(tier_seeds(0..200), enable_churn);
    lagging_nodes_catch_up_by_snapshots(retain_no_entries);
    logs_may_be_evicted_from_memory_under_faults(tier_seeds(10_000..10_080));
    any_history_of_members_and_disks_keeps_every_guarantee(tier_seeds(0..250));
    any_history_on_hosts_of_groups_keeps_every_guarantee(tier_seeds(0..20));
    #[ignore = "long tier: too slow without optimization"]
    the_same_seed_takes_the_same_steps_with_an_operator();
    #[ignore = "long tier: too slow without optimization"]
    a_node_that_does_not_know_its_disk_is_found(0..2_000);
    an_idle_group_costs_next_to_nothing(100, |awake| awake.messages > 40_000 && awake.records > 400);
    quiescent_groups_keep_every_guarantee_under_faults(shorten_heartbeat);
    no_change_begins_during_a_leadership_transfer();
    a_deposed_leader_ends_its_calls_in_an_idle_group();
    a_transfer_that_fails_after_it_was_cancelled_is_not_reported();
}
