//! Runs a task of the application while this node leads its group.

use super::{LogProtocol, ReplicaNode};
use consensus_core::{Epoch, NodeId, platform::NodeBug};
use std::future::pending;
use tokio::{sync::watch, task::unconstrained};

impl<A: LogProtocol> ReplicaNode<A> {
    /// Runs `task` while this node leads its group, and cancels it afterwards by dropping its
    /// future. Works the same for a replica of a [`Host`](super::Host).
    ///
    /// `task` is called at most once per epoch in which this node leads, after the node has applied
    /// everything that earlier leaders committed. If the node loses leadership and regains it,
    /// however briefly, the old future is dropped before `task` is called with the new epoch. A
    /// task that completes is not called again in the same epoch.
    ///
    /// The returned future runs the task, so await or spawn it. It does not borrow the node, and
    /// completes when the node stops.
    ///
    /// **This is not a fence: two nodes may run their tasks at the same time.** A leader that is
    /// partitioned or paused learns late that it has been replaced. Cancellation takes effect only
    /// at an `.await`, and does not stop spawned tasks or requests in flight. To exclude a former
    /// leader, send the epoch with each request, and make the receiver reject an epoch below the
    /// highest that it has seen. That includes this group, because clients forward commands to the
    /// new leader. Epochs are reused after a restore from a backup.
    ///
    /// ```no_run
    /// # use consensus_core::{Epoch, runtime::NodeError};
    /// # async fn send_invoices(_: Epoch) {}
    /// # async fn run(mut node: net_quic::node::ReplicaNode<raft::Raft>) -> Result<(), NodeError> {
    /// let leading = node.while_leading(|epoch| async move {
    ///     loop {
    ///         send_invoices(epoch).await;
    ///         tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    ///     }
    /// });
    /// let (exited, ()) = tokio::join!(node.wait(), leading);
    /// # exited
    /// # }
    /// ```
    pub fn while_leading<T, F>(&self, task: T) -> impl Future<Output = ()> + use<A, T, F>
    where
        T: FnMut(Epoch) -> F,
        F: Future<Output = ()>,
    {
        // Follow the protocol's view of the leader. The service's view (`leaderships`) is queued
        // behind commands, so a slow application would delay the cancellation.
        let leadership_rx = self.node.running.watch().led();
        let (node, replica_watch) = (self.id(), self.watch.clone());
        let is_ready = move || {
            let replica_watch = replica_watch.clone();
            async move {
                let progress = replica_watch.wait_until_ready().await;
                progress.is_some_and(|progress| progress.leadership.leader == Some(node))
            }
        };
        supervise(node, leadership_rx, is_ready, task)
    }
}

/// Runs `task` in each epoch that `leadership_rx` assigns to `node`, once `is_ready` returns true. Returns
/// when `leadership_rx` is closed.
async fn supervise<R: Future<Output = bool>, F: Future<Output = ()>>(
    node: NodeId,
    mut leadership_rx: watch::Receiver<(Epoch, Option<NodeId>)>,
    mut is_ready: impl FnMut() -> R,
    mut task: impl FnMut(Epoch) -> F,
) {
    loop {
        let current_leadership = *leadership_rx.borrow_and_update();
        // The channel keeps only its newest value, so a short loss of leadership may be missed.
        // Comparing epochs detects it, because every election has a new epoch.
        let ignores_loss =
            current_leadership.1 == Some(node) && NodeBug::UncancelledLeaderTask.is_planted();
        let leadership_changed = async {
            leadership_rx
                .wait_for(|latest_leadership| {
                    *latest_leadership != current_leadership && !ignores_loss
                })
                .await
                .is_ok()
        };
        let leader_task = async {
            if current_leadership.1 == Some(node) && is_ready().await {
                task(current_leadership.0).await;
            }
            pending::<()>().await;
        };
        // Never poll the task once a change is known. Without `unconstrained`, tokio's cooperative
        // budget could hide the change for one poll.
        tokio::select! {
            biased;
            is_running = unconstrained(leadership_changed) => if !is_running { return },
            () = leader_task => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::{
        cell::{Cell, RefCell},
        future::{poll_fn, ready},
        pin::pin,
        task::Poll,
    };

    const NODE: NodeId = NodeId(1);

    fn leadership(term: u64, leader: Option<u16>) -> (Epoch, Option<NodeId>) {
        (Epoch::of_term(term), leader.map(NodeId))
    }

    /// A task that never completes, and logs each poll and its cancellation.
    struct LoggingTask<'a>(u64, &'a RefCell<Vec<String>>);

    impl LoggingTask<'_> {
        async fn run(self) {
            poll_fn(|_| {
                self.1.borrow_mut().push(format!("poll {}", self.0));
                Poll::Pending
            })
            .await
        }
    }

    impl Drop for LoggingTask<'_> {
        fn drop(&mut self) {
            self.1.borrow_mut().push(format!("cancel {}", self.0));
        }
    }

    #[test]
    fn the_task_follows_leadership_even_if_a_loss_is_never_observed() {
        let (leadership_tx, leadership_rx) = watch::channel(leadership(1, Some(2)));
        let event_log = RefCell::default();
        let task = |epoch: Epoch| LoggingTask(epoch.round(), &event_log).run();
        let mut supervisor = pin!(supervise(NODE, leadership_rx, || ready(true), task));
        let mut events_after = |changes: &[_]| {
            for change in changes {
                leadership_tx.send_replace(*change);
            }
            assert_eq!(supervisor.as_mut().now_or_never(), None);
            event_log.take().join(", ")
        };
        assert_eq!(events_after(&[]), "");
        assert_eq!(events_after(&[leadership(2, Some(1))]), "poll 2");
        assert_eq!(events_after(&[leadership(2, Some(1))]), "poll 2");
        let lost_and_regained = [leadership(3, Some(2)), leadership(4, Some(1))];
        assert_eq!(events_after(&lost_and_regained), "cancel 2, poll 4");
        assert_eq!(events_after(&[leadership(4, None)]), "cancel 4");
        assert_eq!(events_after(&[leadership(5, Some(1)), leadership(6, Some(3))]), "");
        assert_eq!(events_after(&[leadership(7, Some(1))]), "poll 7");

        // The node stops right after it has won another election.
        leadership_tx.send_replace(leadership(8, Some(1)));
        drop(leadership_tx);
        assert_eq!(supervisor.now_or_never(), Some(()));
        assert_eq!(event_log.take(), ["cancel 7"]);
    }

    #[test]
    fn the_task_waits_for_the_state_and_runs_once_per_epoch() {
        let (leadership_tx, leadership_rx) = watch::channel(leadership(1, Some(1)));
        let (is_ready, run_count) = (Cell::new(false), Cell::new(0));
        let wait_until_caught_up = || {
            poll_fn(|_| match is_ready.get() {
                true => Poll::Ready(true),
                false => Poll::Pending,
            })
        };
        let task = |_| {
            run_count.set(run_count.get() + 1);
            ready(())
        };
        let mut supervisor = pin!(supervise(NODE, leadership_rx, wait_until_caught_up, task));
        let mut poll_and_count_runs = || {
            assert_eq!(supervisor.as_mut().now_or_never(), None);
            run_count.get()
        };
        assert_eq!(poll_and_count_runs(), 0);
        is_ready.set(true);
        assert_eq!([poll_and_count_runs(), poll_and_count_runs()], [1, 1]);
        leadership_tx.send_replace(leadership(2, Some(1)));
        assert_eq!(poll_and_count_runs(), 2);
    }
}
