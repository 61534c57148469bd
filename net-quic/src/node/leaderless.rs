//! A warning when a group has had no leader for a while.
//!
//! Without it, a node that waits for a quorum would log nothing, and a program that waits for the
//! node would hang without explanation.

use consensus_core::{Epoch, NodeId};
use std::time::Duration;
use tokio::{sync::watch, time::timeout};

/// Longer than several elections on a busy machine.
const LEADERLESS_WARNING_DELAY: Duration = Duration::from_secs(30);

/// The leader according to the protocol. The application may learn of it much later.
type LeaderWatch = watch::Receiver<(Epoch, Option<NodeId>)>;

/// Spawns a task that logs the warning while the node runs.
pub(super) fn spawn_warning_task(leadership: LeaderWatch) {
    tokio::spawn(watch_leader(leadership, || {
        tracing::warn!(
            "no leader has been known here for {LEADERLESS_WARNING_DELAY:?}: a majority of the group's nodes \
             must be running and connected to each other; if the group has removed this node, \
             stop it"
        );
    }));
}

/// Calls `warn` once per leaderless period that exceeds [`LEADERLESS_WARNING_DELAY`]. Returns when the node
/// stops.
async fn watch_leader(mut leadership: LeaderWatch, warn: impl Fn()) {
    loop {
        let elected_in_time =
            timeout(LEADERLESS_WARNING_DELAY, wait_for_leader_presence(&mut leadership, true))
                .await;
        let is_running = match elected_in_time {
            Ok(is_running) => is_running,
            Err(_) => {
                warn();
                wait_for_leader_presence(&mut leadership, true).await
            }
        };
        if !is_running || !wait_for_leader_presence(&mut leadership, false).await {
            return;
        }
    }
}

/// Waits until the presence of a leader equals `has_leader`. Returns false if the node has stopped.
async fn wait_for_leader_presence(leadership: &mut LeaderWatch, has_leader: bool) -> bool {
    let presence_reached = leadership.wait_for(|(_, leader)| leader.is_some() == has_leader);
    presence_reached.await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{sync::mpsc, time::sleep};

    #[tokio::test(start_paused = true)]
    async fn long_leaderless_period_logs_one_warning() {
        let (leadership_tx, leadership) = watch::channel((Epoch::ZERO, None));
        let (warning_tx, mut warnings) = mpsc::unbounded_channel();
        tokio::spawn(watch_leader(leadership, move || warning_tx.send(()).unwrap()));
        assert_eq!(warnings.recv().await, Some(()), "none since the start");

        let node_2 = Some(NodeId(2));
        for (leader, duration) in [
            (None, 2 * LEADERLESS_WARNING_DELAY),
            (node_2, 2 * LEADERLESS_WARNING_DELAY),
            (None, LEADERLESS_WARNING_DELAY / 2),
            (node_2, 2 * LEADERLESS_WARNING_DELAY),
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
