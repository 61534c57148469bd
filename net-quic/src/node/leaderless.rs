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
type Led = watch::Receiver<(Epoch, Option<NodeId>)>;

/// Spawns a task that logs the warning while the node runs.
pub(super) fn log(led: Led) {
    tokio::spawn(watch_leader(led, || {
        tracing::warn!(
            "no leader has been known here for {WARNED_AFTER:?}: a majority of the group's nodes \
             must be running and connected to each other; if the group has removed this node, \
             stop it"
        );
    }));
}

/// Calls `warn` once per leaderless period that exceeds [`WARNED_AFTER`]. Returns when the node
/// stops.
async fn watch_leader(mut led: Led, warn: impl Fn()) {
    loop {
        let soon = timeout(WARNED_AFTER, until(&mut led, true)).await;
        let runs = match soon {
            Ok(runs) => runs,
            Err(_) => {
                warn();
                until(&mut led, true).await
            }
        };
        if !runs || !until(&mut led, false).await {
            return;
        }
    }
}

/// Waits until the presence of a leader equals `is_known`. Returns false if the node has stopped.
async fn until(led: &mut Led, is_known: bool) -> bool {
    let changed = led.wait_for(|(_, leader)| leader.is_some() == is_known);
    changed.await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{sync::mpsc, time::sleep};

    #[tokio::test(start_paused = true)]
    async fn long_leaderless_period_logs_one_warning() {
        let (leads, led) = watch::channel((Epoch::ZERO, None));
        let (warned, mut warnings) = mpsc::unbounded_channel();
        tokio::spawn(watch_leader(led, move || warned.send(()).unwrap()));
        assert_eq!(warnings.recv().await, Some(()), "none since the start");

        let two = Some(NodeId(2));
        for (leader, lasts) in [
            (None, 2 * WARNED_AFTER),
            (two, 2 * WARNED_AFTER),
            (None, WARNED_AFTER / 2),
            (two, 2 * WARNED_AFTER),
        ] {
            leads.send_replace((Epoch::ZERO, leader));
            sleep(lasts).await;
            assert!(warnings.is_empty(), "once, and never of an election");
        }

        leads.send_replace((Epoch::ZERO, None));
        assert_eq!(warnings.recv().await, Some(()), "the leader is lost");
        drop(leads);
        assert_eq!(warnings.recv().await, None, "the node has stopped");
    }
}
