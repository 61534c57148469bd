//! Transfers leadership away from a node whose disk is full, which could only reject commands.
//!
//! The leader first asks the voters whether they have free space. If half of the disks are full,
//! it keeps leading and serves reads. A new leader would accept commands that cannot commit, and
//! the full nodes would write them into the reserve that they need to vote and restart. Unreachable
//! nodes do not count as full, or one full disk and one restart would stop a group of three.

use super::assembly::ReplicaExit;
use crate::{Endpoint, transport::snapshots::SnapshotTransfers};
use consensus_core::{
    GroupId, NodeId,
    contract::replicated_log::{LogRole, LogView},
    runtime::{Handle, Watch},
    service::{Answer, Group, Manage, Refusal},
};
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};

/// How long the disk must stay full. It can fill briefly, because a new snapshot is written before
/// the old one is deleted. This is also how often a follower with a full disk checks whether it has
/// been elected, which the log's reserve still allows.
const FULL_DISK_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The initial backoff after finding no successor.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The backoff doubles up to this limit.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A replica whose disk may become full.
pub(super) struct FullDiskMonitor {
    pub(super) group: GroupId,
    pub(super) watch: Watch,
    pub(super) handle: Handle,
    pub(super) members: watch::Receiver<Option<Arc<Group>>>,
    pub(super) transfers: Arc<SnapshotTransfers>,
}

impl FullDiskMonitor {
    /// Watches the disk until the replica stops. A host's endpoint outlives its replicas.
    pub(super) fn start(self, endpoint: &Endpoint, replica_exit: ReplicaExit) {
        endpoint.spawn(async move {
            tokio::select! {
                never = self.transfer_whenever_full() => match never {},
                _ = replica_exit => {}
            }
        });
    }

    /// Transfers leadership whenever this node leads with a full disk.
    async fn transfer_whenever_full(self) -> Infallible {
        loop {
            wait_until_persistently_full(|| self.watch.disk_filled(), || self.is_full()).await;
            let mut backoff = BACKOFF_MIN;
            while let Some(view) = self.view_if_leading_with_full_disk() {
                if self.try_transfer_leadership(&view).await {
                    break;
                }
                sleep(backoff).await;
                backoff = (2 * backoff).min(BACKOFF_MAX);
            }
        }
    }

    fn is_full(&self) -> bool {
        self.watch.status().disk_full
    }

    /// The log's status, if this node leads with a full disk.
    fn view_if_leading_with_full_disk(&self) -> Option<LogView> {
        let status = self.watch.status();
        let log_view = status.disk_full.then_some(status.log)?;
        log_view.filter(|view| view.role == LogRole::Leader)
    }

    /// Tries each candidate in turn. Returns false if this node still leads with a full disk.
    async fn try_transfer_leadership(&self, view: &LogView) -> bool {
        let membership = self.members.borrow().clone();
        let is_voter =
            |node| membership.as_ref().is_none_or(|membership| membership.is_voter(node));
        let voter_count = membership.as_ref().map(|membership| membership.members.voters.len());
        let voter_count = voter_count.unwrap_or(view.peers.len() + 1);
        // A voter that needs a snapshot would take too long to catch up.
        let voters = view.peers.iter();
        let voters = voters.filter(|peer| is_voter(peer.node) && !peer.snapshot);
        let voters: Vec<_> = voters.map(|peer| peer.node).collect();
        let space_reports = self.transfers.query_free_space(voters).await;
        for successor in rank_successors(self.group, voter_count, space_reports) {
            if !self.is_full() {
                return true;
            }
            let group = self.group.0;
            match self.handle.manage(Manage::Transfer(Some(successor))).await {
                Answer::Done(_) => {
                    tracing::warn!(
                        group,
                        "this node's disk is full, so node {successor} leads now"
                    );
                    return true;
                }
                Answer::Refused(Refusal::NotLeader(_)) => return true,
                response => {
                    tracing::info!(
                        group,
                        answer = ?response,
                        "this node's disk is full, but the leadership transfer to node {successor} failed"
                    );
                }
            }
        }
        false
    }
}

/// Waits until the disk fills and is still full after [`FULL_DISK_GRACE_PERIOD`].
async fn wait_until_persistently_full<F: Future<Output = ()>>(
    disk_filled: impl Fn() -> F,
    is_full: impl Fn() -> bool,
) {
    loop {
        disk_filled().await;
        sleep(FULL_DISK_GRACE_PERIOD).await;
        if is_full() {
            return;
        }
    }
}

