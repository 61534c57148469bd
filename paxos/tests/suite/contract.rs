//! The tests that every algorithm of this contract must pass.

use consensus_core::sim::suite::scaled;
use paxos::Paxos;

consensus_core::contract_tests! { common for Paxos:
    seeds_keep_every_guarantee(0..scaled(300));
    the_same_seed_takes_the_same_steps(1_000..1_020);
    tracing_does_not_change_a_run(0..5);
}

consensus_core::contract_tests! { register for Paxos:
    a_learned_value_counts_after_a_restart_and_a_read_finds_it();
    an_emptied_disk_and_a_new_read_make_a_node_forget_a_learned_value();
}
