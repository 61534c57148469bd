//! Tests of flow control and loss detection.

use super::*;
use alloc::vec::Vec;
use consensus_core::snapshot_offer::{ABANDON_AFTER_ROUNDS, RECLAIM_AFTER_ROUNDS};

const COMMIT: Index = Index(100_000);

/// A follower that matches up to `matched` and is receiving committed entries.
fn straggler(matched: u64) -> Progress {
    let mut progress = Progress::new(NodeId(2), Index(matched));
    progress.on_append_acked(Index(matched));
    progress
}

/// Sends and acknowledges an append of `bytes`, then ends a heartbeat interval in which
/// `committed_bytes` bytes were committed.
fn run_heartbeat_interval(progress: &mut Progress, bytes: usize, committed_bytes: usize) -> usize {
    let next = progress.next;
    progress.on_append_sent(next, bytes);
    progress.on_append_acked(next);
    progress.adjust_window(COMMIT, committed_bytes);
    progress.inflight_bytes_limit(COMMIT)
}

#[test]
fn repeated_losses_do_not_delay_the_retransmission() {
    let (mut progress, mut round) = (straggler(10), 0);
    let mut rounds_until_resent = |is_copy_rejected: bool| {
        let (lost_index, first_round) = (progress.next, round);
        progress.on_append_sent(lost_index.next(), 1);
        while progress.resend_entry.take().is_none() {
            round += 1;
            if progress.tick(round) {
                progress.resend_newest();
            }
            progress.acked_round = round;
        }
        if is_copy_rejected {
            progress.on_rejected(lost_index, lost_index.previous(), true);
        }
        progress.on_append_acked(lost_index.next());
        round - first_round
    };
    assert_eq!([true; 8].map(&mut rounds_until_resent), [2; 8]);
    assert_eq!([false; 8].map(&mut rounds_until_resent), [2; 8]);
}

#[test]
fn follower_needed_for_the_commit_has_the_whole_window() {
    assert_eq!(straggler(COMMIT.0).inflight_bytes_limit(COMMIT), usize::MAX);
    assert_eq!(straggler(COMMIT.0 - 1).inflight_bytes_limit(COMMIT), CATCH_UP_BYTES_MIN);
}

#[test]
fn straggler_is_sent_more_only_until_it_gains_ground() {
    let mut progress = straggler(1);
    for doublings in 1..=3 {
        assert_eq!(
            run_heartbeat_interval(
                &mut progress,
                CATCH_UP_BYTES_PER_HEARTBEAT_MIN,
                CATCH_UP_BYTES_PER_HEARTBEAT_MIN
            ),
            CATCH_UP_BYTES_MIN << doublings
        );
    }
    for _ in 0..10 {
        assert_eq!(
            run_heartbeat_interval(
                &mut progress,
                2 * CATCH_UP_BYTES_PER_HEARTBEAT_MIN,
                CATCH_UP_BYTES_PER_HEARTBEAT_MIN
            ),
            CATCH_UP_BYTES_MIN << 3
        );
    }
    // A link with a long round trip, while nothing else is committed.
    assert_eq!(
        run_heartbeat_interval(&mut progress, CATCH_UP_BYTES_MIN, 0),
        CATCH_UP_BYTES_MIN << 4
    );
    progress.on_append_acked(COMMIT);
    progress.adjust_window(COMMIT, 1_000);
    assert_eq!(progress.window_doublings, 0, "the next catch-up starts from zero");
}

/// However fast the log grows, the limit keeps growing until the window is full.
#[test]
fn straggler_that_falls_behind_gets_the_full_window() {
    let mut progress = straggler(1);
    let limits = (0..20).map(|_| run_heartbeat_interval(&mut progress, 1 << 20, 1 << 30));
    assert!(limits.last() >= Some(1 << 30));
}

/// With a round trip of many heartbeat intervals, nothing is resent before it completes.
#[test]
fn append_is_lost_only_when_a_later_heartbeat_is_acknowledged() {
    let mut progress = straggler(10);
    progress.on_append_sent(Index(11), 1);
    for round in 1..=12 {
        if progress.tick(round) {
            progress.resend_newest();
        }
        assert_eq!(progress.resend_entry, None);
    }
    progress.acked_round = 1;
    if progress.tick(13) {
        progress.resend_newest();
    }
    assert_eq!(progress.resend_entry, Some(Index(11)));
    assert_eq!((&progress.state, progress.next), (&ReplicationState::Replicate, Index(12)));
}

/// Ten seconds without an acknowledgement, while heartbeats get immediate responses.
#[test]
fn slow_link_causes_almost_no_retransmission() {
    let mut progress = straggler(10);
    (11..=26).for_each(|index| progress.on_append_sent(Index(index), 1 << 20));
    let mut resent_indexes = Vec::new();
    for round in 1..=200 {
        if progress.tick(round) {
            progress.resend_newest();
        }
        resent_indexes.extend(progress.resend_entry.take());
        progress.acked_round = round;
    }
    assert_eq!(progress.next, Index(27));
    assert!(resent_indexes.len() < 10 && resent_indexes.iter().all(|index| *index == Index(26)));
}

#[test]
fn unresponsive_straggler_is_not_sent_more() {
    let mut progress = straggler(10);
    for _ in 0..20 {
        progress.adjust_window(COMMIT, 1 << 30);
    }
    assert_eq!(progress.inflight_bytes_limit(COMMIT), CATCH_UP_BYTES_MIN);
}

#[test]
fn the_log_is_retained_longer_for_a_follower_that_restores_a_larger_snapshot() {
    let rounds_retained = |snapshot_bytes| {
        let mut progress = Progress::new(NodeId(2), COMMIT);
        progress.offer_snapshot(Box::new(Manifest {
            id: SnapshotId(1),
            index: Index(10),
            epoch: consensus_core::Epoch::of_term(1),
            members: Default::default(),
            coming: Vec::new(),
            size: snapshot_bytes,
        }));
        (0..).find(|round| {
            let is_released = progress.needs_log_after(RECLAIM_AFTER_ROUNDS).is_none();
            progress.tick(*round);
            is_released
        })
    };
    assert_eq!(rounds_retained(1 << 20), Some(300));
    assert_eq!(rounds_retained(1 << 30), Some(17 * 300));
    assert_eq!(rounds_retained(1 << 40), Some(ABANDON_AFTER_ROUNDS.into()));
}
