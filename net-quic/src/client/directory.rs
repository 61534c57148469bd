//! The client's directory: node addresses, configured by the application or learned from the group,
//! and the leader of each group.

use crate::client::connection::ClientConnection;
use crate::client::route::ResendPolicy;
use crate::transport::group_view::GroupView;
use crate::transport::host_address::{AddressError, HostAddress};
use consensus_core::{Epoch, GroupId, Index, NodeId, sorted::SortedMap};
use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until},
};

/// The client's view of nodes and leaders.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    nodes: RwLock<SortedMap<NodeId, Arc<KnownNode>>>,
    /// The leaders of group 0 and of the groups that the application has used.
    leaders: Mutex<SortedMap<GroupId, Arc<LeaderTracker>>>,
    /// The reporting node's epoch and the log index of the newest known membership.
    membership_version: Mutex<(Epoch, Index)>,
    /// Signaled when a node reports a leader, and when a connection is established or lost.
    pub(super) changed: Notify,
    /// Nodes that are not learned from reports.
    ignored_nodes: Mutex<Vec<NodeId>>,
}

/// The client's view of one group's leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderTracker {
    /// The node to try next: the last one to serve a call as leader, or the reported leader.
    preferred: Mutex<Option<NodeId>>,
    /// The newest reported leader and its epoch.
    leadership: watch::Sender<(Epoch, Option<NodeId>)>,
    /// Whether that epoch is above zero. Every call asks, so this avoids the channel's lock.
    has_epoch: AtomicBool,
}

impl LeaderTracker {
    /// Records a node's report that `leader` leads in `epoch`.
    pub(crate) fn record_leader(&self, epoch: Epoch, leader: NodeId) {
        // A follower that has just promised a new ballot may still name the previous ballot's
        // leader. Ignore a leader that does not own the ballot.
        let owner = epoch.ballot().node;
        if owner.0 > 0 && owner != leader {
            return;
        }
        self.leadership.send_if_modified(|leadership| {
            let is_newer =
                epoch > leadership.0 || (epoch == leadership.0 && leadership.1.is_none());
            if is_newer {
                *leadership = (epoch, Some(leader));
                self.has_epoch.store(epoch > Epoch::ZERO, Relaxed);
                self.prefer(leader);
            }
            is_newer
        });
    }

    pub(crate) fn prefer(&self, node: NodeId) {
        *lock(&self.preferred) = Some(node);
    }

    /// Prefers `next_node` instead of `node`, unless a third node has become preferred.
    pub(crate) fn switch_preferred(&self, node: NodeId, next_node: NodeId) {
        let mut preferred_node = lock(&self.preferred);
        if preferred_node.is_none_or(|preferred_node| preferred_node == node) {
            *preferred_node = Some(next_node);
        }
    }

    /// Forgets `node` as leader after it redirected a call to `next_node`. `known_epoch` is the epoch known
    /// when the call was sent, so a stale redirect has no effect. Without this, callers would be
    /// sent back to `node` forever in clusters of earlier releases, which do not report leaders.
    pub(crate) fn on_redirect(&self, node: NodeId, next_node: NodeId, known_epoch: Epoch) {
        self.leadership.send_if_modified(|leadership| {
            let is_deposed = *leadership == (known_epoch, Some(node)) && next_node != node;
            if is_deposed {
                leadership.1 = None;
            }
            is_deposed
        });
    }

    /// The epoch of the newest known leader.
    pub(crate) fn epoch(&self) -> Epoch {
        self.leadership.borrow().0
    }

    /// Whether a leader with an epoch has been reported.
    pub(crate) fn has_epoch(&self) -> bool {
        self.has_epoch.load(Relaxed)
    }

    /// The newest reported leader.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.leadership.borrow().1
    }

    /// The newest reported leader and its epoch, if it has an epoch and is not `node`.
    pub(super) fn other_leader(&self, node: NodeId) -> Option<(Epoch, NodeId)> {
        let (epoch, leader) = *self.leadership.borrow();
        leader.filter(|leader| *leader != node && epoch > Epoch::ZERO).map(|leader| (epoch, leader))
    }

    /// Whether all other nodes would redirect a call to `node`, so that leaving it gains nothing.
    ///
    /// Two kinds of leaders have no epoch. A fixed coordinator serves alone, and its calls are never
    /// resent. The nodes of shards name a leader too, but all of them serve.
    pub(super) fn is_only_server(&self, node: NodeId, policy: ResendPolicy) -> bool {
        self.node() == Some(node) && (self.has_epoch() || policy == ResendPolicy::Never)
    }

    /// Waits until a node other than `node` leads in an epoch after `known_epoch`.
    pub(crate) async fn wait_for_other_leader(&self, node: NodeId, known_epoch: Epoch) -> NodeId {
        let mut leadership = self.leadership.subscribe();
        let has_other_leader = |(epoch, leader): &(Epoch, Option<NodeId>)| {
            *epoch > known_epoch && leader.is_some_and(|leader| leader != node)
        };
        match leadership.wait_for(has_other_leader).await.map(|leadership| leadership.1) {
            Ok(Some(leader)) => leader,
            _ => std::future::pending().await,
        }
    }
}

