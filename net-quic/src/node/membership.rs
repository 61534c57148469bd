//! Lets applications watch a group's membership.

use super::RunningNode;
use consensus_core::{runtime::Runnable, service::Group};
use std::sync::Arc;
use tokio::sync::watch;

impl<A: Runnable> RunningNode<A> {
    /// Watches [`group`](Self::group), which changes when a node is added, removed, promoted or
    /// given a new address. The receiver may outlive the node. It holds only the latest membership,
    /// so it can skip a change that is quickly followed by another.
    ///
    /// ```no_run
    /// # async fn run<A: consensus_core::runtime::Runnable>(node: net_quic::node::RunningNode<A>) {
    /// let mut changes = node.group_changes();
    /// // Yields the current membership first, once known. An error means that the node has stopped.
    /// while changes.changed().await.is_ok() {
    ///     let group = changes.borrow_and_update().clone();
    ///     let voters = group.map_or(0, |group| group.members.voters.len());
    ///     println!("{voters} nodes vote");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn group_changes(&self) -> watch::Receiver<Option<Arc<Group>>> {
        self.running.group()
    }

    /// Rejects clients for six seconds, in every replicated log of this node whose membership has
    /// never changed. Call it right after the first start if your deployment formats blank disks
    /// automatically and this node is the only initial member.
    ///
    /// Such a node cannot tell a new cluster from the loss of its disk. It stops serving as soon as
    /// a member that was added later connects, and this call gives those members the time.
    pub fn start_bootstrap_grace_period(&self) {
        self.endpoint.bootstrap().growth.start_listening_period();
    }
}
