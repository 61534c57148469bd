//! Harness tests: every harness really runs every algorithm.

#![allow(clippy::unwrap_used)]

use bench::{
    algorithms::{self, Visitor},
    harness::{
        Load, in_memory::InMemory, in_process::InProcess, quic::Quic, virtual_time::VirtualTime,
    },
};
use consensus_core::{Contract, runtime::Runnable};

/// In the steady state no command waits for a timer, so the in-memory harness measures only CPU work.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn in_memory_every_node_decides_without_a_timer() {
    struct AlgorithmChecker;
    impl Visitor for AlgorithmChecker {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            for node_count in [1, 3, 5, 7] {
                let mut cluster =
                    InMemory::<A, L>::new(node_count, &A::Options::default()).unwrap();
                let timers_before = cluster.timers_fired();
                for window in [1, 16, 256, 4096, 1] {
                    for _ in 0..10 {
                        cluster.decide(window);
                    }
                }
                assert_eq!(
                    cluster.timers_fired(),
                    timers_before,
                    "{} with {node_count} nodes",
                    A::NAME
                );
            }
        }
    }
    algorithms::each(&mut AlgorithmChecker);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn in_process_every_client_gets_a_response() {
    struct AlgorithmChecker;
    impl Visitor for AlgorithmChecker {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            for client_count in [1, 64] {
                let mut cluster =
                    InProcess::<A>::new(3, client_count, &A::Options::default()).unwrap();
                cluster.run(5);
                cluster.run(5);
            }
        }
    }
    algorithms::each(&mut AlgorithmChecker);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn on_real_endpoints_and_disks_a_client_gets_a_response() {
    struct AlgorithmChecker;
    impl Visitor for AlgorithmChecker {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let parent_dir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR"));
            let mut cluster = Quic::<A>::new(parent_dir).unwrap();
            assert!(cluster.run(5) > std::time::Duration::ZERO);
        }
    }
    algorithms::each(&mut AlgorithmChecker);
}

/// The delays of the literature: two round trips for a single decree, one under a leader; one phase of votes
/// in two-phase commit, and pre-commits in addition in three-phase commit.
#[test]
fn in_virtual_time_a_commit_takes_the_delays_of_its_paper() {
    struct AlgorithmChecker;
    impl Visitor for AlgorithmChecker {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let expected_delays = match A::CONTRACT {
                Contract::Register => 4,
                Contract::AtomicCommit if A::NAME == "threephase" => 4,
                Contract::ReplicatedLog | Contract::AtomicCommit => 2,
            };
            for node_count in [3, 5, 7] {
                let mut cluster =
                    VirtualTime::<A, L>::new(node_count, &A::Options::default()).unwrap();
                for _ in 0..5 {
                    let elapsed = cluster.decide().unwrap();
                    assert_eq!(
                        elapsed.as_micros(),
                        expected_delays * 1_000,
                        "{} of {node_count}",
                        A::NAME
                    );
                }
            }
        }
    }
    algorithms::each(&mut AlgorithmChecker);
}