/// A node's address as configured by the application.
pub(crate) type ConfiguredAddress = Result<HostAddress, AddressError>;

/// The result of a connection attempt. `None` while it is in flight.
pub(crate) type ConnectResult = Option<Result<Arc<ClientConnection>, String>>;

/// A node's addresses and its connection, if any.
#[derive(Debug, Default)]
pub(crate) struct KnownNode {
    addresses: Mutex<Addresses>,
    /// Weak, so that a replaced connection closes when its last caller finishes.
    connection: Mutex<Weak<ClientConnection>>,
    /// The current connection attempt, shared by all waiting callers.
    attempt: Mutex<Option<watch::Receiver<ConnectResult>>>,
    backoff: Mutex<ConnectBackoff>,
}

/// Backoff state for failed attempts since the last successful connection.
#[derive(Debug, Default)]
struct ConnectBackoff {
    /// Whether the attempt in flight waits for a name server.
    is_resolving: bool,
    /// The last attempt's error.
    last_error: Option<String>,
    /// Whether that failure has yet to trigger a backoff.
    is_backoff_pending: bool,
    /// Earliest start of the next attempt.
    next_attempt_at: Option<Instant>,
    /// The current backoff.
    delay: Duration,
}

#[derive(Debug, Default)]
struct Addresses {
    /// Set by the application. Tried first, because clients may reach nodes at different addresses
    /// than peers do.
    configured: Option<ConfiguredAddress>,
    /// Additional addresses from the application.
    added: Vec<HostAddress>,
    /// Reported by the group.
    learned: Vec<HostAddress>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl KnownNode {
    /// The node's candidate addresses, in order of preference.
    ///
    /// # Errors
    /// A message, if there is no address.
    pub(crate) fn hosts(&self) -> Result<Vec<HostAddress>, String> {
        let addresses = lock(&self.addresses);
        let configured_address = addresses.configured.as_ref();
        let hosts = configured_address
            .and_then(|configured_address| configured_address.as_ref().ok())
            .into_iter();
        let hosts = hosts.chain(&addresses.added).chain(&addresses.learned);
        let hosts: Vec<_> = hosts.cloned().collect();
        if !hosts.is_empty() {
            return Ok(hosts);
        }
        Err(match configured_address {
            Some(Err(error)) => error.to_string(),
            _ => "no address is known for it".into(),
        })
    }

    /// Joins the connection attempt in flight, or starts a new one with `start_attempt`.
    pub(crate) fn join_or_start_attempt(
        &self,
        start_attempt: impl FnOnce(watch::Sender<ConnectResult>),
    ) -> watch::Receiver<ConnectResult> {
        let mut attempt = lock(&self.attempt);
        // An attempt may have succeeded since the caller checked.
        if let Some(connection) = self.connection() {
            return watch::channel(Some(Ok(connection))).1;
        }
        let running_attempt = attempt.as_ref().filter(|attempt| {
            let is_in_flight = attempt.borrow().is_none();
            is_in_flight && attempt.has_changed().is_ok()
        });
        if let Some(running_attempt) = running_attempt {
            return running_attempt.clone();
        }
        let (result_tx, result_rx) = watch::channel(None);
        *attempt = Some(result_rx.clone());
        drop(attempt);
        start_attempt(result_tx);
        result_rx
    }

    /// Records why a connection attempt failed.
    pub(crate) fn on_connect_failed(&self, reason: &str) {
        let mut backoff = lock(&self.backoff);
        (backoff.last_error, backoff.is_backoff_pending) = (Some(reason.to_owned()), true);
    }

    /// Explains why there is no connection, based on the last failed attempt.
    pub(crate) fn unreachable_reason(&self) -> String {
        let backoff = lock(&self.backoff);
        match &backoff.last_error {
            Some(error) => error.clone(),
            None if backoff.is_resolving => {
                "its host name is not resolved: the name server has not answered yet".into()
            }
            None => "no connection in time".into(),
        }
    }

    pub(crate) fn set_resolving(&self, is_resolving: bool) {
        lock(&self.backoff).is_resolving = is_resolving;
    }

    /// If the last attempt failed, delays the next one for all callers, with exponential backoff.
    /// Otherwise a leader that rejects this client would be retried in a tight loop, because
    /// followers keep redirecting callers to it.
    pub(crate) fn back_off(&self, delay_range: RangeInclusive<Duration>) {
        let (min_delay, max_delay) = delay_range.into_inner();
        let mut backoff = lock(&self.backoff);
        // An attempt still in flight shows only that the node is distant or down. Do not back off
        // for that: the node may lead as soon as it is up.
        if std::mem::take(&mut backoff.is_backoff_pending) {
            backoff.delay = (backoff.delay * 2).clamp(min_delay, max_delay);
            backoff.next_attempt_at = Some(Instant::now() + backoff.delay);
        }
    }

    /// Waits until the backoff has elapsed.
    pub(crate) async fn wait_for_backoff(&self) {
        let next_attempt_at = lock(&self.backoff).next_attempt_at;
        if let Some(next_attempt_at) = next_attempt_at {
            sleep_until(next_attempt_at).await;
        }
    }

    /// The connection, unless it is lost or too old.
    pub(crate) fn connection(&self) -> Option<Arc<ClientConnection>> {
        let connection = lock(&self.connection).upgrade();
        connection.filter(|open_connection| open_connection.is_open())
    }

    /// Makes the next call reconnect. An existing connection or attempt serves only the callers
    /// that already hold it.
    pub(crate) fn reset_connection(&self) {
        *lock(&self.backoff) = ConnectBackoff::default();
        // Order matters: an attempt that completes concurrently stores its connection while holding
        // the `attempt` lock.
        lock(&self.attempt).take();
        self.replace_connection(Weak::new());
    }

    fn replace_connection(&self, new_connection: Weak<ClientConnection>) {
        let old_connection = std::mem::replace(&mut *lock(&self.connection), new_connection);
        if let Some(old_connection) = old_connection.upgrade() {
            old_connection.retire();
        }
    }

    /// Stores the connection that an attempt established. If [`reset_connection`](Self::reset_connection) was called in
    /// the meantime, only the callers waiting for that attempt use it.
    pub(crate) fn on_connected(
        &self,
        connection: &Arc<ClientConnection>,
        result_tx: &watch::Sender<ConnectResult>,
    ) {
        *lock(&self.backoff) = ConnectBackoff::default();
        let mut attempt = lock(&self.attempt);
        let is_same_attempt =
            |attempt: &watch::Receiver<_>| attempt.same_channel(&result_tx.subscribe());
        if attempt.as_ref().is_some_and(is_same_attempt) {
            // The attempt's result holds a strong reference, which would keep the connection open.
            *attempt = None;
            self.replace_connection(Arc::downgrade(connection));
        } else {
            connection.retire();
        }
    }
}

impl Directory {
    pub(crate) fn nodes(&self) -> RwLockReadGuard<'_, SortedMap<NodeId, Arc<KnownNode>>> {
        self.nodes.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn node(&self, node: NodeId) -> Option<Arc<KnownNode>> {
        self.nodes().get(&node).cloned()
    }

