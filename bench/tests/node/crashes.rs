//! Repeats each seed with a crash before and after every call to a store, with immediate and with
//! late syncs. Odd seeds save their states in parts. `NODE_SEEDS` sets the number of seeds.

use crate::{
    applications::{CommandList, Ledger, Register},
    cluster::{Application, Cluster, MEMBERS, SyncMode},
};
use consensus_core::{
    NodeId,
    node::{Node, NodeOptions, NodeProtocol},
};
use std::panic::{AssertUnwindSafe, catch_unwind};

fn run_scenario<P: NodeProtocol, A: Application<P>>(
    options: P::Options,
    seed: u64,
    sync_mode: SyncMode,
    fail_at: Option<u64>,
) -> Cluster<P, A> {
    let mut options = NodeOptions::from(options);
    options.seed = seed;
    options.compact_bytes = 200;
    if seed % 2 == 1 {
        options.part_bytes = A::small_part_bytes(sync_mode);
    }
    let create = |id, store, options| Node::create(id, &MEMBERS, store, options);
    let mut cluster = Cluster::<P, A>::with_options(options, fail_at, create);
    cluster.crash_points.sync_mode.set(sync_mode);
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
    check_sync_mode::<P, A>(options.clone(), SyncMode::Immediate);
    check_sync_mode::<P, A>(options.clone(), SyncMode::Late);
    let finds_early_send = |run: u64| {
        let scenario = || {
            run_scenario::<P, A>(options.clone(), run / 200, SyncMode::EarlySend, Some(run % 200))
        };
        catch_unwind(AssertUnwindSafe(scenario)).is_err()
    };
    let run = (0..4_000).position(finds_early_send).expect("the planted early send is found");
    println!("{}: the planted early send was found in run {run}", P::NAME);
}

pub(crate) fn check_sync_mode<P: NodeProtocol, A: Application<P>>(
    options: P::Options,
    sync_mode: SyncMode,
) {
    let seed_count =
        std::env::var("NODE_SEEDS").map_or(2, |seed_count| seed_count.parse().unwrap());
    let mut crash_count = 0;
    for seed in 0..seed_count {
        let baseline = run_scenario::<P, A>(options.clone(), seed, sync_mode, None);
        assert!(
            baseline.stores.values().any(|store| store.contents()[0].0 > 1),
            "nothing was released"
        );
        for point in 0..baseline.crash_points.passed_count.get() {
            let run_with_crash =
                || run_scenario::<P, A>(options.clone(), seed, sync_mode, Some(point));
            let Ok(cluster) = catch_unwind(AssertUnwindSafe(run_with_crash)) else {
                panic!("{sync_mode:?}, seed {seed}, crash point {point}");
            };
            assert!(cluster.crash_points.passed_count.get() > point);
            crash_count += 1;
        }
    }
    println!("{}: {crash_count} crash points in {seed_count} seeds, {sync_mode:?}", P::NAME);

    let mut cluster = Cluster::<P, A>::new(options, 0, None);
    cluster.crash_points.sync_mode.set(sync_mode);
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
#[ignore = "long tier: exhaustive search"]
fn raft_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<raft::Raft, CommandList>(raft::Options {
        keep_bytes: 0,
        ..Default::default()
    });
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn multipaxos_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<multipaxos::MultiPaxos, CommandList>(multipaxos::Options {
        keep_bytes: 0,
        ..Default::default()
    });
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn paxos_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<paxos::Paxos, Register>(paxos::Options::default());
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn twophase_survives_every_crash_and_compacts() {
    check_crashes_and_compaction::<twophase::TwoPhase, Ledger>(twophase::Options {
        reclaim_step: 2,
        ..Default::default()
    });
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn threephase_survives_every_crash_and_compacts() {
    let mode = threephase::Mode::Quorum;
    check_crashes_and_compaction::<threephase::ThreePhase, Ledger>(threephase::Options {
        mode,
        ..Default::default()
    });
}