/// Orders the candidates for leadership: first those with free space, then those whose space is
/// unknown. Returns none if every majority has a full voter, counting this node.
///
/// Each group starts at another candidate. Otherwise one node would take over all groups and fill
/// up next. Log lengths do not matter, because a transfer waits for its target to catch up.
fn rank_successors(
    group: GroupId,
    voter_count: usize,
    space_reports: impl IntoIterator<Item = (NodeId, Option<bool>)>,
) -> Vec<NodeId> {
    let (mut nodes_with_space, mut nodes_with_unknown_space) = (Vec::new(), Vec::new());
    // Count this node's disk.
    let mut full_count = 1;
    for (node, has_space) in space_reports {
        match has_space {
            Some(true) => nodes_with_space.push(node),
            Some(false) => full_count += 1,
            None => nodes_with_unknown_space.push(node),
        }
    }
    if 2 * full_count >= voter_count {
        return Vec::new();
    }
    for nodes in [&mut nodes_with_space, &mut nodes_with_unknown_space] {
        let rotation = group.0 as usize % nodes.len().max(1);
        nodes.rotate_left(rotation);
    }
    nodes_with_space.append(&mut nodes_with_unknown_space);
    nodes_with_space
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::Cell, future::ready};

    #[test]
    fn voters_with_free_space_are_preferred_and_full_voters_are_skipped() {
        let candidates = |group, space_reports: [Option<bool>; 4]| {
            let nodes = [2, 3, 4, 5].map(NodeId).into_iter().zip(space_reports);
            rank_successors(GroupId(group), 5, nodes)
        };
        let (has_space, no_space) = (Some(true), Some(false));
        assert_eq!(
            candidates(0, [has_space, has_space, no_space, has_space]),
            [2, 3, 5].map(NodeId)
        );
        assert_eq!(candidates(0, [None, has_space, None, no_space]), [3, 2, 4].map(NodeId));
        assert_eq!(candidates(0, [no_space; 4]), []);
        // Different groups prefer different successors.
        assert_eq!(
            candidates(1, [has_space, has_space, no_space, has_space]),
            [3, 5, 2].map(NodeId)
        );
    }

    /// Otherwise clients would get unknown outcomes, and nodes would use up the reserve that they
    /// need to restart.
    #[test]
    fn no_other_voter_leads_where_most_disks_are_full() {
        let (group, [node_2, node_3]) = (GroupId(0), [2, 3].map(NodeId));
        let (has_space, no_space) = (Some(true), Some(false));
        assert_eq!(rank_successors(group, 3, [(node_2, no_space), (node_3, has_space)]), []);
        assert_eq!(rank_successors(group, 2, [(node_2, no_space)]), []);
        let space_reports = [(node_2, None), (node_3, has_space)];
        assert_eq!(rank_successors(group, 3, space_reports), [node_3, node_2]);
    }

    /// This happens halfway through a move to larger disks. A leader with space would accept writes
    /// that no majority can store, and the removal of a full member would wait behind them.
    #[test]
    fn no_other_voter_leads_where_half_of_the_disks_are_full() {
        assert_eq!(rank_successors(GroupId(0), 2, [(NodeId(2), Some(true))]), []);
        let space_reports = [2, 3, 4].map(|node| (NodeId(node), Some(node > 2)));
        assert_eq!(rank_successors(GroupId(0), 4, space_reports), []);
    }

    /// One full disk must not stop a group that has a majority, for example during a rolling
    /// restart.
    #[test]
    fn one_full_disk_does_not_stop_a_group_with_a_node_down() {
        let (group, node_3, has_space) = (GroupId(0), NodeId(3), Some(true));
        // A node that is down does not reply.
        assert_eq!(rank_successors(group, 3, [(node_3, has_space)]), [node_3]);
    }

    /// Otherwise all groups of the node would change leaders and never change back.
    #[tokio::test(start_paused = true)]
    async fn a_briefly_full_disk_causes_no_leadership_transfer() {
        let (fill_count, check_count) = (Cell::new(0), Cell::new(0));
        let disk_filled = || {
            fill_count.set(fill_count.get() + 1);
            ready(())
        };
        // The disk has space again at the first check.
        let is_full = || {
            check_count.set(check_count.get() + 1);
            check_count.get() > 1
        };
        wait_until_persistently_full(disk_filled, is_full).await;
        assert_eq!((fill_count.get(), check_count.get()), (2, 2));
    }
}
