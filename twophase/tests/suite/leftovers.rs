//! What a participant retains of old transactions must not hold up new ones.

use crate::presumptions::{ALL_PRESUMPTIONS, Cluster, cluster, options_for};
use bytes::Bytes;
use consensus_core::{
    Input, NodeId, Token,
    contract::atomic_commit::{AbortReason, Outcome, Request},
    sim::manual_cluster::first,
};
use twophase::{Options, Timer};

/// The connection is reported lost before it works again, so the inquiries that this prompts are lost
/// too, and so is the announcement of the restart.
#[test]
fn old_locks_are_released_with_the_first_new_transaction_of_their_coordinator() {
    for restarts in [true, false] {
        for participants in [&[2, 3][..], &[2]] {
            let mut cluster = cluster(3, &Options::default());
            cluster.silent = vec![3];
            cluster.begin(1, &[2, 3]);
            cluster.settle();
            for _ in 0..4 {
                cluster.expire(2, Timer::Outcome(first(1)));
                cluster.settle_without(&[1, 3]);
            }
            if restarts {
                cluster.crash(1);
            } else {
                cluster.ask(1, Request::Abort { transaction: first(1) });
                cluster.input(1, Input::Unreachable(NodeId(2)));
            }
            cluster.input(2, Input::Unreachable(NodeId(1)));
            cluster.network.clear();
            cluster.silent.clear();
            cluster.begin(2, participants);
            cluster.settle();
            assert_eq!(cluster.answer(2), Some((Outcome::Commit, AbortReason::None)));
            assert_eq!(cluster.outcome(2, first(1)), Some(Outcome::Abort), "restarts: {restarts}");
        }
    }
}

fn begin_at(cluster: &mut Cluster, coordinator: u16) {
    let work = [coordinator, 3].map(|node| (NodeId(node), Bytes::new())).to_vec();
    cluster.ask(coordinator, Request::Begin { token: Token(0), work });
}

/// Only a coordinator's next transaction shows that its earlier ones may be forgotten. Node 3 retains
/// the last burst of each coordinator, and after a restart every commit in its log.
#[test]
fn the_transactions_of_idle_coordinators_leave_room_for_another_coordinator() {
    for presumption in ALL_PRESUMPTIONS {
        for (burst_count, burst_size, restarts) in [(30, 1, true), (1, 10, false)] {
            let options = Options {
                coordinator: None,
                running_max: 10,
                span_max: 10,
                ..options_for(presumption)
            };
            let mut cluster = cluster(4, &options);
            for coordinator in [2, 4] {
                for _ in 0..burst_count {
                    (0..burst_size).for_each(|_| begin_at(&mut cluster, coordinator));
                    cluster.settle();
                }
            }
            if restarts {
                cluster.crash(3);
                cluster.settle();
            }
            cluster.begin(1, &[1, 3]);
            cluster.settle();
            assert_eq!(
                cluster.answer(1),
                Some((Outcome::Commit, AbortReason::None)),
                "{presumption:?}, restarts: {restarts}"
            );
        }
    }
}