    pub(super) fn connection(&self, node: NodeId) -> Option<Arc<ClientConnection>> {
        self.nodes().get(&node)?.connection()
    }

    fn get_or_insert_node(&self, node: NodeId) -> Arc<KnownNode> {
        let mut nodes = self.nodes.write().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(nodes.entry(node).or_default())
    }

    /// Sets a node's configured address. A connection to the old address closes after its last
    /// call.
    pub(crate) fn set_configured_address(&self, node: NodeId, address: ConfiguredAddress) {
        let known_node = self.get_or_insert_node(node);
        let mut addresses = lock(&known_node.addresses);
        let address = Some(address);
        if addresses.configured != address {
            addresses.configured = address;
            drop(addresses);
            known_node.reset_connection();
        }
    }

    /// Adds a configured address, keeping the node's other addresses and its connection.
    pub(crate) fn add_address(&self, node: NodeId, host: HostAddress) {
        let known_node = self.get_or_insert_node(node);
        let mut addresses = lock(&known_node.addresses);
        if !addresses.added.contains(&host) {
            addresses.added.push(host);
        }
    }

    pub(crate) fn ignore_node(&self, node: NodeId) {
        let _no_report_in_progress = lock(&self.membership_version);
        lock(&self.ignored_nodes).push(node);
        let known_node = self.nodes.write().unwrap_or_else(PoisonError::into_inner).remove(&node);
        if let Some(known_node) = known_node {
            known_node.reset_connection();
        }
    }

