//! A warning when a group has had no leader for a while.
//!
//! Without it, a node that waits for a quorum would log nothing, and a program that waits for the
//! node would hang without explanation.

use consensus_core::{Epoch, NodeId};
use std::time::Duration;
use tokio::{sync::watch, time::timeout};

/// Longer than several elections on a busy machine.
const WARNED_AFTER: Duration = Duration::from_secs(30);

/// The leader according to the protocol. The application may learn of it much later.
type LeaderWatch = watch::Receiver<(Epoch, Option<NodeId>)>;

/// Spawns a task that logs the warning while the node runs.
pub(super) fn log(leadership: LeaderWatch) {
    tokio::spawn(watch_leader(leadership, || {
        tracing::warn!(
            "no leader has been known here for {WARNED_AFTER:?}: a majority of the group's nodes \
             must be running and connected to each other; if the group has removed this node, \
             stop it"
        );
    }));
}

/// Calls `warn` once per leaderless period that exceeds [`WARNED_AFTER`]. Returns when the node
/// stops.
async fn watch_leader(mut leadership: LeaderWatch, warn: impl Fn()) {
    loop {
        let elected_in_time = timeout(WARNED_AFTER, until(&mut leadership, true)).await;
        let runs = match elected_in_time {
            Ok(runs) => runs,
            Err(_) => {
                warn();
                until(&mut leadership, true).await
            }
        };
        if !runs || !until(&mut leadership, false).await {
            return;
        }
    }
}

/// Waits until the presence of a leader equals `is_known`. Returns false if the node has stopped.
async fn until(leadership: &mut LeaderWatch, is_known: bool) -> bool {
    let changed = leadership.wait_for(|(_, leader)| leader.is_some() == is_known);
    changed.await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{sync::mpsc, time::sleep};

    #[tokio::test(start_paused = true)]
    async fn long_leaderless_period_logs_one_warning() {
        let (leadership_tx, leadership) = watch::channel((Epoch::ZERO, None));
        let (warned, mut warnings) = mpsc::unbounded_channel();
        tokio::spawn(watch_leader(leadership, move || warned.send(()).unwrap()));
        assert_eq!(warnings.recv().await, Some(()), "none since the start");

        let two = Some(NodeId(2));
        for (leader, duration) in [
            (None, 2 * WARNED_AFTER),
            (two, 2 * WARNED_AFTER),
            (None, WARNED_AFTER / 2),
            (two, 2 * WARNED_AFTER),
        ] {
            leadership_tx.send_replace((Epoch::ZERO, leader));
            sleep(duration).await;
            assert!(warnings.is_empty(), "once, and never of an election");
        }

        leadership_tx.send_replace((Epoch::ZERO, None));
        assert_eq!(warnings.recv().await, Some(()), "the leader is lost");
        drop(leadership_tx);
        assert_eq!(warnings.recv().await, None, "the node has stopped");
    }
}
