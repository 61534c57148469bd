//! Repeats each seed with a crash before and after every call to a store. `NODE_SEEDS` sets the
//! number of seeds.

use crate::{
    applications::{CommandList, Ledger, Register},
    cluster::{Application, Cluster, MEMBERS},
};
use consensus_core::{NodeId, node::NodeProtocol};
use std::panic::{AssertUnwindSafe, catch_unwind};

fn run_scenario<P: NodeProtocol, A: Application<P>>(
    options: P::Options,
    seed: u64,
    fail_at: Option<u64>,
) -> Cluster<P, A> {
    let mut cluster = Cluster::<P, A>::new(options, seed, fail_at);
    cluster.is_lossy = true;
    cluster.complete_operations(3);
    // In a replicated log, this node falls behind the others' snapshots.
    cluster.isolated_node = Some(NodeId(1 + (seed % 3) as u16));
    for _ in 0..12 {
        cluster.submit();
        cluster.run_ticks(8);
    }
    cluster.isolated_node = None;
    cluster.complete_operations(2);
    cluster.is_lossy = false;
    cluster.converge();
    MEMBERS.into_iter().for_each(|id| cluster.restart(id));
    cluster.complete_operations(1);
    cluster.converge();
    for (node, _) in cluster.running_nodes.values() {
        assert_eq!(node.dropped_messages().next(), None);
    }
    cluster
}

fn check_crashes_and_compaction<P: NodeProtocol, A: Application<P>>(options: P::Options) {
    let seed_count =
        std::env::var("NODE_SEEDS").map_or(2, |seed_count| seed_count.parse().unwrap());
    let mut crash_count = 0;
    for seed in 0..seed_count {
        let baseline = run_scenario::<P, A>(options.clone(), seed, None);
        assert!(
            baseline.stores.values().any(|store| store.contents()[0].0 > 1),
            "nothing was released"
        );
        for point in 0..baseline.crash_points.passed_count.get() {
            let run_with_crash = || run_scenario::<P, A>(options.clone(), seed, Some(point));
            let Ok(cluster) = catch_unwind(AssertUnwindSafe(run_with_crash)) else {
                panic!("seed {seed}, crash point {point}");
            };
            assert!(cluster.crash_points.passed_count.get() > point);
            crash_count += 1;
        }
    }
    println!("{}: {crash_count} crash points in {seed_count} seeds", P::NAME);

    let mut cluster = Cluster::<P, A>::new(options, 0, None);
    cluster.complete_operations(300);
    for store in cluster.stores.values() {
        let blocks = store.contents();
        let blocks_written = blocks.last().unwrap().0 as usize;
        assert!(
            blocks.len() < blocks_written / 3,
            "{} of {blocks_written} blocks remain",
            blocks.len()
        );
    }
}

#[test]
fn raft_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<raft::Raft, CommandList>(raft::Options {
        keep_bytes: 0,
        ..Default::default()
    });
}

#[test]
fn multipaxos_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<multipaxos::MultiPaxos, CommandList>(multipaxos::Options {
        keep_bytes: 0,
        ..Default::default()
    });
}

#[test]
fn paxos_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<paxos::Paxos, Register>(paxos::Options::default());
}

#[test]
fn twophase_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<twophase::TwoPhase, Ledger>(twophase::Options {
        reclaim_step: 2,
        ..Default::default()
    });
}

#[test]
fn threephase_survives_every_crash_and_compacts() {
    let mode = threephase::Mode::Quorum;
    check_crashes_and_compaction::<threephase::ThreePhase, Ledger>(threephase::Options {
        mode,
        ..Default::default()
    });
}