    /// Applies a node's group report. A newer membership replaces the learned nodes; configured
    /// nodes are kept. Once the application uses a group other than group 0, learned nodes are kept
    /// too, because a node reports only the members of its own groups.
    pub(crate) fn apply_view(&self, mut view: GroupView) {
        let mut membership_version = lock(&self.membership_version);
        view.members.retain(|node, _| !lock(&self.ignored_nodes).contains(node));
        // A node that was down may report a stale membership.
        let is_newer =
            (view.epoch, view.index) >= *membership_version || view.index > membership_version.1;
        if is_newer && !view.members.is_empty() {
            *membership_version = (view.epoch, view.index);
            for (node, addresses) in &view.members {
                lock(&self.get_or_insert_node(*node).addresses).learned.clone_from(addresses);
            }
            let default_group = GroupId::default();
            let uses_other_groups = lock(&self.leaders).keys().any(|group| *group != default_group);
            let mut nodes = self.nodes.write().unwrap_or_else(PoisonError::into_inner);
            nodes.retain(|node, known_node| {
                let addresses = lock(&known_node.addresses);
                let is_configured = addresses.configured.is_some() || !addresses.added.is_empty();
                drop(addresses);
                let is_retained =
                    uses_other_groups || is_configured || view.members.contains_key(node);
                if !is_retained {
                    known_node.reset_connection();
                }
                is_retained
            });
        }
        drop(membership_version);
        if let Some(leader) = view.leader {
            self.leader(GroupId::default()).record_leader(view.epoch, leader);
        }
    }

    /// Returns the leader state of `group`, and tracks it from now on.
    pub(crate) fn leader(&self, group: GroupId) -> Arc<LeaderTracker> {
        Arc::clone(lock(&self.leaders).entry(group).or_default())
    }

    /// Moves on from `node`, which is not the leader or is unreachable, to the next node, unless a
    /// third node has become preferred. Returns the node to try next.
    pub(crate) fn skip_node(&self, leader_tracker: &LeaderTracker, node: NodeId) -> NodeId {
        let next_node = self.next_node(node);
        let mut preferred_node = lock(&leader_tracker.preferred);
        let other_preferred = preferred_node.filter(|other_preferred| *other_preferred != node);
        *preferred_node.insert(other_preferred.unwrap_or(next_node))
    }

    /// The node to try first.
    pub(crate) fn preferred(&self, leader_tracker: &LeaderTracker) -> Option<NodeId> {
        let nodes = self.nodes();
        let preferred_node = *lock(&leader_tracker.preferred);
        preferred_node
            .filter(|node| nodes.contains_key(node))
            .or_else(|| nodes.keys().next().copied())
    }

