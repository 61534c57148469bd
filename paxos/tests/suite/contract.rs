//! The tests that every algorithm of this contract must pass.

use consensus_core::sim::suite::tier_seeds;
use paxos::Paxos;

consensus_core::contract_tests! { common for Paxos:
    seeds_keep_every_guarantee(tier_seeds(0..300));
    the_same_seed_takes_the_same_steps(tier_seeds(1_000..1_020));
    #[ignore = "long tier: too slow without optimization"]
    tracing_does_not_change_a_run(0..5);
}

consensus_core::contract_tests! { register for Paxos:
    a_learned_value_counts_after_a_restart_and_a_read_finds_it();
    an_emptied_disk_and_a_new_read_make_a_node_forget_a_learned_value();
}