    /// The node after `node` in ID order, wrapping around.
    pub(crate) fn next_node(&self, node: NodeId) -> NodeId {
        let nodes = self.nodes();
        let higher_node = nodes.keys().copied().find(|other| *other > node);
        higher_node.or_else(|| nodes.keys().copied().next()).unwrap_or(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{Ballot, Boot};
    use futures_util::FutureExt as _;

    /// Accepting such a report would hide the real leader for its whole epoch.
    #[test]
    fn a_leader_that_does_not_own_the_ballot_is_ignored() {
        let tracker = LeaderTracker::default();
        let epoch = Epoch::from(Ballot { round: 4, node: NodeId(2), boot: Boot(1) });
        tracker.record_leader(epoch, NodeId(1));
        assert_eq!(*tracker.leadership.borrow(), (Epoch::ZERO, None));
        tracker.record_leader(epoch, NodeId(2));
        assert_eq!(*tracker.leadership.borrow(), (epoch, Some(NodeId(2))));
    }

    /// The redirect may have been in flight while the node was elected, and no node reports the
    /// same leader twice.
    #[test]
    fn stale_rejection_does_not_depose_a_new_leader() {
        let (tracker, node) = (LeaderTracker::default(), NodeId(2));
        tracker.record_leader(Epoch::of_term(4), node);
        tracker.on_redirect(node, NodeId(1), Epoch::of_term(3));
        tracker.on_redirect(node, node, Epoch::of_term(4));
        assert_eq!(*tracker.leadership.borrow(), (Epoch::of_term(4), Some(node)));
        tracker.on_redirect(node, NodeId(1), Epoch::of_term(4));
        assert_eq!(*tracker.leadership.borrow(), (Epoch::of_term(4), None));
    }

    /// Otherwise clients would wait up to a second for a restarted leader.
    #[tokio::test]
    async fn node_is_deferred_after_a_rejection_and_not_while_it_is_silent() {
        let (known_node, minute) = (KnownNode::default(), Duration::from_secs(60));
        let may_connect = || known_node.wait_for_backoff().now_or_never().is_some();
        known_node.back_off(minute..=minute);
        assert!(may_connect());
        known_node.on_connect_failed("too many clients");
        known_node.back_off(minute..=minute);
        assert!(!may_connect());
        // The node may be a different process now.
        known_node.reset_connection();
        assert!(may_connect());
    }

    fn host(port: u16) -> HostAddress {
        format!("127.0.0.1:{port}").parse().unwrap()
    }

    fn view(term: u64, leader: Option<u16>, index: u64, members: &[u16]) -> GroupView {
        GroupView {
            epoch: Epoch::of_term(term),
            leader: leader.map(NodeId),
            index: Index(index),
            members: members.iter().map(|node| (NodeId(*node), vec![host(100 + node)])).collect(),
        }
    }

    fn directory_with_initial_members() -> Directory {
        let directory = Directory::default();
        for node in 1..=3 {
            directory.set_configured_address(NodeId(node), Ok(host(node)));
        }
        directory
    }

    fn preferred(directory: &Directory) -> Option<NodeId> {
        directory.preferred(&directory.leader(GroupId(0)))
    }

    #[test]
    fn new_member_is_learned_and_configured_addresses_take_precedence() {
        let directory = directory_with_initial_members();
        directory.apply_view(view(1, Some(4), 9, &[2, 4]));
        assert_eq!(preferred(&directory), Some(NodeId(4)));
        assert_eq!(directory.node(NodeId(4)).unwrap().hosts(), Ok(vec![host(104)]));
        let node_2 = directory.node(NodeId(2)).unwrap();
        assert_eq!(node_2.hosts(), Ok(vec![host(2), host(102)]));
        // The application may know better than the group.
        assert!(directory.node(NodeId(1)).is_some());
        directory.apply_view(view(2, None, 12, &[2, 5]));
        assert!(directory.node(NodeId(4)).is_none());
    }

    /// Nodes 2 and 4 share group 7, and no node has group 0.
    #[test]
    fn a_node_of_another_group_is_kept_when_one_without_that_group_reports() {
        let directory = directory_with_initial_members();
        let _group_7 = directory.leader(GroupId(7));
        directory.apply_view(view(0, None, 0, &[2, 4]));
        directory.apply_view(view(0, None, 0, &[1, 2, 3]));
        assert!(directory.node(NodeId(4)).is_some());
    }

    #[test]
    fn a_node_may_have_several_addresses_from_the_program() {
        let directory = directory_with_initial_members();
        directory.add_address(NodeId(2), host(22));
        directory.add_address(NodeId(5), host(5));
        directory.apply_view(view(1, None, 9, &[2]));
        let hosts = |node| directory.node(NodeId(node)).unwrap().hosts();
        assert_eq!(hosts(2), Ok(vec![host(2), host(22), host(102)]));
        assert_eq!(hosts(5), Ok(vec![host(5)]));
    }

    #[test]
    fn stale_view_changes_nothing() {
        let directory = directory_with_initial_members();
        directory.apply_view(view(7, Some(4), 9, &[2, 4]));
        directory.apply_view(view(3, Some(2), 0, &[1, 2, 3]));
        assert_eq!(preferred(&directory), Some(NodeId(4)));
        assert_eq!(directory.node(NodeId(4)).unwrap().hosts(), Ok(vec![host(104)]));
        // A node that campaigns in isolation has the highest epoch but no followers.
        directory.apply_view(view(50, None, 9, &[2, 4]));
        directory.apply_view(view(8, Some(2), 9, &[2, 4]));
        assert_eq!(preferred(&directory), Some(NodeId(2)));
    }
}
